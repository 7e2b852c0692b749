"""Rollout workers: restartable actors with one engine each, which get the adapter through Ray's object store."""

from __future__ import annotations

import asyncio
import os
import secrets
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import ray
from ray.exceptions import RayActorError

from lmray.common.logs import get_logger
from lmray.errors import LmrayError, RemoteError
from lmray.job import TrainJob
from lmray.on_ray.placement import to_options
from lmray.on_ray.workers.driver_log import relay_to_driver
from lmray.on_ray.workers.workdir import call_in_workdir
from lmray.scheduling.queue import to_rollout_request
from lmray.scheduling.resources.cuda import select_device
from lmray.train.planning.plan import TrainPlan
from lmray.train.rollouts.worker import RolloutSampler, split_requests

logger = get_logger(__name__)
POLL_S = 1.0
MAX_RETRIES = 3
CLOSE_MARGIN_S = 5.0
_Samples = list[Any]


@ray.remote(max_restarts=-1, max_task_retries=MAX_RETRIES, concurrency_groups={"control": 1})  # type: ignore[call-overload]
class RolloutActor:
    """An actor with one engine, which it replaces after a failure. Deployed KubeRay manifests match its class name."""

    def __init__(self, folder: str, job: TrainJob, dtype: str):
        relay_to_driver("rollout worker")
        self._folder = folder
        self._job = job
        self._dtype = dtype
        self._sampler: RolloutSampler | None = None
        self._sampling = threading.Lock()

    def start(self) -> None:
        with suppress(LmrayError):  # `sample` tries again, and reports it
            call_in_workdir(self._folder, self._get_sampler)

    def sample(self, files: dict[str, bytes], requests: Sequence[Any]) -> _Samples | LmrayError:
        """Samples with the adapter made of `files`. Returns an LmrayError instead of raising it, to avoid a retry."""
        try:
            with self._sampling:
                return call_in_workdir(self._folder, self._sample, files, requests)
        except LmrayError as error:
            return error
        except asyncio.CancelledError:
            return RemoteError("a rollout worker", "was stopped")

    @ray.method(concurrency_group="control")
    def cancel(self) -> None:
        """Ends the episodes in flight, and returns once their environments are closed."""
        if self._sampler is not None:
            self._sampler.cancel()
        with self._sampling:
            pass

    def _get_sampler(self) -> RolloutSampler:
        if self._sampler is None:
            request = to_rollout_request(self._job.resources)
            device = select_device(request.gpus)
            threads = request.cpus or 1
            self._sampler = RolloutSampler(self._job, dtype=self._dtype, device=device, threads=threads)
        return self._sampler

    def _sample(self, files: dict[str, bytes], requests: Sequence[Any]) -> _Samples:
        sampler = self._get_sampler()
        with tempfile.TemporaryDirectory(prefix="lmray-rollouts-") as folder:
            for name, content in files.items():
                Path(folder, name).write_bytes(content)
            try:
                return sampler.sample(Path(folder), requests)
            except RemoteError as error:  # its server died or hangs, which the trainers need not notice
                logger.warning(f"restarting the rollout engine: {error}")
                self._sampler = None
                sampler.close()
            return self._get_sampler().sample(Path(folder), requests)


@contextmanager
def start_rollout_workers(job: TrainJob, plan: TrainPlan) -> Iterator[Sequence[str]]:
    """Starts the rollout workers for the block, and yields their names."""
    request = to_rollout_request(job.resources)
    count = job.resources.rollout_workers
    names = [f"lmray-rollouts-{secrets.token_hex(8)}" for _ in range(count)]
    actor: Any = RolloutActor
    workers = [actor.options(name=name, **to_options(request)).remote(os.getcwd(), job, plan.dtype) for name in names]
    try:
        for worker in workers:
            worker.start.remote()  # while the trainers load their model
        yield names
    finally:
        config = job.method.rollout_config
        if workers and config and config.episodes:  # a killed worker would leave its environments open
            cancelled = [worker.cancel.remote() for worker in workers]
            timeout_s = 2 * config.episodes.tool_timeout_s + CLOSE_MARGIN_S  # for a call under way, and for `close`
            ray.wait(cancelled, num_returns=len(workers), timeout=timeout_s)
        for worker in workers:
            ray.kill(worker)


class RolloutClient:
    """Rank 0's client for the rollout workers: a `RemoteSampler`. All of them read one copy of the adapter."""

    def __init__(self, names: Sequence[str]):
        self._workers: list[Any] = [ray.get_actor(name) for name in names]

    def __call__(self, adapter: Path, requests: Sequence[Any], progress: Callable[[int], None]) -> _Samples:
        """Samples `requests` on the workers. Raises an engine's error, and RemoteError if a worker keeps dying."""
        files = ray.put({path.name: path.read_bytes() for path in adapter.iterdir()})
        parts = split_requests(requests, len(self._workers))
        tasks = [worker.sample.remote(files, part) for worker, part in zip(self._workers, parts, strict=False)]
        pending = list(tasks)
        while pending:
            _, pending = ray.wait(pending, num_returns=len(pending), timeout=POLL_S)
            progress(sum(len(part) for part, task in zip(parts, tasks, strict=True) if task not in pending))
        try:
            results = ray.get(tasks)
        except RayActorError as error:
            hint = "the same command resumes the run; `lmray jobs logs ID --workers` shows a submitted job's workers"
            raise RemoteError("a rollout worker", f"died {MAX_RETRIES + 1} times: {error}", hint=hint) from None
        for result in results:
            if isinstance(result, LmrayError):
                raise result
        return [sample for part in results for sample in part]

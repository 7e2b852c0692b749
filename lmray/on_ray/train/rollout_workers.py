"""Workers that answer for those that train: actors with an engine each, to which an adapter goes through Ray's object
store before each round. One that dies starts again, and is asked again."""

from __future__ import annotations

import os
import secrets
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import ray
from ray.exceptions import RayActorError

from lmray.engines.base import Asked, Sampled
from lmray.errors import LmrayError, RemoteError
from lmray.job import TrainJob
from lmray.on_ray.placement import to_options
from lmray.on_ray.workdir import in_folder
from lmray.resources.cuda import device_for
from lmray.scheduling.queue import to_needs
from lmray.train.planning.plan import TrainPlan
from lmray.train.rollouts.worker import Answerer

LOOK_S = 1.0
TRIES = 3


@ray.remote(max_restarts=-1, max_task_retries=TRIES)
class AnswerWorker:
    """A process with an engine, which it starts when it is asked first."""

    def __init__(self, folder: str, job: TrainJob, dtype: str):
        self._folder, self._job, self._dtype = folder, job, dtype
        self._answerer: Answerer | None = None

    def answer(self, files: dict[str, bytes], asked: Sequence[Asked]) -> list[Sampled] | LmrayError:
        """Answers with the adapter whose `files` these are; what went wrong, where the same would again."""
        try:
            return in_folder(self._folder, self._answer, files, asked)
        except LmrayError as error:
            return error

    def _answer(self, files: dict[str, bytes], asked: Sequence[Asked]) -> list[Sampled]:
        if self._answerer is None:
            resources = self._job.resources
            how = {"device": device_for(resources.gpus_per_worker), "threads": resources.cpus_per_worker or 1}
            self._answerer = Answerer(self._job, dtype=self._dtype, **how)
        with tempfile.TemporaryDirectory(prefix="lmray-answers-") as folder:
            for name, content in files.items():
                Path(folder, name).write_bytes(content)
            return self._answerer.answer(Path(folder), asked)


@contextmanager
def answer_workers(job: TrainJob, plan: TrainPlan) -> Iterator[Sequence[str]]:
    """Names of the workers that only answer, for the length of the block."""
    own, count = to_needs(job.resources), job.resources.answer_workers
    names = [f"lmray-answers-{secrets.token_hex(8)}" for _ in range(count)]
    workers: list[Any] = [
        AnswerWorker.options(name=name, **to_options(own)).remote(os.getcwd(), job, plan.dtype)  # type: ignore[attr-defined]
        for name in names
    ]
    try:
        yield names
    finally:
        for worker in workers:
            ray.kill(worker)


class Asks:
    """What a worker that trains asks the others by; see `lmray.context.Answering`."""

    def __init__(self, names: Sequence[str]):
        self._workers: list[Any] = [ray.get_actor(name) for name in names]

    def __call__(self, adapter: Path, asked: Sequence[Asked], progress: Callable[[int], None]) -> list[Sampled]:
        """Raises what an engine raises, and RemoteError where a worker dies again and again."""
        files = ray.put({path.name: path.read_bytes() for path in adapter.iterdir()})
        size = -(-len(asked) // len(self._workers))  # behind each other: answers to one question share its beginning
        parts = [asked[first : first + size] for first in range(0, len(asked), size)]
        tasks = [worker.answer.remote(files, part) for worker, part in zip(self._workers, parts, strict=False)]
        waiting = list(tasks)
        while waiting:
            _, waiting = ray.wait(waiting, num_returns=len(waiting), timeout=LOOK_S)
            progress(sum(len(part) for part, task in zip(parts, tasks, strict=True) if task not in waiting))
        try:
            found = ray.get(tasks)
        except RayActorError as error:
            hint = "the same command goes on; see the worker's log below `/tmp/ray/session_latest/logs`"
            raise RemoteError("a worker that answers", f"died {TRIES + 1} times: {error}", hint=hint) from None
        for one in found:
            if isinstance(one, LmrayError):
                raise one
        return [answer for part in found for answer in part]

"""Batch inference on Ray Data: an actor pool, with one engine per actor, maps over the shard indices.

Prompts and completions go through files. Ray Data retries the shard of a dead worker, and scales the pool between
`resources.workers.min` and `max`.
"""

from __future__ import annotations

import json
import os
import secrets
from collections.abc import Iterator, Sequence
from contextlib import closing, nullcontext
from dataclasses import asdict
from functools import partial
from typing import Any

import ray.data
from ray.data import ActorPoolStrategy, DataContext

from lmray.context import Result
from lmray.errors import LmrayError, decode_error, encode_error
from lmray.generate.plan import GeneratePlan
from lmray.generate.program import generate as generate_program
from lmray.generate.server_worker import ServerWorker
from lmray.generate.shards import ShardRecord
from lmray.generate.worker import GenerateWorker, start_worker
from lmray.job import BatchJob
from lmray.launcher.preamble import GeneratePreamble, lock_run
from lmray.on_ray.capacity.reservation import reserve_workers
from lmray.on_ray.cluster import connect_ray
from lmray.on_ray.leasing.job_leases import offer_workers
from lmray.on_ray.placement import to_options
from lmray.on_ray.programs.data_pool import make_data_context
from lmray.on_ray.workers.driver_log import relay_to_driver, relay_worker_logs, skip_repeated_messages
from lmray.on_ray.workers.workdir import call_in_workdir
from lmray.scheduling.queue import to_request
from lmray.scheduling.resources.cuda import select_device
from lmray.store.metrics.display import make_display
from lmray.store.runs.marker import StoreMarker, mark_store
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.retry import Retry


@skip_repeated_messages()
def generate(job: BatchJob, *, progress: bool = True) -> Result:
    """Runs batch inference on the cluster. An interrupted or failed job resumes with the missing shards."""
    preamble = GeneratePreamble(job, logs_plan=progress)
    if preamble.result is not None:
        return preamble.result
    storage = preamble.storage
    attempt = secrets.token_hex(8)
    with connect_ray(job):
        with reserve_workers(job, storage) as job:
            pass  # the pool holds the nodes from here on
        with (
            closing(make_display()) if progress else nullcontext() as display,
            lock_run(storage),
            relay_worker_logs(),
            mark_store(storage) as marker,
            storage.syncing_up(Retry(), attempt=attempt),
            storage.syncing_down(),
        ):
            run_shards = partial(_run_shards, attempt=attempt, marker=marker)
            return generate_program(job, preamble.plan, run_shards, display=display)


def _run_shards(
    job: BatchJob, plan: GeneratePlan, shards: Sequence[int], *, attempt: str, marker: StoreMarker
) -> Iterator[ShardRecord]:
    """Yields each shard's record as it finishes. `attempt`: an id shared by the processes that write the run."""
    resources = job.resources
    num_done = 0
    with offer_workers(job.priority, lambda: num_done), DataContext.current(make_data_context()):
        indices = ray.data.from_items([{"shard": index} for index in shards], override_num_blocks=len(shards))
        records = indices.map_batches(
            _GenerateActor,
            batch_size=1,
            compute=ActorPoolStrategy(
                min_size=min(resources.workers.min, len(shards)),
                max_size=min(resources.workers.max, len(shards)),
                max_tasks_in_flight_per_actor=1,  # else a queued shard could wait while another actor idles
            ),
            **to_options(to_request(resources)),
            fn_constructor_kwargs={
                "job": job,
                "plan": plan,
                "folder": os.getcwd(),
                "attempt": attempt,
                "marker": marker,
            },
        )
        for batch in records.iter_batches(batch_size=None, prefetch_batches=0):
            for reply in (json.loads(str(text)) for text in batch["reply"]):
                if "error" in reply:
                    raise decode_error(reply["error"])
                num_done += 1
                yield ShardRecord(**reply["record"])
    open_run_storage(job).refresh()  # with a bucket, the last shards are not on this node yet


class _GenerateActor:
    """An actor of the pool. Returns an LmrayError as data, since Ray Data keeps only an exception's text."""

    def __init__(self, job: BatchJob, plan: GeneratePlan, folder: str, attempt: str, marker: StoreMarker):
        relay_to_driver("batch inference")
        self._job = job
        self._plan = plan
        self._folder = folder
        self._storage = call_in_workdir(folder, open_run_storage, job)  # the store's path may be relative
        self._marker = marker
        self._attempt = attempt
        self._worker: GenerateWorker | ServerWorker | None = None

    def __call__(self, batch: dict[str, Any]) -> dict[str, list[str]]:
        try:
            if self._worker is None:
                self._marker.check(self._storage)
            self._storage.join_attempt(self._attempt)
            worker = self._worker = self._worker or self._start_worker()
            replies = [{"record": asdict(worker.generate_shard(int(index)))} for index in batch["shard"]]
        except LmrayError as error:
            replies = [{"error": encode_error(error)}]
        return {"reply": [json.dumps(reply) for reply in replies]}

    def _start_worker(self) -> GenerateWorker | ServerWorker:
        resources = self._job.resources
        device = select_device(resources.num_gpus)
        threads = resources.cpus_per_worker or 1
        return call_in_workdir(
            self._folder,
            start_worker,
            self._job,
            self._plan,
            device=device,
            threads=threads,
            flush=self._storage.push,
        )

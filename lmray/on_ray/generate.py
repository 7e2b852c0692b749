"""Batch inference on Ray Data: shards are the rows of a data set that a pool of workers, an engine each, maps over.

What passes through Ray Data is a shard's number and its record; prompts and answers go through files. It sends a shard
whose worker died to another one, and between `resources.workers.min` and `max` the pool follows the room there is.
"""

from __future__ import annotations

import json
import logging
import os
import secrets
from collections.abc import Iterator, Sequence
from contextlib import closing, nullcontext
from dataclasses import asdict
from functools import partial
from typing import Any

import ray.data
from ray.data import ActorPoolStrategy, DataContext

from lmray import errors
from lmray.context import Result
from lmray.errors import LmrayError
from lmray.generate.plan import GeneratePlan
from lmray.generate.program import generate as generate_program
from lmray.generate.shards import ShardRecord
from lmray.generate.worker import Worker
from lmray.job import GenerateJob
from lmray.launcher.preamble import GeneratePreamble, lock_run
from lmray.metrics.display import make_display
from lmray.on_ray.cluster import connected
from lmray.on_ray.placement import to_options
from lmray.on_ray.reservation import reserve_workers
from lmray.on_ray.workdir import in_folder
from lmray.resources.cuda import device_for
from lmray.runs.storage import run_home
from lmray.scheduling.queue import to_needs
from lmray.storage.retry import Patience


def generate(job: GenerateJob, *, progress: bool = True) -> Result:
    """Answers the prompts of `job` on the cluster; after an interrupt or a failure the same job goes on with the shards
    that are missing. Raises what planning raises before Ray is started or anything written.

    `progress`: show it on stderr."""
    preamble = GeneratePreamble(job, logs_plan=progress)
    if preamble.result is not None:
        return preamble.result
    storage, attempt = preamble.storage, secrets.token_hex(8)
    with connected(job):
        with reserve_workers(job, storage) as job:
            pass  # the pool holds the nodes from here on
        with (
            closing(make_display()) if progress else nullcontext() as display,
            lock_run(storage),
            storage.kept(Patience(), attempt=attempt),
            storage.followed(),
        ):
            return generate_program(job, preamble.plan, partial(_pool, attempt=attempt), display=display)


def _pool(job: GenerateJob, plan: GeneratePlan, shards: Sequence[int], *, attempt: str) -> Iterator[ShardRecord]:
    """Records of `shards` as they are done, by a pool of workers. `attempt`: see `Home.take_up`."""
    resources = job.resources
    with DataContext.current(_context()):
        numbers = ray.data.from_items([{"shard": index} for index in shards], override_num_blocks=len(shards))
        records = numbers.map_batches(
            _Answers,
            batch_size=1,
            compute=ActorPoolStrategy(
                min_size=min(resources.workers.min, len(shards)),
                max_size=min(resources.workers.max, len(shards)),
                max_tasks_in_flight_per_actor=1,  # a shard that waits for one worker could be done by another
            ),
            **to_options(to_needs(resources)),
            fn_constructor_kwargs={"job": job, "plan": plan, "folder": os.getcwd(), "attempt": attempt},
        )
        for batch in records.iter_batches(batch_size=None, prefetch_batches=0):
            for told in batch["told"]:
                yield _record(json.loads(str(told)))


def _context() -> DataContext:
    """Ray Data's settings for work of which a piece may take hours, and of which lmray shows the progress."""
    context = DataContext.get_current().copy()
    context.enable_progress_bars = False
    context.print_on_execution_start = False
    context.execution_no_progress_timeout_s = -1
    context.autoscaling_config.actor_pool_util_upscaling_threshold = 1.0  # of shards a worker: it has one at a time
    for handler in logging.getLogger("ray.data").handlers:
        if handler.name == "console":  # Ray Data's own
            handler.setLevel(logging.CRITICAL)  # what fails is raised
    return context


class _Answers:
    """A worker of the pool. What it raises on purpose it hands back: of an exception Ray Data keeps the text alone."""

    def __init__(self, job: GenerateJob, plan: GeneratePlan, folder: str, attempt: str):
        self._job, self._plan, self._folder = job, plan, folder
        self._home, self._attempt = run_home(job), attempt
        self._worker: Worker | None = None

    def __call__(self, batch: dict[str, Any]) -> dict[str, list[str]]:
        try:
            self._home.take_up(self._attempt)
            worker = self._worker = self._worker or self._started()
            told = [{"record": asdict(worker.answer(int(index)))} for index in batch["shard"]]
        except LmrayError as error:
            fields = {"where": error.where, "found": error.found, "allowed": error.allowed, "hint": error.hint}
            told = [{"error": type(error).__name__, "fields": fields}]
        return {"told": [json.dumps(one) for one in told]}

    def _started(self) -> Worker:
        resources = self._job.resources
        device = device_for(resources.gpus_per_worker)
        how = {"device": device, "threads": resources.cpus_per_worker or 1, "send": self._home.send}
        return in_folder(self._folder, Worker, self._job, self._plan, **how)


def _record(told: dict[str, Any]) -> ShardRecord:
    """What a worker told. Raises the error that it handed back."""
    if "error" in told:
        raise getattr(errors, told["error"], LmrayError)(**told["fields"])
    return ShardRecord(**told["record"])

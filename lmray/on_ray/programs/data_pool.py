"""Prepares large data on Ray Data: one task for each shard, on the cores that are free.

Shards and results go through the object store, so a worker needs neither the data's files nor the driver's cache.
"""

from __future__ import annotations

import gc
import logging
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from itertools import islice
from typing import Any

import numpy as np
import ray
import ray.data
from ray.data import DataContext, ExecutionResources, TaskPoolStrategy
from ray.exceptions import RaySystemError

from lmray.common.logs import get_logger
from lmray.data.caching.parallel import Pool
from lmray.job import Job, SweepJob, TrainJob
from lmray.on_ray.capacity.reservation import reserve
from lmray.on_ray.cluster import connect_ray, read_cluster
from lmray.on_ray.connection.environment import restore_variables
from lmray.on_ray.workers.driver_log import relay_to_driver, relay_worker_logs
from lmray.on_ray.workers.workdir import call_in_workdir
from lmray.scheduling.queue import to_request

logger = get_logger(__name__)

MAX_WORKERS = 32
"""About as many as one driver can supply with shards."""
SHARDS_PER_WORKER = 10
"""The number of shards for each worker in one dataset. The driver holds its shards, and workers idle while the last
ones finish."""


@contextmanager
def open_pool(job: Job) -> Iterator[Pool]:
    """The free cores of the cluster, or of a local Ray; this process alone if there is none."""
    with connect_ray(job):
        if not (num_workers := _count_free_cores()) and read_cluster().is_autoscaled:
            num_workers = _add_job_nodes(job)
        num_workers = min(num_workers, MAX_WORKERS)
        if not num_workers:
            logger.info("the data is large, and the cluster has no free core: preparing it in one process")
            yield map
            return
        logger.info(f"the data is large: preparing it with Ray Data on {num_workers} core(s)")
        with relay_worker_logs():
            yield partial(_map, num_workers=num_workers)


def _count_free_cores() -> int:
    return int(ray.available_resources().get("CPU", 0))


def _add_job_nodes(job: Job) -> int:
    """Waits for the nodes that a training job or a sweep needs anyway, and returns their cores."""
    if not isinstance(job, TrainJob | SweepJob):
        return 0
    training = job.job if isinstance(job, SweepJob) else job
    request = to_request(training.resources)
    with reserve(request, check=lambda: None):
        return max(_count_free_cores(), int(request.workers * (request.cpus or 1)))


def _map(function: Callable[[Any], bytes], shards: Iterable[Any], *, num_workers: int) -> Iterator[bytes]:
    """A dataset cannot grow while it runs, so each one takes the next few shards."""
    remaining = iter(shards)
    function_ref = ray.put(function)
    context = make_data_context()
    context.execution_options.preserve_order = True
    context.execution_options.resource_limits = ExecutionResources.for_limits(cpu=num_workers)  # adds no nodes
    while refs := [ray.put(shard) for shard in islice(remaining, SHARDS_PER_WORKER * num_workers)]:
        with DataContext.current(context):
            indices = ray.data.from_items(
                [{"shard": index} for index in range(len(refs))], override_num_blocks=len(refs)
            )
            results = indices.map_batches(
                partial(_run_shard, function_ref, refs, os.getcwd()),
                batch_size=None,
                compute=TaskPoolStrategy(size=num_workers),
                num_cpus=1,
            )
            for number, row in enumerate(results.iter_batches(batch_size=None, prefetch_batches=0)):
                assert row["shard"].tolist() == [number], "Ray Data changed the order of the shards"
                yield row["result"][0].tobytes()
        refs.clear()
        del indices, results
        gc.collect()  # a dataset is in reference cycles, which would keep all shards in the object store


def _run_shard(function_ref: ray.ObjectRef, shard_refs: list[ray.ObjectRef], folder: str, batch: Any) -> dict[str, Any]:
    relay_to_driver("data preparation")
    (index,) = batch["shard"].tolist()
    with restore_variables("TOKENIZERS_PARALLELISM"):
        os.environ["TOKENIZERS_PARALLELISM"] = "false"  # a task has one core
        result = call_in_workdir(folder, _call, function_ref, shard_refs[index])
    return {"shard": batch["shard"], "result": np.frombuffer(result, dtype=np.uint8)[None]}


def _call(function_ref: ray.ObjectRef, shard_ref: ray.ObjectRef) -> bytes:
    function = _get_function(function_ref)
    return b"" if function is None else function(ray.get(shard_ref))


@lru_cache(maxsize=1)
def _get_function(ref: ray.ObjectRef) -> Callable[[Any], bytes] | None:
    """Once in a worker, as it may hold a tokenizer. None if its code is not here, like a tokenizer's remote code."""
    try:
        return ray.get(ref)
    except RaySystemError:
        return None


def make_data_context() -> DataContext:
    """Ray Data's settings for shards that may take hours, and whose progress lmray displays itself."""
    context = DataContext.get_current().copy()
    context.enable_progress_bars = False
    context.print_on_execution_start = False
    context.execution_no_progress_timeout_s = -1
    context.autoscaling_config.actor_pool_util_upscaling_threshold = 1.0  # an actor has one shard at a time
    for handler in logging.getLogger("ray.data").handlers:
        if handler.name == "console":  # Ray Data's own
            handler.setLevel(logging.CRITICAL)  # failures are raised
    return context

"""Places a job on its workers: the sharding strategy, the memory that it takes on each device and on each node, and the
cheapest change for a job that does not fit."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from lmray.config import dump
from lmray.errors import LmrayError
from lmray.job import TrainJob
from lmray.models.kernels.packing_support import PADDING_FREE
from lmray.models.shape import DTYPE_BYTES, ModelShape
from lmray.resources.capacity import distribute_workers
from lmray.resources.hardware import Machine, get_worker_memory
from lmray.sharding.base import ModelNeeds, Sharding
from lmray.sharding.ddp import Ddp
from lmray.sharding.fsdp2 import Fsdp2
from lmray.train.planning import steps
from lmray.train.planning.evaluation import check_evaluation_fits
from lmray.train.planning.job_memory import estimate_job_memory, find_largest_batch, make_memory_settings
from lmray.train.planning.kernels import choose_kernels
from lmray.train.planning.memory import USABLE_FRACTION, PlannedBatch, count_state_bytes, estimate_memory
from lmray.train.planning.prepare import PreparedTraining
from lmray.units import human_bytes

Change = dict[str, Any]
"""Job settings by dotted path."""


@dataclass(frozen=True)
class Placement:
    """Sizes are per worker, by part."""

    sharding: Sharding
    kernels: str
    loading: str
    reasons: dict[str, str]
    micro_batch: PlannedBatch
    memory: dict[str, int]
    host_memory: dict[str, int]
    """What a worker holds in host memory beyond `memory`."""
    fits: bool


@dataclass(frozen=True)
class Planner:
    """What no placement changes."""

    prepared: PreparedTraining
    shape: ModelShape
    machines: Sequence[Machine]
    dtype: str
    attention: str | None

    def place(self, job: TrainJob) -> Placement:
        """Raises ConfigError or CapacityError if the job cannot run with its strategy."""
        shape = self.shape
        device = "cuda" if job.resources.gpus_per_worker else "cpu"
        batch = find_largest_batch(job, self.prepared, shape, self.dtype, padding_free=self.attention in PADDING_FREE)
        settings = make_memory_settings(job, shape, self.dtype, device)
        sharding, why_sharding = choose_sharding(job, shape, batch, settings, self.machines)
        loading, reasons = steps.choose_loading(job, shape, sharding)
        self._check(job, sharding, loading, is_eager=batch.eager)
        kernels, why_kernels = choose_kernels(job, shape, self.machines, device=device, sharding=sharding)
        batch = replace(batch, fused=kernels == "fused")
        memory = estimate_job_memory(
            job, shape, batch, **settings, sharding=sharding, loads_unsharded=loading == "whole"
        )
        host = self._estimate_host_memory(job, sharding, batch, settings, loading)
        free = self._get_free_host_memory(job) - (memory["total"] if device == "cpu" else 0)
        staged, why_staged = self._plan_checkpoints(job, sharding, settings, free - sum(host.values()))
        fits = _fits(job, self.machines, memory["total"]) and sum(host.values()) <= max(0, free)
        reasons |= {"sharding": why_sharding, "kernels": why_kernels, **why_staged}
        return Placement(sharding, kernels, loading, reasons, batch, memory, host | staged, fits)

    def _check(self, job: TrainJob, sharding: Sharding, loading: str, *, is_eager: bool) -> None:
        steps.check_sharding(job, sharding)
        steps.check_loftq(job, self.shape)
        steps.check_context_parallel(job, self.shape, sharding, has_images=self.prepared.has_images, is_eager=is_eager)
        steps.check_resumable(job, sharding)
        steps.check_pruning(job, sharding)
        if job.model.quantization:
            steps.check_quantization(job, sharding, self.shape)
        check_evaluation_fits(job, self.shape, sharding, self.machines, loading=loading)

    def _get_free_host_memory(self, job: TrainJob) -> int:
        """A worker's share of the tightest node."""
        return int(USABLE_FRACTION * get_host_memory(job, self.machines)[0])

    def _estimate_host_memory(
        self, job: TrainJob, sharding: Sharding, batch: PlannedBatch, settings: dict[str, Any], loading: str
    ) -> dict[str, int]:
        """Of a GPU worker; on a CPU all of this is in its `memory`."""
        if settings["device"] == "cpu":
            return {}
        shape = self.shape
        state = _count_state(self.shape, sharding, settings)
        parts = {"process": settings["process_bytes"]}
        parts |= {part: size for part, size in state.items() if sharding.offloaded_state.get(part) == "cpu"}
        if batch.offloaded:
            tokens = batch.count * -(-batch.tokens // sharding.context_parallel_size)
            parts["activations"] = shape.layers * tokens * shape.hidden * DTYPE_BYTES[self.dtype]
        if "weights" in sharding.sharded_state and loading == "whole":
            parts["loading"] = max(0, shape.weights_bytes + parts["process"] - sum(parts.values()))
        return parts

    def _plan_checkpoints(
        self, job: TrainJob, sharding: Sharding, settings: dict[str, Any], free: int
    ) -> tuple[dict[str, int], dict[str, str]]:
        """The host memory for a copy of the worker's part of a checkpoint, if it gets one, and the reason."""
        if settings["device"] == "cpu" and not job.resources.async_checkpoints:
            return {}, {}
        state = _count_state(self.shape, sharding, settings)
        shards = sharding.count_shards(settings["workers"]) if "weights" in sharding.sharded_state else 1
        size = state.get("masters", self.shape.trained_bytes // shards) + state["optimizer"] + state.get("averaged", 0)
        if size > free:
            return {}, {"checkpoints": f"steps wait while one is written: host memory lacks {human_bytes(size - free)}"}
        return {"checkpoint": size}, {"checkpoints": "steps wait only for a copy to host memory"}

    def find_cheapest_change(self, job: TrainJob) -> str | None:
        """The settings that make `job` fit at the least cost in speed and hardware, as overrides; None if none do."""

        def place(changes: Sequence[Change]) -> Placement | None:
            try:
                return self.place(_apply(job, changes))
            except LmrayError:
                return None

        if (changes := _search(list(_list_remedies(job)), place)) is None:
            return None
        settings = {key: value for change in changes for key, value in change.items()}
        text = " ".join(
            f"{key}={item if isinstance(item, str) else json.dumps(item)}" for key, item in settings.items()
        )
        placed = place(changes)
        assert placed is not None
        return f"`{text}` ({human_bytes(placed.memory['total'])} planned)"


def choose_sharding(
    job: TrainJob,
    shape: ModelShape,
    micro_batch: PlannedBatch,
    settings: Mapping[str, Any],
    machines: Sequence[Machine],
) -> tuple[Sharding, str]:
    """The sharding strategy for `machines`, and the reason."""
    workers = job.resources.workers.max  # a strategy for several workers also runs on one
    job.sharding.check(dump(job.train), workers=workers, dtype=settings["dtype"])

    def fits(sharding: Sharding | None) -> bool:
        return _fits(job, machines, estimate_memory(shape, micro_batch, **settings, sharding=sharding)["total"])

    per_node = _count_workers_per_node(job, machines)
    fits_node = per_node is not None and fits(Fsdp2(dp_shard_size=per_node))
    need = ModelNeeds(job.adapter.artifact_kind == "adapter", fits(None), per_node if fits_node else None)
    chosen, reason = job.sharding.resolve(workers=workers, need=need)
    may_replicate = job.sharding.name == "auto" and chosen.sharded_state and chosen.context_parallel_size == 1
    if may_replicate and job.model.quantization and (why_not := steps.find_quantized_sharding_obstacle(job, shape)):
        return Ddp(), why_not
    return chosen, reason


def _fits(job: TrainJob, machines: Sequence[Machine], total: int) -> bool:
    resources = job.resources
    capacity = get_worker_memory(machines, workers=resources.workers.max, on_gpu=resources.gpus_per_worker > 0)
    return capacity is None or total <= USABLE_FRACTION * capacity


def _count_workers_per_node(job: TrainJob, machines: Sequence[Machine]) -> int | None:
    """The GPU workers of each node, if the job fills several nodes of one size."""
    resources = job.resources
    if resources.workers.elastic or not resources.gpus_per_worker:
        return None
    counts = {count for _, count in distribute_workers(machines, workers=resources.workers.max, gpus=1)}
    count = min(counts)
    is_even = len(counts) == 1 and resources.workers.max % count == 0
    return count if is_even and 1 < count < resources.workers.max else None


def get_host_memory(job: TrainJob, machines: Sequence[Machine]) -> tuple[int, int]:
    """Host memory per worker on the tightest node, and that node's number of workers."""
    resources = job.resources
    placements = distribute_workers(machines, workers=resources.workers.max, gpus=resources.gpus_per_worker)
    return min((machine.memory_bytes // count, count) for machine, count in placements)


def _count_state(shape: ModelShape, sharding: Sharding, settings: dict[str, Any]) -> dict[str, int]:
    names = ("optimizer_bytes", "averages_weights", "workers")
    return count_state_bytes(shape, sharding=sharding, **{name: settings[name] for name in names})


def _apply(job: TrainJob, changes: Sequence[Change]) -> TrainJob:
    for change in changes:
        job = job.changed(change)
    return job


def _list_remedies(job: TrainJob) -> Iterator[list[Change]]:
    """Ways to save memory, cheapest first, each in increasing strength."""
    size = job.train.per_device_train_batch_size
    workers = job.resources.workers.max
    rows = size * job.train.gradient_accumulation_steps
    smaller = [count for count in range(size - 1, 0, -1) if rows % count == 0]
    yield [{"train.per_device_train_batch_size": n, "train.gradient_accumulation_steps": rows // n} for n in smaller]
    fsdp2 = {} if job.sharding.name == "fsdp2" else {"sharding.name": "fsdp2"}
    yield [fsdp2 or {"sharding.dp_shard_size": None}]
    yield [{"train.gradient_checkpointing": True}]
    yield [{"train.gradient_checkpointing": True, "train.activation_offloading": True}]
    yield [fsdp2 | {"sharding.context_parallel": count} for count in (2, 4, 8)]
    yield [fsdp2 | {"sharding.cpu_offload": True}]
    yield [{"resources.workers": workers * factor} for factor in (2, 4, 8)] if job.resources.gpus_per_worker else []


def _search(
    remedies: Sequence[Sequence[Change]], place: Callable[[Sequence[Change]], Placement | None]
) -> list[Change] | None:
    """Adds remedies until the job fits, then drops those that it fits without."""

    def fits(changes: Sequence[Change]) -> bool:
        return (placed := place(changes)) is not None and placed.fits

    chosen: list[Change] = []
    for strengths in remedies:
        valid = [change for change in strengths if place([*chosen, change]) is not None]
        if enough := next((change for change in valid if fits([*chosen, change])), None):
            for change in reversed(chosen):
                others = [other for other in chosen if other is not change]
                chosen = others if fits([*others, enough]) else chosen
            return [*chosen, enough]
        chosen += valid[-1:]
    return None

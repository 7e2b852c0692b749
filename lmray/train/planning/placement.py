"""Places a job on its workers: the sharding strategy, the memory that it takes on each device and on each node, and the
cheapest change for a job that does not fit.

Start at `Planner.fit`. On GPUs it also chooses the settings that save memory and leave the result alone: gradient
checkpointing, activation offloading, the micro-batch size and the evaluation's batch size. Every attempt of a run may
choose them otherwise.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from lmray.common.units import human_bytes
from lmray.components.sharding.base import ModelNeeds, Sharding
from lmray.components.sharding.ddp import Ddp
from lmray.components.sharding.fsdp2 import Fsdp2
from lmray.config import dump
from lmray.errors import LmrayError
from lmray.job import TrainJob
from lmray.models.kernels.packing_support import PADDING_FREE
from lmray.models.shape import DTYPE_BYTES, ModelShape
from lmray.scheduling.resources.capacity import count_fitting_workers, distribute_workers
from lmray.scheduling.resources.hardware import Machine, get_worker_memory
from lmray.train.planning import steps
from lmray.train.planning.duration import MIN_GPU_TOKENS
from lmray.train.planning.evaluation import check_evaluation_fits
from lmray.train.planning.job_memory import (
    add_evaluation_memory,
    estimate_job_memory,
    find_largest_batch,
    make_memory_settings,
)
from lmray.train.planning.judges import JudgePlans
from lmray.train.planning.kernels import choose_attention, choose_kernels
from lmray.train.planning.memory import USABLE_FRACTION, PlannedBatch, count_state_bytes, estimate_memory
from lmray.train.planning.precision import choose_dtype
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.planning.shape import compute_shape
from lmray.train.planning.task_validation import check_task_sharding

Change = dict[str, Any]
"""Job settings by dotted path."""
CHECKPOINTING = "train.gradient_checkpointing"
OFFLOADING = "train.activation_offloading"
MICRO_BATCH_SIZE = "train.per_device_train_batch_size"
EVALUATION_BATCH_SIZE = "evaluate.batch_size"


@dataclass(frozen=True)
class Placement:
    """How a job runs on its workers, and whether it fits there. Sizes are bytes per worker, by part."""

    sharding: Sharding
    kernels: str
    loading: str
    reasons: dict[str, str]
    micro_batch: PlannedBatch
    memory: dict[str, int]
    host_memory: dict[str, int]
    """What a worker holds in host memory beyond `memory`."""
    fits: bool
    required_bytes: int = 0
    """The total of `memory`, with what the evaluation and the judges need beyond a training step."""
    settings: dict[str, bool | int] = field(default_factory=dict)
    """What `Planner.fit` has changed in the job; see `TrainJob.with_planned`."""
    fits_host: bool = True
    """Whether its node has room for `host_memory`."""


@dataclass(frozen=True)
class Planner:
    """Places a job, or variants of it. Its fields are the facts that no placement changes."""

    prepared: PreparedTraining
    shape: ModelShape
    machines: Sequence[Machine]
    dtype: str
    attention: str | None
    judges: JudgePlans = field(default_factory=JudgePlans)
    num_steps: int = 1
    previous: Mapping[str, Any] | None = None
    """The first plan of a resumed run."""

    def fit(self, job: TrainJob) -> Placement:
        """Places `job` with the fastest settings that fit its GPUs, and rather unsharded than sharded. If no settings
        fit, it takes those that come closest. Raises like `place`."""
        if not job.resources.num_gpus:
            return self._fit_host(job)

        # An evaluation can run a row at a time, so its batch size decides nothing about the training.
        placement = self._fit_training(job.with_planned({EVALUATION_BATCH_SIZE: 1}))
        for size in _list_halves(job.evaluate.batch_size)[:-1]:
            settings = placement.settings | {EVALUATION_BATCH_SIZE: size}
            larger = self.place(job.with_planned(settings))
            if _fits(job, self.machines, larger.required_bytes) or larger.required_bytes <= placement.required_bytes:
                return replace(larger, settings=settings if size < job.evaluate.batch_size else placement.settings)
        if job.evaluate.batch_size == 1:
            return placement
        return replace(placement, settings=placement.settings | {EVALUATION_BATCH_SIZE: 1})

    def _fit_host(self, job: TrainJob) -> Placement:
        """`fit` for a job on CPUs, where only a smaller micro-batch saves memory at no cost."""
        whole = self.place(job)
        if whole.fits or not _may_halve_micro_batch(job):
            return whole

        for size in _list_halves(job.micro_batch_size)[1:]:
            settings: dict[str, bool | int] = {MICRO_BATCH_SIZE: size}
            placement = self.place(job.with_planned(settings))
            if placement.fits:
                return replace(placement, settings=settings)
        return whole

    def _fit_training(self, job: TrainJob) -> Placement:
        """The part of `fit` that chooses the settings of `train`."""
        placements: list[Placement] = []
        errors: list[LmrayError] = []
        for settings in self._list_training_settings(job):
            try:
                placement = replace(self.place(job.with_planned(settings)), settings=settings)
            except LmrayError as error:  # the job may rule out these settings, or the sharding that they would need
                errors.append(error)
                continue
            if OFFLOADING in settings and not placement.fits_host:  # the job would be refused for the plan's choice
                continue
            is_sharded_by_choice = job.sharding.name == "auto" and bool(placement.sharding.sharded_state)
            if placement.fits and not is_sharded_by_choice:
                return placement
            placements.append(placement)

        if not placements:
            raise errors[0]
        fitting = [placement for placement in placements if placement.fits]
        return fitting[0] if fitting else self._choose_closest(job, placements)

    def _choose_closest(self, job: TrainJob, placements: Sequence[Placement]) -> Placement:
        """The one of `placements`, none of which fits, that is the most likely to run. Of equals it is the first."""
        # If only host memory is scarce, saving more of the GPU's memory would slow the run down for nothing.
        on_gpu = [placement for placement in placements if _fits(job, self.machines, placement.required_bytes)]
        if on_gpu:
            return min(on_gpu, key=lambda placement: sum(placement.host_memory.values()))

        # Where generation sets the peak, the settings of a step do not change it. The steps should fit all the same.
        def rank(placement: Placement) -> tuple[int, bool]:
            step_bytes = placement.memory["total"] - placement.memory.get("answers", 0)
            return placement.required_bytes, not _fits(job, self.machines, step_bytes)

        return min(placements, key=rank)

    def fits_on(self, job: TrainJob, workers: int) -> bool:
        """Whether `job` would fit with this number of workers."""
        placement = self.fit_changed(job, [{"resources.workers": workers}])
        return placement is not None and placement.fits

    def _list_training_settings(self, job: TrainJob) -> list[dict[str, bool | int]]:
        """The settings that `job` leaves to the plan, the fastest first."""
        smaller = _list_halves(job.micro_batch_size)[1:] if _may_halve_micro_batch(job) else []
        halved: list[dict[str, bool | int]] = [{MICRO_BATCH_SIZE: size} for size in smaller]
        if job.train.gradient_checkpointing is not None or not self.shape.num_checkpointable_layers:
            return [{}, *halved]

        # A smaller micro-batch costs less than recomputation for as long as its tokens keep the GPU busy.
        row_tokens = self.prepared.sequences.lengths.mean()
        busy = [settings for settings in halved if settings[MICRO_BATCH_SIZE] * row_tokens >= MIN_GPU_TOKENS]
        checkpointed = [{CHECKPOINTING: True, **settings} for settings in [{}, *halved]]
        if "activation_offloading" not in job.train.model_fields_set and not job.train.torch_compile:
            checkpointed.append(checkpointed[-1] | {OFFLOADING: True})
        return [{}, *busy, *checkpointed, *halved[len(busy) :]]

    def fit_changed(self, job: TrainJob, changes: Sequence[Change]) -> Placement | None:
        """What `fit` would return if the user passed `changes` as overrides; None if `job` cannot take them."""
        try:
            job = _apply(job, changes)
            return self._adapt_to(job).fit(job)
        except LmrayError:  # the changes conflict with the job, or with each other
            return None

    def _adapt_to(self, job: TrainJob) -> Planner:
        """The planner of a changed `job`, whose sharding may allow another dtype, and its batch another attention."""
        prepared = self.prepared
        device = "cuda" if job.resources.num_gpus else "cpu"
        dtype, _ = choose_dtype(job, prepared, self.machines, self.previous)
        attention, _ = choose_attention(
            job, prepared.packing_support, self.machines, dtype=dtype, device=device, has_images=prepared.has_images
        )
        if (dtype, attention) == (self.dtype, self.attention):
            return self
        shape = compute_shape(job, prepared, self.num_steps, dtype=dtype, attention=attention)
        return replace(self, shape=shape, dtype=dtype, attention=attention)

    def place(self, job: TrainJob) -> Placement:
        """Chooses the sharding strategy, loading mode and kernels of `job`, and estimates its memory with them. Raises
        ConfigError or CapacityError if the job cannot run with its strategy."""
        shape = self.shape
        device = "cuda" if job.resources.num_gpus else "cpu"
        padding_free = self.attention in PADDING_FREE
        batch = find_largest_batch(
            job, self.prepared, shape, self.dtype, padding_free=padding_free, machines=self.machines
        )
        settings = make_memory_settings(job, shape, self.dtype, device)

        sharding, sharding_reason = choose_sharding(job, shape, batch, settings, self.machines)
        loading, reasons = steps.choose_loading(job, shape, sharding)
        self._check(job, sharding, loading, is_eager=batch.eager)

        # The kernels depend on the strategy, and decide which tensors a step saves: so the estimate comes last.
        kernels, kernels_reason = choose_kernels(job, shape, self.machines, device=device, sharding=sharding)
        batch = replace(batch, fused=kernels == "fused")
        memory = estimate_job_memory(
            job, shape, batch, **settings, sharding=sharding, loads_unsharded=loading == "whole"
        )

        whole = add_evaluation_memory(memory, job, self.prepared, shape, batch, self.dtype, loading=loading)
        required_bytes = whole["total"] + self.judges.count_extra_bytes(whole)

        host = self._estimate_host_memory(job, sharding, batch, settings, loading)
        host_bytes = sum(host.values())
        free_bytes = self._get_free_host_memory(job)
        if device == "cpu":  # the training itself takes host memory too
            free_bytes -= memory["total"]

        # A checkpoint's copy gets only what is left, so it never keeps a job from fitting.
        staged, checkpoint_reasons = self._plan_checkpoints(job, sharding, settings, free_bytes - host_bytes)
        fits_host = host_bytes <= max(0, free_bytes)
        fits = fits_host and _fits(job, self.machines, required_bytes)

        reasons |= {"sharding": sharding_reason, "kernels": kernels_reason, **checkpoint_reasons}
        return Placement(
            sharding, kernels, loading, reasons, batch, memory, host | staged, fits, required_bytes, fits_host=fits_host
        )

    def _check(self, job: TrainJob, sharding: Sharding, loading: str, *, is_eager: bool) -> None:
        """Runs the checks that depend on the sharding strategy, or on another setting that a remedy changes."""
        steps.check_sharding(job, sharding)
        check_task_sharding(job, sharding)
        steps.check_checkpointed_prefix(job)
        steps.check_loftq(job, self.shape)
        steps.check_context_parallel(job, self.shape, sharding, has_images=self.prepared.has_images, is_eager=is_eager)
        steps.check_separate_experts(job, self.shape, sharding)
        steps.check_resumable(job, sharding)
        steps.check_pruning(job, sharding)
        if job.model.quantization:
            steps.check_quantization(job, sharding, self.shape)
        check_evaluation_fits(job, self.shape, sharding, self.machines, loading=loading)

    def _get_free_host_memory(self, job: TrainJob) -> int:
        """The host memory that one worker may fill, on the node that has the least per worker."""
        bytes_per_worker, _ = get_host_memory(job, self.machines)
        return int(USABLE_FRACTION * bytes_per_worker)

    def _estimate_host_memory(
        self, job: TrainJob, sharding: Sharding, batch: PlannedBatch, settings: dict[str, Any], loading: str
    ) -> dict[str, int]:
        """The host memory of a GPU worker, by part. Empty for a CPU worker, whose `memory` includes all of it."""
        if settings["device"] == "cpu":
            return {}

        shape = self.shape
        parts = {"process": settings["process_bytes"]}
        for part, size in _count_state(shape, sharding, settings).items():
            if sharding.offloaded_state.get(part) == "cpu":  # state on `nvme` is on a disk
                parts[part] = size

        if batch.offloaded:  # the input of every checkpointed layer
            tokens = batch.count * math.ceil(batch.tokens / sharding.context_parallel_size)
            parts["activations"] = shape.layers * tokens * shape.hidden * DTYPE_BYTES[self.dtype]

        # The whole model is on the host only until it is sharded, so only its excess over the other parts counts.
        if "weights" in sharding.sharded_state and loading == "whole":
            loading_peak = shape.weights_bytes + parts["process"]
            parts["loading"] = max(0, loading_peak - sum(parts.values()))
        return parts

    def _plan_checkpoints(
        self, job: TrainJob, sharding: Sharding, settings: dict[str, Any], free_bytes: int
    ) -> tuple[dict[str, int], dict[str, str]]:
        """Decides whether a worker copies its part of a checkpoint to host memory, so that training continues while it
        is written. Returns the host memory of that copy, by part, and the plan's reason."""
        if settings["device"] == "cpu" and not job.resources.async_checkpoints:
            return {}, {}

        # A checkpoint holds the trained weights (their master copy, if there is one), and no frozen ones.
        state = _count_state(self.shape, sharding, settings)
        num_shards = sharding.count_shards(settings["workers"]) if "weights" in sharding.sharded_state else 1
        weight_bytes = state.get("masters", self.shape.trained_bytes // num_shards)
        size = weight_bytes + state["optimizer"] + state.get("averaged", 0)

        if size > free_bytes:
            reason = f"steps wait while one is written: host memory lacks {human_bytes(size - free_bytes)}"
            return {}, {"checkpoints": reason}
        return {"checkpoint": size}, {"checkpoints": "steps wait only for a copy to host memory"}

    def find_cheapest_change(self, job: TrainJob) -> str | None:
        """The settings that make `job` fit at the least cost in speed and hardware, as overrides; None if none do."""
        changes = _search(list(_list_remedies(job)), partial(self.fit_changed, job))
        if changes is None:
            return None

        placement = self.fit_changed(job, changes)
        assert placement is not None
        planned = f"{human_bytes(placement.required_bytes)} planned"
        workers = _apply(job, changes).resources.workers.min
        if workers > max(job.resources.workers.min, count_possible_workers(job, self.machines)):
            planned += f", once there are {workers} such GPUs"
        return f"`{_format_overrides(changes)}` ({planned})"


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

    # Hybrid sharding shards within each node and replicates across nodes. It is an option if the model then fits.
    node_size = _count_workers_per_node(job, machines)
    if node_size is not None and not fits(Fsdp2(dp_shard_size=node_size)):
        node_size = None
    needs = ModelNeeds(adapter_only=job.adapter.artifact_kind == "adapter", fits=fits(None), node_size=node_size)
    chosen, reason = job.sharding.resolve(workers=workers, need=needs)

    # `auto` must not choose a strategy that `check_quantization` would then refuse.
    may_replicate = job.sharding.name == "auto" and chosen.sharded_state and chosen.context_parallel_size == 1
    if may_replicate and job.model.quantization:
        obstacle = steps.find_quantized_sharding_obstacle(job, shape)
        if obstacle:
            return Ddp(), obstacle
    return chosen, reason


def _fits(job: TrainJob, machines: Sequence[Machine], total_bytes: int) -> bool:
    """Whether a worker's device has room for `total_bytes`. A GPU of unknown size is assumed to."""
    resources = job.resources
    on_gpu = resources.num_gpus > 0
    capacity = get_worker_memory(machines, workers=resources.workers.max, on_gpu=on_gpu, share=resources.gpu_fraction)
    return capacity is None or total_bytes <= USABLE_FRACTION * capacity


def _may_halve_micro_batch(job: TrainJob) -> bool:
    """Whether the job's micro-batch size is only a limit, which it would halve after running out of memory anyway."""
    has_limit = job.train.global_batch_size is not None and job.train.gradient_accumulation_steps == 1
    return has_limit and job.resources.on_oom == "halve"


def _list_halves(size: int) -> list[int]:
    """`size`, half of it, and so on down to 1."""
    return [size >> count for count in range(size.bit_length())]


def count_possible_workers(job: TrainJob, machines: Sequence[Machine]) -> int:
    """The most workers of `job` that `machines` can run at once."""
    resources = job.resources
    cpus = resources.cpus_per_worker or 1
    return count_fitting_workers(machines, cpus=cpus, gpus=resources.num_gpus, memory_bytes=resources.memory_bytes)


def describe_settings(placement: Placement) -> dict[str, str]:
    """The plan's reason `settings`; empty if the job runs as it is written."""
    if not placement.settings:
        return {}
    return {"settings": f"`{_format_overrides([placement.settings])}`, to need less memory; the run key stays"}


def _count_workers_per_node(job: TrainJob, machines: Sequence[Machine]) -> int | None:
    """The number of GPU workers on each node, if the job fills several nodes of one size; else None."""
    resources = job.resources
    if resources.workers.elastic or not resources.num_gpus:
        return None

    counts = {count for _, count in distribute_workers(machines, workers=resources.workers.max, gpus=1)}
    count = min(counts)
    is_even = len(counts) == 1 and resources.workers.max % count == 0
    return count if is_even and 1 < count < resources.workers.max else None


def get_host_memory(job: TrainJob, machines: Sequence[Machine]) -> tuple[int, int]:
    """Host memory per worker on the node that has the least, and that node's number of workers."""
    resources = job.resources
    placements = distribute_workers(machines, workers=resources.workers.max, gpus=resources.num_gpus)
    return min((machine.memory_bytes // count, count) for machine, count in placements)


def _count_state(shape: ModelShape, sharding: Sharding, settings: dict[str, Any]) -> dict[str, int]:
    return count_state_bytes(
        shape,
        optimizer_bytes=settings["optimizer_bytes"],
        averages_weights=settings["averages_weights"],
        workers=settings["workers"],
        sharding=sharding,
    )


def _apply(job: TrainJob, changes: Sequence[Change]) -> TrainJob:
    for change in changes:
        job = job.changed(change)
    return job


def _format_overrides(changes: Sequence[Change]) -> str:
    """`changes` as overrides for the command line: `key=value key=value`."""
    settings: Change = {}
    for change in changes:
        settings |= change

    overrides = []
    for key, value in settings.items():
        text = value if isinstance(value, str) else json.dumps(value)
        overrides.append(f"{key}={text}")
    return " ".join(overrides)


def _list_remedies(job: TrainJob) -> Iterator[list[Change]]:
    """Yields the ways to save memory, cheapest first. Each is a list of alternatives in increasing strength."""
    if not (job.resources.num_gpus and _may_halve_micro_batch(job)):  # otherwise `Planner.fit` has tried that
        smaller = map(job.resize_micro_batch, range(job.micro_batch_size - 1, 0, -1))
        yield [settings for settings in smaller if settings is not None]

    if job.sharding.name == "fsdp2":
        use_fsdp2 = {}
        yield [{"sharding.dp_shard_size": None}]  # shard over all workers, not within groups
    else:
        use_fsdp2 = {"sharding.name": "fsdp2"}
        yield [use_fsdp2]

    yield [{CHECKPOINTING: True}]
    # Offloading moves what gradient checkpointing saves, so it needs that too.
    yield [{CHECKPOINTING: True, OFFLOADING: True}]
    yield [use_fsdp2 | {"sharding.context_parallel": count} for count in (2, 4, 8)]
    yield [use_fsdp2 | {"sharding.cpu_offload": True}]

    if job.resources.num_gpus:
        yield [{"resources.workers": job.resources.workers.max * factor} for factor in (2, 4, 8)]


def _search(
    remedies: Sequence[Sequence[Change]], place: Callable[[Sequence[Change]], Placement | None]
) -> list[Change] | None:
    """Adds remedies until the job fits, then drops those that it fits without. None if all together are not enough.
    `place` returns None for changes that the job cannot take."""

    def fits(changes: Sequence[Change]) -> bool:
        placement = place(changes)
        return placement is not None and placement.fits

    def drop_needless(earlier: list[Change], last: Change) -> list[Change]:
        needed = earlier
        for change in reversed(earlier):  # the most expensive first
            others = [other for other in needed if other is not change]
            if fits([*others, last]):
                needed = others
        return [*needed, last]

    chosen: list[Change] = []
    for alternatives in remedies:
        valid = [change for change in alternatives if place([*chosen, change]) is not None]
        for change in valid:
            if fits([*chosen, change]):
                return drop_needless(chosen, change)
        if valid:  # none is enough: keep the strongest, and go on to the next remedy
            chosen.append(valid[-1])
    return None

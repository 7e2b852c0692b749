"""Out-of-memory (OOM) handling: detects an OOM, records it in the run folder, and reports it with the plan's estimate
and settings that would fit. Runs only on the affected rank: the others may be waiting for it in a collective.

An OOM ends the attempt. With `resources.on_oom: halve`, the next one resumes from the last checkpoint with half the
micro-batch size. The global batch and the loss curve stay the same, because losses are sums divided by a count over the
whole step. Only dropout masks depend on the split into micro-batches.

Before that, and whatever `on_oom` says, a run whose plan keeps attention's outputs resumes without them, at the same
micro-batch size: the job did not ask for that memory to be spent.

`memory.json` in the run folder holds `micro_batch`, the size to resume with, and `history`, the OOMs so far.
"""

from __future__ import annotations

import gc
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from lmray.common.units import human_bytes
from lmray.context import RunContext
from lmray.errors import CheckpointError, LmrayError, OutOfMemoryError
from lmray.job import TrainJob
from lmray.scheduling.resources.hardware import get_local_machine, is_out_of_memory, release_heap
from lmray.store.storage.files import write_json
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import upgrade_record
from lmray.train.guards.peak_memory import peak_memory_bytes
from lmray.train.planning.memory import USABLE_FRACTION, find_max_micro_batch
from lmray.train.planning.plan import TrainPlan, make_plan
from lmray.train.planning.preflight import get_worker_memory
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.planning.recomputation import replace_kept_memory
from lmray.train.record import MEMORY

CPU_OOM_PATTERN = re.compile(r"you tried to allocate (\d+) bytes")
LOADING = "loading the model"
SAVING = "saving the trained model"
EVALUATING = "evaluating the trained model"
KEPT_ATTENTION = "kept_attention"
"""The key that marks an entry of `history` if the step kept attention's outputs."""
MEMORY_SAVING_SETTINGS: Mapping[str, Any] = {
    "train.gradient_checkpointing": True,
    "sharding": "fsdp2",
    "model.dtype": "bfloat16",
}
"""Settings that save memory in most jobs; the planner computes whether and how much in a given one."""


class StepOutOfMemoryError(Exception):
    """Ends an attempt. Holds none of the step's tensors, so they are freed once it is handled."""

    def __init__(self, step: int | None, message: str, *, activity: str):
        super().__init__(step, message)
        self.step = step
        self.message = message
        self.activity = activity

    def to_json(self, *, micro_batch: int, rank: int, keeps_attention: bool = False) -> dict[str, Any]:
        """This error as an entry for the `history` in `memory.json`. `keeps_attention`: that of the attempt's plan."""
        entry = {"micro_batch": micro_batch, "step": self.step, "doing": self.activity}
        entry |= {"rank": rank, "found": self.message}
        if keeps_attention and self.step is not None:  # only a step holds attention's outputs
            entry[KEPT_ATTENTION] = True
        return entry


@contextmanager
def catch_oom(step: int | None, *, activity: str = LOADING) -> Iterator[None]:
    """Turns an OOM within the block into StepOutOfMemoryError; other errors pass. The block takes optimizer step `step`
    or, if that is None, does what `activity` describes."""
    try:
        yield
    except (MemoryError, RuntimeError) as error:
        if not is_out_of_memory(error):
            raise
        raise StepOutOfMemoryError(step, _describe(error), activity=activity) from None


def _describe(error: BaseException) -> str:
    text = str(error).strip()
    if requested := CPU_OOM_PATTERN.search(text):
        return f"{human_bytes(int(requested[1]))} could not be allocated"
    first, _, _ = text.partition(" If reserved but unallocated")  # drops PyTorch's advice about its allocator
    return first.partition("\n")[0] or "Python could not allocate an object"


def handle_oom(
    job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, ctx: RunContext, oom: Mapping[str, Any]
) -> None:
    """Frees the failed attempt's memory and records `oom`. Returns if this process can retry with less memory. Raises
    OutOfMemoryError if there is nothing to save, or other ranks must restart too."""
    gc.collect()
    if ctx.device.startswith("cuda"):
        torch.cuda.empty_cache()
    release_heap()
    _record(job, ctx, oom)
    if _get_retry_size(job, oom) is None or ctx.world_size > 1:
        raise _error(job, plan, prepared, ctx, oom)


def _get_retry_size(job: TrainJob, oom: Mapping[str, Any]) -> int | None:
    """The micro-batch size to try next: the same if the step kept attention's outputs, else half. None if the job does
    not allow halving, or it would not help."""
    if oom.get(KEPT_ATTENTION):
        return oom["micro_batch"]
    halves = job.resources.on_oom == "halve" and oom["step"] is not None and oom["micro_batch"] > 1
    return oom["micro_batch"] // 2 if halves else None


def choose_micro_batch_size(job: TrainJob, ctx: RunContext) -> int:
    """The micro-batch size for the next attempt. Logs a message if an earlier OOM has reduced it."""
    configured = job.micro_batch_size
    path = ctx.folder / MEMORY
    if job.resources.on_oom == "fail" or not path.is_file():
        return configured
    recorded = _read_with_retries(path, ctx)
    size = min(configured, recorded["micro_batch"])
    if size < configured:
        last = recorded["history"][-1]
        ctx.retry.log(
            f"run `{job.name}`: micro-batch size {size} instead of {configured}, with the same global batch size, "
            f"because it ran out of memory {describe_oom(last)}: {last['found']}"
        )
    return size


def fall_back_to_full_recomputation(job: TrainJob, plan: TrainPlan, ctx: RunContext) -> TrainPlan:
    """The plan for the next attempt: `plan`, but without attention's kept outputs if the run has run out of memory with
    them. Logs a message then."""
    path = ctx.folder / MEMORY
    if not plan.keeps_attention or not path.is_file():
        return plan
    failures = [entry for entry in _read_with_retries(path, ctx)["history"] if entry.get(KEPT_ATTENTION)]
    if not failures:
        return plan

    last = failures[-1]
    why = f"with attention's outputs kept, it ran out of memory {describe_oom(last)}"
    ctx.retry.log(f"run `{job.name}`: recomputes whole layers, because {why}: {last['found']}")
    reasons = {**plan.reasons, "recomputation": f"whole layers: {why}"}
    return replace(plan, memory_bytes=replace_kept_memory(plan.memory_bytes, 0), reasons=reasons)


def _record(job: TrainJob, ctx: RunContext, oom: Mapping[str, Any]) -> None:
    """Appends `oom` to `memory.json`. Of ranks that fail in one step (same entry but for the rank), the last wins."""
    path = ctx.folder / MEMORY
    rows = oom["micro_batch"]
    next_size = rows if oom["step"] is None or oom.get(KEPT_ATTENTION) else max(1, rows // 2)

    def write() -> None:
        history = _read(path)["history"] if path.is_file() else []
        write_json(path, with_format({"micro_batch": next_size, "history": [*history, oom]}))

    try:
        ctx.retry(f"writing {path}", write, hint=f"once {path} can be written, the same command resumes")
    except CheckpointError as error:  # like the OOM itself, this happened on one rank only
        problem = f"ran out of memory {describe_oom(oom)}, and {error.where} {error.found}"
        raise OutOfMemoryError(f"run `{job.name}`", problem, hint=error.hint) from None


def _read_with_retries(path: Path, ctx: RunContext) -> dict[str, Any]:
    hint = f"once {path} can be read, the same command resumes"
    return ctx.retry(f"reading {path}", lambda: _read(path), hint=hint)


def _read(path: Path) -> dict[str, Any]:
    return upgrade_record(json.loads(path.read_text(encoding="utf-8")), str(path))


def describe_oom(oom: Mapping[str, Any]) -> str:
    """The step or activity, and the worker, of an entry of `history`."""
    step = oom["step"]
    rows = oom["micro_batch"]
    when = f"at step {step} with micro-batch size {rows}" if step else f"while {oom.get('doing', LOADING)}"
    return f"{when}, on worker {oom['rank']}"


def _error(
    job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, ctx: RunContext, oom: Mapping[str, Any]
) -> OutOfMemoryError:
    on_gpu = plan.device == "cuda"
    micro_batch = oom["micro_batch"]
    share = job.resources.gpu_fraction
    capacity = get_worker_memory([get_local_machine()], workers=ctx.world_size, on_gpu=on_gpu, share=share)
    peak = peak_memory_bytes(ctx.device)["train.peak_gpu_memory_bytes" if on_gpu else "train.peak_memory_bytes"]
    parts = ", ".join(f"{part} {human_bytes(size)}" for part, size in plan.memory_bytes.items() if part != "total")
    configured = job.micro_batch_size
    total = human_bytes(plan.memory_bytes["total"])
    fewer = ""
    if micro_batch < configured:
        fewer = f", or {human_bytes(planned_bytes(job, plan, micro_batch))} with {micro_batch}"
    problem = (
        f"ran out of memory {describe_oom(oom)}: {oom['found']}; peak {'GPU ' if on_gpu else ''}memory was "
        f"{human_bytes(peak)}. Planned: {total} ({parts}) with micro-batch size {configured}{fewer}"
        f"; a worker has {human_bytes(capacity) if capacity else 'an unknown amount'} here"
    )
    error = OutOfMemoryError(f"run `{job.name}`", problem)
    error.micro_batch = _get_retry_size(job, oom)
    if error.micro_batch is None:
        error.hint = _hint(job, plan, prepared, oom, capacity)
    if oom["doing"] == EVALUATING:
        error.hint = f"{error.hint}; {describe_saved_model(job, ctx.folder)}"
    return error


def describe_saved_model(job: TrainJob, run_folder: Path) -> str:
    kind = job.artifact_kind
    safe = f"the training is safe: the trained {kind} is in {run_folder / kind}"
    return f"{safe}, and the same command takes no step again, also with another `evaluate` or `output`"


def _hint(
    job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, oom: Mapping[str, Any], capacity: int | None
) -> str:
    if oom["doing"] == EVALUATING:  # an evaluation on one device has halved its batch already, down to one row
        if job.validation_task is not None:  # this task cannot be removed
            return "use workers with more memory"
        return (
            "use workers with more memory; or `evaluate.tasks=[] evaluate.engine=null` ends the run without its tasks"
        )
    steps = oom["step"] is not None
    fits = suggest_settings(job, plan, prepared, oom["micro_batch"], capacity, steps=steps)
    options = [f"under another `name`: {', '.join(fits)}"] if fits else []
    if steps and job.resources.on_oom == "fail" and oom["micro_batch"] > 1:
        options.insert(0, "the same job with `resources.on_oom=halve` resumes from its last checkpoint")
    return "; or ".join(options) or "use a machine with more memory, or lower `data.max_length`"


def suggest_settings(
    job: TrainJob,
    plan: TrainPlan,
    prepared: PreparedTraining,
    micro_batch: int,
    capacity: int | None,
    *,
    steps: bool = True,
) -> list[str]:
    """Settings for which the planner estimates less memory than for `micro_batch`, and less than `capacity` bytes, each
    with its estimate. `steps`: also suggest a smaller micro-batch size."""
    bound = planned_bytes(job, plan, micro_batch)
    bound = bound if capacity is None else min(bound, USABLE_FRACTION * capacity)
    candidates = []
    rows = find_smaller_micro_batch(job, plan, micro_batch, capacity)
    if steps and rows:
        settings = job.resize_micro_batch(rows) or {}
        setting = " ".join(f"{key}={value}" for key, value in settings.items())
        candidates.append((setting, planned_bytes(job, plan, rows)))
    for key, value in MEMORY_SAVING_SETTINGS.items():
        planned = _planned_with(job, plan, prepared, {key: value}, micro_batch)
        if planned is not None and planned < bound:
            candidates.append((f"{key}={value if isinstance(value, str) else json.dumps(value)}", planned))
    return [f"`{setting}` ({human_bytes(planned)} planned)" for setting, planned in candidates]


def planned_bytes(job: TrainJob, plan: TrainPlan, micro_batch: int) -> int:
    """The memory that `plan` requires, adjusted from its micro-batch size to `micro_batch`."""
    planned_size = job.with_planned(plan.settings).micro_batch_size
    return plan.required_bytes - (planned_size - micro_batch) * plan.row_bytes


def find_smaller_micro_batch(job: TrainJob, plan: TrainPlan, micro_batch: int, capacity: int | None) -> int:
    """The largest micro-batch size that fits into `capacity` bytes, is at most half of `micro_batch`, and keeps the
    global batch size; 0 if not even one row fits."""
    configured = job.micro_batch_size
    limit = micro_batch // 2
    if capacity is not None:
        total = plan.required_bytes
        fitting = find_max_micro_batch(total, rows=configured, row_bytes=plan.row_bytes, memory_bytes=capacity)
        limit = min(limit, fitting)
    return next((rows for rows in range(limit, 0, -1) if job.resize_micro_batch(rows)), 0)


def _planned_with(
    job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, change: Mapping[str, Any], micro_batch: int
) -> int | None:
    """The memory estimate for the job with `change`; None if that job is invalid or cannot be planned here."""
    if "sharding" in change and (job.resources.workers.max == 1 or plan.sharding["name"] not in ("single", "ddp")):
        return None
    try:
        # The estimate is to show what `change` saves, so the plan must not turn on checkpointing as well.
        kept = {"model.dtype": plan.dtype, "train.gradient_checkpointing": bool(job.train.gradient_checkpointing)}
        changed = make_plan(job.changed(kept | dict(change)), prepared)
    except (LmrayError, MemoryError, RuntimeError) as error:
        if not isinstance(error, LmrayError) and not is_out_of_memory(error):
            raise
        return None
    process = plan.memory_bytes["process"] - changed.memory_bytes["process"]  # this process has grown since planning
    return planned_bytes(job, changed, micro_batch) + process

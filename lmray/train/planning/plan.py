"""The plan: what a job became before it started. Every `auto` resolved, digests, sizes; written as `plan.json`."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from lmray.config import dump
from lmray.data.batching import batch
from lmray.data.batching.concat_chunk import Stream
from lmray.job import TrainJob
from lmray.libraries import installed
from lmray.models.precision import common_dtype
from lmray.models.rope import RopeScaling
from lmray.models.shape import ModelShape
from lmray.resources.capacity import workers_on
from lmray.resources.hardware import Machine, described, this_machine
from lmray.sharding.base import Sharding
from lmray.train.planning.data_facts import data_facts, data_warnings, describe_unread, find_unused_columns
from lmray.train.planning.disk import describe_disk, estimate_disk
from lmray.train.planning.duration import forward_flops, step_flops
from lmray.train.planning.identity import identity_of
from lmray.train.planning.kernels import attention_of, kernels_of
from lmray.train.planning.memory import PlannedRows, bytes_per_row, memory_parts, process_bytes, worst_rows
from lmray.train.planning.prepare import PreparedTraining, prepare_training
from lmray.train.planning.row_counts import describe_rows
from lmray.train.planning.shape import shape_of
from lmray.train.planning.steps import (
    chat_reason,
    check_evaluation_fits,
    check_goes_on,
    check_layers,
    check_placed,
    check_pruned,
    check_quantization,
    check_reference,
    check_start,
    check_virtual_tokens,
    loading_of,
    sharding_of,
    step_reasons,
)
from lmray.units import human_bytes, human_count

BEGAN = "as the run began"


@dataclass(frozen=True)
class TrainPlan:
    """All that can be known before a worker starts."""

    name: str
    run_key: str
    fields: Mapping[str, Any]
    """The job's semantic fields, flat, by dotted path: what `run_key` is made of."""
    model: Mapping[str, Any]
    """`source`, `revision`, `digest`, `parameters`, `trainable_parameters`; `rope_scaling` where there is one; where it
    is not asked as its source says, `chat_template`, `add_tokens` and their `token_ids`; `disk_bytes`."""
    data: Mapping[str, Any]
    """`digest`, `formats`, counts of examples, rows and tokens, lengths, stop token and BOS."""
    machines: tuple[str, ...]
    """Those that it is for, alike ones together."""
    device: str
    dtype: str
    attention: str
    """How the model's own code computes it, by the name that `transformers` has."""
    kernels: str
    """`fused`, `liger` or `plain`; see `lmray.models.kernels.fused` and `lmray.models.kernels.liger`."""
    sharding: Mapping[str, Any]
    loading: str
    """`whole` or `by part`: what a worker reads of the weights at first."""
    reasons: Mapping[str, str]
    """Why each `auto` became what it is."""
    rows_per_step: int
    samples: int
    """Rows of the whole run."""
    steps: int
    memory_bytes: Mapping[str, int]
    """Estimate for one worker, by part and in `total`, of the micro-batch that takes most."""
    row_bytes: int
    """What one more row in the micro-batch takes."""
    flops: Mapping[str, float]
    """Floating point operations: `step` (one optimizer step, all workers), `eval` (one pass over what is held out),
    `total` (all steps, all passes)."""
    warnings: tuple[str, ...]
    """What is no error and yet likely not meant."""

    @property
    def disk_bytes(self) -> Mapping[str, int]:
        """See `lmray.train.planning.disk.estimate_disk`; empty in plans of earlier versions. It lies in `model` because those
        versions cannot read a plan with a field that they do not know."""
        return self.model.get("disk_bytes", {})

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    def lines(self) -> list[str]:
        """For people: one fact a line."""
        model, data, memory = self.model, self.data, self.memory_bytes
        share = model["trainable_parameters"] / model["parameters"]
        parts = ", ".join(f"{part} {human_bytes(size)}" for part, size in memory.items() if part != "total")
        empty = f"{data['empty']} without an answer token left out: {', '.join(data['empty_rows'])}"
        return [
            *self._first_lines(),
            f"precision  {self.dtype}: {self.reasons['dtype']}",
            *([f"weights    {quantised}"] if (quantised := self.reasons.get("quantization")) else []),
            f"attention  {self.attention}: {self.reasons['attention']}",
            f"loss       {self.reasons['loss']}",
            f"kernels    {self.kernels}: {self.reasons['kernels']}",
            f"sharding   {self.sharding['name']}: {self.reasons['sharding']}",
            *([f"pruning    {how}"] if (how := self.reasons.get("pruning")) else []),
            *([f"loading    {self.loading}: {why}"] if (why := self.reasons.get("loading")) else []),
            *self._positions(),
            *self._chat(),
            f"trained    {human_count(model['trainable_parameters'])} of {human_count(model['parameters'])} parameters "
            f"({share:.2%}), digest of the base {model['digest'][:12]}",
            *(f"data       {line}" for line in data["formats"]),
            f"data       {data['train_examples']} to train on, {self._searched()}{data['eval_examples']} held out, "
            f"{data['dropped']} over {data['max_length']} tokens dropped, {data['truncated']} truncated",
            *([f"data       {empty}"] if data["empty"] else []),
            f"read       {describe_rows(data['row_counts'])}",
            *describe_unread(data["findings"]),
            *self._mixture(),
            *self._joined(),
            f"tokens     {human_count(data['train_tokens'])} an epoch, {data['supervised_share']:.0%} supervised",
            f"lengths    {data['tokens_median']} (median), {data['tokens_p90']} (p90), {data['tokens_p95']} (p95), "
            f"{data['tokens_p99']} (p99), {data['tokens_max']} (longest) tokens an example",
            *self._special_tokens(),
            f"memory     {human_bytes(memory['total'])} a worker: {parts}",
            *describe_disk(self.disk_bytes),
            *(f"warning    {line}" for line in self.warnings),
        ]

    def _searched(self) -> str:
        count = self.data.get("search_examples", 0)
        return f"{count} to search masks on, " if count else ""

    def _positions(self) -> list[str]:
        scaling = RopeScaling.of(self.model)
        return [f"positions  {scaling}"] if scaling else []

    def _chat(self) -> list[str]:
        tokens = ", ".join(self.model.get("add_tokens", ()))
        return [
            *([f"template   {how}"] if (how := self.reasons.get("chat_template")) else []),
            *([f"new tokens {tokens}: their rows in embedding and head are trained"] if tokens else []),
        ]

    def _mixture(self) -> list[str]:
        tokens, total = self.data["mixture"], self.data["train_tokens"]
        shares = ", ".join(f"{source} {count / total:.1%}" for source, count in tokens.items())
        return [f"mixture    {shares} of the tokens"] if tokens else []

    def _joined(self) -> list[str]:
        how = {"through": "seeing the ones before it", "apart": "seeing only itself"}
        if not self.data["joined"]:
            return []
        row = f"{self.data['rows']} of {self.data['max_length']} tokens, the last may be shorter"
        return [f"rows       {row}: the examples joined, each {how[self.data['joined']]}"]

    def head(self) -> list[str]:
        """The few lines a run begins with."""
        memory = f"memory     about {human_bytes(self.memory_bytes['total'])} a worker"
        machines = f"machines   {', '.join(self.machines)}"
        return [*self._first_lines(), machines, memory, *(f"warning    {line}" for line in self.warnings)]

    def _first_lines(self) -> list[str]:
        model, data = self.model, self.data
        return [
            f"run        {self.name}, key {self.run_key[:12]}",
            f"model      {model['source']}, {human_count(model['parameters'])} parameters, "
            f"{human_count(model['trainable_parameters'])} trained, {self.dtype} on {self.device}",
            f"steps      {self.steps} of {self.rows_per_step} rows, {data['rows']} rows an epoch",
        ]

    def _special_tokens(self) -> list[str]:
        stop, bos = self.data["stop"], self.data["bos"]
        begin = "no BOS token" if bos["id"] is None else f"BOS {bos['token']} (id {bos['id']})"
        return [
            f"stop       {stop['token']} (id {stop['id']}): the last supervised token of {stop['share']:.0%} of the "
            f"examples",
            f"begin      {begin}: starts {bos['examples']} examples, doubled in {bos['doubled']}",
        ]


def make_plan(
    job: TrainJob,
    prepared: PreparedTraining | None = None,
    *,
    machines: Sequence[Machine] = (),
    before: Mapping[str, Any] | None = None,
) -> TrainPlan:
    """The plan of `job` on `machines`, by default this one; reads model config and data, loads no weights. `before`:
    what the run began with (`lmray.train.planning.identity.begun`). Raises what `prepare` raises, and ConfigError or
    CapacityError for what does not fit."""
    for tracker in job.report_to:
        tracker.check()
    ready, there = prepared or prepare_training(job), workers_on(machines or (this_machine(),), job.resources)
    with installed(set.intersection(*(set(one.libraries) for one in there))):
        return _planned(job, ready, there, before)


def _planned(
    job: TrainJob, ready: PreparedTraining, machines: Sequence[Machine], before: Mapping[str, Any] | None
) -> TrainPlan:
    same = identity_of(job, ready)
    job = job.model_copy(update={"adapter": job.adapter.with_tokens(ready.model.token_ids)})
    device = "cuda" if job.resources.gpus_per_worker else "cpu"
    dtype, dtype_reason = _precision(job, machines, before)
    attention, attention_reason = attention_of(job, ready.apart, machines, dtype=dtype, device=device)
    check_virtual_tokens(job)
    check_reference(job)
    check_pruned(job)
    rows_per_step, samples, steps = _schedule(job, len(ready.rows), before)
    shape = shape_of(job, ready, steps, dtype=dtype, attention=attention)
    check_layers(job.train, shape)
    job.train.optim.check(shape.trained_shapes, device=device)
    rows, settings = _largest(job, ready, shape), _settings(job, shape, dtype, device)
    sharding, sharding_reason = sharding_of(job, shape, rows, settings, machines)
    check_placed(job, sharding)
    check_start(job, shape)
    check_evaluation_fits(job, shape, sharding, machines, dtype=dtype)
    check_goes_on(job, sharding)
    check_pruned(job, sharding)
    if job.model.quantization:
        check_quantization(job, sharding)
    kernels, kernels_reason = kernels_of(job, shape, machines, device=device, sharding=sharding)
    loading, loading_reason = loading_of(job, shape, sharding)
    data: dict[str, Any] = data_facts(ready, max_length=job.data.max_length) | {"joined": job.method.joins}
    data["findings"]["unused_columns"] = find_unused_columns(job, data["findings"])
    rows = replace(rows, fused=kernels == "fused")
    disk = estimate_disk(job, shape, sharding, dtype=dtype, steps=steps, folder=ready.model.folder)
    return TrainPlan(
        name=job.name,
        run_key=before["run_key"] if before else same["run_key"],  # the same data may lie elsewhere by now
        fields=before["fields"] if before else same["fields"],
        model=_model_facts(job, ready, shape) | {"disk_bytes": disk},
        data=data,
        machines=described(machines),
        device=device,
        dtype=dtype,
        attention=attention or shape.attention,
        kernels=kernels,
        sharding=dump(sharding),
        loading=loading,
        reasons={"dtype": dtype_reason, "attention": attention_reason, "kernels": kernels_reason}
        | ({"sharding": sharding_reason} | loading_reason | chat_reason(job, ready.model.chat))
        | step_reasons(job, shape, steps),
        rows_per_step=rows_per_step,
        samples=samples,
        steps=steps,
        memory_bytes=_memory(job, shape, rows, **settings, sharding=sharding, reads_whole=loading == "whole"),
        row_bytes=bytes_per_row(shape, rows, dtype, device=device),
        flops=_flops(job, shape, data, rows_per_step=rows_per_step, steps=steps),
        warnings=(*_elsewhere(dtype, dtype_reason), *_job_warnings(job, sharding), *data_warnings(data)),
    )


def _precision(job: TrainJob, machines: Sequence[Machine], before: Mapping[str, Any] | None) -> tuple[str, str]:
    """What is multiplied in, and why: a run stays with what it began with."""
    dtype, reason = common_dtype(job.model.dtype, machines, on_gpu=job.resources.gpus_per_worker > 0)
    if before is None or before["dtype"] == dtype:
        return dtype, reason
    return before["dtype"], f"{BEGAN}, so that its curve stays; a new one would take {dtype}: {reason}"


def _elsewhere(dtype: str, reason: str) -> list[str]:
    return [f"{dtype} {reason}"] if reason.startswith(BEGAN) else []


def _schedule(job: TrainJob, num_rows: int, before: Mapping[str, Any] | None) -> tuple[int, int, int]:
    """Rows of a step, rows of the whole run, steps: a run stays with what it began with, whatever its workers."""
    if before is not None:
        return before["rows_per_step"], before["samples"], before["steps"]
    args = job.train
    rows_per_step = args.per_device_train_batch_size * args.gradient_accumulation_steps * job.resources.workers.max
    if args.max_steps:
        return rows_per_step, args.max_steps * rows_per_step, args.max_steps
    samples = max(1, round(args.num_train_epochs * epoch_samples(job, num_rows, rows_per_step)))
    if job.method.asking:  # rounds are learned from whole
        whole = job.method.asking.steps(rows_per_step) * rows_per_step
        samples = max(1, round(samples / whole)) * whole
    return rows_per_step, samples, math.ceil(samples / rows_per_step)


def epoch_samples(job: TrainJob, num_rows: int, rows_per_step: int) -> float:
    """Rows that steps take in an epoch: those of the data, or answers to all of its questions."""
    asking = job.method.asking
    if asking is None:
        return num_rows
    return num_rows / asking.num_questions * asking.steps(rows_per_step) * rows_per_step


def _largest(job: TrainJob, ready: PreparedTraining, shape: ModelShape) -> PlannedRows:
    """The micro-batch that takes most memory."""
    again, eager = job.train.gradient_checkpointing, shape.attention == "eager"

    def worst(rows: batch.PackedRows | Stream, count: int) -> PlannedRows:
        found = worst_rows(rows, count)
        how = {"eager": eager, "again": again, "distilled": job.method.distils}
        return replace(found, tokens=found.tokens + job.adapter.virtual_tokens, **how)

    largest = worst(ready.rows, job.train.per_device_train_batch_size)
    if asking := job.method.asking:
        tokens = min(job.data.max_length, int((ready.rows.lengths - ready.rows.supervised).max()) + asking.max_tokens)
        return replace(largest, tokens=tokens, supervised=asking.max_tokens)
    if not job.method.answers:
        return replace(largest, supervised=2)  # a score at the end of each side
    if not ready.search_rows:
        return largest
    return replace(largest, search=replace(worst(ready.search_rows, 1), searched=True))


def _memory(job: TrainJob, shape: ModelShape, rows: PlannedRows, dtype: str, **settings: Any) -> dict[str, int]:
    """`memory_parts`; where the worker draws answers between steps, with what their keys and values take more than a
    step does."""
    parts, asking = memory_parts(shape, rows, dtype, **settings), job.method.asking
    if asking is None or job.resources.answer_workers:
        return parts
    side_by_side = min(asking.engine.max_batch_size, asking.num_questions * asking.num_answers)
    cache = shape.cache_bytes(dtype, rows=side_by_side, tokens=rows.tokens)
    more = max(0, cache - parts["activations"] - parts["logits"])
    return {**parts, "answers": more, "total": parts["total"] + more}


def _settings(job: TrainJob, shape: ModelShape, dtype: str, device: str) -> dict[str, Any]:
    """Of the memory estimate. Optimizers say their size for float32 weights."""
    optimizer_bytes = job.train.optim.state_bytes(shape.trained_shapes) * shape.trained_bytes
    optimizer_bytes //= 4 * max(1, shape.trained)
    sizes = {"process_bytes": process_bytes(), "optimizer_bytes": optimizer_bytes}
    fewest = job.resources.workers.min  # each holds most then
    return {"dtype": dtype, "device": device, "workers": fewest, **sizes}


def _model_facts(job: TrainJob, ready: PreparedTraining, shape: ModelShape) -> dict[str, Any]:
    found = ready.model
    model: dict[str, Any] = {"source": found.source, "revision": found.revision, "digest": found.digest}
    if job.model.rope_scaling is not None:
        model["rope_scaling"] = dump(job.model.rope_scaling)
    model |= found.chat.record() | ({"token_ids": list(found.token_ids)} if found.token_ids else {})
    return model | {"parameters": shape.total, "trainable_parameters": shape.trained}


def _job_warnings(job: TrainJob, sharding: Sharding) -> list[str]:
    return [*_trust_warnings(job), *job.method.warnings(), *_schedule_warnings(job), *_disk_warnings(sharding)]


def _trust_warnings(job: TrainJob) -> list[str]:
    if not job.model.trust_remote_code:
        return []
    return [f"Python code that comes with `{job.model.source}` runs on every worker: `model.trust_remote_code` is true"]


def _disk_warnings(sharding: Sharding) -> list[str]:
    if sharding.goes_on:
        return []
    return ["sharding: with `nvme` a failure ends the run; it goes on from its checkpoint with `cpu` instead"]


def _schedule_warnings(job: TrainJob) -> list[str]:
    name = job.train.lr_scheduler_type.name
    if not job.train.optim.averages or name == "constant":
        return []
    found = f"`{job.train.optim.name}` averages weights in place of a schedule, and `{name}` lowers its learning rate"
    return [f"{found}: set `train.lr_scheduler_type: constant`"]


def _flops(
    job: TrainJob, shape: ModelShape, data: Mapping[str, Any], *, rows_per_step: int, steps: int
) -> dict[str, float]:
    row_tokens = data["train_tokens"] / data["rows"]
    supervised = rows_per_step * data["supervised_tokens"] / data["rows"]
    step = step_flops(shape, tokens=rows_per_step * row_tokens, supervised=supervised, row_tokens=row_tokens)
    held_out = forward_flops(shape, tokens=data["eval_tokens"])
    passes = 1 + (steps - 1) // job.train.eval_steps if job.train.eval_steps else 1
    passes += 2 * bool(job.evaluate.tasks and job.evaluate.base)  # the base, and the tuned model by example
    return {"step": step, "eval": held_out, "total": job.method.passes(steps) * step + passes * held_out}

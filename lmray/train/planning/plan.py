"""The training plan: a job with every `auto` resolved, plus digests and size estimates. Saved as `plan.json`."""

from __future__ import annotations

import math
import platform
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, NotRequired, TypedDict, cast

from lmray.adapters.base import TargetRule
from lmray.config import dump
from lmray.data.batching.prefix_sharing import PrefixSharing
from lmray.job import TrainJob
from lmray.libraries import assume_installed
from lmray.models.kernels.attention import PACKED_ATTENTION
from lmray.models.rope import RopeScaling
from lmray.models.shape import ModelShape
from lmray.resources.capacity import find_eligible_nodes
from lmray.resources.hardware import Machine, describe_machines, get_local_machine
from lmray.sharding.base import Sharding
from lmray.train.planning.data_facts import (
    DataFacts,
    count_sequences,
    describe_images,
    describe_sample,
    describe_unread,
    find_data_warnings,
    find_unused_columns,
    summarize_data,
)
from lmray.train.planning.disk import describe_disk, estimate_disk
from lmray.train.planning.duration import count_step_flops, estimate_flops
from lmray.train.planning.evaluation import check_evaluation_engine
from lmray.train.planning.identity import compute_identity, resume_recovery
from lmray.train.planning.job_memory import (
    add_evaluation_memory,
)
from lmray.train.planning.judges import plan_judges
from lmray.train.planning.kernels import choose_attention
from lmray.train.planning.memory import (
    estimate_sequence_bytes,
)
from lmray.train.planning.parts import add_tower_flops, describe_parts, find_part_warnings, resume_targets
from lmray.train.planning.placement import Placement, Planner
from lmray.train.planning.pooling import describe_pooling, find_pooling_warnings
from lmray.train.planning.precision import choose_dtype, find_precision_warnings
from lmray.train.planning.prefix_sharing import choose_prefix_sharing
from lmray.train.planning.prepare import PreparedTraining, prepare_training
from lmray.train.planning.quantization import add_quantized_loss, check_quantizer, describe_quantization
from lmray.train.planning.rollouts import check_rollouts
from lmray.train.planning.row_counts import describe_rows
from lmray.train.planning.shape import compute_shape
from lmray.train.planning.steps import (
    check_layers,
    check_pruning,
    check_reference,
    check_virtual_tokens,
    describe_chat_template,
    describe_steps,
)
from lmray.units import human_bytes, human_count


class ModelFacts(TypedDict):
    """The plan's `model`. Earlier versions reject unknown fields of a plan, so new facts go here or in `data`."""

    source: str
    revision: str | None
    digest: str
    parameters: int
    trainable_parameters: int
    disk_bytes: NotRequired[dict[str, int]]
    """See `lmray.train.planning.disk.estimate_disk`."""
    host_bytes: NotRequired[dict[str, int]]
    """What a worker holds in host memory beyond `memory_bytes`, by part."""
    rope_scaling: NotRequired[dict[str, Any]]
    chat_template: NotRequired[str]
    chat_template_kwargs: NotRequired[dict[str, Any]]
    add_tokens: NotRequired[list[str]]
    token_ids: NotRequired[list[int]]
    vocabulary: NotRequired[dict[str, Any]]
    vision: NotRequired[dict[str, Any]]
    teacher: NotRequired[dict[str, Any]]
    judges: NotRequired[list[str]]
    parts: NotRequired[list[str]]
    """Lines of the plan about experts, router and vision tower."""
    target_rule: NotRequired[TargetRule]
    active_parameters: NotRequired[int]
    router_aux_loss_coef: NotRequired[float]
    prompts: NotRequired[dict[str, str]]
    recovery: NotRequired[str]
    """`sliced`, if the pruned model is trained."""


@dataclass(frozen=True)
class TrainPlan:
    """Everything known about a run before a worker starts. The field names are stored in `plan.json`."""

    name: str
    run_key: str
    fields: Mapping[str, Any]
    """The job fields that determine the result, by dotted path: the input of `run_key`."""
    model: ModelFacts
    data: DataFacts
    machines: tuple[str, ...]
    """The target machines, with identical ones grouped."""
    device: str
    dtype: str
    attention: str
    """The `attn_implementation` of `transformers`, or `varlen`; see `lmray.models.kernels.attention`."""
    kernels: str
    """`fused`, `liger` or `plain`; see `lmray.models.kernels.fused` and `lmray.models.kernels.liger`."""
    sharding: Mapping[str, Any]
    loading: str
    """`whole` or `by part`: whether a worker loads all weights or only its shard."""
    reasons: Mapping[str, str]
    """The reason for each resolved `auto`."""
    rows_per_step: int
    """Global batch size, in sequences."""
    samples: int
    """Total sequences of the run."""
    steps: int
    memory_bytes: Mapping[str, int]
    """Peak memory estimate for one worker, by part and in `total`."""
    row_bytes: int
    """Memory of one more sequence in the micro-batch."""
    flops: Mapping[str, float]
    """FLOPs of `step` (one optimizer step on all workers), `eval` (one validation pass) and `total` (the whole run);
    for MFU, those of the forward and backward pass per `token`, and in addition per `supervised_token`."""
    warnings: tuple[str, ...]
    """Valid settings that are probably unintended."""

    @property
    def disk_bytes(self) -> Mapping[str, int]:
        """Empty in plans from earlier versions."""
        return self.model.get("disk_bytes", {})

    @property
    def host_bytes(self) -> Mapping[str, int]:
        """Empty in plans from earlier versions."""
        return self.model.get("host_bytes", {})

    @property
    def stages_checkpoints(self) -> bool:
        """Whether a checkpoint is copied to host memory, and written from there while training continues."""
        return "checkpoint" in self.host_bytes

    @property
    def packed_attention(self) -> str | None:
        """`attention`, if only packed sequences use it, and the model is loaded with its default."""
        return self.attention if self.attention in PACKED_ATTENTION else None

    @property
    def prefix_sharing(self) -> PrefixSharing | None:
        """None if it is off."""
        settings = self.data.get("prefix_sharing")
        return PrefixSharing(**settings) if settings else None

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    def lines(self) -> list[str]:
        """The plan as text, one fact per line."""
        model = self.model
        data = self.data
        memory = self.memory_bytes
        share = model["trainable_parameters"] / model["parameters"]
        parts = ", ".join(f"{part} {human_bytes(size)}" for part, size in memory.items() if part != "total")
        empty = f"{data['empty']} without a completion token dropped: {', '.join(data['empty_rows'])}"
        return [
            *describe_sample(data),
            *self._describe_run(),
            f"precision  {self.dtype}: {self.reasons['dtype']}",
            *([f"weights    {quantization}"] if (quantization := self.reasons.get("quantization")) else []),
            f"attention  {self.attention}: {self.reasons['attention']}",
            f"loss       {self.reasons['loss']}",
            f"kernels    {self.kernels}: {self.reasons['kernels']}",
            *([f"prefixes   {reason}"] if (reason := self.reasons.get("prefix_sharing")) else []),
            f"sharding   {self.sharding['name']}: {self.reasons['sharding']}",
            *([f"pruning    {reason}"] if (reason := self.reasons.get("pruning")) else []),
            *([f"result     {reason}"] if (reason := self.reasons.get("result")) else []),
            *([f"loading    {self.loading}: {reason}"] if (reason := self.reasons.get("loading")) else []),
            *self._describe_positions(),
            *self._describe_chat(),
            f"trained    {human_count(model['trainable_parameters'])} of {human_count(model['parameters'])} parameters "
            f"({share:.2%}), digest of the base {model['digest'][:12]}",
            *model.get("parts", ()),
            *(f"data       {line}" for line in data["formats"]),
            f"data       {data['train_examples']} to train on, {self._search_note()}{data['eval_examples']} held out, "
            f"{data['dropped']} over {data['max_length']} tokens dropped, {data['truncated']} truncated",
            *([f"data       {empty}"] if data["empty"] else []),
            f"read       {describe_rows(data['row_counts'])}",
            *describe_unread(data["findings"]),
            *self._describe_mixture(),
            *self._describe_chunking(),
            f"tokens     {human_count(data['train_tokens'])} per epoch, {data['supervised_share']:.0%} supervised",
            *describe_images(data),
            f"lengths    {data['tokens_median']} (median), {data['tokens_p90']} (p90), {data['tokens_p95']} (p95), "
            f"{data['tokens_p99']} (p99), {data['tokens_max']} (longest) tokens per example",
            *self._describe_special_tokens(),
            f"memory     {human_bytes(memory['total'])} per worker: {parts}",
            *self._describe_host_memory(),
            *describe_disk(self.disk_bytes),
            *(f"warning    {line}" for line in self.warnings),
        ]

    def _describe_host_memory(self) -> list[str]:
        parts = ", ".join(f"{part} {human_bytes(size)}" for part, size in self.host_bytes.items())
        return [
            *([f"host       {human_bytes(sum(self.host_bytes.values()))} per worker: {parts}"] if parts else []),
            *([f"checkpoint {reason}"] if (reason := self.reasons.get("checkpoints")) else []),
        ]

    def _search_note(self) -> str:
        count = self.data.get("search_examples", 0)
        return f"{count} for the mask search, " if count else ""

    def _describe_positions(self) -> list[str]:
        scaling = RopeScaling.from_record(self.model)
        return [f"positions  {scaling}"] if scaling else []

    def _describe_chat(self) -> list[str]:
        tokens = ", ".join(self.model.get("add_tokens", ()))
        return [
            *([f"template   {reason}"] if (reason := self.reasons.get("chat_template")) else []),
            *([f"new tokens {tokens}: their embedding and head rows are trained"] if tokens else []),
        ]

    def _describe_mixture(self) -> list[str]:
        tokens = self.data["mixture"]
        total = self.data["train_tokens"]
        shares = ", ".join(f"{source} {count / total:.1%}" for source, count in tokens.items())
        return [f"mixture    {shares} of the tokens"] if tokens else []

    def _describe_chunking(self) -> list[str]:
        attention = {"through": "with cross-document attention", "apart": "without cross-document attention"}
        if not self.data["joined"]:
            return []
        sizes = f"{self.data['rows']} of {self.data['max_length']} tokens, the last may be shorter"
        return [f"sequences  {sizes}: concatenated examples, {attention[self.data['joined']]}"]

    def summary_lines(self) -> list[str]:
        """The summary printed at the start of a run."""
        memory = f"memory     about {human_bytes(self.memory_bytes['total'])} per worker"
        machines = f"machines   {', '.join(self.machines)}"
        return [*self._describe_run(), machines, memory, *(f"warning    {line}" for line in self.warnings)]

    def _describe_run(self) -> list[str]:
        model = self.model
        data = self.data
        return [
            f"run        {self.name}, key {self.run_key[:12]}",
            f"model      {model['source']}, {human_count(model['parameters'])} parameters, "
            f"{human_count(model['trainable_parameters'])} trained, {self.dtype} on {self.device}",
            *([f"teacher    {teacher['summary']}"] if (teacher := model.get("teacher")) else []),
            *(f"judge      {summary}" for summary in model.get("judges", ())),
            f"steps      {self.steps} of {self.rows_per_step} rows, {data['rows']} rows an epoch",
        ]

    def _describe_special_tokens(self) -> list[str]:
        if "pooling" in self.data:
            return []
        eos = self.data["stop"]
        bos = self.data["bos"]
        bos_name = "no BOS token" if bos["id"] is None else f"{bos['token']} (id {bos['id']})"
        return [
            f"EOS        {eos['token']} (id {eos['id']}): the last supervised token of {eos['share']:.0%} of examples",
            f"BOS        {bos_name}: starts {bos['examples']} examples, doubled in {bos['doubled']}",
        ]


def make_plan(
    job: TrainJob,
    prepared: PreparedTraining | None = None,
    *,
    machines: Sequence[Machine] = (),
    previous: Mapping[str, Any] | None = None,
) -> TrainPlan:
    """Plans `job` for `machines` (default: this one) from the model config and the data, without loading weights.
    `previous` is the run's first plan, from `load_stored_plan`. Raises the errors of `prepare_training`, and
    ConfigError or CapacityError for a job that cannot run."""
    for tracker in job.report_to:
        tracker.check()
    prepared = prepared or prepare_training(job)
    workers = find_eligible_nodes(machines or (get_local_machine(),), job.resources)
    with assume_installed(set.intersection(*(set(machine.libraries) for machine in workers))):
        plan = _build_plan(job, prepared, workers, previous)
        judges, memory = plan_judges(job, plan.memory_bytes, workers)
    if [machine.name for machine in workers] == [platform.node()]:
        check_quantizer(job)
    return replace(plan, model={**plan.model, "judges": judges}, memory_bytes=memory) if judges else plan


def _build_plan(
    job: TrainJob, prepared: PreparedTraining, machines: Sequence[Machine], previous: Mapping[str, Any] | None
) -> TrainPlan:
    identity = compute_identity(job, prepared)
    job = add_quantized_loss(resume_recovery(job, previous["model"]) if previous else job)
    adapter = resume_targets(job.adapter.with_tokens(prepared.model.token_ids), previous)
    job = job.model_copy(update={"adapter": adapter})
    device = "cuda" if job.resources.gpus_per_worker else "cpu"
    dtype, dtype_reason = choose_dtype(job, prepared, machines, previous)
    attention, attention_reason = choose_attention(
        job, prepared.packing_support, machines, dtype=dtype, device=device, has_images=prepared.has_images
    )
    for check in (check_virtual_tokens, check_reference, check_pruning):
        check(job)
    rows_per_step, samples, steps = _compute_schedule(job, count_sequences(prepared), previous)
    shape = compute_shape(job, prepared, steps, dtype=dtype, attention=attention)
    check_layers(job.train, shape)
    job.train.optim.check(shape.trained_shapes, device=device)
    check_evaluation_engine(job, prepared)
    check_rollouts(job, prepared.model.folder, shape, machines, rows_per_step=rows_per_step, steps=steps)
    placed = _place(job, Planner(prepared, shape, machines, dtype, attention))
    sharding = placed.sharding
    micro_batch = placed.micro_batch
    data = summarize_data(prepared, max_length=job.data.max_length)
    data["joined"] = job.method.concat_mode
    data["findings"]["unused_columns"] = find_unused_columns(job, data["findings"])
    disk = estimate_disk(job, shape, sharding, dtype=dtype, steps=steps, folder=prepared.model.folder)
    flops = estimate_flops(job, shape, data, rows_per_step=rows_per_step, steps=steps, teacher=micro_batch.teacher)
    warnings = (*_job_warnings(job, sharding), *find_part_warnings(job, prepared, shape), *find_data_warnings(data))
    model = _describe_model(job, prepared, shape, dtype=dtype, data=data)
    model |= {"disk_bytes": disk, "host_bytes": placed.host_memory}
    plan = TrainPlan(
        name=job.name,
        run_key=previous["run_key"] if previous else identity["run_key"],  # the data may have moved since
        fields=previous["fields"] if previous else identity["fields"],
        model=cast(ModelFacts, model | describe_parts(job, prepared, shape, previous)),
        data=data,
        machines=describe_machines(machines),
        device=device,
        dtype=dtype,
        attention=attention or shape.attention,
        kernels=placed.kernels,
        sharding=dump(sharding),
        loading=placed.loading,
        reasons={"dtype": dtype_reason, "attention": attention_reason, **placed.reasons}
        | describe_chat_template(job, prepared.model.chat)
        | describe_steps(job, shape, steps)
        | describe_quantization(job, prepared),
        rows_per_step=rows_per_step,
        samples=samples,
        steps=steps,
        memory_bytes=add_evaluation_memory(
            placed.memory, job, prepared, shape, micro_batch, dtype, loading=placed.loading
        ),
        row_bytes=estimate_sequence_bytes(shape, micro_batch, dtype, device=device),
        flops=add_tower_flops(flops, prepared, shape, rows_per_step=rows_per_step, steps=steps),
        warnings=(*find_precision_warnings(job, machines, dtype=dtype, reason=dtype_reason), *warnings),
    )
    return _add_pooling(plan, job, prepared) if job.method.pooling else _add_prefix_sharing(plan, job, prepared, shape)


def _place(job: TrainJob, planner: Planner) -> Placement:
    """The job's placement; if it does not fit, with the change that would as the reason `memory`."""
    placed = planner.place(job)
    change = None if placed.fits else planner.find_cheapest_change(job)
    return replace(placed, reasons=placed.reasons | {"memory": change}) if change else placed


def _add_pooling(plan: TrainPlan, job: TrainJob, prepared: PreparedTraining) -> TrainPlan:
    """`plan` with the reasons and warnings of an embedder or a reranker."""
    assert prepared.encoder is not None
    reasons = describe_pooling(prepared.encoder, prepared.sequences, plan.rows_per_step)
    warnings = find_pooling_warnings(job, prepared.sequences, plan.rows_per_step)
    return replace(plan, reasons={**plan.reasons, **reasons}, warnings=(*plan.warnings, *warnings))


def _add_prefix_sharing(plan: TrainPlan, job: TrainJob, prepared: PreparedTraining, shape: ModelShape) -> TrainPlan:
    """`plan` with the decision on prefix sharing, and without the FLOPs of the linear layers that it saves."""
    settings = {"attention": plan.attention, "kernels": plan.kernels, "rows_per_step": plan.rows_per_step}
    balances_load = bool(plan.model.get("router_aux_loss_coef"))
    choice = choose_prefix_sharing(job, prepared, shape, **settings, balances_load=balances_load)
    tokens = choice.saved_fraction * plan.rows_per_step * plan.data["train_tokens"] / plan.data["rows"]
    saved = count_step_flops(shape, tokens=tokens, supervised=0, seq_length=0)
    total = plan.flops["total"] - job.method.estimate_step_cost(plan.steps) * saved
    return replace(
        plan,
        data={**plan.data, **({"prefix_sharing": asdict(choice.sharing)} if choice.sharing else {})},
        reasons={**plan.reasons, "prefix_sharing": f"sharing {'on' if choice.sharing else 'off'}: {choice.reason}"},
        flops={**plan.flops, "step": plan.flops["step"] - saved, "total": total},
    )


def count_steps(job: TrainJob) -> int:
    """The optimizer steps of `job`, on any machine. Reads its data unless `train.max_steps` is set."""
    return job.train.max_steps or _compute_schedule(job, count_sequences(prepare_training(job)), None)[2]


def _compute_schedule(job: TrainJob, num_rows: int, previous: Mapping[str, Any] | None) -> tuple[int, int, int]:
    """Global batch size, total sequences and steps. A resumed run keeps them at any world size."""
    if previous is not None:
        return previous["rows_per_step"], previous["samples"], previous["steps"]
    args = job.train
    num_groups = max(1, job.resources.workers.max // job.sharding.context_parallel_size)
    rows_per_step = args.per_device_train_batch_size * args.gradient_accumulation_steps * num_groups
    if args.max_steps:
        return rows_per_step, args.max_steps * rows_per_step, args.max_steps
    samples = max(1, round(args.num_train_epochs * count_epoch_samples(job, num_rows, rows_per_step)))
    if job.method.rollout_config:  # only whole rollout rounds
        per_round = job.method.rollout_config.steps_per_round(rows_per_step) * rows_per_step
        samples = max(1, round(samples / per_round)) * per_round
    return rows_per_step, samples, math.ceil(samples / rows_per_step)


def count_epoch_samples(job: TrainJob, num_rows: int, rows_per_step: int) -> float:
    """Sequences trained on per epoch: those of the dataset, or the rollouts for all its prompts."""
    rollouts = job.method.rollout_config
    if rollouts is None:
        return num_rows
    return num_rows / rollouts.num_prompts * rollouts.steps_per_round(rows_per_step) * rows_per_step


def _describe_model(
    job: TrainJob, prepared: PreparedTraining, shape: ModelShape, *, dtype: str, data: Mapping[str, Any]
) -> dict[str, Any]:
    resolved = prepared.model
    model: dict[str, Any] = {"source": resolved.source, "revision": resolved.revision, "digest": resolved.digest}
    if job.model.rope_scaling is not None:
        model["rope_scaling"] = dump(job.model.rope_scaling)
    model |= resolved.chat.to_record() | ({"token_ids": list(resolved.token_ids)} if resolved.token_ids else {})
    if job.model.prompts:
        model["prompts"] = dict(job.model.prompts)
    if job.method.slices:
        model["recovery"] = "sliced"
    if prepared.teacher is not None:
        model["teacher"] = prepared.teacher.to_record(dtype, data)
    return model | {"parameters": shape.total, "trainable_parameters": shape.trained}


def _job_warnings(job: TrainJob, sharding: Sharding) -> Iterator[str]:
    if job.model.trust_remote_code:
        yield f"Python code shipped with `{job.model.source}` runs on every worker: `model.trust_remote_code` is true"
    yield from job.method.warnings()
    optimizer = job.train.optim
    schedule = job.train.lr_scheduler_type.name
    if optimizer.is_schedule_free and schedule != "constant":
        found = f"`{optimizer.name}` averages weights in place of a schedule, and `{schedule}` lowers its learning rate"
        yield f"{found}: set `train.lr_scheduler_type: constant`"
    if not sharding.can_resume:
        yield "sharding: with `nvme` a failure ends the run; with `cpu` it resumes from its checkpoint"

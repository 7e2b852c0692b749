"""The training plan: a job with every `auto` resolved, plus digests and size estimates. Saved as `plan.json`.

Start at `make_plan`. It loads no weights, so a job that cannot run is refused before a worker starts.
"""

from __future__ import annotations

import platform
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any

from lmray.common.libraries import assume_installed
from lmray.common.units import human_bytes, human_count
from lmray.config import dump
from lmray.data.batching.prefix_sharing import PrefixSharing
from lmray.job import TrainJob
from lmray.models.kernels.attention import PACKED_ATTENTION
from lmray.models.rope import RopeScaling
from lmray.models.shape import ModelShape
from lmray.scheduling.queue import Cluster, NodeSpec
from lmray.scheduling.resources.capacity import find_eligible_nodes
from lmray.scheduling.resources.hardware import Machine, describe_machines, get_local_machine
from lmray.store.runs.archive import RESTART_HINT
from lmray.train.planning.calibration import (
    choose_calibration_rows,
    describe_calibration,
    record_calibration,
)
from lmray.train.planning.data_facts import (
    count_sequences,
    describe_images,
    describe_sample,
    describe_unread,
    find_unused_columns,
    summarize_data,
)
from lmray.train.planning.disk import describe_disk, estimate_disk
from lmray.train.planning.duration import (
    count_forward_flops,
    count_held_out_passes,
    count_step_flops,
    count_validations,
    estimate_flops,
)
from lmray.train.planning.episodes import check_episodes
from lmray.train.planning.evaluation import check_decisions, check_evaluation_engine, plan_generation
from lmray.train.planning.facts import DataFacts, Flops, ModelFacts, dump_facts, parse_facts
from lmray.train.planning.identity import compute_identity, resume_identity, resume_recovery
from lmray.train.planning.job_memory import add_evaluation_memory, plan_ending
from lmray.train.planning.judges import plan_judges, read_judges
from lmray.train.planning.kernels import choose_attention, describe_gpu_attention
from lmray.train.planning.label_facts import describe_labels, summarize_labels
from lmray.train.planning.mask_search import count_search_data, describe_search_data, find_search_warnings
from lmray.train.planning.memory import estimate_sequence_bytes
from lmray.train.planning.parts import add_tower_flops, describe_parts, resume_targets
from lmray.train.planning.placement import Placement, Planner, describe_settings
from lmray.train.planning.pooling import (
    describe_head,
    describe_pooling,
    find_head_warnings,
    find_pooling_warnings,
    find_setting_warnings,
)
from lmray.train.planning.precision import choose_dtype
from lmray.train.planning.prefix_sharing import choose_prefix_sharing
from lmray.train.planning.prepare import PreparedTraining, prepare_training
from lmray.train.planning.quantization import add_quantized_loss, check_quantizer, describe_quantization
from lmray.train.planning.recomputation import KEPT_PART, choose_recomputation, replace_kept_memory
from lmray.train.planning.rollouts import check_rollouts
from lmray.train.planning.row_counts import describe_rows
from lmray.train.planning.scaling import plan_scaling
from lmray.train.planning.schedule import Schedule, compute_schedule, find_schedule_warnings
from lmray.train.planning.seen_rows import count_seen, describe_seen
from lmray.train.planning.shape import compute_shape
from lmray.train.planning.steps import (
    check_layers,
    check_pruning,
    check_reference,
    check_virtual_tokens,
    describe_chat_template,
    describe_steps,
)
from lmray.train.planning.task_validation import (
    check_task_validation,
    count_task_flops,
    describe_best_metric,
    plan_task_generation,
)
from lmray.train.planning.warnings import find_warnings


@dataclass(frozen=True)
class TrainPlan:
    """Everything known about a run before a worker starts. The field names are stored in `plan.json`."""

    name: str
    run_key: str
    fields: Mapping[str, Any]
    """The job fields that determine the result, by dotted path. `run_key` covers those that decide the weights."""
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
    flops: Flops
    warnings: tuple[str, ...]
    """Valid settings that are probably unintended."""

    @classmethod
    def from_json(cls, tree: Mapping[str, Any]) -> TrainPlan:
        """Reads what `to_json` has returned. Raises TypeError or KeyError if `tree` is no such plan."""
        values = dict(tree)
        values["model"] = parse_facts(ModelFacts, tree["model"])
        values["data"] = parse_facts(DataFacts, tree["data"])
        values["flops"] = parse_facts(Flops, tree["flops"])
        return cls(**values)

    @property
    def disk_bytes(self) -> Mapping[str, int]:
        """The disk space that the run needs, by part. Empty if it is not recorded."""
        return self.model.disk_bytes or {}

    @property
    def host_bytes(self) -> Mapping[str, int]:
        """A worker's host memory beyond `memory_bytes`, by part. Empty if it is not recorded."""
        return self.model.host_bytes or {}

    @property
    def stages_checkpoints(self) -> bool:
        """Whether a checkpoint is copied to host memory, and written from there while training continues."""
        return "checkpoint" in self.host_bytes

    @property
    def keeps_attention(self) -> bool:
        """Whether checkpointed layers keep attention's output; see `lmray.train.planning.recomputation`."""
        return KEPT_PART in self.memory_bytes

    @property
    def required_bytes(self) -> int:
        """The total of `memory_bytes` without attention's outputs, which are kept only where there is room."""
        return self.memory_bytes["total"] - self.memory_bytes.get(KEPT_PART, 0)

    @property
    def settings(self) -> Mapping[str, bool | int]:
        """The job fields, by dotted key, that the plan has changed to fit its GPUs; see `TrainJob.with_planned`."""
        return self.model.settings or {}

    @property
    def packed_attention(self) -> str | None:
        """The attention implementation if it is one for packed sequences only, else None. With such an implementation
        the model itself is loaded with its default attention."""
        return self.attention if self.attention in PACKED_ATTENTION else None

    @property
    def prefix_sharing(self) -> PrefixSharing | None:
        """The settings for computing a prefix that examples share only once; None if prefix sharing is off."""
        settings = self.data.prefix_sharing
        return PrefixSharing(**settings) if settings else None

    def to_json(self) -> dict[str, Any]:
        tree = asdict(self)
        tree["model"] = dump_facts(self.model)
        tree["data"] = dump_facts(self.data)
        tree["flops"] = dump_facts(self.flops)
        return tree

    def lines(self) -> list[str]:
        """The plan as text, one fact per line."""
        return [
            *describe_sample(self.data),
            *self._describe_run(),
            *self._describe_choices(),
            *self._describe_positions(),
            *self._describe_chat(),
            *self._describe_parameters(),
            *self._describe_examples(),
            *self._describe_mixture(),
            *self._describe_chunking(),
            *self._describe_tokens(),
            *self._describe_special_tokens(),
            *self._describe_memory(),
            *self._describe_ending(),
            *describe_disk(self.disk_bytes),
            *self._describe_warnings(),
        ]

    def summary_lines(self) -> list[str]:
        """The summary printed at the start of a run."""
        return [
            *self._describe_run(),
            f"machines   {', '.join(self.machines)}",
            f"memory     about {human_bytes(self.memory_bytes['total'])} per worker",
            *self._describe_reason("fitted     ", "settings"),
            *self._describe_warnings(),
        ]

    def ending_lines(self) -> list[str]:
        """The summary printed instead when the run is trained, and only its ending is left."""
        return [
            f"run        {self.name}, key {self.run_key[:12]}, is trained, so only its ending runs",
            *self._describe_ending(),
            *self._describe_warnings(),
        ]

    def _describe_ending(self) -> list[str]:
        ending = self.model.ending
        if ending is None:
            return []
        memory = f"about {human_bytes(ending['memory_bytes'])}"
        workers = (
            f"1 worker with {memory}" if ending["workers"] == 1 else f"{ending['workers']} workers with {memory} each"
        )
        return [f"ending     {workers}, to verify, score and register the saved model"]

    def _describe_run(self) -> list[str]:
        model = self.model
        lines = [
            f"run        {self.name}, key {self.run_key[:12]}",
            f"model      {model.source}, {human_count(model.parameters)} parameters, "
            f"{human_count(model.trainable_parameters)} trained, {self.dtype} on {self.device}",
        ]
        teacher = model.teacher
        if teacher:
            lines.append(f"teacher    {teacher['summary']}")
        lines += [f"judge      {summary}" for summary in model.judges]
        lines.append(f"steps      {self.steps} of {self.rows_per_step} rows, {self.data.rows} rows an epoch")
        return lines + self._describe_reason("best step  ", "best_metric")

    def _describe_choices(self) -> list[str]:
        """What each `auto` was resolved to, and why."""
        return [
            f"precision  {self.dtype}: {self.reasons['dtype']}",
            *self._describe_reason("weights    ", "quantization"),
            f"attention  {self.attention}: {self.reasons['attention']}",
            f"loss       {self.reasons['loss']}",
            *self._describe_reason("head       ", "head"),
            f"kernels    {self.kernels}: {self.reasons['kernels']}",
            *self._describe_reason("fitted     ", "settings"),
            *self._describe_reason("recompute  ", "recomputation"),
            *self._describe_reason("prefixes   ", "prefix_sharing"),
            f"sharding   {self.sharding['name']}: {self.reasons['sharding']}",
            *self._describe_reason("workers    ", "workers"),
            *self._describe_reason("           ", "scaling"),
            *self._describe_reason("episodes   ", "episodes"),
            *self._describe_reason("pruning    ", "pruning"),
            *self._describe_reason("calibrated on ", "calibration"),
            *self._describe_reason("searched on ", "search"),
            *self._describe_reason("result     ", "result"),
            *self._describe_reason(f"loading    {self.loading}: ", "loading"),
        ]

    def _describe_reason(self, prefix: str, key: str) -> list[str]:
        """A line with `prefix` and the reason `key`; no line if the plan has no such reason."""
        reason = self.reasons.get(key)
        return [f"{prefix}{reason}"] if reason else []

    def _describe_parameters(self) -> list[str]:
        model = self.model
        share = model.trainable_parameters / model.parameters
        return [
            f"trained    {human_count(model.trainable_parameters)} of {human_count(model.parameters)} parameters "
            f"({share:.2%}), digest of the base {model.digest[:12]}",
            *model.parts,
        ]

    def _describe_examples(self) -> list[str]:
        data = self.data
        lines = [f"data       {line}" for line in data.formats]

        num_search = data.search_examples
        search = f"{num_search} for the mask search, " if num_search else ""
        lines.append(
            f"data       {data.train_examples} to train on, {search}{data.eval_examples} held out, "
            f"{data.dropped} over {data.max_length} tokens dropped, {data.truncated} truncated"
        )
        if data.empty:
            rows = ", ".join(data.empty_rows)
            lines.append(f"data       {data.empty} without a completion token dropped: {rows}")

        if data.row_counts is not None:
            lines.append(f"read       {describe_rows(data.row_counts)}")
        lines += describe_seen(data.seen)
        lines += describe_labels(data)
        lines += describe_unread(data.findings)
        return lines

    def _describe_tokens(self) -> list[str]:
        data = self.data
        return [
            f"tokens     {human_count(data.train_tokens)} per epoch, {data.supervised_share:.0%} supervised",
            *describe_images(data),
            f"lengths    {data.tokens_median} (median), {data.tokens_p90} (p90), {data.tokens_p95} (p95), "
            f"{data.tokens_p99} (p99), {data.tokens_max} (longest) tokens per example",
        ]

    def _describe_memory(self) -> list[str]:
        memory = self.memory_bytes
        parts = ", ".join(f"{part} {human_bytes(size)}" for part, size in memory.items() if part != "total")
        lines = [f"memory     {human_bytes(memory['total'])} per worker: {parts}"]

        if self.host_bytes:
            parts = ", ".join(f"{part} {human_bytes(size)}" for part, size in self.host_bytes.items())
            lines.append(f"host       {human_bytes(sum(self.host_bytes.values()))} per worker: {parts}")
        return lines + self._describe_reason("checkpoint ", "checkpoints")

    def _describe_warnings(self) -> list[str]:
        return [f"warning    {line}" for line in self.warnings]

    def _describe_positions(self) -> list[str]:
        scaling = RopeScaling.from_record(dump_facts(self.model))
        return [f"positions  {scaling}"] if scaling else []

    def _describe_chat(self) -> list[str]:
        lines = self._describe_reason("template   ", "chat_template")
        tokens = ", ".join(self.model.add_tokens)
        if tokens:
            lines.append(f"new tokens {tokens}: their embedding and head rows are trained")
        return lines

    def _describe_mixture(self) -> list[str]:
        tokens = self.data.mixture
        total = self.data.train_tokens
        shares = ", ".join(f"{source} {count / total:.1%}" for source, count in tokens.items())
        return [f"mixture    {shares} of the tokens"] if tokens else []

    def _describe_chunking(self) -> list[str]:
        concat_mode = self.data.joined
        if not concat_mode:
            return []
        attention = {"through": "with cross-document attention", "apart": "without cross-document attention"}
        sizes = f"{self.data.rows} of {self.data.max_length} tokens, the last may be shorter"
        return [f"sequences  {sizes}: concatenated examples, {attention[concat_mode]}"]

    def _describe_special_tokens(self) -> list[str]:
        if self.data.pooling or self.data.num_choices:
            return []
        eos = self.data.stop
        bos = self.data.bos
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
    machines = machines or (get_local_machine(),)
    job = job.resolve_gpus(Cluster(tuple(NodeSpec(machine.cpus, machine.gpus) for machine in machines)))
    nodes = find_eligible_nodes(machines, job.resources)

    # A worker may start on any of these nodes, so the plan can rely only on the libraries that all of them have.
    common_libraries = set.intersection(*(set(node.libraries) for node in nodes))
    with assume_installed(common_libraries):
        plan = _build_plan(job, prepared, nodes, previous)

    # The quantizer is a separate program, which can be looked for only on this machine.
    runs_here = [node.name for node in nodes] == [platform.node()]
    if runs_here:
        check_quantizer(job, prepared)
    return plan


def _build_plan(
    job: TrainJob, prepared: PreparedTraining, machines: Sequence[Machine], previous: Mapping[str, Any] | None
) -> TrainPlan:
    """Makes the plan's decisions, each from those before it: dtype, attention, schedule, model shape, placement."""
    # The fields are those of the job as it was given, which is what `load_stored_plan` compares.
    identity = compute_identity(job, prepared)
    job = _amend_job(job, prepared, previous)

    device = "cuda" if job.resources.num_gpus else "cpu"
    dtype, dtype_reason = choose_dtype(job, prepared, machines, previous)
    attention, attention_reason = choose_attention(
        job, prepared.packing_support, machines, dtype=dtype, device=device, has_images=prepared.has_images
    )
    check_virtual_tokens(job)
    check_reference(job)
    check_pruning(job)
    if job.model.rope_scaling is not None and job.result_folder != "adapter":  # an adapter is saved without a config
        job.model.rope_scaling.check_savable(prepared.load_config(job))

    schedule = compute_schedule(job, count_sequences(prepared), previous)
    shape = compute_shape(job, prepared, schedule.steps, dtype=dtype, attention=attention)
    job = choose_calibration_rows(job, prepared, shape)
    check_layers(job.train, shape)
    job.train.optim.check(shape.trained_shapes, device=device)
    check_evaluation_engine(job, prepared, shape)
    check_decisions(job, prepared)
    check_task_validation(job, prepared)
    check_rollouts(
        job, prepared.model.folder, shape, machines, rows_per_step=schedule.rows_per_step, steps=schedule.steps
    )

    episodes = check_episodes(job, prepared)

    attention_cost = describe_gpu_attention(attention or shape.attention, machines, dtype)
    if device == "cuda" and attention_cost:
        attention_reason = f"{attention_reason}; {attention_cost}"

    planner = Planner(prepared, shape, machines, dtype, attention, read_judges(job, machines), schedule.steps, previous)
    placement = _place(job, planner)
    written_job = job
    job = job.with_planned(placement.settings)

    plan = _assemble_plan(
        job,
        planner,
        placement,
        schedule,
        device=device,
        reasons={"dtype": dtype_reason, "attention": attention_reason, **placement.reasons, **episodes},
        identity=resume_identity(previous, identity) if previous else identity,
        previous=previous,
    )
    plan = _add_best_metric(plan, job, prepared, shape)
    plan = _add_judges(plan, job, planner)
    plan = _add_recomputation(plan, job, planner, placement)  # it gets only the memory that all else leaves
    if job.method.pooling:
        plan = _add_pooling(plan, job, prepared, previous)
    else:
        plan = _add_prefix_sharing(plan, job, prepared, shape)
    return _add_scaling(plan, written_job, planner, placement)


def _amend_job(job: TrainJob, prepared: PreparedTraining, previous: Mapping[str, Any] | None) -> TrainJob:
    """`job` as it will run: with what it inherits from its first plan, the loss task of a quantized result, and an
    adapter that also trains the embeddings of added tokens."""
    if previous:
        job = resume_recovery(job, previous["model"])
    job = add_quantized_loss(job)
    adapter = job.adapter.with_tokens(prepared.model.token_ids)
    return job.model_copy(update={"adapter": resume_targets(adapter, previous)})


def _assemble_plan(
    job: TrainJob,
    planner: Planner,
    placement: Placement,
    schedule: Schedule,
    *,
    device: str,
    reasons: dict[str, str],
    identity: Mapping[str, Any],
    previous: Mapping[str, Any] | None,
) -> TrainPlan:
    """The plan of the given decisions, with the estimates and warnings that follow from them."""
    prepared = planner.prepared
    shape = planner.shape
    dtype = planner.dtype
    micro_batch = placement.micro_batch
    rows_per_step, samples, steps = schedule

    data = _describe_data(job, prepared)
    disk = estimate_disk(job, shape, placement.sharding, dtype=dtype, steps=steps, folder=prepared.model.folder)
    flops = estimate_flops(job, shape, data, rows_per_step=rows_per_step, steps=steps, teacher=micro_batch.teacher)
    warnings = find_warnings(
        job, planner, placement.sharding, data, dtype_reason=reasons["dtype"], rows_per_step=rows_per_step
    )
    warnings += tuple(find_schedule_warnings(job, schedule, partial(planner.fits_on, job)))
    search = count_search_data(job, prepared, shape, schedule)
    warnings += tuple(find_search_warnings(job, search))

    generation, limit_warning = plan_generation(job, prepared, shape, dtype)
    if generation:
        data = replace(data, generation=generation)
    task = job.validation_task
    if limit_warning and not (task is not None and task.generates):
        warnings += (limit_warning,)
    elif limit_warning and previous is None:  # the limit selects the best step, so a resumed run cannot change it
        warnings += (f"{limit_warning}, with `--restart` if the run has begun",)

    model = _describe_model(job, prepared, shape, dtype=dtype, data=data)
    model |= {"disk_bytes": disk, "host_bytes": placement.host_memory}
    model |= describe_parts(job, prepared, shape, previous)
    model |= record_calibration(job)
    if placement.settings:
        model["settings"] = placement.settings
    model["ending"] = plan_ending(placement.memory, job, prepared, shape, micro_batch, dtype, loading=placement.loading)

    reasons = reasons | describe_chat_template(job, prepared.model.chat)
    reasons |= describe_settings(placement)
    reasons |= describe_steps(job, shape, steps)
    reasons |= describe_calibration(job, prepared)
    reasons |= describe_search_data(search)
    reasons |= describe_quantization(job, prepared)
    memory = add_evaluation_memory(
        placement.memory, job, prepared, shape, micro_batch, dtype, loading=placement.loading
    )

    return TrainPlan(
        name=job.name,
        run_key=identity["run_key"],
        fields=identity["fields"],
        model=ModelFacts(**model),
        data=data,
        machines=describe_machines(planner.machines),
        device=device,
        dtype=dtype,
        attention=planner.attention or shape.attention,
        kernels=placement.kernels,
        sharding=dump(placement.sharding),
        loading=placement.loading,
        reasons=reasons,
        rows_per_step=rows_per_step,
        samples=samples,
        steps=steps,
        memory_bytes=memory,
        row_bytes=estimate_sequence_bytes(shape, micro_batch, dtype, device=device),
        flops=add_tower_flops(flops, prepared, shape, rows_per_step=rows_per_step, steps=steps),
        warnings=warnings,
    )


def _place(job: TrainJob, planner: Planner) -> Placement:
    """The job's placement. If the job does not fit, its reason `memory` names the cheapest change that would fit."""
    placement = planner.fit(job)
    if placement.fits:
        return placement

    # This is no error here: `lmray.train.planning.preflight` judges the plan, and gives the change as its advice.
    change = planner.find_cheapest_change(job)
    if not change:
        return placement
    return replace(placement, reasons=placement.reasons | {"memory": change})


def _add_best_metric(plan: TrainPlan, job: TrainJob, prepared: PreparedTraining, shape: ModelShape) -> TrainPlan:
    """`plan` with what selects the best step, and the work that its task adds to the validations."""
    data = plan.data
    if generation := plan_task_generation(job, prepared, shape, dtype=plan.dtype, steps=plan.steps):
        data = replace(data, validation_generation=generation)

    task_flops = count_task_flops(job, prepared, shape)
    total_flops = plan.flops.total + count_validations(job, plan.steps) * task_flops
    flops = replace(plan.flops, eval=plan.flops.eval + task_flops, total=total_flops)
    reasons = {**plan.reasons, **describe_best_metric(job, prepared, plan.steps)}
    return replace(plan, data=data, flops=flops, reasons=reasons)


def _add_judges(plan: TrainPlan, job: TrainJob, planner: Planner) -> TrainPlan:
    """`plan` with the judges of the job's rewards and tasks, and their memory."""
    judges, memory = plan_judges(job, plan.memory_bytes, planner.machines, planner.judges)
    if not judges:
        return plan
    return replace(plan, model=replace(plan.model, judges=judges), memory_bytes=memory)


def _add_recomputation(plan: TrainPlan, job: TrainJob, planner: Planner, placement: Placement) -> TrainPlan:
    """`plan` with the decision on what gradient checkpointing recomputes on a GPU, and the memory of what it keeps."""
    if plan.device != "cuda" or not job.train.gradient_checkpointing:
        return plan
    choice = choose_recomputation(job, planner, placement, total_bytes=plan.memory_bytes["total"])
    memory = replace_kept_memory(plan.memory_bytes, choice.kept_bytes)
    return replace(plan, memory_bytes=memory, reasons={**plan.reasons, "recomputation": choice.reason})


def _add_pooling(
    plan: TrainPlan, job: TrainJob, prepared: PreparedTraining, previous: Mapping[str, Any] | None
) -> TrainPlan:
    """`plan` with the reasons and warnings of an embedder or a reranker."""
    assert prepared.encoder is not None
    reasons = describe_pooling(prepared.encoder, prepared.sequences, plan.rows_per_step)
    warnings = list(find_pooling_warnings(job, prepared.sequences, plan.rows_per_step))
    warnings += find_setting_warnings(job, prepared.encoder)
    reasons |= describe_head(job, prepared.encoder, plan.data.rows)
    warnings += find_head_warnings(job, prepared.encoder, plan.data.truncated)
    if previous and ("head" in previous.get("reasons", {})) != job.fits_head:  # both jobs have the same run key
        earlier = "as documents to find" if job.fits_head else "as classes, for a head"
        warnings.append(f"the steps that this run has taken had the labels {earlier}; {RESTART_HINT}")
    return replace(plan, reasons={**plan.reasons, **reasons}, warnings=(*plan.warnings, *warnings))


def _add_prefix_sharing(plan: TrainPlan, job: TrainJob, prepared: PreparedTraining, shape: ModelShape) -> TrainPlan:
    """`plan` with the decision on prefix sharing, and without the FLOPs of the linear layers that it saves."""
    choice = choose_prefix_sharing(
        job,
        prepared,
        shape,
        attention=plan.attention,
        kernels=plan.kernels,
        rows_per_step=plan.rows_per_step,
        balances_load=bool(plan.model.router_aux_loss_coef),
    )
    data = plan.data
    if choice.sharing:
        data = replace(data, prefix_sharing=asdict(choice.sharing))
    reason = f"sharing {'on' if choice.sharing else 'off'}: {choice.reason}"

    # With no supervised token and no length, the count leaves out the output head and the attention scores.
    saved_tokens = choice.saved_fraction * plan.rows_per_step * plan.data.train_tokens / plan.data.rows
    saved_flops = count_step_flops(shape, tokens=saved_tokens, supervised=0, seq_length=0)
    step_flops = plan.flops.step - saved_flops
    total_flops = plan.flops.total - job.method.estimate_step_cost(plan.steps) * saved_flops

    # The validation rows are assumed to have as much in common as the training rows.
    saved_eval_flops = count_forward_flops(shape, tokens=choice.saved_fraction * plan.data.eval_tokens)
    eval_flops = plan.flops.eval - saved_eval_flops
    total_flops -= count_held_out_passes(job, plan.steps) * saved_eval_flops

    return replace(
        plan,
        data=data,
        reasons={**plan.reasons, "prefix_sharing": reason},
        flops=replace(plan.flops, step=step_flops, eval=eval_flops, total=total_flops),
    )


def _add_scaling(plan: TrainPlan, job: TrainJob, planner: Planner, placement: Placement) -> TrainPlan:
    """`plan` with the launches and collectives of a step on GPUs, and the number of workers that is useful."""
    if plan.device != "cuda" or not plan.steps:
        return plan
    scaling = plan_scaling(
        job,
        planner,
        placement,
        rows_per_step=plan.rows_per_step,
        row_tokens=plan.data.train_tokens / plan.data.rows,
        row_flops=plan.flops.step / plan.rows_per_step,
    )
    return replace(
        plan,
        model=replace(plan.model, step=scaling.step),
        reasons={**plan.reasons, **scaling.reasons},
        warnings=(*plan.warnings, *scaling.warnings),
    )


def _describe_data(job: TrainJob, prepared: PreparedTraining) -> DataFacts:
    """The plan's `data`."""
    data = summarize_data(prepared, max_length=job.data.max_length)
    findings = dict(prepared.examples.findings)
    findings["unused_columns"] = find_unused_columns(job, findings)
    data = replace(data, joined=job.method.concat_mode, findings=findings)
    if labels := summarize_labels(job, prepared.examples):
        data = replace(data, labels=labels)
    if prepared.examples.eval and not data.sample:
        data = replace(data, seen=count_seen(job, prepared))
    return data


def _describe_model(
    job: TrainJob, prepared: PreparedTraining, shape: ModelShape, *, dtype: str, data: DataFacts
) -> dict[str, Any]:
    """The part of the plan's `model` that does not depend on the placement; see `ModelFacts`."""
    resolved = prepared.model
    model: dict[str, Any] = {"source": resolved.source, "revision": resolved.revision, "digest": resolved.digest}
    if job.model.rope_scaling is not None:
        model["rope_scaling"] = dump(job.model.rope_scaling)
    model |= resolved.chat.to_record()
    if resolved.token_ids:
        model["token_ids"] = list(resolved.token_ids)
    if job.model.prompts:
        model["prompts"] = dict(job.model.prompts)
    if job.method.slices:
        model["recovery"] = "sliced"
    if prepared.teacher is not None:
        model["teacher"] = prepared.teacher.to_record(dtype, data)
    return model | {"parameters": shape.total, "trainable_parameters": shape.trained}

"""The evaluation after training: what it generates, and whether it runs on the shards, one device or an engine."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from lmray.common.units import human_bytes
from lmray.components.sharding.base import Sharding
from lmray.components.tasks.base import Task
from lmray.data.tokenization.decisions import get_input
from lmray.errors import CapacityError, ConfigError
from lmray.evaluate.completions import sample_evenly
from lmray.evaluate.decisions import DecisionTarget, check_decisions_fit
from lmray.evaluate.engine import check_engine_length
from lmray.evaluate.lengths import Lengths, count_longest_completion, find_limit_warning, measure_lengths
from lmray.inference.engines._native.slot_core import check_layer_types
from lmray.inference.engines.vllm import Vllm
from lmray.job import TrainJob
from lmray.job.ending import evaluates_on_shards, needs_forward_only
from lmray.models.loading.load import load_config, load_empty_model
from lmray.models.rope import get_max_positions
from lmray.models.shape import ModelShape
from lmray.scheduling.resources.hardware import Machine, get_worker_memory
from lmray.train.planning.data_facts import count_held_out, count_sequences
from lmray.train.planning.generation import GenerationWork, count_generation_work
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.planning.schedule import compute_schedule
from lmray.train.planning.shape import read_job_shape


def merges_on_disk(job: TrainJob) -> bool:
    """Whether the job's adapter is merged into its base model's files a weight at a time, on no GPU."""
    return job.merges_adapter and not job.method.has_own_conversion


def list_unsharded_tasks(job: TrainJob, loading: str) -> list[Task]:
    """The tasks for which rank 0 needs the whole model on its device."""
    on_shards = evaluates_on_shards(job, loading)

    def runs_elsewhere(task: Task) -> bool:
        if task.generates:
            return job.evaluate.engine is not None
        return on_shards and needs_forward_only(task)

    return [task for task in job.evaluate.tasks if not runs_elsewhere(task)]


def plan_generation(
    job: TrainJob, prepared: PreparedTraining, shape: ModelShape, dtype: str
) -> tuple[list[GenerationWork], str | None]:
    """The work of each target's completions, and a warning if their limit is too low or needlessly high."""
    args = job.evaluate
    lengths = _measure_scored(job, prepared)
    if lengths is None:
        return [], None
    if job.method.rollout_config:  # an online method does not teach the references, and may reward long answers
        lengths = replace(lengths, may_reason=True)

    count_work = partial(
        count_generation_work, shape, lengths, args, num_held_out=count_held_out(prepared), dtype=dtype
    )
    works = [count_work(knows_format=True)]
    if args.base:
        works.append(count_work(knows_format=False))
    longest_trained = int(prepared.train.examples.supervised.max())
    if len(prepared.scored_examples) > (args.max_examples or len(prepared.scored_examples)):
        # A generated job has room for every validation row, whichever of them `max_examples` picks.
        longest_trained = max(longest_trained, count_longest_completion(prepared.tokenizer, prepared.scored_examples))
    return works, find_limit_warning(args, lengths, longest_trained=longest_trained)


def _measure_scored(job: TrainJob, prepared: PreparedTraining) -> Lengths | None:
    if all(task.needs != "answers" for task in job.evaluate.tasks):
        return None
    options = {"trust_remote_code": job.model.trust_remote_code, "rope_scaling": job.model.rope_scaling}
    context = get_max_positions(load_config(prepared.model.folder, **options))
    return measure_lengths(prepared.tokenizer, prepared.scored_examples, job.evaluate, context=context)


def check_evaluation_engine(job: TrainJob, prepared: PreparedTraining, shape: ModelShape | None = None) -> None:
    """Raises ConfigError if `evaluate.engine` cannot run the result."""
    engine = job.evaluate.engine
    generates = any(task.generates for task in job.evaluate.tasks)
    if generates and (engine is None or engine.name in ("auto", "native")):
        check_layer_types(prepared.load_config(job), f"`{job.model.source}`", "evaluate.engine")
    if engine is None:
        return
    try:
        engine.check_spec(job.model)
    except ValueError as error:
        raise ConfigError("evaluate.engine", str(error)) from None
    if (lengths := _measure_scored(job, prepared)) is not None:  # a row beyond `data.max_length` gets an answer too
        table = prepared.eval_sequences.table
        longest_prompt = max(lengths.longest_prompt, int((table.lengths - table.supervised).max(initial=0)))
        check_engine_length(engine, longest_prompt, job.evaluate.max_new_tokens)
    if isinstance(engine, Vllm):
        if shape is None:
            schedule = compute_schedule(job, count_sequences(prepared), None)
            shape = read_job_shape(job, prepared.model, steps=schedule.steps)
        _check_vllm(job, engine, prepared, shape)


def _check_vllm(job: TrainJob, engine: Vllm, prepared: PreparedTraining, shape: ModelShape) -> None:
    has_adapter = job.result_folder == "adapter"
    model = load_empty_model(prepared.model.folder, trust_remote_code=job.model.trust_remote_code)
    try:
        if has_adapter or job.evaluate.base:  # otherwise it loads only the result, whose format may differ
            engine.model_copy(update={"max_adapters": int(has_adapter)}).fit_to(model).check(model, {})
        if has_adapter:
            engine.check_targets(model, [*(linear.name for linear in shape.adapted), *shape.adapted_parameters])
    except ConfigError as error:
        hint = "change that, or set `evaluate.engine=null`"
        raise ConfigError(f"evaluate.engine: {error.where}", error.found, allowed=error.allowed, hint=hint) from None

    rank = max((linear.r for linear in shape.adapted), default=0)
    if has_adapter and job.adapter.name == "lora" and rank > engine.max_lora_rank:
        found = f"is {engine.max_lora_rank}, and the adapter has rank {rank}"
        raise ConfigError("evaluate.engine.max_lora_rank", found, hint="raise it, or lower `adapter.r`")


def check_decisions(job: TrainJob, prepared: PreparedTraining) -> None:
    """Raises DataError now for a validation row that the task `decision` would refuse after training."""
    if job.data.question is None or all(task.needs != "decisions" for task in job.evaluate.tasks):
        return
    if job.fits_head:  # it cuts a long input
        return
    tokens = prepared.eval
    if not (tokens.num_dropped or tokens.num_truncated or tokens.num_empty):  # all fit `data.max_length`
        return
    prompt = DecisionTarget().make_prompt(prepared.tokenizer, job.data.question)
    examples = sample_evenly(prepared.examples.eval, job.evaluate.max_examples)
    prompts = [prompt.encode(get_input(example)) for example in examples]
    check_decisions_fit(examples, prompts, get_max_positions(prepared.load_config(job)))


def check_evaluation_fits(
    job: TrainJob, shape: ModelShape, sharding: Sharding, machines: Sequence[Machine], *, loading: str
) -> None:
    """Raises CapacityError if rank 0 needs the unsharded weights after training, and they exceed its GPU."""
    if not (job.resources.num_gpus and "weights" in sharding.sharded_state):
        return
    capacity = get_worker_memory(machines, workers=job.resources.workers.max, on_gpu=True)
    if capacity is None or shape.loaded_bytes <= capacity:
        return
    allowed = f"{human_bytes(capacity)} per GPU"
    size = f"the unsharded weights take {human_bytes(shape.loaded_bytes)}"
    if job.merges_adapter and not merges_on_disk(job):
        found = f"`{job.method.name}` merges its adapter on one GPU after training, and {size}"
        raise CapacityError("method", found, allowed=allowed, hint="use a smaller model, or larger GPUs")
    if tasks := list_unsharded_tasks(job, loading):
        hint = "remove it from `evaluate.tasks`"
        if tasks[0].generates:
            hint = f"`evaluate.engine=vllm` splits the model over the GPUs of a node; or {hint}"
        found = f"`{tasks[0].name}` runs on one GPU after training, and {size}"
        raise CapacityError("evaluate.tasks", found, allowed=allowed, hint=hint)

"""Preflight of an endpoint: resolves and checks its models, adapters, keys and port, without Ray.

Imports of model code are local: the driver imports this module, and runs without torch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, CapacityError, ConfigError, LmrayError
from lmray.inference.engines._vllm.defaults import Gpu, GpuDefaults, choose_defaults, list_open_fields
from lmray.inference.engines.base import EngineConfig, get_context_length
from lmray.inference.engines.best_available import BestAvailable
from lmray.inference.protocol.decider import Decider
from lmray.inference.protocol.sampling_defaults import read_sampling_defaults
from lmray.job import ScheduledEvaluation, ServeJob
from lmray.job.serve import SingleModelJob, find_own_adapter
from lmray.models.chat import HEAD_FILE
from lmray.models.loading.source import ARTIFACT_PREFIX, ResolvedModel, find_job_model, find_model
from lmray.models.merge_rounding import needs_float32
from lmray.models.pooling.encoder import TextEncoder
from lmray.models.pooling.spec import LABELS, PoolingSpec, check_no_prompts, find_pooling_task, read_pooling_spec
from lmray.models.saved import SavedBase, SavedModel
from lmray.scheduling.queue import NodeSpec
from lmray.serve.access import check_access, refresh_keys
from lmray.serve.engine_choice import Availability, EngineChoice, choose_engine, find_availability, get_preferred_engine
from lmray.serve.fallbacks import (
    FallbackPlanner,
    Pinned,
    has_all_merged,
    keep_planned_models,
    mark_resumed,
    raise_if_outage,
)
from lmray.serve.fine_tuning_plan import ServedBase, plan_fine_tuning
from lmray.serve.first_promotion import assume_first_versions
from lmray.serve.gpu_defaults import (
    apply_choice,
    apply_defaults,
    apply_length,
    count_loras,
    find_largest_gpu,
    find_lora_rank,
    has_gpu_defaults,
    list_possible_gpus,
)
from lmray.serve.gpu_memory import fit_to_gpu
from lmray.serve.keys import ApiKey
from lmray.serve.last_served import read_last_commits, read_last_served
from lmray.serve.later_adapters import list_template_targets, sample_later_adapters
from lmray.serve.models.compatibility import StoredAdapters
from lmray.serve.plan import PlannedDraft, ReplicaNodes, ServePlan, get_artifact_ref
from lmray.serve.replacement import changes_kind, check_keeps_head, check_unbound, get_fixed_length, list_binding_fields
from lmray.serve.trained_length import (
    choose_named_length,
    compute_needed_length,
    find_length_warning,
    read_served_calls,
)
from lmray.serve.unmerged import FULL_MODEL_REASON, plan_unmerged, swap_adapter
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.store.artifacts.served import ServedAdapter
from lmray.store.artifacts.stages import STAGES
from lmray.store.storage.store import Store, open_store

if TYPE_CHECKING:
    from transformers import PreTrainedModel

logger = get_logger(__name__)


def prepare_models(
    job: ServeJob,
    *,
    is_running: bool = False,
    previous: tuple[ServeJob, Mapping[str, ServePlan]] | None = None,
    is_resumed: bool = False,
    nodes: Sequence[NodeSpec] | None = None,
    installed: Mapping[str, Availability] | None = None,
) -> dict[str, ServePlan]:
    """Resolves and checks everything that `job` names, and returns a plan for each job of `job.split()`.

    `is_running`: the endpoint already holds its port. `previous`: its job and plans, at an update. Unchanged entries of
    `models`, and an unchanged model of a stage, are not resolved again, so that their sources can neither change them
    nor block the update of another. An embedder or a reranker whose source names no stage keeps its version until its
    `model.source` or `revision` changes. `is_resumed`: models get the versions that the endpoint last served, and one
    that cannot be served gets no plan; see `lmray.serve.fallbacks`. `nodes`: those that the cluster has or may add, for
    the engines' defaults; None if the endpoint runs on this machine. `installed`: the engines on the nodes of each
    model; by default, what this machine has.
    Raises ArtifactError, ConfigError, CapacityError.
    """
    settings = _prepare_gateway(job, *check_access(job, is_running=is_running))
    plans = {}
    errors: dict[str, Exception] = {}
    running_jobs, running_plans = (previous[0].split(), previous[1]) if previous else ({}, {})
    for name, one in job.split().items():
        before = running_plans.get(name)
        has_stage = parse_stage(one) is not None
        may_keep = (name or has_stage) and before is not None and has_all_merged(before)
        if before is not None and may_keep and _is_same_model(one, running_jobs[name]):
            plans[name] = _with_settings(before, settings | {"min_replicas": one.autoscaling.min_replicas})
            plans[name].resolve_sampling_defaults()  # the update may have turned them on
            continue

        pinned = None
        if before is not None and before.pooling and not has_stage and _has_same_source(one, running_jobs[name]):
            pinned = {"source": before.source, "revision": before.revision}
        own_nodes = _describe_nodes(one, nodes, (installed or {}).get(name))
        try:
            with locate_model_errors(job, name):
                planner = _make_planner(_keep_search_version(one, before), name, settings, own_nodes)
                plans[name] = planner.plan_resumed() if is_resumed else planner.plan_submitted(pinned)
        except Exception as error:  # a damaged model can raise anything
            if not is_resumed:
                raise
            raise_if_outage(error, job)
            errors[name] = error

    if is_resumed:
        plans = mark_resumed(job, plans, errors)
    if not is_running:
        check_evaluations(job)
    planned = keep_planned_models(job, plans)
    return _add_fine_tuning(planned, _add_bindings(planned, plans))


def _keep_search_version(job: SingleModelJob, running: ServePlan | None) -> SingleModelJob:
    """`job` with a fixed version, if it names an embedder or a reranker for search without a stage or a revision. The
    vectors of another version would not match an index, so that is the version which the endpoint serves or has last
    served."""
    if job.model.revision is None and not job.model.source.startswith(ARTIFACT_PREFIX):
        commit = read_last_commits(open_store(job.storage), job.name).get(job.model.source)
        if commit is not None:
            return job.model_copy(update={"model": job.model.model_copy(update={"revision": commit})})
    if not _names_no_version(job):
        return job
    name = job.model.source.removeprefix(ARTIFACT_PREFIX).partition("@")[0]

    registry = Artifacts(open_store(job.storage))
    try:
        served = [model.version for model in read_last_served(registry.store, job.name)]
        if running is not None:
            served.insert(0, running.source.removeprefix(ARTIFACT_PREFIX))
        ref = next((ref for ref in served if ref.startswith(f"{name}@")), None)
        version = registry.find(ref or assume_first_versions(job).model.source.removeprefix(ARTIFACT_PREFIX))
        saved = SavedModel.from_artifact(registry, version)
    except ArtifactError:  # the plan reports it, and a resume tries other versions
        return job
    if saved.pooling is None or saved.has_head:
        return job

    model = job.model.model_copy(update={"source": f"{ARTIFACT_PREFIX}{version.ref}"})
    adapters = () if job.has_bare_artifact else job.adapters
    return job.model_copy(update={"model": model, "adapters": adapters})


def _names_no_version(job: SingleModelJob) -> bool:
    """Whether the job has written its model as `artifact:NAME`, whether or not lmray has added a stage."""
    return job.has_bare_artifact or (job.model.source.startswith(ARTIFACT_PREFIX) and "@" not in job.model.source)


def keeps_version(job: SingleModelJob, plan: ServePlan) -> bool:
    """Whether the model of `plan` is for search, and so does not follow the stage that lmray has given its `job`."""
    return _names_no_version(job) and plan.pooling is not None and not plan.stage and plan.unmerged is None


def _describe_nodes(
    job: SingleModelJob, nodes: Sequence[NodeSpec] | None, availability: Availability | None
) -> ReplicaNodes:
    if availability is None:
        preferred = get_preferred_engine(job)
        availability = Availability() if preferred is None else find_availability(preferred)
    return ReplicaNodes(tuple(list_possible_gpus(job, nodes)), find_largest_gpu(job, nodes), availability)


def plan_promotion(job: ServeJob, running: Mapping[str, ServePlan], name: str, source: str) -> dict[str, ServePlan]:
    """The `running` plans of `job`, with the pinned `source` as the base or merged model that requests call `name`.
    Raises as `prepare_models`."""
    first = next(iter(running.values()))
    settings = _prepare_gateway(job, *refresh_keys(job, first.keys, first.admin_keys))
    plans = {}
    for key, one in job.split().items():
        plan = _with_settings(running[key], settings)
        if name == plan.model_name:
            nodes = plan.nodes
            if plan.gpu_defaults and apply_choice(one, plan.engine_choice).engine.name == "vllm":
                nodes = replace(nodes, gpus=(plan.gpu_defaults.gpu,))  # it has started with the sizes for this one
            prepare = partial(_prepare_model, name=key, settings=settings, pinned={"source": source}, nodes=nodes)
            may_change_kind = _check_replacement(plan, source)
            plan = prepare(one)
            if (swapped := swap_adapter(one, running[key], plan)) is not None:
                return {**running, key: swapped}
            if not may_change_kind:
                _check_same_task(plan, running[key])
            plan = _keep_length(one, plan, running[key], prepare)
            _warn_of_fallback(plan, running[key])
        elif name in plan.merged:
            merged = _plan_merged_source(source, plan.merged[name].stage, plan)
            plan = replace(plan, merged=plan.merged | {name: merged})
        plans[key] = plan

    merged_names = {merged_name for plan in plans.values() for merged_name in plan.merged}
    unavailable = tuple((model, cause) for model, cause in first.unavailable if model not in merged_names)
    plans = {key: replace(plan, unavailable=unavailable) for key, plan in plans.items()}
    return _add_fine_tuning(job, _add_bindings(job, plans))


def _keep_length(
    job: SingleModelJob, new: ServePlan, old: ServePlan, prepare: Callable[[SingleModelJob], ServePlan]
) -> ServePlan:
    """`new` with the context length that clients have had, halved until it fits. The built-in engine's default is far
    below vLLM's."""
    if new.engine_choice is None or not new.engine_choice.is_fallback or new.pooling:
        return new
    length = old.max_length or 0
    while length > (new.max_length or length):
        engine = job.engine.model_copy(update={"max_length": length})
        with suppress(CapacityError, ConfigError):  # it exceeds the GPU, or the new version's context
            return prepare(job.model_copy(update={"engine": engine}))
        length //= 2
    return new


def _warn_of_fallback(new: ServePlan, old: ServePlan) -> None:
    before = old.engine_choice
    after = new.engine_choice
    if before is not None and after is not None and after.is_fallback and not before.is_fallback:
        change = f"`{new.source}` moves from {before.engine.name} to {after}"
        length = f"it takes {new.max_length} tokens (before: {old.max_length})"
        hint = f"`engine.max_length={new.max_length}` keeps that after a restart"
        logger.warning("%s: %s; %s, and %s", new.endpoint, change, length, hint)


def parse_stage(job: SingleModelJob) -> ArtifactRef | None:
    """The `NAME@STAGE` that the source of the job's base model names, if it does."""
    if not job.model.source.startswith(ARTIFACT_PREFIX):
        return None
    name, _, stage = job.model.source.removeprefix(ARTIFACT_PREFIX).partition("@")
    return ArtifactRef(name, stage) if stage in STAGES else None


def _check_replacement(old: ServePlan, source: str) -> bool:
    """Returns whether the version `source` and that of `old` are of two kinds that apps call alike. Raises
    ArtifactError if it cannot replace that one; see `lmray.serve.replacement`."""
    old_ref = get_artifact_ref(old.source if old.unmerged is None else old.unmerged.source)
    new_ref = get_artifact_ref(source)
    if old_ref is None or new_ref is None:
        return False

    registry = Artifacts(open_store(old.store))
    after = registry.find(new_ref)
    try:
        before = registry.find(old_ref)
    except ArtifactError:  # a damaged version must not block its own replacement
        return False

    if changes_kind(registry, before, old.pooling and old.pooling.task, after):
        check_unbound(after, old.binding_fields)
        return True
    check_keeps_head(registry, before, after)
    return False


def _check_same_task(new: ServePlan, old: ServePlan) -> None:
    """Raises ArtifactError if the route that clients call would refuse the new version."""
    new_label, old_label = (LABELS[plan.pooling.task] if plan.pooling else "a language model" for plan in (new, old))
    if new_label != old_label:
        hint = "serve it as an entry of `models`, with its own name"
        raise ArtifactError(f"model `{new.source}`", f"is {new_label}", allowed=old_label, hint=hint)


def _add_bindings(job: ServeJob, plans: Mapping[str, ServePlan]) -> dict[str, ServePlan]:
    """`plans` with what `job` asks of their next versions. An update may change that for a plan that it keeps."""
    bound = {}
    for key, one in job.split().items():
        fields = list_binding_fields(one, plans[key].model_name)
        bound[key] = replace(plans[key], binding_fields=fields, fixed_length=get_fixed_length(one))
    return bound


def _add_fine_tuning(job: ServeJob, plans: Mapping[str, ServePlan]) -> dict[str, ServePlan]:
    pairs = [(_resolve_for_batches(one, plans[key]), plans[key]) for key, one in job.split().items()]
    served = [
        ServedBase(
            plan.model_name, one, plan.revision, plan.adapter_requirements, plan.max_length, plan.pooling is None
        )
        for one, plan in pairs
    ]
    fine_tuning = job.fine_tuning and plan_fine_tuning(job.fine_tuning, served)
    return {name: replace(plan, fine_tuning=fine_tuning) for name, plan in plans.items()}


def _resolve_for_batches(job: SingleModelJob, plan: ServePlan) -> SingleModelJob:
    """`job` with the endpoint's context length and adapter limits, since a batch must take the same requests on the
    same kind of GPU. Its batch size stays, which also sizes the shards that a batch saves and resumes by."""
    job = apply_length(apply_choice(job, plan.engine_choice), plan.chosen_length)
    job = job.model_copy(update={"model": job.model.model_copy(update={"rope_scaling": plan.rope_scaling})})
    if plan.gpu_defaults is None:
        return job
    values = {name: value for name, value in plan.gpu_defaults.values.items() if name != "max_batch_size"}
    return apply_defaults(job, replace(plan.gpu_defaults, values=values))


def locate_model_errors(job: ServeJob, name: str) -> AbstractContextManager[None]:
    """Names the entry `name` of `job.models` in an LmrayError of the block."""
    if not job.models:
        return nullcontext()
    return _locate_errors(f"models.{list(job.split()).index(name)} (`{name}`)")


@contextmanager
def _locate_errors(place: str) -> Iterator[None]:
    """Puts `place`, a section of the job, before the location of an LmrayError of the block."""
    try:
        yield
    except LmrayError as error:
        raise type(error)(f"{place}: {error.where}", error.found, allowed=error.allowed, hint=error.hint) from None


def _prepare_gateway(job: ServeJob, keys: tuple[ApiKey, ...], admin_keys: tuple[ApiKey, ...]) -> dict[str, Any]:
    """The fields of a plan that are the same for all base models."""
    for text_filter in job.filters:
        text_filter.check()
    return {
        "endpoint": job.name,
        "keys": keys,
        "admin_keys": admin_keys,
        "stream_interval_s": job.http.stream_interval_s,
        "limits": job.http.limits,
        "filters": job.filters,
        "page": job.http.page,
        "separate_reasoning": job.http.separate_reasoning,
        "generation_config": job.http.generation_config,
        "request_defaults": job.http.defaults,
        "monitor": job.monitor,
        "allowed_image_hosts": job.http.allowed_image_hosts,
        "unavailable": (),
    }


def _is_same_model(job: SingleModelJob, other: SingleModelJob) -> bool:
    sections = ("model", "adapters", "adapter_cache", "engine", "resources", "storage")
    if isinstance(job.engine, BestAvailable) and job.engine.model_fields_set != other.engine.model_fields_set:
        return False
    if get_fixed_length(job) != get_fixed_length(other) or job.has_bare_artifact != other.has_bare_artifact:
        return False
    if has_gpu_defaults(job) or has_gpu_defaults(other):
        if list_open_fields(job.engine) != list_open_fields(other.engine):
            return False
        if _list_fine_tuning_bases(job) != _list_fine_tuning_bases(other):  # it decides whether the engine has LoRA
            return False
    may_use_vllm = "vllm" in (job.engine.name, get_preferred_engine(job))
    if may_use_vllm and _list_template_adapters(job) != _list_template_adapters(other):
        return False
    return all(getattr(job, section) == getattr(other, section) for section in sections)


def _list_fine_tuning_bases(job: SingleModelJob) -> Sequence[str] | None:
    return None if job.fine_tuning is None else job.fine_tuning.base_models


def _list_template_adapters(job: SingleModelJob) -> dict[str, object]:
    if job.fine_tuning is None:
        return {}
    templates = [("job", job.fine_tuning.job), *job.fine_tuning.by_method.items()]
    return {name: template.get("adapter") for name, template in templates}


def _has_same_source(job: SingleModelJob, other: SingleModelJob) -> bool:
    return (job.model.source, job.model.revision, job.storage) == (
        other.model.source,
        other.model.revision,
        other.storage,
    )


def _with_settings(plan: ServePlan, settings: Mapping[str, Any]) -> ServePlan:
    return replace(plan, **settings, merged={name: replace(one, **settings) for name, one in plan.merged.items()})


def _make_planner(job: SingleModelJob, name: str, settings: Mapping[str, Any], nodes: ReplicaNodes) -> FallbackPlanner:
    def prepare(candidate: SingleModelJob, pinned: Pinned) -> ServePlan:
        return _prepare_model(candidate, name, settings, pinned, nodes)

    return FallbackPlanner(job, name, parse_stage(job), prepare)


def _prepare_model(
    job: SingleModelJob,
    name: str,
    settings: Mapping[str, Any],
    pinned: Mapping[str, str | None] | None,
    nodes: ReplicaNodes,
) -> ServePlan:
    """The plan of one base model. Without a `name`, it is named after its source. `pinned`: the `source` and `revision`
    to take in place of the job's."""
    job = assume_first_versions(job)
    prepare = partial(_prepare_base, settings=settings, nodes=nodes)
    if (own := find_own_adapter(job)) is None:
        return prepare(job, name, pinned=pinned)
    return plan_unmerged(job, own, name, (pinned or {}).get("source") or job.model.source, prepare)


def _prepare_base(
    job: SingleModelJob,
    name: str,
    settings: Mapping[str, Any],
    nodes: ReplicaNodes,
    pinned: Mapping[str, str | None] | None = None,
) -> ServePlan:
    from lmray.models.loading.tokenizer import get_tokenizer_class_name, load_tokenizer

    _check_unsupported_fields(job)
    followed = parse_stage(job)
    if pinned is not None:
        job = job.model_copy(update={"model": job.model.model_copy(update=pinned)})
    base = find_job_model(job, _get_chat_adapters(job))
    if job.resources.num_gpus and job.model.dtype == "auto" and needs_float32(base.folder):
        # The engine and its sizes are chosen for the dtype that the replicas will load.
        job = job.model_copy(update={"model": job.model.model_copy(update={"dtype": "float32"})})
    pooling = _plan_pooling(job, base)
    tokenizer = load_tokenizer(base.folder, chat=pooling is None)
    decider = None
    if pooling is not None:  # refuses here a tokenizer or a head that the gateway would refuse
        decider = Decider.from_folder(base.folder, TextEncoder(pooling, tokenizer))
    draft = None if job.engine.draft is None else find_model(job.engine.draft, storage=job.storage, weights=False)
    store = open_store(job.storage)
    model_name = name or _get_model_name(job, base)
    model = _load_empty_model(job, base)

    plan = ServePlan(
        model_name=model_name,
        source=_pin_source(base),
        revision=base.revision,
        digest=base.digest,
        store=store.location,
        served=job.adapters,
        cache=job.adapter_cache,
        adapters={},
        rope_scaling=job.model.rope_scaling,
        chat=base.chat,
        min_replicas=job.autoscaling.min_replicas,
        model_sampling=None if pooling else read_sampling_defaults(base.folder),
        quantization=job.model.quantization,
        draft=None if draft is None else PlannedDraft(_pin_source(draft), draft.digest),
        tokenizer_class=get_tokenizer_class_name(tokenizer),
        image_backend=_find_image_backend(base),
        pooling=pooling,
        stage="" if followed is None else str(followed.at),
        nodes=nodes,
        **settings,
    )
    plan.resolve_sampling_defaults()  # refuses here what the gateway would refuse
    return _plan_engine(job, plan, model, base, draft, decider)


def _find_image_backend(model: ResolvedModel) -> Literal["numpy", "torch"] | None:
    processor = model.find_image_processor()
    if processor is None:
        return None
    try:
        return "torch" if processor.needs_torch else "numpy"
    except ArtifactError:  # the gateway reports it to requests with images; its node may also have more packages
        return "torch"


def _plan_engine(
    job: SingleModelJob,
    plan: ServePlan,
    model: PreTrainedModel,
    base: ResolvedModel,
    draft: ResolvedModel | None,
    decider: Decider | None,
) -> ServePlan:
    """`plan` with its engine and that one's sizes, and with the adapters, which are checked against it."""
    store = open_store(job.storage)
    nodes = plan.nodes
    candidate = job.engine.name
    if nodes.availability.problem is None:
        candidate = get_preferred_engine(job) or candidate
    is_checked = candidate == "vllm" or candidate != job.engine.name
    later = sample_later_adapters(plan, model, store) if is_checked else {}
    targets = list_template_targets(job, plan, base.folder) if candidate == "vllm" else {}

    calls = read_served_calls(job, base.folder)
    # An embedder's length is where texts are cut, so another would change their embeddings.
    min_length = compute_needed_length(calls) if plan.pooling is None else 0
    if decider is not None:
        min_length = decider.max_length
    choice = _choose_engine(job, plan, model, later, targets, min_length=min_length)
    job = apply_choice(job, choice)
    is_sized_by_gpu = bool(nodes.gpus) and job.engine.name == "vllm"
    if choice is None and not is_sized_by_gpu:
        plan = replace(plan, chosen_length=choose_named_length(job.engine, min_length, get_context_length(model)))
        job = apply_length(job, plan.chosen_length)
    gpu_defaults = _choose_gpu_defaults(job, plan.model_name, model, store, nodes.gpus)
    job = apply_defaults(job, gpu_defaults)
    engine = job.engine
    plan = replace(
        plan, engine_choice=choice, supports_images=engine.supports_images, max_lora_rank=engine.lora_rank_limit
    )

    artifacts = _find_named_adapters(job, store, plan)
    unmerged = [adapter.artifact for adapter in job.adapters if not adapter.is_pattern and not adapter.merged]
    named = {adapter: artifacts[adapter] for adapter in unmerged}
    adapters = StoredAdapters(store, plan.adapter_requirements)
    folders = {adapter: adapters.find(artifact.ref).folder for adapter, artifact in named.items()}
    with _explain_choice(choice):
        max_length = _check_engine(job, model, base, draft, folders, plan)
        smaller_cache = fit_to_gpu(job, model, nodes.largest_gpu)
    if choice is None:
        nodes.availability.check_templates(engine, model, targets)
        for error in _find_refused_adapters(engine.fit_to(model), model, later, nodes.availability):
            logger.warning("%s %s, so it and others like it will not be served", error.where, error.found)
    if decider is not None:
        decider.check_engine_length(max_length)
        if plan.monitor.sample_fraction:
            found = "is an embedder, for which `monitor.sample_fraction` detects no drift"
            logger.warning("model `%s` %s; `monitor.evaluations` can score its decisions", plan.model_name, found)
    elif warning := find_length_warning(calls, max_length):
        logger.warning("model `%s`: %s", plan.model_name, warning)

    plan = replace(plan, max_length=max_length, gpu_defaults=gpu_defaults or smaller_cache)
    merged = {adapter.artifact: plan_merged_model(adapter, plan) for adapter in job.adapters if adapter.merged}
    return replace(plan, adapters={adapter: artifact.id for adapter, artifact in named.items()}, merged=merged)


def _plan_pooling(job: SingleModelJob, model: ResolvedModel) -> PoolingSpec | None:
    if (task := job.engine.choose_pooling(model.folder, job.model.source)) is None:
        check_no_prompts(job.model)
        if find_pooling_task(model.folder):
            from lmray.models.loading.load import load_config

            load_config(model.folder)  # says which engine it needs, before it is asked for a chat template
        return None
    if job.adapters:
        reason = "the outputs of two versions do not compare"
        if (model.folder / HEAD_FILE).is_file():
            reason = FULL_MODEL_REASON
        found = f"{LABELS[task]} gets no adapters and no canary: {reason}"
        raise ConfigError("adapters", found, hint="serve the other version as an entry of `models`, with its own name")
    return read_pooling_spec(model.folder, task, job.model)


def _load_empty_model(job: SingleModelJob, base: ResolvedModel) -> PreTrainedModel:
    from lmray.models.loading.load import load_empty_model

    pooling = job.engine.choose_pooling(base.folder, base.source)
    return load_empty_model(base.folder, rope_scaling=job.model.rope_scaling, pooling=pooling)


def _choose_engine(
    job: SingleModelJob,
    plan: ServePlan,
    model: PreTrainedModel,
    later: Mapping[str, Path],
    targets: Mapping[str, Sequence[str]],
    *,
    min_length: int,
) -> EngineChoice | None:
    """None if the job names its engine. `later` and `targets` are from `lmray.serve.later_adapters`."""
    if not isinstance(job.engine, BestAvailable):
        return None

    # The store is read outside of the check, so that its failure is not taken for the engine's refusal.
    store = open_store(job.storage)
    registry = Artifacts(store)
    unmerged = [adapter for adapter in job.adapters if not adapter.is_pattern and not adapter.merged]
    artifacts = [registry.find(ArtifactRef(adapter.artifact, adapter.stage)) for adapter in unmerged]
    folders = {artifact.name: registry.checkout(artifact) for artifact in artifacts if SavedBase.needed_by(artifact)}
    folders.update(later)
    strict = plan.nodes.availability.assume_known_releases()

    def check(candidate: SingleModelJob) -> None:
        defaults = _choose_gpu_defaults(candidate, plan.model_name, model, store, plan.nodes.gpus)
        engine = apply_defaults(candidate, defaults).engine.fit_to(model)
        strict.check(engine, model, {}, is_chosen=True)
        strict.check_templates(engine, model, targets)
        for error in _find_refused_adapters(engine, model, folders, strict):
            raise error

    return choose_engine(job, model, plan.nodes.availability, check, min_length)


def _find_refused_adapters(
    engine: EngineConfig, model: PreTrainedModel, folders: Mapping[str, Path], availability: Availability
) -> Iterator[ArtifactError]:
    for name, folder in folders.items():
        try:
            availability.check(engine, model, {name: folder}, is_chosen=True)
        except ArtifactError as error:  # which names a folder in the cache
            yield ArtifactError(f"adapter `{name}`", error.found)


@contextmanager
def _explain_choice(choice: EngineChoice | None) -> Iterator[None]:
    """Adds to a refusal of the block which engine was chosen and why, since the job does not name it."""
    try:
        yield
    except (ArtifactError, CapacityError, ConfigError) as error:
        if choice is None:
            raise
        found = f"{error.found}; the engine is {choice if choice.is_fallback else choice.engine.name}"
        hint = error.hint
        if choice.refused_by is not None and choice.refused_by in (hint or "").lower():
            remedy = "larger GPUs or a smaller model" if isinstance(error, CapacityError) else "another model"
            hint = f"neither engine runs this job: remove one of the two causes, or use {remedy}"
        raise type(error)(error.where, found, allowed=error.allowed, hint=hint) from None


def _choose_gpu_defaults(
    job: SingleModelJob, model_name: str, model: PreTrainedModel, store: Store, gpus: Sequence[Gpu]
) -> GpuDefaults | None:
    if not gpus or job.engine.name != "vllm":
        return None
    num_gpus = job.resources.num_gpus
    lora_rank = find_lora_rank(job, model_name, store)
    num_loras = count_loras(job, model_name)
    return choose_defaults(
        job.engine, model, gpus, num_gpus=num_gpus, dtype=job.model.dtype, lora_rank=lora_rank, num_loras=num_loras
    )


def _check_engine(
    job: SingleModelJob,
    model: PreTrainedModel,
    base: ResolvedModel,
    draft: ResolvedModel | None,
    adapters: Mapping[str, Path],
    plan: ServePlan,
) -> int:
    """Returns the engine's `max_length` for this model."""
    from lmray.models.loading.quantization import check_not_prequantized, check_quantizable

    if job.engine.needs_weights:
        check_not_prequantized(model.config, base.folder, quantization=job.model.quantization)
    if job.model.quantization:
        check_quantizable(model, job.model.quantization)
    engine = job.engine if draft is None else job.engine.with_draft(draft.folder)
    engine = engine.fit_to(model)
    plan.nodes.availability.check(engine, model, adapters, is_chosen=plan.engine_choice is not None)
    return engine.max_length


def _check_unsupported_fields(job: SingleModelJob) -> None:
    if job.resources.workers.max != 1:
        hint = "set `autoscaling.min_replicas` and `max_replicas`"
        raise ConfigError("resources.workers", f"{job.resources.workers} has no effect on an endpoint", hint=hint)
    if job.model.trust_remote_code:
        hint = "serve a model whose architecture `transformers` supports"
        raise ConfigError("model.trust_remote_code", "an endpoint does not run remote code", hint=hint)


def _get_model_name(job: SingleModelJob, model: ResolvedModel) -> str:
    if Path(job.model.source).expanduser().exists():
        return (model.origin or model.folder).name
    return job.model.source.removeprefix(ARTIFACT_PREFIX).partition("@")[0]


def _get_chat_adapters(job: SingleModelJob) -> list[str]:
    """The adapters that set the base model's chat settings. Merged ones have their own, and count only if alone."""
    named = [adapter for adapter in job.adapters if not adapter.is_pattern]
    chosen = [adapter for adapter in named if not adapter.merged] or named
    return [str(ArtifactRef(adapter.artifact, adapter.stage)) for adapter in chosen]


def find_merged_source(served: ServedAdapter, plan: ServePlan) -> str:
    """The version that the stage of `served` holds now, as a model source. Raises ArtifactError if incompatible."""
    artifact = Artifacts(open_store(plan.store)).find(ArtifactRef(served.artifact, served.stage))
    plan.merged_requirements.check(artifact)
    return f"{ARTIFACT_PREFIX}{artifact.ref}"


def plan_merged_model(served: ServedAdapter, plan: ServePlan) -> ServePlan:
    """The plan for the replicas of `served`. Merges its current version into the base model unless that was done
    before. Raises ArtifactError."""
    stage = served.stage if served.stage in STAGES else ""
    return _plan_merged_source(find_merged_source(served, plan), stage, plan)


def _plan_merged_source(source: str, stage: str, plan: ServePlan) -> ServePlan:
    from lmray.models.loading.tokenizer import get_tokenizer_class_name, load_tokenizer

    model = find_model(source, storage=plan.store)
    overrides: dict[str, Any] = {"served": (), "adapters": {}, "merged": {}, "chat": model.chat, "unmerged": None}
    overrides["rope_scaling"] = None  # in the weights' config
    overrides["tokenizer_class"] = get_tokenizer_class_name(load_tokenizer(model.folder, chat=False))  # the adapter's
    overrides["gpu_defaults"] = plan.gpu_defaults and plan.gpu_defaults.for_merged
    return replace(plan, source=model.source, revision=model.revision, digest=model.digest, stage=stage, **overrides)


def _pin_source(model: ResolvedModel) -> str:
    """A source that names the same model on every node, regardless of later promotions."""
    return str(model.origin or model.folder) if Path(model.source).expanduser().exists() else model.source


def check_evaluations(job: ServeJob, *, known: Sequence[ScheduledEvaluation] = ()) -> None:
    """Checks the scheduled evaluations of `job`, except the `known` ones: their inputs may be unavailable for a while,
    which must not block an update."""
    for index, evaluation in enumerate(job.evaluations):
        if evaluation in known:
            continue
        from lmray.evaluate.prepare import prepare_evaluation

        with _locate_errors(f"monitor.evaluations.{index}.job"):
            prepare_evaluation(evaluation.job)


def _find_named_adapters(job: SingleModelJob, store: Store, plan: ServePlan) -> dict[str, Artifact]:
    """The current versions of the adapters that the job names; patterns are resolved at request time."""
    artifacts: dict[str, Artifact] = {}
    unmerged = [adapter for adapter in job.adapters if not adapter.merged]
    num_named = sum(not adapter.is_pattern for adapter in unmerged)
    if num_named > job.engine.max_adapters or (unmerged and not job.engine.max_adapters):
        hint = f"set `engine.max_adapters` to {max(num_named, 1)}"
        raise ConfigError("adapters", f"{len(unmerged)} exceed the engine's capacity", hint=hint)
    for adapter in [adapter for adapter in job.adapters if not adapter.is_pattern]:
        artifact = Artifacts(store).find(ArtifactRef(adapter.artifact, adapter.stage))
        (plan.merged_requirements if adapter.merged else plan.adapter_requirements).check(artifact)
        if artifact.name in artifacts or artifact.name == plan.model_name:
            hint = "serve one version of an artifact"
            raise ConfigError("adapters", f"the name `{artifact.name}` is already in use", hint=hint)
        artifacts[artifact.name] = artifact
    return artifacts

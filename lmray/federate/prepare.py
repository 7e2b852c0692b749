"""Inspects the sites and the model, and validates the job, before the first round."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from lmray.config import dump
from lmray.errors import ConfigError, LmrayError
from lmray.federate.call import describe_federation_call
from lmray.federate.jobs import get_aggregator, has_per_site_eval, make_site_job, without_experts
from lmray.federate.plan import SiteCapacity
from lmray.federate.privacy import compute_epsilon
from lmray.federate.setup import FederationSetup
from lmray.federate.site_worker import compute_base_digest
from lmray.job import FederateJob, Privacy, Site, TrainJob
from lmray.models.loading.load import load_empty_model
from lmray.models.loading.source import ResolvedModel, find_job_model
from lmray.models.lora_delta import PREFIX
from lmray.models.precision import choose_common_dtype
from lmray.scheduling.resources.hardware import Machine
from lmray.train.planning.facts import dump_facts
from lmray.train.planning.plan import TrainPlan, make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.planning.shape import read_job_shape, resolve_adapter
from lmray.train.program import BASE_MODEL_FIELDS

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


@dataclass(frozen=True)
class SiteInfo:
    """A site's capacity, model and training plan."""

    capacity: SiteCapacity
    base: Mapping[str, Any]
    """The base-model record of the artifact."""
    digest: str
    """See `compute_base_digest`."""
    tokenizer: PreTrainedTokenizerBase
    plan: TrainPlan


def inspect_site(job: FederateJob, site: Site, machines: Sequence[Machine]) -> SiteInfo:
    """Reads the data of `site` and plans its training on `machines`, whose speed must have been measured."""
    trained = _make_unpartitioned_job(job, site) if job.partitions_data else make_site_job(job, site)
    prepared = prepare_training(trained)
    rows = len(prepared.sequences) // (len(job.sites) if job.partitions_data else 1)

    def plan_with(weights: dict[str, Any]) -> tuple[TrainPlan, SiteCapacity]:
        plan = make_plan(without_experts(trained.changed(weights) if weights else trained), prepared, machines=machines)
        return plan, replace(_estimate_capacity(site, plan, machines, rows=rows), weights=weights)

    plan, capacity = plan_with({})
    if job.plan is not None and not capacity.fits_in_memory:
        plan, capacity = _find_first_fitting(plan_with, _list_memory_savings(site, machines)) or (plan, capacity)
    base = {name: value for name, value in dump_facts(plan.model).items() if name in BASE_MODEL_FIELDS}
    return SiteInfo(capacity, base, compute_base_digest(trained, prepared.model), prepared.tokenizer, plan)


def _list_memory_savings(site: Site, machines: Sequence[Machine]) -> Iterator[dict[str, Any]]:
    """Job overrides that save memory, in order of increasing effect on the result. bfloat16 is skipped without native
    support: its matmuls took 47 times as long on a CPU with AVX2."""
    overrides: dict[str, Any] = {"train.gradient_checkpointing": True}
    yield overrides
    if choose_common_dtype("auto", machines, on_gpu=site.gpus > 0)[0] == "bfloat16":
        overrides = overrides | {"model.dtype": "bfloat16"}
        yield overrides
    yield from (overrides | {"model.quantization": quantization} for quantization in ("int8", "nf4"))


def _find_first_fitting(
    plan_with: Callable[[dict[str, Any]], tuple[TrainPlan, SiteCapacity]], savings: Iterable[dict[str, Any]]
) -> tuple[TrainPlan, SiteCapacity] | None:
    """The plan and capacity with the first of `savings` that fits in memory, if any."""
    for weights in savings:
        with suppress(ConfigError):  # a missing library, or layer widths that cannot be quantized
            plan, capacity = plan_with(weights)
            if capacity.fits_in_memory:
                return plan, capacity
    return None


def prepare_federation(job: FederateJob, machines: Sequence[Machine]) -> FederationSetup:
    """Inspects all sites from this machine. Errors name the site."""
    check_aggregator(job)
    infos: list[SiteInfo] = []
    for site in job.sites:
        same = next((info for info in infos if job.partitions_data and not info.capacity.weights), None)  # shared data
        if same and (capacity := _estimate_capacity(site, same.plan, machines, rows=same.capacity.rows)).fits_in_memory:
            infos.append(replace(same, capacity=capacity))
            continue
        try:
            infos.append(inspect_site(job, site, machines))
        except LmrayError as error:
            if not job.partitions_data:
                error.where = f"site `{site.name}`: {error.where}"
            raise
    capacities = tuple(info.capacity for info in infos)
    first = infos[0]
    model = find_job_model(job.job)
    layers = read_adapted_shapes(job.job, model, steps=job.steps)
    config = make_adapter_config(job, model)
    call = describe_federation_call(job)
    return FederationSetup(capacities, first.base, config, first.tokenizer, layers, first.digest, call=call)


def make_adapter_config(job: FederateJob, base: ResolvedModel) -> dict[str, Any]:
    """The global adapter's `adapter_config.json`."""
    adapter: Any = resolve_adapter(without_experts(job.job), job.steps)
    trust_remote_code = job.job.model.trust_remote_code
    return adapter.config_json(load_empty_model(base.folder, trust_remote_code=trust_remote_code))


def read_adapted_shapes(job: TrainJob, base: ResolvedModel, *, steps: int) -> dict[str, tuple[int, int]]:
    """Output and input features of the adapted layers, by PEFT's names. Reads no weights. Raises ConfigError if
    the adapter also updates other matrices."""
    # Each site chooses its own quantization, which changes no layer's features.
    unquantized = job.model_copy(update={"model": job.model.model_copy(update={"quantization": None})})
    shape = read_job_shape(without_experts(unquantized), base, steps=steps)
    if shape.adapted_parameters:
        name = shape.adapted_parameters[0].removeprefix(PREFIX)
        found = f"adapts `{name}`, but sites aggregate the updates of linear layers only"
        in_experts = "set `job.adapter.target_parameters=[]`, with `all-linear` or attention layers as targets"
        hint = in_experts if shape.experts else "set `job.model.vision.freeze_projector=true`"
        raise ConfigError("job.adapter", found, hint=hint)
    layers = (*shape.adapted, *shape.adapted_outside)
    return {layer.name.removeprefix(PREFIX): (layer.out_features, layer.in_features) for layer in layers}


def _make_unpartitioned_job(job: FederateJob, site: Site) -> TrainJob:
    """The site's job on the whole dataset, so that planning needs no partition files."""
    data = dump(job.job.data)
    return make_site_job(job, site).changed({"data.train": data["train"], "data.eval": data["eval"]})


def _estimate_capacity(site: Site, plan: TrainPlan, machines: Sequence[Machine], *, rows: int) -> SiteCapacity:
    slowest = min(machines, key=lambda machine: _get_flops(machine, plan.dtype) / max(1.0, machine.cpus))
    share = site.gpus if site.gpus else site.cpus / max(1.0, slowest.cpus)
    speed = share * _get_flops(slowest, plan.dtype)
    memory = min(machine.memory_bytes for machine in machines)
    if site.gpus:
        memory = min((machine.gpu_memory_bytes for machine in machines if machine.gpu_memory_bytes), default=memory)
    return SiteCapacity.from_plan(site, plan, flops_per_s=speed, memory_bytes=memory, rows=rows)


def _get_flops(machine: Machine, dtype: str) -> float:
    """The speed in `dtype`, or else in the slowest measured dtype; the first round corrects the estimate."""
    return machine.flops_per_s.get(dtype, min(machine.flops_per_s.values(), default=float("inf")))


def check_aggregator(job: FederateJob) -> None:
    """Raises ConfigError if the aggregator does not suit the adapter or the privacy settings."""
    adapter: Any = job.job.adapter
    rule = get_aggregator(job)
    if rule.shares_a and not adapter.freeze_a:
        problem = f"`{rule.name}` needs a frozen factor A, but the sites train it"
        hint = "set `job.adapter.freeze_a=true`, or use `stack`"
        raise ConfigError("job.adapter.freeze_a", problem, allowed="true", hint=hint)
    if job.protect.privacy is not None:
        _check_privacy(job, job.protect.privacy)
    if job.protect.secure_aggregation:
        _check_secure(job)


def _check_secure(job: FederateJob) -> None:
    """Raises ConfigError for settings that need to see individual updates."""
    rule = get_aggregator(job)
    protect = job.protect
    conflicts = {
        "aggregator": (not rule.supports_secure_aggregation, "fedavg, ffa", f"`{rule.name}` needs each site's update"),
        "sites": (len(job.sites) < 2, "at least two sites", "the sum of one site is its update"),
        "superlink": (job.superlink is None, "a Flower server", "the protocol is Flower's"),
        "protect.max_norm_ratio": (protect.max_norm_ratio is not None, "null", "the norm of an update is hidden"),
        "protect.privacy": (protect.privacy is not None, "null", "the coordinator clips each update"),
    }
    _reject_conflicts("protect.secure_aggregation", conflicts)


def _check_privacy(job: FederateJob, privacy: Privacy) -> None:
    """Raises ConfigError for settings that break the privacy accounting or exceed the privacy budget."""
    limits_norm = job.protect.max_norm_ratio is not None
    uses_site_data = has_per_site_eval(job) and job.protect.tolerance is not None
    leak = "accepting rounds by the sites' own held-out data leaks that data"
    conflicts = {
        "aggregator": (get_aggregator(job).name != "ffa", "ffa", "clipped updates add up only with a frozen, shared A"),
        "protect.max_norm_ratio": (limits_norm, "null", "a rejection leaks an update's norm"),
        "protect.tolerance": (uses_site_data, "null, or `data.eval.sources`", leak),
    }
    _reject_conflicts("protect.privacy", conflicts)
    spent = compute_epsilon(privacy, job.rounds)
    if privacy.max_epsilon is not None and spent > privacy.max_epsilon:
        problem = f"{job.rounds} rounds spend an epsilon of {spent:.3g}"
        hint = "use fewer rounds or more `noise`"
        raise ConfigError("protect.privacy.max_epsilon", problem, allowed=f"{privacy.max_epsilon:g}", hint=hint)


def _reject_conflicts(feature: str, conflicts: Mapping[str, tuple[bool, str, str]]) -> None:
    """Raises ConfigError for the first field that conflicts with `feature`. `conflicts`: by field, whether it
    conflicts, the allowed values and the reason."""
    for where, (is_conflict, allowed, reason) in conflicts.items():
        if is_conflict:
            raise ConfigError(where, f"conflicts with `{feature}`: {reason}", allowed=allowed)

"""What is known of sites and model before anything is trained."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from lmray.config import dump
from lmray.errors import ConfigError, LmrayError
from lmray.federate.jobs import judges_apart, rule_of, site_job
from lmray.federate.plan import Means
from lmray.federate.privacy import epsilon
from lmray.federate.setup import Setting
from lmray.federate.site_worker import base_digest
from lmray.job import FederateJob, Privacy, Site, TrainJob
from lmray.models.loading.source import FoundModel, model_of
from lmray.models.lora_delta import PREFIX
from lmray.models.precision import common_dtype
from lmray.models.shape import read_shape
from lmray.resources.hardware import Machine
from lmray.train.planning.plan import TrainPlan, make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.program import BASE


@dataclass(frozen=True)
class Known:
    """What is known of a site."""

    means: Means
    base: Mapping[str, Any]
    """What an artifact says of the model."""
    digest: str
    """See `base_digest`."""
    tokenizer: Any
    plan: TrainPlan


def look_at_site(job: FederateJob, site: Site, machines: Sequence[Machine]) -> Known:
    """Reads the data of `site` and plans for it, on `machines` with their speed. Raises what planning a training
    raises."""
    trained = _undealt(job, site) if job.dealt else site_job(job, site)
    ready = prepare_training(trained)
    rows = len(ready.rows) // (len(job.sites) if job.dealt else 1)

    def look(weights: dict[str, Any]) -> tuple[TrainPlan, Means]:
        plan = make_plan(trained.changed(weights) if weights else trained, ready, machines=machines)
        return plan, replace(_means(site, plan, machines, rows=rows), weights=weights)

    plan, means = look({})
    if job.plan is not None and not means.fits:
        plan, means = _first_that_fits(look, _savings(site, machines)) or (plan, means)
    base = {name: plan.model[name] for name in BASE if name in plan.model}
    return Known(means, base, base_digest(trained, ready.model), ready.tokenizer, plan)


def _savings(site: Site, machines: Sequence[Machine]) -> Iterator[dict[str, Any]]:
    """Ways to train in less memory, those first that change least of what is learned. Without the hardware for it
    bfloat16 is none of them: its products took 47 times as long on a CPU with AVX2."""
    less: dict[str, Any] = {"train.gradient_checkpointing": True}
    yield less
    if common_dtype("auto", machines, on_gpu=site.gpus > 0)[0] == "bfloat16":
        less = less | {"model.dtype": "bfloat16"}
        yield less
    yield from (less | {"model.quantization": one} for one in ("int8", "nf4"))


def _first_that_fits(
    look: Callable[[dict[str, Any]], tuple[TrainPlan, Means]], savings: Iterable[dict[str, Any]]
) -> tuple[TrainPlan, Means] | None:
    """What `look` gives of the first of `savings` with which the site can train, if there is one."""
    for weights in savings:
        with suppress(ConfigError):  # of a library that is not there, or of widths that cannot be quantised
            plan, means = look(weights)
            if means.fits:
                return plan, means
    return None


def prepare_federation(job: FederateJob, machines: Sequence[Machine]) -> Setting:
    """Looks at all sites, as they are seen from here. Raises what `look_at_site` raises, naming the site."""
    check_rule(job)
    found: list[Known] = []
    for site in job.sites:
        same = next((one for one in found if job.dealt and not one.means.weights), None)  # of the same data
        if same and (means := _means(site, same.plan, machines, rows=same.means.rows)).fits:
            found.append(replace(same, means=means))
            continue
        try:
            found.append(look_at_site(job, site, machines))
        except LmrayError as error:
            if not job.dealt:
                error.where = f"site `{site.name}`: {error.where}"
            raise
    adapter: Any = job.job.adapter
    means, first = tuple(one.means for one in found), found[0]
    layers = layers_of(job.job, model_of(job.job), steps=job.steps)
    return Setting(means, first.base, adapter.plain_config(), first.tokenizer, layers, first.digest)


def layers_of(job: TrainJob, found: FoundModel, *, steps: int) -> dict[str, tuple[int, int]]:
    """Outputs and inputs of the layers that the adapter changes, by PEFT's names; no weight is read."""

    def attach(model: Any) -> Any:
        return job.adapter.for_steps(steps).attach(model, seed=0)

    shape = read_shape(found.folder, attach, trust_remote_code=job.model.trust_remote_code)
    return {one.name.removeprefix(PREFIX): (one.out_features, one.in_features) for one in shape.adapted}


def _undealt(job: FederateJob, site: Site) -> TrainJob:
    """As if one site had all of the data: the plan needs no files."""
    data = dump(job.job.data)
    return site_job(job, site).changed({"data.train": data["train"], "data.eval": data["eval"]})


def _means(site: Site, plan: TrainPlan, machines: Sequence[Machine], *, rows: int) -> Means:
    slowest = min(machines, key=lambda one: _speed(one, plan.dtype) / max(1.0, one.cpus))
    share = site.gpus if site.gpus else site.cpus / max(1.0, slowest.cpus)
    speed, memory = share * _speed(slowest, plan.dtype), min(one.memory_bytes for one in machines)
    if site.gpus:
        memory = min((one.gpu_memory_bytes for one in machines if one.gpu_memory_bytes), default=memory)
    return Means.of(site, plan, flops_per_s=speed, memory_bytes=memory, rows=rows)


def _speed(machine: Machine, dtype: str) -> float:
    """In `dtype`, or where that was not measured in what was: the first round will tell."""
    return machine.flops_per_s.get(dtype, min(machine.flops_per_s.values(), default=float("inf")))


def check_rule(job: FederateJob) -> None:
    """Raises ConfigError for an adapter that the aggregator would average wrongly."""
    adapter: Any = job.job.adapter
    rule = rule_of(job)
    if rule.shares_a and not adapter.freeze_a:
        found = f"`{rule.name}` needs one factor A at all sites, and they train it"
        raise ConfigError("job.adapter.freeze_a", found, allowed="true", hint="`job.adapter.freeze_a=true`, or `stack`")
    if job.protect.privacy is not None:
        _check_privacy(job, job.protect.privacy)
    if job.protect.secure_aggregation:
        _check_secure(job)


def _check_secure(job: FederateJob) -> None:
    """Raises ConfigError for what would need to see a site's update."""
    rule, protect = rule_of(job), job.protect
    _refuse(
        "protect.secure_aggregation",
        {
            "aggregator": (not rule.adds_up, "fedavg, ffa", f"`{rule.name}` has to see what each site learned"),
            "sites": (len(job.sites) < 2, "two sites at least", "the sum of one site is what it learned"),
            "superlink": (job.superlink is None, "a Flower server", "Flower has the protocol"),
            "protect.max_norm_ratio": (
                protect.max_norm_ratio is not None,
                "null",
                "nobody sees how large an update is",
            ),
            "protect.privacy": (protect.privacy is not None, "null", "it clips updates where they arrive"),
        },
    )


def _check_privacy(job: FederateJob, privacy: Privacy) -> None:
    """Raises ConfigError for what would make its account wrong, or spends too much."""
    refusals = {
        "aggregator": (rule_of(job).name != "ffa", "ffa", "clipped changes add up for factors B of one A alone"),
        "protect.max_norm_ratio": (
            job.protect.max_norm_ratio is not None,
            "null",
            "what is refused by its size tells it",
        ),
        "protect.tolerance": (
            judges_apart(job) and job.protect.tolerance is not None,
            "null, or `data.eval.sources`",
            "rounds that are judged on the sites' own rows tell of them",
        ),
    }
    _refuse("protect.privacy", refusals)
    spent = epsilon(privacy, job.rounds)
    if privacy.max_epsilon is not None and spent > privacy.max_epsilon:
        found = f"{job.rounds} rounds spend an epsilon of {spent:.3g}"
        hint = "fewer rounds, or more `noise`"
        raise ConfigError("protect.privacy.max_epsilon", found, allowed=f"{privacy.max_epsilon:g}", hint=hint)


def _refuse(what: str, refusals: Mapping[str, tuple[bool, str, str]]) -> None:
    """Raises ConfigError for the first field that is refused beside `what`. `refusals`: whether it is, what is allowed
    and why."""
    for where, (refused, allowed, why) in refusals.items():
        if refused:
            raise ConfigError(where, f"does not go with `{what}`: {why}", allowed=allowed)

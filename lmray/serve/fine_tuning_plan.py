"""The resolved `fine_tuning` section: a complete template for each base model and method. Made in the preflight."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from lmray.config import Document, dump
from lmray.config.paths import is_relative, list_paths
from lmray.config.plugins import allow_plugins
from lmray.config.tree import get_value, merge
from lmray.errors import ConfigError, Problem, did_you_mean
from lmray.job import TrainJob, decode_job
from lmray.job.fine_tuning import FineTuning, MethodType
from lmray.job.serve import SingleModelJob
from lmray.scheduling.queue import Placement
from lmray.serve.models.compatibility import AdapterRequirements

METHODS: dict[MethodType, str] = {"supervised": "sft", "dpo": "dpo", "reinforcement": "grpo"}
DEFAULTS = {
    "adapter": {"name": "lora", "r": 16, "lora_alpha": 32, "target_modules": "all-linear"},
    "sharding": "auto",
    "preemptible": True,
}
"""The defaults that a job's record spells out: the queue reads them there, and the replicas must take the rank."""
TRAINING_FIELDS = ("dtype", "quantization", "kernels", "attn_implementation", "vision")
"""The fields of a template's `model` that count. The others are the served model's, or the result would not fit it."""
_PLACEHOLDERS = {"name": "template", "data": {"train": [{"source": "/upload.jsonl"}], "eval": {"split": 0.1}}}


@dataclass(frozen=True)
class ServedBase:
    """A served model, as the endpoint's preflight resolved it."""

    name: str
    job: SingleModelJob
    revision: str | None
    requirements: AdapterRequirements
    max_length: int | None = None
    generates: bool = True
    """False for an embedder or a reranker, which takes batches but no fine-tuning jobs."""


@dataclass(frozen=True)
class BaseTemplates:
    """How jobs on one served model are made."""

    templates: Mapping[MethodType, Mapping[str, Any]]
    """Training jobs without data and names."""
    max_adapter_bytes: int
    max_length: int | None = None
    """The most tokens that it takes in a request."""


@dataclass(frozen=True)
class FineTuningPlan:
    """What the gateway needs to make jobs."""

    bases: Mapping[str, BaseTemplates]
    """The templates of each base model, by the model's name in requests."""
    max_file_bytes: int
    placement: Placement
    batch_jobs: Mapping[str, Mapping[str, Any]]
    """For every served model, the `model`, `engine` and `resources` of a batch inference job."""


def plan_fine_tuning(section: FineTuning, served: Sequence[ServedBase]) -> FineTuningPlan:
    """Raises ConfigError for an unknown base model, and for a template whose results could not be served."""
    names = [base.name for base in served if base.generates]
    for name in section.base_models:
        if name not in names:
            found = f"`{name}` is not a language model that this endpoint serves"
            hint = did_you_mean(name, names)
            raise ConfigError("fine_tuning.base_models", found, allowed=", ".join(names), hint=hint)
    bases = {base.name: _plan_base(section, base) for base in served if base.name in (section.base_models or names)}
    batch_jobs = {base.name: _make_batch_job(base) for base in served}
    return FineTuningPlan(bases, section.max_file_bytes, section.placement, batch_jobs)


def _make_batch_job(base: ServedBase) -> dict[str, Any]:
    resources = dump(base.job.resources) | {"gpus_per_worker": base.job.resources.num_gpus}
    return {"model": _pin_model(base), "engine": dump(base.job.engine), "resources": resources}


def _pin_model(base: ServedBase) -> dict[str, Any]:
    """The `model` section that names the served weights and chat format, whatever is promoted or published later."""
    model = dump(base.job.model) | {"source": base.requirements.source, "revision": base.revision}
    return merge(model, base.requirements.chat.to_record() if base.requirements.chat else {})


def _plan_base(section: FineTuning, base: ServedBase) -> BaseTemplates:
    if not base.job.engine.max_adapters:
        found = f"the engine of `{base.name}` takes no adapters, so it could not serve a fine-tuned model"
        raise ConfigError("fine_tuning", found, hint="set `engine.max_adapters: 16`, or list others in `base_models`")
    templates: dict[MethodType, Any] = {method: _make_template(section, method, base) for method in METHODS}
    for method, template in templates.items():
        _check_template(template, method, base)
    return BaseTemplates(templates, base.requirements.max_adapter_bytes, base.max_length)


def _make_template(section: FineTuning, method: MethodType, base: ServedBase) -> dict[str, Any]:
    defaults = DEFAULTS | {"resources": {"gpus_per_worker": min(1, base.job.resources.num_gpus)}}
    job = dict(section.job)
    changes = section.by_method.get(method, {})
    model = _pin_model(base)
    if _get_method_name(job) not in (None, METHODS[method]):  # the template of another method
        del job["method"]
    if _get_method_name(changes) not in (None, METHODS[method]):
        where = f"fine_tuning.by_method.{method}.method"
        raise ConfigError(where, f"is `{_get_method_name(changes)}`", allowed=METHODS[method])
    tree: dict[str, Any] = defaults | {"kind": "train", "method": {"name": METHODS[method]}}
    for layer in (job, changes):
        named = {key: {"name": layer[key]} for key in ("method", "adapter") if isinstance(layer.get(key), str)}
        tree = merge(tree, {key: value for key, value in (layer | named).items() if key != "name"})
    own = _get_section(tree, "model")
    data = _get_section(tree, "data")
    for key, value in own.items():
        if key not in (*TRAINING_FIELDS, "source", "revision") and value != model.get(key, ...):
            found = f"differs from that of the served `{base.name}`"
            allowed = ", ".join(TRAINING_FIELDS)
            raise ConfigError(f"fine_tuning.job.model.{key}", found, allowed=allowed, hint="remove it")
    tree["model"] = merge(model, {key: own[key] for key in TRAINING_FIELDS if key in own})
    tree["data"] = {key: value for key, value in data.items() if key not in ("train", "eval")}
    return {key: value for key, value in tree.items() if key not in ("storage", "output")}


def _get_section(tree: Mapping[str, Any], key: str) -> dict[str, Any]:
    if not isinstance(section := tree.get(key, {}), dict):
        raise ConfigError(f"fine_tuning.job.{key}", f"found {section!r}", allowed="a mapping")
    return section


def _get_method_name(tree: Mapping[str, Any]) -> object:
    return tree["method"] if isinstance(tree.get("method"), str) else get_value(tree, ("method", "name"))


def decode_templates(section: FineTuning, base: ServedBase) -> dict[MethodType, TrainJob]:
    """The job of each method, with placeholders for its data. Raises ConfigError."""
    return {method: _decode_template(_make_template(section, method, base), method) for method in METHODS}


def _decode_template(template: dict[str, Any], method: MethodType) -> TrainJob:
    rewards = {"method": {"rewards": ["exact_match"]}} if method == "reinforcement" else {}
    where = f"fine_tuning.job, for `{method}`"
    try:
        with allow_plugins():  # the template is the operator's own text
            return decode_job(Document(where, merge(merge(template, _PLACEHOLDERS), rewards)))
    except ConfigError as error:
        hint = f"`fine_tuning.by_method.{method}` changes the template for this method only"
        problems = [Problem(one.where, one.found, one.allowed, one.hint or hint) for one in error.problems]
        raise ConfigError.of(problems) from None


def _check_template(template: dict[str, Any], method: MethodType, base: ServedBase) -> None:
    job = _decode_template(template, method)
    where = f"fine_tuning.job, for `{method}`"
    max_rank = getattr(base.job.engine, "max_lora_rank", None)
    if job.adapter.name != "lora" or job.result_folder != "adapter":
        found = f"is `{job.adapter.name}`, which the replicas cannot load beside other teams' models"
        raise ConfigError(f"{where}: adapter", found, allowed="lora")
    if max_rank is not None and (rank := dump(job.adapter)["r"]) > max_rank:
        raise ConfigError(f"{where}: adapter.r", f"is {rank}", allowed=f"up to `engine.max_lora_rank`, {max_rank}")
    if base.requirements.chat not in (None, job.model.chat):
        found = f"differs from that of the served `{base.name}`"
        raise ConfigError(f"{where}: model.vision.processor_kwargs", found, hint="set it in the endpoint's `model`")
    if (local := next((plugin for plugin in job.list_plugins() if plugin.is_local), None)) is not None:
        found = f"the plug-in `{local.name}` is in the working directory, which the jobs do not have"
        raise ConfigError(where, found, hint="install it as a package on every node")
    for key, text, mark in list_paths(job):
        if is_relative(text) and not mark.or_name:
            raise ConfigError(f"{where}: {key}", f"`{text}` is a relative path", hint="give the absolute path")

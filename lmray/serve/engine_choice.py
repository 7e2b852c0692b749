"""Chooses the engine that `auto` stands for at an endpoint. The driver imports this file, without torch."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from lmray.component_types import ENGINES
from lmray.config import Document, decode
from lmray.errors import ArtifactError, CapacityError, ConfigError
from lmray.inference.engines._vllm.installation import MIN_TESTED_VERSION, REQUIREMENT, Installation, find_installation
from lmray.inference.engines.base import DEFAULT_MAX_LENGTH, EngineConfig, get_context_length
from lmray.inference.engines.best_available import BestAvailable
from lmray.inference.engines.llama_cpp import LlamaCpp
from lmray.inference.engines.vllm import Vllm
from lmray.job.serve import SingleModelJob
from lmray.models.architectures import ARCHITECTURES, FUTURE_VLLM, format_release, get_architecture
from lmray.models.pooling.spec import get_pooling_task
from lmray.serve.default_engine import INSTALL_HINT

if TYPE_CHECKING:
    from transformers import PreTrainedModel

_LABELS = {"vllm": "vLLM", "llama_cpp": "llama.cpp"}
_VLLM_ENCODERS = ("bert", "roberta", "xlm-roberta", "modernbert")
"""The embedders and rerankers that every tested vLLM has. `ARCHITECTURES` lists only models that generate."""
_LAST_KNOWN_VLLM = (FUTURE_VLLM[0], FUTURE_VLLM[1] - 1)


@dataclass(frozen=True)
class Availability:
    """Whether the nodes of a model's replicas have the engine that it prefers."""

    problem: str | None = None
    """Why the engine cannot be used there."""
    installations: tuple[Installation, ...] = ()
    """The different vLLMs of those nodes, as far as they are known."""
    can_quantize: bool = True
    """False if they have llama.cpp without `llama-quantize`."""

    @property
    def has_unknown_release(self) -> bool:
        return any(installation.release is None for installation in self.installations)

    def assume_known_releases(self) -> Availability:
        """A copy in which a vLLM of unknown release has the limits of both the first and the last known one."""
        installations = []
        for one in self.installations:
            releases = [one.release] if one.release else [MIN_TESTED_VERSION, _LAST_KNOWN_VLLM]
            installations += [replace(one, version=format_release(release)) for release in releases]
        return replace(self, installations=tuple(installations))

    def check(
        self, engine: EngineConfig, model: PreTrainedModel, adapters: Mapping[str, Path], *, is_chosen: bool = False
    ) -> None:
        """`engine.check` for these nodes. What vLLM runs depends on its release. `is_chosen`: the nodes were asked for
        the engine, so this machine need not have it."""
        if isinstance(engine, Vllm):
            for installation in self.installations or (None,):
                engine.with_installation(installation).check(model, adapters)
        elif isinstance(engine, LlamaCpp) and is_chosen:
            engine.check_model(model, adapters)
        else:
            engine.check(model, adapters)

    def check_templates(
        self, engine: EngineConfig, model: PreTrainedModel, targets: Mapping[str, Collection[str]]
    ) -> None:
        """Raises ConfigError if vLLM would not apply the results of fine-tuning jobs. `targets`: by method."""
        if not isinstance(engine, Vllm):
            return
        for method, modules in targets.items():
            try:
                for installation in self.installations or (None,):
                    engine.with_installation(installation).check_targets(model, modules)
            except ConfigError as error:
                where = f"fine_tuning.job, for `{method}`: {error.where}"
                hint = "list the other layers in the template's `adapter.target_modules`, or set `engine=native`"
                raise ConfigError(where, error.found, hint=hint) from None


@dataclass(frozen=True)
class EngineChoice:
    engine: EngineConfig
    reason: str
    refused_by: str | None = None
    """The preferred engine, if the nodes have it and it cannot run the job."""

    @property
    def is_fallback(self) -> bool:
        return self.engine.name not in _LABELS

    def __str__(self) -> str:
        return f"{self.engine.name}, since {self.reason}"


def get_preferred_engine(job: SingleModelJob) -> str | None:
    """The engine that `auto` takes if the nodes have it; None if nothing depends on the nodes."""
    if not isinstance(job.engine, BestAvailable):
        return None
    if job.resources.num_gpus:
        return "vllm"
    return "llama_cpp" if job.engine.gguf_type else None


def find_availability(engine: str, where: str = "this machine", python: str | None = None) -> Availability:
    """Looks for a preferred `engine` on this machine, which messages call `where`. `python`: that of vLLM."""
    if engine == "llama_cpp":
        problem = None if shutil.which("llama-server") else f"llama.cpp is not installed on {where}"
        return Availability(problem, can_quantize=shutil.which("llama-quantize") is not None)
    try:
        installation = find_installation(python)
    except CapacityError:
        return Availability(f"vLLM is not installed on {where}; {INSTALL_HINT}")
    except ConfigError as error:
        return Availability(f"the vLLM on {where} is not supported: {error.found}; {error.hint}")

    problem = None
    if installation.release is not None and installation.release < MIN_TESTED_VERSION:
        problem = f"vLLM {installation.version} on {where} takes no images and no decisions; install {REQUIREMENT}"
    return Availability(problem, (installation,))


def choose_engine(
    job: SingleModelJob,
    model: PreTrainedModel,
    availability: Availability,
    check: Callable[[SingleModelJob], None],
    min_length: int = 0,
) -> EngineChoice:
    """The preferred engine if the nodes have it and `check` accepts the job with it; else the built-in one. `model` has
    no weights. `min_length` raises the default context; vLLM takes the longest that fits anyway. Raises ConfigError."""
    name = get_preferred_engine(job)
    is_pooling = get_pooling_task(model.config) is not None
    refused_by = None
    if name is None or (name == "llama_cpp" and is_pooling):
        reason = "the replicas have no GPU for vLLM"
    elif availability.problem is not None:
        reason = availability.problem
    elif name == "llama_cpp" and getattr(job.engine, "gguf_type", None) == "q4_k_m" and not availability.can_quantize:
        reason = "`q4_k_m` needs `llama-quantize`, which is not on all of the replicas' nodes"
    elif name == "vllm" and (doubt := _find_doubt_about_vllm(model, availability)):
        reason = f"{doubt}; `engine=vllm` takes it all the same"
    else:
        try:
            engine = _make_engine(name, job, model, min_length)
            check(job.model_copy(update={"engine": engine}))
        except (ArtifactError, CapacityError, ConfigError) as error:
            reason = f"{_LABELS[name]} cannot run this job: {error.where}: {error.found}"
            if availability.has_unknown_release:
                reason += " (the nodes' release is not known, so the limits of the known ones apply)"
            refused_by = name
        else:
            return EngineChoice(engine, _describe_preferred(name, availability))

    if 0 < job.resources.num_gpus < 1:
        found = f"only vLLM stays within {job.resources.num_gpus} of a GPU, and {reason}"
        raise ConfigError("resources.gpus_per_worker", found, hint="set `resources.gpus_per_worker=1`")
    engine = _make_engine("pooling" if is_pooling else "native", job, model, min_length)
    return EngineChoice(engine, reason, refused_by)


def _find_doubt_about_vllm(model: PreTrainedModel, availability: Availability) -> str | None:
    """Why vLLM may answer wrongly or not at all. vLLM has many more architectures than lmray lists, so its own table
    decides for the others."""
    config = model.config
    for model_type in (config.model_type, config.get_text_config().model_type):
        if get_architecture(model_type).differs_on_vllm:
            return f"the outputs of a `{model_type}` on vLLM differ from those that it was trained and scored with"
    if config.model_type in ARCHITECTURES or config.model_type in _VLLM_ENCODERS:
        return None

    tables = [installation.architectures for installation in availability.installations]
    if not tables or not all(tables):
        return f"whether the nodes' vLLM runs a `{config.model_type}` is not checked"
    classes = {type(model).__name__, *(config.architectures or ())}
    if any(classes.isdisjoint(table) for table in tables):
        return f"the nodes' vLLM has no code for a `{config.model_type}`"
    return None


def _describe_preferred(name: str, availability: Availability) -> str:
    found = f"the replicas' nodes have {_LABELS[name]}"
    if availability.has_unknown_release:
        return f"{found}; its release is not known, so set `engine=native` if it does not start"
    return f"{found}, and it runs this job"


def _make_engine(name: str, job: SingleModelJob, model: PreTrainedModel, min_length: int) -> EngineConfig:
    """The engine `name` with those of its fields that the job sets. Raises ConfigError if it refuses the job."""
    known = ENGINES.load(name).model_fields.keys()
    fields = {field: getattr(job.engine, field) for field in known & job.engine.model_fields_set}
    if name == "pooling":  # several models may share one `engine` section
        fields.pop("max_adapters", None)
    if get_pooling_task(model.config) is not None:
        if min_length > DEFAULT_MAX_LENGTH:
            fields.setdefault("max_length", min_length)
    elif name != "vllm":
        length = max(job.engine.max_length, min_length)
        fields.setdefault("max_length", min(length, get_context_length(model) or length))

    engine = decode(ENGINES.load(name), Document("engine", fields))
    try:
        engine.check_spec(job.model)
    except ValueError as error:
        found, _, hint = str(error).partition("; hint: ")
        raise ConfigError("model", found, hint=hint) from None
    return engine


def describe_engine(job: SingleModelJob, choice: EngineChoice | None) -> str | None:
    """What the plan says of a chosen engine, and of a named one that runs on GPUs in place of vLLM."""
    if choice is not None:
        idle = job.resources.describe_idle_gpus(shared=choice.engine.spans_gpus)
        return f"{choice}; it uses one of a replica's GPUs, and the others are idle" if idle else str(choice)
    if job.resources.num_gpus and job.engine.name in ("auto", "native", "pooling", "llama_cpp"):
        advice = "a job without `engine` takes it if the nodes have it and it runs this job"
        return f"`{job.engine.name}` does not use vLLM, which is recommended on GPUs: {advice}"
    return None

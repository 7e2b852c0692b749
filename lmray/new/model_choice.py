"""Chooses the base model where the user names none: that of the existing artifact, else one that suits the GPUs.

The command line imports this file on a laptop too, so what resolves a model is imported where it is used.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from lmray.common.units import human_bytes
from lmray.errors import ArtifactError, RemoteError
from lmray.models.default_models import GIB, SMALL_EMBEDDER, DefaultModel, choose_for_gpu, get_default_model

if TYPE_CHECKING:
    from lmray.models.loading.source import ResolvedModel
    from lmray.models.saved import ModelTask, SavedBase
    from lmray.scheduling.queue import NodeSpec
    from lmray.scheduling.resources.hardware import Machine
    from lmray.store.artifacts.artifact import Artifact, Artifacts

NAME_A_MODEL = "`--model OWNER/NAME`"
INDENT = " " * 11
"""Continues a finding below its label."""


@dataclass(frozen=True)
class ModelChoice:
    """A base model, and what the user is told about it."""

    source: str
    settings: Mapping[str, object] = field(default_factory=dict)
    """Further fields of the job's `model` section."""
    findings: tuple[str, ...] = ()
    is_kept: bool = False
    """Whether it is the base model of earlier results."""

    def list_overrides(self, own: Sequence[str]) -> list[str]:
        """The settings as overrides, followed by the user's `own`, which thus have the last word."""
        from lmray.config.writer import to_inline_yaml

        settings = dict(self.settings)
        if "chat_template" in read_overridden(own, "model"):  # another template has other variables
            settings.pop("chat_template_kwargs", None)
        return [*(f"model.{name}={to_inline_yaml(value)}" for name, value in settings.items()), *own]


@dataclass(frozen=True)
class SmallestGpu:
    """What a worker can count on, whichever GPU it gets."""

    memory_bytes: int | None
    """None if a GPU does not report its memory."""
    has_bfloat16: bool

    def __str__(self) -> str:
        size = human_bytes(self.memory_bytes) if self.memory_bytes else "an unknown amount"
        return f"{size} of GPU memory{'' if self.has_bfloat16 else ' without bfloat16'}"


def read_overridden(overrides: Sequence[str], section: str) -> dict[str, object]:
    """The fields that `overrides` set in `section`. Raises ConfigError for a malformed override."""
    from lmray.config import Document, with_overrides

    own = [override for override in overrides if override.startswith(f"{section}.")]
    return with_overrides(Document("command line", {section: {}}), own).tree[section]


def trains_all_weights(overrides: Sequence[str]) -> bool:
    """Whether `overrides` ask for full fine-tuning. Raises ConfigError for a malformed override."""
    from lmray.config import Document, with_overrides

    own = [override for override in overrides if override.startswith(("adapter.", "adapter="))]
    adapter = with_overrides(Document("command line", {"adapter": {}}), own).tree["adapter"]
    return (adapter.get("name") if isinstance(adapter, dict) else adapter) == "full"


def find_smallest_gpu(
    machines: Sequence[Machine], overrides: Sequence[str], *, nodes: Sequence[NodeSpec] = (), share: float = 1.0
) -> SmallestGpu | None:
    """Returns what every worker gets of a GPU, or None if the job runs on CPUs.

    Args:
        machines: The machines that were probed.
        overrides: The user's changes to the job, which may ask for a part of a GPU, for none, or for float32.
        nodes: The nodes that the cluster has or may add. Those that are not running are known by their type of GPU.
        share: The part of a worker's GPU that the model may use.
    """
    from lmray.serve.gpu_defaults import GPU_MEMORY_GIB, WITHOUT_BFLOAT16

    with_gpus = [machine for machine in machines if machine.gpus]
    requested = read_overridden(overrides, "resources").get("gpus_per_worker")
    if not with_gpus or requested == 0:
        return None
    if isinstance(requested, float):
        share *= min(1.0, requested)

    sizes = [machine.gpu_memory_bytes or 0 for machine in with_gpus]
    types = {node.accelerator_type for node in nodes if node.gpus}
    sizes += [int(max(variants) * GIB) for name, variants in GPU_MEMORY_GIB.items() if name in types]

    has_bfloat16 = all(machine.gpu_bfloat16 for machine in with_gpus) and types.isdisjoint(WITHOUT_BFLOAT16)
    is_float32 = read_overridden(overrides, "model").get("dtype") == "float32"
    return SmallestGpu(int(share * min(sizes)) or None, has_bfloat16 and not is_float32)


def choose_by_hardware(
    models: Sequence[DefaultModel], small: DefaultModel, gpu: SmallestGpu | None, *, is_full: bool = False
) -> ModelChoice:
    """Returns the largest of `models` that suits `gpu`, else `small`. `is_full` says that all weights are trained.

    Raises:
        ArtifactError: The model that suits the GPU cannot be reached.
    """
    if gpu is None:
        return take_small_model(small, "the default on CPUs")
    model = choose_for_gpu(models, gpu.memory_bytes or 0, has_bfloat16=gpu.has_bfloat16, is_full=is_full)
    purpose = f"for full fine-tuning with {gpu}" if is_full else f"for {gpu}"
    if model is None:
        return take_small_model(small, f"the default {purpose}")

    require_model(model.source, f"is the default {purpose}")
    line = f"model      {describe_model(model.source)}, {purpose}; {NAME_A_MODEL} names another"
    return ModelChoice(model.source, model.settings, (line,))


def take_small_model(model: DefaultModel, reason: str) -> ModelChoice:
    """The choice of one of the small defaults, with its limits."""
    return ModelChoice(model.source, {}, (f"model      {describe_model(model.source)}, {reason}", *_advise(model)))


def _advise(model: DefaultModel | None) -> list[str]:
    """What a user must know of the small defaults."""
    if model is None or model.min_gpu_gib:
        return []
    if model == SMALL_EMBEDDER:
        return [f"{INDENT}it knows little but English; {NAME_A_MODEL} names another"]
    return [f"{INDENT}it is for trying lmray, and knows little but English; {NAME_A_MODEL} names a better one"]


def describe_model(source: str) -> str:
    """`source`, with its license and download size if it is one of the defaults."""
    model = get_default_model(source)
    if model is None:
        return source
    return f"{source} ({model.license}, a download of {human_bytes(model.download_bytes)})"


def require_model(source: str, role: str, revision: str | None = None, *, storage: str | None = None) -> ResolvedModel:
    """Resolves a model that the user has not named, without its weights. `role` says why it is needed, like `is the
    default`. Raises an ArtifactError that names `--model` if the model cannot be reached."""
    from lmray.models.loading.source import find_model

    try:
        return find_model(source, revision, storage=storage, weights=False)
    except (ArtifactError, RemoteError) as error:
        # The user has not misspelled this name, so the folders that were searched for it are beside the point.
        reason = error.found.rpartition("cannot be downloaded from the Hub: ")[2].rstrip(".")
        hint = f"name a model that can be reached, with {NAME_A_MODEL} or `--model FOLDER`"
        raise ArtifactError(f"model `{source}`", f"{role}, and cannot be reached: {reason}", hint=hint) from None


def keep_model(source: str, settings: Mapping[str, object], reason: str) -> ModelChoice:
    """The choice of a model because earlier results have it as their base model."""
    line = f"model      {describe_model(source)}, {reason}"
    advice = _advise(get_default_model(source))
    if not advice:
        line += f"; {NAME_A_MODEL} names another"
    return ModelChoice(source, settings, (line, *advice), is_kept=True)


@contextmanager
def require_store(location: str) -> Iterator[None]:
    """Explains an OSError of the block. A store that cannot be read may well hold results with another base model."""
    try:
        yield
    except OSError as error:
        found = f"cannot be read, so the base model of its earlier results is unknown: {error}"
        hint = f"try again when it can be read, or name the model with {NAME_A_MODEL}"
        raise ArtifactError(f"store {location}", found, hint=hint) from None


def find_kept_base(
    name: str, tasks: Collection[ModelTask], *, has_images: bool, may_have_head: bool = False
) -> ModelChoice | str | None:
    """Returns the base model of the artifact `name`: of its version in production, else of its newest version.

    Args:
        name: The artifact that the new job registers.
        tasks: What a version must do for its base model to suit the new job.
        has_images: Whether the new job needs a model that takes images.
        may_have_head: Whether an embedder that decides suits the new job too.

    Returns:
        None if there is no such artifact, and a warning if the job cannot use the artifact's base model.

    Raises:
        ArtifactError: The store or the base model cannot be read. No other model may take its place then, because an
            endpoint could not serve the new version beside the old ones.
    """
    from lmray.data.images.reader import has_image_processor
    from lmray.models.saved import SavedModel
    from lmray.store.artifacts.artifact import ArtifactRef, Artifacts
    from lmray.store.storage.store import open_store

    try:
        name = ArtifactRef.parse(name).name
    except ArtifactError:  # the job's own validation says what a name may be
        return None

    registry = Artifacts(open_store(retry=None))
    with require_store(registry.store.location):
        versions = registry.list_by_registration(name)
        if not versions:
            return None
        is_in_production = "production" in registry.stages(name)
        version = registry.find(f"{name}@production") if is_in_production else versions[-1]
        saved = SavedModel.from_artifact(registry, version)
        base = saved.base if saved.is_adapter else _find_original_base(registry, version)
    label = f"`{name}@production`" if is_in_production else f"`{version.ref}`"

    consequence = "so its next version gets another base model; `--name NAME` starts another artifact"
    if saved.task not in tasks and not (may_have_head and saved.has_head):
        return f"warning    artifact {label} has the task `{saved.task}`, unlike this job, {consequence}"
    if base.source is None:
        return f"warning    artifact {label} does not name its base model, {consequence}"
    role = f"is the base model of artifact {label}"
    model = require_model(base.source, role)
    if has_images and not has_image_processor(model.folder):
        return f"warning    the base model of artifact {label} takes no images, {consequence}"

    # A vocabulary only lets an imported adapter run. The revision is written only if it is needed, since it is part of
    # the run key: the same command on the same data must give the same run again.
    settings = base.to_model_section()
    for key in ("source", "revision", "vocabulary"):
        settings.pop(key, None)
    if saved.is_adapter and base.quantization:
        settings["quantization"] = base.quantization
    if model.digest != base.digest and base.revision:
        model = require_model(base.source, f"at revision {base.revision} {role}", base.revision)
        settings["revision"] = base.revision

    choice = keep_model(base.source, settings, f"as in artifact {label}")
    findings = list(choice.findings)
    if base.digest is not None and model.digest != base.digest:
        findings.append(f"warning    {base.source} has other weights now than those that {label} was trained on")
    newest = SavedModel.from_artifact(registry, versions[-1])
    if newest.is_adapter and newest.base.source != base.source:
        findings.append(f"{INDENT}its newest version has another base model: `--model {newest.base.source}`")
    return replace(choice, findings=tuple(findings))


def _find_original_base(registry: Artifacts, version: Artifact) -> SavedBase:
    """The base model of a full model. For a pruned model, it is that of the tuned model from which a sweep made it."""
    from lmray.models.loading.source import ARTIFACT_PREFIX
    from lmray.models.saved import SavedBase

    base = SavedBase.from_artifact(version)
    source = base.source or ""
    if source.startswith(ARTIFACT_PREFIX) and source.partition("@")[0].endswith("-dense"):
        return SavedBase.from_artifact(registry.find(source.removeprefix(ARTIFACT_PREFIX)))
    return base

"""Whether a running endpoint can replace its model by a version of another kind. Its driver enforces this rule, and
`lmray artifacts promote` foretells it from the store alone.

A language model and an embedder replace each other only if the embedder has a head: both then take chats and decisions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from lmray.errors import ArtifactError
from lmray.inference.engines.base import DEFAULT_MAX_LENGTH
from lmray.inference.engines.best_available import BestAvailable
from lmray.models.chat import HEAD_FILE
from lmray.models.saved import SavedModel
from lmray.store.artifacts.artifact import Artifact, Artifacts

if TYPE_CHECKING:
    from lmray.job.serve import SingleModelJob

_GENERAL_MODEL_FIELDS = ("source", "revision", "dtype")
_GENERAL_NATIVE_FIELDS = ("max_batch_size", "max_length", "max_adapters")
_UNBINDING = {
    "engine.name": "remove `engine`",
    "adapters": "move the other adapters to an entry of `models` with their base model",
    "fine_tuning": "list only other models in `fine_tuning.base_models`, or remove `fine_tuning`",
}
"""What frees a job from a binding field, where that is not simply to remove the field."""


def changes_kind(registry: Artifacts, old: Artifact, old_task: str | None, new: Artifact) -> bool:
    """Whether one version is a language model, and the other an embedder with a head.

    `old_task` is the pooling task for which `old` is served. No file of `old` is read, since it may be damaged."""
    if HEAD_FILE in new.files:
        return old_task is None
    return HEAD_FILE in old.files and SavedModel.from_artifact(registry, new).is_language_model


def get_fixed_length(job: SingleModelJob) -> int | None:
    """The `engine.max_length` of every version; None if the endpoint chooses one for each."""
    engine = job.engine
    if engine.loads_job_model and "max_length" not in engine.model_fields_set:
        return None
    return engine.max_length


def list_binding_fields(job: SingleModelJob, model_name: str) -> tuple[str, ...]:
    """The fields of `job` for which its model must stay a language model, or stay an embedder."""
    # Registry commands do not need the sections of a job.
    from lmray.job.serve import find_own_adapter
    from lmray.serve.gpu_defaults import takes_fine_tuned_models

    engine = job.engine
    fields = []
    if engine.name not in ("auto", "native", "vllm"):
        fields.append("engine.name")
    if get_fixed_length(job) not in (None, DEFAULT_MAX_LENGTH):
        fields.append("engine.max_length")
    if engine.name in ("auto", "native") and not isinstance(engine, BestAvailable):
        for name, field in type(engine).model_fields.items():
            if name not in _GENERAL_NATIVE_FIELDS and getattr(engine, name) != field.default:
                fields.append(f"engine.{name}")

    changed = job.model.model_dump(exclude_defaults=True)
    fields += [f"model.{name}" for name in changed if name not in _GENERAL_MODEL_FIELDS]

    own = find_own_adapter(job)
    if any(adapter != own for adapter in job.adapters):
        fields.append("adapters")
    if own is not None and not engine.max_adapters:
        fields.append("engine.max_adapters")
    if own is not None and own.canary is not None:
        fields.append(f"adapters.{job.adapters.index(own)}.canary")
    if takes_fine_tuned_models(job, model_name):
        fields.append("fine_tuning")
    return tuple(fields)


def check_unbound(new: Artifact, binding_fields: Sequence[str]) -> None:
    """Raises ArtifactError if the endpoint's job has fields that bind it to the other kind of model than `new`."""
    if not binding_fields:
        return
    kind = "an embedder" if HEAD_FILE in new.files else "a language model"
    names = ", ".join(f"`{name}`" for name in binding_fields)
    found = f"is {kind}, and the endpoint's job is bound to the other kind of model by {names}"
    changes = [_UNBINDING.get(name, f"remove `{name}`") for name in binding_fields]
    hint = f"in the job, {' and '.join(changes)}; then `lmray endpoints update CONFIG`"
    raise ArtifactError(f"artifact `{new.ref}`", found, hint=hint)


def check_keeps_head(registry: Artifacts, old: Artifact, new: Artifact) -> None:
    """Raises ArtifactError if `new` is an embedder that would refuse the decisions that the embedder `old` answers."""
    loses_head = HEAD_FILE in old.files and HEAD_FILE not in new.files
    if loses_head and SavedModel.from_artifact(registry, new).task == "embed":
        found = "is an embedder without a head, so it does not answer at /v1/decisions"
        hint = f"serve it apart: lmray new serve {new.ref} --name embed"
        raise ArtifactError(f"artifact `{new.ref}`", found, hint=hint)

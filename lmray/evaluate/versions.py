"""Turns an evaluation of one version of an artifact into that of another, on the same rows. Reads only the store."""

from __future__ import annotations

from pathlib import Path

from lmray.config import Document, decode, dump
from lmray.data.spec import DataSpec
from lmray.errors import ConfigError
from lmray.job import EvaluateJob, Target
from lmray.job.base import Choices
from lmray.job.choices import spell_out
from lmray.job.stored import keep_chosen_values, read_stored_job
from lmray.models.chat import HEAD_FILE, RECORDED_FIELDS
from lmray.models.loading.source import ARTIFACT_PREFIX
from lmray.models.saved import SavedBase
from lmray.models.spec import ModelSpec
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.runs.storage import pull_run_folder
from lmray.store.storage.store import open_store

BASE_SETTINGS: tuple[str, ...] = ("rope_scaling", *RECORDED_FIELDS)
"""The fields of `model` that an adapter runs with as it was trained. A full model has them in its own files."""


def get_artifact_ref(target: Target) -> str | None:
    """The artifact that `target` names; None for a folder or a base model."""
    if target.adapter is not None:
        return None if Path(target.adapter).expanduser().is_dir() else target.adapter
    if target.model is not None and target.model.startswith(ARTIFACT_PREFIX):
        return target.model.removeprefix(ARTIFACT_PREFIX)
    return None


def make_version_job(job: EvaluateJob, target: Target, version: Artifact) -> EvaluateJob:
    """The job that scores `version` as `job` scores `target`. The version is its last target, and runs on its own base
    model, with its own tokenizer. An embedder with a head keeps only the task `decision`. Raises ConfigError if the
    job's engine cannot run it."""
    job = _fix_choices(job)
    ref = get_artifact_ref(target)
    replaced_base = SavedBase.needed_by(Artifacts(open_store(job.storage)).find(ref)) if ref else None
    is_merged = target.adapter is None and replaced_base is not None
    base = SavedBase.needed_by(version)

    decisions = tuple(task for task in job.evaluate.tasks if task.needs == "decisions")
    if decisions and HEAD_FILE in version.files:  # an embedder has no loss per token, and runs on no engine here
        job = job.model_copy(update={"evaluate": job.evaluate.model_copy(update={"tasks": decisions, "engine": None})})

    model = job.model
    if base is None or is_merged:
        scored = target.model_copy(update={"model": ARTIFACT_PREFIX + version.ref, "adapter": None})
        model = _make_full_model_spec(job.model, version, keeps_quantization=target.adapter is None)
    elif base.is_same_model(replaced_base):
        scored = target.model_copy(update={"adapter": version.ref})
    else:
        scored = target.model_copy(update={"model": None, "adapter": version.ref})
        model = replace_base(job.model, base)

    if model != job.model and job.engine is not None and not job.engine.loads_job_model:
        found = f"`{job.engine.name}` does not load the model of {version.ref}"
        raise ConfigError("evaluate.engine", found, hint="use `vllm` or `native`")

    targets = (scored,)
    if any(task.needs_base for task in job.evaluate.tasks):  # a win rate needs the same opponent
        opponent = next((other for other in job.targets if other.label == "base"), job.targets[0])
        targets = (opponent.model_copy(update={"label": "base"}), scored.model_copy(update={"label": "version"}))
        model = job.model
    return job.model_copy(update={"model": model, "targets": targets, "tolerances": {}})


def _fix_choices(job: EvaluateJob) -> EvaluateJob:
    """`job` with the rows, the tasks and the limits of its run as written values, so that they follow no other version.
    A pipeline's step has its choices only in its stored run."""
    data = job.data
    args = job.evaluate
    if not job.choices.are_made:
        stored = read_stored_job(pull_run_folder(job))
        if stored is not None and stored.values.get("kind") == job.kind:
            args = keep_chosen_values(job, stored).evaluate
            data = data and decode(DataSpec, Document("the stored job", stored.values["data"]))
    elif data is not None:
        data = spell_out(data)

    args = args.model_copy(update={"max_new_tokens": args.max_new_tokens})
    return job.model_copy(update={"data": data, "evaluate": args}).with_choices(Choices())


def replace_base(spec: ModelSpec, base: SavedBase) -> ModelSpec:
    """`spec` with the model `base`, set up as an adapter was trained on it."""
    section = base.to_model_section()
    return _change_spec(spec, {name: section.get(name) for name in ("source", "revision", "prompts", *BASE_SETTINGS)})


def _make_full_model_spec(spec: ModelSpec, version: Artifact, *, keeps_quantization: bool) -> ModelSpec:
    changes: dict[str, object] = {"revision": None, **dict.fromkeys(BASE_SETTINGS)}
    changes["source"] = ARTIFACT_PREFIX + version.ref
    if version.run_key:  # an embedder that was trained here has its prompts in its files
        changes["prompts"] = None
    if not keeps_quantization:  # that of a QLoRA adapter's base would only make the full model worse
        changes["quantization"] = None
    return _change_spec(spec, changes)


def _change_spec(spec: ModelSpec, changes: dict[str, object]) -> ModelSpec:
    """A field that is changed to None gets its default."""
    fields = {name: value for name, value in (dump(spec) | changes).items() if value is not None}
    return decode(ModelSpec, Document("the model of a registered version", fields))

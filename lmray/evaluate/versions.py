"""Turns an evaluation of one version of an artifact into that of another, on the same rows. Reads only the store."""

from __future__ import annotations

from pathlib import Path

from lmray.component_types import TASKS
from lmray.config import Document, decode, dump
from lmray.data.spec import DataSpec
from lmray.errors import ConfigError
from lmray.job import EvaluateJob, Target, TrainJob
from lmray.job.base import Choices
from lmray.job.choices import spell_out
from lmray.job.stored import keep_chosen_values, read_stored_job
from lmray.models.chat import HEAD_FILE, RECORDED_FIELDS
from lmray.models.loading.source import ARTIFACT_PREFIX
from lmray.models.saved import SavedBase
from lmray.models.spec import ModelSpec
from lmray.scheduling.resources.spec import ONE_WORKER, Resources
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.fingerprints import read_model_fingerprints
from lmray.store.runs.storage import pull_run_folder
from lmray.store.storage.store import open_store

BASE_SETTINGS: tuple[str, ...] = ("rope_scaling", *RECORDED_FIELDS)
"""The fields of `model` that an adapter runs with as it was trained. A full model has them in its own files."""


def get_artifact_ref(target: Target) -> str | None:
    """The artifact that `target` names; None for a folder or a base model."""
    if target.adapter is not None:
        is_folder = "/" in target.adapter or (Path(target.adapter).expanduser() / "adapter_config.json").is_file()
        return None if is_folder else target.adapter
    if target.model is not None and target.model.startswith(ARTIFACT_PREFIX):
        return target.model.removeprefix(ARTIFACT_PREFIX)
    return None


def list_trained_parts(job: EvaluateJob, target: Target) -> list[str | Path]:
    """The versions and the folders that the local `target` is made of. Other models have no known training rows."""
    parts: list[str | Path] = []
    source = target.model or job.model.source
    if source.startswith(ARTIFACT_PREFIX):
        parts.append(source.removeprefix(ARTIFACT_PREFIX))
    elif Path(source).expanduser().is_dir():
        parts.append(Path(source).expanduser().resolve())

    if target.adapter is not None:
        parts.append(get_artifact_ref(target) or Path(target.adapter).expanduser().resolve())
    return parts


def make_training_evaluation(training: TrainJob, version: Artifact, resources: Resources) -> EvaluateJob:
    """The job that scores `version` as the completed job `training`, which has made it, scores its result. It takes one
    worker of `resources`."""
    if SavedBase.needed_by(version):
        target = Target(label="tuned", adapter=version.ref)
    else:
        target = Target(label="tuned", model=ARTIFACT_PREFIX + version.ref)

    tasks = training.evaluate.tasks
    data_kind = training.method.data_kind if training.data.eval else "answers"
    if data_kind != "answers":  # the training has left out the tasks for which no row has a reference
        tasks = tuple(task for task in tasks if any(map(task.reports, version.metrics)))
    if training.data.eval and training.has_token_loss and not any(task.reports("eval.loss") for task in tasks):
        tasks = (*tasks, TASKS.load("loss")())
    args = training.evaluate.model_copy(update={"tasks": tasks})
    if args.engine is not None and (not args.engine.supports_logprobs or any(task.needs == "model" for task in tasks)):
        args = args.model_copy(update={"engine": None})  # in training, it only generates

    one_worker = {"workers": ONE_WORKER, "rollout_workers": 0, "gpus_per_rollout_worker": None}
    return EvaluateJob(
        name=training.name,
        storage=training.storage,
        model=training.model.model_copy(update={"quantization": version.scored_quantization}),
        data=spell_out(training.data) if training.data.eval else None,
        targets=(Target(label="base"), target),
        evaluate=args,
        resources=resources.model_copy(update=one_worker),
        data_kind=data_kind,
    )


def make_version_job(job: EvaluateJob, target: Target, version: Artifact) -> EvaluateJob:
    """The job that scores `version` as `job` scores `target`. The version is its last target, and runs on its own base
    model, with its own tokenizer. An embedder with a head keeps only the task `decision`. Raises ConfigError if the
    job's engine cannot run it."""
    job = _keep_unseen_rows(_fix_choices(job))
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


def _keep_unseen_rows(job: EvaluateJob) -> EvaluateJob:
    """`job`, which goes on leaving out the rows that its targets were trained on once it has other targets."""
    if job.data is None:
        return job
    artifacts = Artifacts(open_store(job.storage))
    parts = dict.fromkeys(part for target in job.local_targets for part in list_trained_parts(job, target))
    trained = [str(part) for part in parts if read_model_fingerprints(artifacts, part)]
    data = job.data.model_copy(update={"score_seen_rows": False})
    return job.model_copy(update={"data": data, "unseen_by": tuple(dict.fromkeys([*job.unseen_by, *trained]))})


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

"""Whether a training job is the job of a stored run, and the parts of its first plan that a resumed run inherits."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lmray.common.redaction import shorten_urls
from lmray.config import dump_for_run_key
from lmray.errors import ArtifactError, RunConflictError
from lmray.job import TrainJob
from lmray.job.changes import check_same_plan
from lmray.job.ending import (
    EVALUATE_PREFIX,
    flatten_fields,
    has_same_evaluation,
    has_same_output,
    list_ending_inputs,
    reset_changeable_fields,
)
from lmray.job.inputs import INPUTS_FILE, check_unchanged, list_unplanned_inputs, read_inputs
from lmray.job.space import CALIBRATION_KEY
from lmray.job.stored import read_stored_job
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.storage.files import read_json, sha256_json
from lmray.store.upgrade.plans import upgrade_plan
from lmray.train.planning.calibration import resume_calibration
from lmray.train.planning.judges import JUDGES_PREFIX, hash_judges, name_reward_judges
from lmray.train.planning.prepare import UNKNOWN, PreparedTraining

PLACEMENT_FIELDS = ("name", "storage", "sharding", "resources", "output", "report_to")
"""Job fields that do not affect the computation."""
FAILURE_FIELDS = ("train.divergence_factor", "data.bad_rows")
"""Nested fields that only decide when a run fails; they may change on resume."""
SPEED_FIELDS = ("train.prefix_sharing", "train.profile")
"""Nested fields that only change or measure the speed or memory of a run; they may change too."""
DIGESTED_FIELDS = ("data.score_seen_rows",)
"""Nested fields that matter only as far as they change the digest of the data."""
CHANGEABLE_PREFIXES = (EVALUATE_PREFIX, JUDGES_PREFIX, "train.save_steps", "train.eval_steps")
"""The plan's `fields` that a resumed run may change, as far as they leave its weights alone."""
INHERITED_FIELDS = ("run_key", "fields", "rows_per_step", "samples", "steps", "dtype")
"""Plan fields that a resumed run inherits, so that its loss curve is the same on any machines and world size."""


def compute_identity(job: TrainJob, prepared: PreparedTraining, *, data_digest: str | None = None) -> dict[str, Any]:
    """The input of `check_same_plan`: `name`, `run_key`, `fields`, and the digests of `model` and `data`.
    `data_digest` replaces that of `prepared`. The key is the id of a new run; a resumed run keeps its own."""
    job = job.model_copy(update={"adapter": job.adapter.with_tokens(prepared.model.token_ids)})
    fields = flatten_fields({key: value for key, value in dump_for_run_key(job).items() if key not in PLACEMENT_FIELDS})
    fields = _without_neutral_fields(fields)
    if prepared.teacher is not None:
        fields["method.teacher.digest"] = prepared.teacher.digest
    fields |= hash_judges(job)
    model = prepared.model.digest
    data = data_digest or prepared.digest
    digests = {"model": {"digest": model}, "data": {"digest": data}}
    run_key = UNKNOWN if data == UNKNOWN else sha256_json([_select_key_fields(fields, job, prepared), model, data])
    return {"name": job.name, "run_key": run_key, "fields": shorten_urls(fields), **digests}


def _without_neutral_fields(fields: Mapping[str, Any]) -> dict[str, Any]:
    neutral = tuple(f"{name}." for name in (*FAILURE_FIELDS, *SPEED_FIELDS, *DIGESTED_FIELDS))
    return {key: value for key, value in fields.items() if not f"{key}.".startswith(neutral)}


def _select_key_fields(fields: Mapping[str, Any], job: TrainJob, prepared: PreparedTraining) -> dict[str, Any]:
    """`fields` without what only the ending reads, and without how often the run saves."""
    reset = reset_changeable_fields(fields, job, has_all_references=prepared.reference_examples is None)
    reward_judges = name_reward_judges(job)
    return {key: value for key, value in reset.items() if not key.startswith(JUDGES_PREFIX) or key in reward_judges}


def resume_identity(stored: Mapping[str, Any], current: Mapping[str, Any]) -> dict[str, Any]:
    """The identity of a resumed run. It keeps its `stored` key, because its data may have moved since, and takes the
    settings that may change from the `current` identity."""
    fields = {key: value for key, value in stored["fields"].items() if not key.startswith(CHANGEABLE_PREFIXES)}
    fields |= {key: value for key, value in current["fields"].items() if key.startswith(CHANGEABLE_PREFIXES)}
    return {**stored, "fields": shorten_urls(fields)}


def load_stored_plan(job: TrainJob, prepared: PreparedTraining, folder: Path) -> Mapping[str, Any] | None:
    """The plan that the run in `folder` started with, if any. Raises ConfigError with the differences if it belongs to
    a different job, and ArtifactError if it is corrupt."""
    path = folder / RunFolder.PLAN
    if not path.is_file():
        return None
    hint = f"remove it, and the unchanged job resumes from its last checkpoint; {RESTART_HINT}"
    record = read_json(path, hint=hint)
    stored = upgrade_plan(record, str(path)) if isinstance(record, dict) else {}
    if not {"model", "data", *INHERITED_FIELDS} <= stored.keys():
        raise ArtifactError(str(path), "is corrupt: not a valid plan", hint=hint)
    stored["fields"] = _without_neutral_fields(stored["fields"])

    if prepared.examples.samples:  # all but the data can be compared
        identity = compute_identity(job, prepared, data_digest=stored["data"]["digest"])
    else:
        identity = compute_identity(job, prepared)
        identity["data"]["source_rows"] = prepared.examples.source_rows
    before = stored | {"fields": _select_key_fields(stored["fields"], job, prepared)}
    now = identity | {"fields": _select_key_fields(identity["fields"], job, prepared)}
    check_same_plan(before, now, job, folder, ignore=_list_ignored(job, stored))
    if prepared.examples.samples:
        stored["run_key"] = UNKNOWN

    # A run may have failed because of the very bug that its user has now fixed, and its checkpoints may be worth days.
    hint = RESTART_HINT
    if not RunFolder(folder).is_finished:
        hint += f"; to resume all the same, remove `{INPUTS_FILE}` from the run's folder in the store"
    ending_inputs = list_ending_inputs(job)
    inputs = [one for one in list_unplanned_inputs(job) if one not in ending_inputs]
    check_unchanged(f"run `{job.name}`", inputs, folder, job.storage, hint=hint)
    return stored


def _list_ignored(job: TrainJob, stored: Mapping[str, Any]) -> list[str]:
    """The further fields in which `job` may differ from the `stored` plan."""
    ignored = []
    if job.method.pooling:  # its columns may be guessed or named, and the data's digest tells which were read
        ignored.append("*.mapping")

    for index, reward in enumerate(stored["fields"].get("method.rewards") or ()):
        if "conversational" not in reward:  # it is not recorded, so the job may say what the function needs
            ignored.append(f"method.rewards.{index}.conversational")

    before = (
        stored["fields"].get("train.global_batch_size"),
        stored["fields"].get("train.gradient_accumulation_steps"),
    )
    if job.train.global_batch_size is not None and before == (job.train.global_batch_size, 1):
        ignored.append("train.per_device_train_batch_size")  # it is only a limit, which changes no step

    planned_rows = stored["model"].get("calibration_rows")
    if CALIBRATION_KEY not in stored["fields"] and getattr(job.method, "calibration_rows", None) == planned_rows:
        ignored.append(CALIBRATION_KEY)  # the job names the number that the plan has chosen
    return ignored


def has_same_ending(job: TrainJob, result: Mapping[str, Any], folder: Path) -> bool:
    """Whether the finished run in `folder`, which has `result`, was scored and registered as `job` asks."""
    stored_job = read_stored_job(folder)
    if not has_same_output(job, result, stored_job.values if stored_job else None):
        return False
    path = folder / RunFolder.PLAN
    if not path.is_file():
        return True

    fields = upgrade_plan(read_json(path, hint=RESTART_HINT), str(path))["fields"]
    judges = {key: digest for key, digest in fields.items() if key.startswith(JUDGES_PREFIX)}
    # Data may have moved only if it can be compared by content: the run has a digest of it, and the job still names it.
    recorded = {field for field in read_inputs(folder) or {} if field.startswith(EVALUATE_PREFIX)}
    named = {one.field for one in list_unplanned_inputs(job) if one.field.startswith(EVALUATE_PREFIX)}
    if not has_same_evaluation(job, fields, may_move=bool(named) and named <= recorded):
        return False
    return judges == hash_judges(job) and has_same_ending_inputs(job, folder)


def has_same_ending_inputs(job: TrainJob, folder: Path) -> bool:
    """Whether the files and the code of the job's tasks are those that the run in `folder` has recorded."""
    try:
        check_unchanged(f"run `{job.name}`", list_ending_inputs(job), folder, job.storage)
    except RunConflictError:
        return False
    return True


def resume_recovery(job: TrainJob, model_facts: Mapping[str, Any]) -> TrainJob:
    """`job` with the recovery and the calibration rows of the plan whose `model` has these facts."""
    if job.method.slices and model_facts.get("recovery") != "sliced":  # the run has trained under masks
        job = job.model_copy(update={"method": job.method.model_copy(update={"recovery": "masked"})})
    return resume_calibration(job, model_facts)

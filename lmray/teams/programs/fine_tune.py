"""The program of a fine-tuning job: validates it, trains it, and writes the outcome into its record.

Every step can be repeated, so an attempt resumes wherever the one before it was killed.
"""

from __future__ import annotations

import csv
import tempfile
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from filelock import FileLock

from lmray.common.folders import make_folder
from lmray.common.logs import get_logger
from lmray.common.units import human_bytes
from lmray.config.places import cache_root
from lmray.launcher.spawn import call_in_subprocess
from lmray.launcher.state import JobRecord, explain
from lmray.preflight import FindMachines
from lmray.result_details import Details
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.audit.usage import Usage, close_job_usage
from lmray.store.runs.storage import make_run_storage
from lmray.store.storage.files import sha256_json
from lmray.store.storage.store import open_store
from lmray.store.storage.urls import store_urls
from lmray.teams.files import FileRecord
from lmray.teams.fine_tuning.objects import METRIC_NAMES, read_steps, select_metrics
from lmray.teams.fine_tuning.record import FineTuningRecord, JobError, Validation
from lmray.teams.programs.attempt import LOCK_WAIT_S, BaseAttempt
from lmray.teams.programs.inputs import JobInputs
from lmray.teams.programs.validate import validate

logger = get_logger(__name__)
VALIDATION_TIMEOUT_S = 1800.0
JobAttempt = BaseAttempt[FineTuningRecord]


def _validate_in_child(
    record: FineTuningRecord, location: str, endpoint: str, cluster: FindMachines | None
) -> Validation:
    """Validates the job in a child process, which keeps torch out of this one."""
    # One at a time on a machine, because validation comes before the queue and each child loads torch. The team's
    # lock is taken first, so that a team has at most one job waiting for the machine's.
    make_folder(cache_root())
    team_lock = FileLock(cache_root() / f"validation-{sha256_json([endpoint, record.team])[:16]}.lock")
    with team_lock, FileLock(cache_root() / "validation.lock"):
        return call_in_subprocess(validate, record, location, endpoint, cluster, VALIDATION_TIMEOUT_S)


def fine_tune(attempt: JobAttempt, *, validate: Callable[..., Validation] = _validate_in_child) -> None:
    """Validates the job unless an earlier attempt has, trains it, and records the outcome.

    Raises KeyboardInterrupt if the job is stopped; after any other error, another attempt may succeed.
    """
    record = attempt.record
    store = attempt.store

    validation = record.read_validation(store, attempt.endpoint)
    if validation is None:
        logger.info(f"validating {', '.join(record.file_ids)} by `lmray check`")
        validation = validate(record, store.location, attempt.endpoint, attempt.cluster)
        # `should_run` reads the record again. If the job has ended meanwhile, its files may be deleted by now.
        if not attempt.should_run and attempt.record.is_finished:
            return
        validation = validation.model_copy(update={"job": store_urls(validation.job, store)})
        store.put(record.get_validation_key(attempt.endpoint), validation.encode())

    attempt.update(partial(_record_validation, validation=validation))
    if not attempt.should_run:
        return

    inputs = JobInputs(record, store, attempt.endpoint, cluster=attempt.cluster is not None)
    run = make_run_storage(open_store(store.location, retry=None), f"runs/{record.run_name}")
    if run.exists():  # a killed attempt's trainer may outlive it, so wait until that has released the run
        with run.write_lock(wait_s=LOCK_WAIT_S):
            pass

    result = attempt.run_job(validation.job, on_change=partial(_record_progress, attempt, inputs.redact))
    if result["status"] == "failed":
        error = JobError(code="training_failed", message=inputs.redact(result["error"]))
        attempt.update(lambda one: one.finish("failed", error.message, error=error))
    else:
        warnings = [inputs.redact(warning) for warning in Details.from_json(result.get("details")).warnings]
        loads_best = validation.job["train"].get("load_best_model_at_end", False)
        _record_result(attempt, result, warnings, loads_best=loads_best)


def _record_validation(record: FineTuningRecord, validation: Validation) -> FineTuningRecord:
    if record.status != "validating_files":  # an earlier attempt has recorded it, or the job has moved on
        return record
    if validation.error is not None:
        return record.finish("failed", validation.error.message, error=validation.error)

    for line in validation.lines:
        record = record.log(line)
    for warning in validation.warnings:
        record = record.log(warning, "warn")

    report = validation.report
    record = record.replace(total_steps=report["steps"], estimated_s=report["preflight"]["total_seconds"][1])
    record = record.replace(status="queued", hyperparameters=validation.hyperparameters)
    return record.log("Files validated, moving job to queued state")


def _record_progress(attempt: JobAttempt, redact: Callable[[str], str], job: JobRecord) -> None:
    """Follows the job's record: its events say what `lmray jobs status` says."""
    why = redact(explain(job))

    def change(one: FineTuningRecord) -> FineTuningRecord:
        if one.paused or job.state == "stopping":
            return one
        if job.state == "running" and job.attempts and one.status != "running":
            one = one.replace(status="running").log("Fine-tuning job started")
        if why and why != one.why:
            one = one.log(f"The job {why}")
        return one.replace(why=why, status="queued" if job.state == "waiting" else one.status)

    attempt.update(change)


def _record_result(attempt: JobAttempt, result: Mapping[str, Any], warnings: list[str], *, loads_best: bool) -> None:
    """Records a finished training: the model's name, the results file, the usage and the final status.

    The model answers from the moment its version is registered, which the job has done.
    """
    record = attempt.record
    artifact = Artifacts(attempt.store).find(result["artifact"])
    if artifact.num_bytes > record.max_adapter_bytes:
        size = human_bytes(artifact.num_bytes)
        limit = human_bytes(record.max_adapter_bytes)
        found = f"the adapter has {size}, and the endpoint serves {limit}"
        attempt.update(lambda one: one.fail(f"{found}; an administrator must raise `adapter_cache`"))
        return

    record.model_ref.save(attempt.store)

    steps = [*read_steps(attempt.store, record)][::-1]
    metrics = result["metrics"]
    last_step = int(metrics["train.steps"])
    result_step = int(metrics.get("train.best_step", last_step)) if loads_best else last_step
    trained_tokens = int(sum(step.get("train.tokens", 0) for step in steps))
    results_file = _save_metrics(attempt, steps)

    # The usage comes before the status: no attempt works on a job that is finished.
    usage = Usage(record.key_name, record.request.model, training_tokens=trained_tokens)
    close_job_usage(attempt.store, attempt.endpoint, record.id, record.created_at, usage)

    def succeed(one: FineTuningRecord) -> FineTuningRecord:
        if last_step < (one.total_steps or 0):
            one = one.log(f"Stopped early at step {last_step}: the validation set showed no more improvement")
        for warning in warnings:
            one = one.log(warning, "warn")
        one = one.log(f"Checkpoint created at step {result_step}")
        one = one.log(f"New fine-tuned model created: {one.model_ref.format_name(artifact.id)}")
        return one.finish(
            "succeeded",
            "The job has successfully completed",
            version=artifact.id,
            result_step=result_step,
            trained_tokens=trained_tokens,
            result_files=(results_file.id,),
        )

    attempt.update(succeed)


def _save_metrics(attempt: JobAttempt, steps: list[Any]) -> FileRecord:
    """The job's results file: a row for each step."""
    record = attempt.record
    rows = [{"step": step["step"], **select_metrics(step)} for step in steps]
    columns = ["step", *(name for name in METRIC_NAMES.values() if any(name in row for row in rows))]

    with tempfile.NamedTemporaryFile("w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, columns, extrasaction="ignore")
        writer.writeheader()
        writer.writerows(rows)
        file.flush()

        return attempt.files.add(
            record.team,
            Path(file.name),
            id=FileRecord.derive_id(record.id, "results"),  # the same in every attempt, so none adds a second file
            filename="step_metrics.csv",
            purpose="fine-tune-results",
        )

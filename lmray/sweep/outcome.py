"""The outputs of a sweep: `sweep.json`, `trials.csv`, `best.yaml`, the plot, the report and the final table."""

from __future__ import annotations

import csv
import io
import json
import math
import re
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.config.paths import list_paths
from lmray.errors import LmrayError
from lmray.job import SweepJob, TrainJob
from lmray.job.stored import StoredJob
from lmray.store.run_folder import RunFolder
from lmray.store.runs.layout import UPLOAD_FOLDER
from lmray.store.storage.files import keep_if_edited, replace_folder, sha256_file, write_atomic, write_json
from lmray.store.storage.sheets import escape_formula
from lmray.store.upgrade.formats import with_format
from lmray.sweep.baseline import find_baseline
from lmray.sweep.failures import summarize_failures
from lmray.sweep.formatting import format_value, list_shown_keys, tabulate_trials
from lmray.sweep.jobs import make_best_job
from lmray.sweep.pareto import compute_violation, find_least_violating, find_pareto_front, pick_best
from lmray.sweep.phases import select_phase
from lmray.sweep.record import Trial
from lmray.sweep.report import write_plot, write_report
from lmray.sweep.summary import summarize_sweep
from lmray.sweep.uncertainty import get_margin
from lmray.sweep.weights import has_weights

logger = get_logger(__name__)
INTERVAL_COLUMNS = ("minus winner, low", "minus winner, high")


def write_outcome(folder: Path, job: SweepJob, trials: Sequence[Trial], *, status: str, artifact: str | None) -> None:
    """Writes all outputs to the run folder; `best.yaml` only if there is a best trial. `trials` must be ranked."""
    best = pick_best(job, trials)
    metric, mode = next(iter(job.objectives.items()))
    best_digest = _read_best_digest(folder)
    if best is not None:
        best_job = make_best_job(job, best)
        keep_uploads(best_job, folder)
        text = StoredJob.from_job(best_job).with_short_urls(job.storage).to_yaml()
        _keep_edited_best_job(folder / "best.yaml", text, best_digest)
        write_atomic(folder / "best.yaml", text)
        best_digest = sha256_file(folder / "best.yaml")
    margin = get_margin(job)
    content = {
        "status": status,
        "objective": metric,
        "mode": mode,
        "objectives": dict(job.objectives),
        "best": best.id if best else None,
        "best_job_sha256": best_digest,
        "baseline": baseline.id if (baseline := find_baseline(job, trials)) else None,
        "with_weights": [trial.id for trial in trials if has_weights(folder, trial)],
        "front": [trial.id for trial in find_pareto_front(job, trials)],
        "margin": {"metric": margin.metric, "value": margin.fraction, "is_relative": not margin.is_absolute},
        **summarize_failures(job, trials),
        "artifact": artifact,
        "worker_seconds": round(sum(trial.seconds for trial in trials) * job.job.resources.workers.max, 3),
        "trials": [asdict(trial) | {"objective": trial.metrics.get(metric)} for trial in trials],
    }
    write_json(folder / "sweep.json", with_format(redact_urls(content)))
    write_atomic(folder / "trials.csv", format_csv(job, trials))
    write_plot(folder / "sweep.png", job, trials)
    write_report(folder / RunFolder.REPORT, job, trials, is_over=status == "succeeded")


def _read_best_digest(folder: Path) -> str | None:
    """The SHA-256 of `best.yaml` as the sweep last wrote that file. None if it was not recorded."""
    try:
        return json.loads((folder / "sweep.json").read_bytes()).get("best_job_sha256")
    except (FileNotFoundError, ValueError):  # without a digest, `best.yaml` is kept
        return None


def _keep_edited_best_job(path: Path, text: str, written_digest: str | None) -> None:
    """Keeps the file at `path`, which `text` is about to replace, if somebody may have edited it."""
    if path.is_file() and path.read_bytes() != text.encode() and (copy := keep_if_edited(path, written_digest)):
        logger.warning(f"{path} is written again; the earlier file, which may have been edited, is kept as {copy.name}")


def keep_uploads(job: TrainJob, folder: Path) -> None:
    """Copies the data that `--upload` sent for `job` into `folder`, where a job file finds it by the same relative
    paths. The working directory vanishes with the submission."""
    for _, text, _ in list_paths(job):
        match = re.match(f"{UPLOAD_FOLDER}/", text)
        if match is not None and Path(match[0]).is_dir() and not (folder / match[0]).exists():
            replace_folder(Path(match[0]), folder / match[0])


def format_csv(job: SweepJob, trials: Sequence[Trial]) -> str:
    """One CSV row per trial, with all its metrics. Text that a spreadsheet would take for a formula is escaped."""
    logged = sorted({name for trial in trials for name in trial.metrics})
    metrics = [*dict.fromkeys([*job.objectives, *job.constraints, *logged])]
    sheet = io.StringIO()
    writer = csv.writer(sheet, lineterminator="\n")
    keys = list_shown_keys(job)
    columns = ["trial", "state", "step", "seconds", "front", *keys]
    writer.writerow(
        [
            *columns,
            *(f"last {name}" if name in (*columns, "error") else name for name in metrics),
            "error",
            *INTERVAL_COLUMNS,
        ]
    )
    on_front = {trial.id for trial in find_pareto_front(job, trials)}
    for trial in trials:
        values = [_to_cell(trial.values.get(key)) for key in keys]
        scores = [trial.metrics.get(name, "") for name in metrics]
        facts = [trial.id, trial.state, trial.step, trial.seconds, int(trial.id in on_front)]
        writer.writerow([*facts, *values, *scores, _to_cell(trial.error), *(trial.interval or ("", ""))])
    return sheet.getvalue()


def _to_cell(value: object) -> object:
    if isinstance(value, int | float) or value is None:
        return "" if value is None else value
    value = redact_urls(value)
    return escape_formula(value if isinstance(value, str) else json.dumps(value, ensure_ascii=False))


def log_outcome(job: SweepJob, trials: Sequence[Trial], *, is_over: bool) -> None:
    """Logs baseline and winner, the conclusion, the notes, and then all `trials`."""
    summary = summarize_sweep(job, trials, is_over=is_over)
    if summary.rows:
        logger.info("")
        _log_rows(summary.head, summary.rows)
        logger.info("")
        logger.info(summary.sentence)
        logger.info("")
    for note in summary.notes:
        logger.info(f"- {note}")
    logger.info("")
    log_table(job, trials)


def log_table(job: SweepJob, trials: Sequence[Trial]) -> None:
    _log_rows(*tabulate_trials(job, trials))


def _log_rows(head: Sequence[str], body: Sequence[Sequence[str]]) -> None:
    widths = [max(len(line[column]) for line in (head, *body)) for column in range(len(head))]
    for line in (head, *body):
        logger.info("  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip())


def make_no_eligible_trial_error(job: SweepJob, trials: Sequence[Trial], folder: Path) -> LmrayError:
    """The error that explains why none of `trials`, which must not be empty, is eligible."""
    where = f"sweep `{job.name}`"
    closest = find_least_violating(job, trials)
    if closest is None and job.search_fraction is not None:
        reason = next((trial.error for trial in select_phase(job, trials, "full") if trial.error), "none finished")
        return LmrayError(where, f"every trial on all rows failed: {reason}", hint=f"see {folder}/trials")
    if closest is None:
        failed = select_phase(job, trials, "prune") or trials
        reason = next((trial.error for trial in failed if trial.error), "none finished")
        which = "trials" if failed is trials else "pruned trials"
        return LmrayError(where, f"all {len(failed)} {which} failed: {reason}", hint=f"see {folder}/trials")
    if not compute_violation(job, closest):
        return LmrayError(where, "no trial has a finite value for every objective", hint=f"see {folder}/trials")
    bounds = [bound for bound in job.bounds if not bound.passes(closest.metrics.get(bound.metric, math.nan))]
    missed = ", ".join(f"{bound.metric} {format_value(closest.metrics.get(bound.metric))}" for bound in bounds)
    values = ", ".join(f"{key}={format_value(value)}" for key, value in closest.values.items())
    constraints = " and ".join(bound.text for bound in bounds)
    problem = f"no trial satisfies {constraints}; the nearest, {closest.id} ({values}), has {missed}"
    hint = "loosen `constraints`, or widen `space` and raise `search.num_trials`; the sweep resumes from these trials"
    return LmrayError(where, problem, hint=hint)

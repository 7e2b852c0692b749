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

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.config.paths import list_paths
from lmray.config.search import Space
from lmray.errors import LmrayError
from lmray.job import SweepJob, TrainJob
from lmray.job.stored import StoredJob
from lmray.job.sweep import RATE_KEY
from lmray.store.metrics.plots import set_fonts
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
from lmray.sweep.report import write_report
from lmray.sweep.summary import summarize_sweep
from lmray.sweep.uncertainty import get_margin
from lmray.sweep.weights import has_weights

logger = get_logger(__name__)
BLUE = "#1f4e8c"
RED = "#b03a2e"
MAX_COLUMNS = 3
MAX_TICKS = 5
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
    plot_sweep(folder / "sweep.png", job, trials)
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


def plot_sweep(path: Path, sweep: SweepJob, trials: Sequence[Trial]) -> None:
    """Plots `trials`, which must be ranked. Trials without a value for the first objective are omitted."""
    set_fonts()
    metric, mode = next(iter(sweep.objectives.items()))
    scored = [trial for trial in trials if metric in trial.metrics]
    columns = min(MAX_COLUMNS, len(sweep.space))
    lines = math.ceil(len(sweep.space) / columns)
    figure = Figure(figsize=(4.2 * columns, 3.4 * lines + 0.7), layout="constrained")
    axes = figure.subplots(lines, columns, squeeze=False, sharey=True).ravel()
    for axis, (key, space) in zip(axes, sweep.space.items(), strict=False):
        if sweep.search_fraction is None:
            _plot_key(axis, key, space, [trial for trial in scored if key in trial.values], metric)
        else:
            _plot_sample_search(axis, sweep, scored, metric)
    for axis in axes[len(sweep.space) :]:
        axis.set_visible(False)
    for axis in axes[::columns]:
        axis.set_ylabel(f"{metric} ({'lower' if mode == 'min' else 'higher'} is better)")
    figure.suptitle(f"{sweep.name}: {len(trials)} trials", fontsize=12)
    handles, labels = axes[0].get_legend_handles_labels()
    if handles:
        figure.legend(handles, labels, loc="outside lower center", ncols=3, frameon=False, fontsize=9)
    figure.savefig(path, dpi=120)


def _plot_sample_search(axis: Axes, sweep: SweepJob, trials: Sequence[Trial], metric: str) -> None:
    """Plots the phases apart, on a continuous axis, since the rates on all rows lie between those on the sample."""
    rates = [trial.values[RATE_KEY] for trial in trials]
    span = Space(loguniform=(min(rates, default=1.0) / 2, max(rates, default=1.0) * 2))
    _plot_key(axis, RATE_KEY, span, select_phase(sweep, trials, "full"), metric)

    sampled = [trial for trial in select_phase(sweep, trials, "sample") if trial.state == "finished"]
    if sampled:
        x = [trial.values[RATE_KEY] for trial in sampled]
        y = [trial.metrics[metric] for trial in sampled]
        axis.scatter(x, y, s=36, marker="x", color="gray", label="on the sample", zorder=3)
        ticks = sorted(x)[:: math.ceil(len(x) / MAX_TICKS)]
        axis.set_xticks(ticks, [f"{rate:.3g}" for rate in ticks])
        axis.minorticks_off()  # their labels would overlap


def _plot_key(axis: Axes, key: str, space: Space, trials: Sequence[Trial], metric: str) -> None:
    tried = [trial.values[key] for trial in trials]  # the search space may have changed since
    is_range = space.choice is None and all(isinstance(value, int | float) for value in tried)
    choices = [] if is_range else [*dict.fromkeys(format_value(value) for value in (*(space.choice or ()), *tried))]
    axis.set_xlabel(key)
    axis.grid(alpha=0.25)
    axis.spines[["top", "right"]].set_visible(False)
    if choices:
        axis.set_xticks(range(len(choices)), choices)
        axis.set_xlim(-0.5, len(choices) - 0.5)
    elif space.loguniform or space.loginteger:
        axis.set_xscale("log")
    for state, face, label in (("finished", BLUE, "finished"), ("stopped", "none", "stopped early")):
        points = [(_get_x(trial, key, choices), trial.metrics[metric]) for trial in trials if trial.state == state]
        if points:
            x, y = zip(*points, strict=True)
            axis.scatter(x, y, s=42, facecolors=face, edgecolors=BLUE, linewidths=1.2, label=label, zorder=3)
    if trials and trials[0].state == "finished":
        x = _get_x(trials[0], key, choices)
        y = trials[0].metrics[metric]
        axis.scatter(x, y, s=170, facecolors="none", edgecolors=RED, linewidths=1.8, label="best", zorder=4)


def _get_x(trial: Trial, key: str, choices: Sequence[str]) -> float:
    value = trial.values[key]
    return choices.index(format_value(value)) if choices else float(value)

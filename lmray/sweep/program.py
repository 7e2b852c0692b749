"""The sweep program: runs the trials on an engine, ranks them and registers the best one.

The trial folders (`lmray.sweep.record`) are the only state: a kill at any moment loses no finished rung, and a sweep
can be extended.

Run folder: `job.yaml`, `trials/`, and at the end `sweep.json`, `trials.csv`, `best.yaml`, `sweep.png`, `report.html`
and, last, `result.json`. A learning curve has `curve.json` and `curve.png` in place of the first four of these.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, Protocol

import yaml
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from lmray.artifacts.artifact import Artifacts
from lmray.config import dump
from lmray.context import Result
from lmray.errors import LmrayError
from lmray.job import EvaluateJob, SweepJob
from lmray.logs import get_logger
from lmray.metrics.display import display_polled
from lmray.metrics.progress_state import EtaEstimator, ProgressState
from lmray.runs.storage import open_run_storage
from lmray.storage.files import read_json, write_atomic, write_json
from lmray.storage.retry import Retry
from lmray.storage.store import open_store
from lmray.sweep.answer import describe_answer, list_caveats
from lmray.sweep.baseline import find_baseline
from lmray.sweep.curve.analysis import read_curve
from lmray.sweep.curve.report import write_curve
from lmray.sweep.formatting import format_value, tabulate_trials
from lmray.sweep.jobs import make_timing_job, read_sweep
from lmray.sweep.outcome import log_table, make_no_eligible_trial_error, write_outcome
from lmray.sweep.overview import register_trial
from lmray.sweep.pareto import pick_best, rank_trials
from lmray.sweep.record import RESULT_FILE, TIMED_METRICS_FILE, Trial, read_trials
from lmray.sweep.search import Propose, SearchState, StopReason
from lmray.sweep.trials import TrialStore
from lmray.sweep.uncertainty import compare_trials

logger = get_logger(__name__)
SEARCH_FIELDS, PICK_FIELDS = (
    ("space", "search", "confirm_seeds", "time_budget_s"),
    ("constraints", "pick", "objectives"),
)
"""Fields that reopen a finished sweep: for more trials, or only to pick the best one again."""
MAX_ROWS = 12
"""Maximum rows of the table: running trials first, then the best."""


class SweepEngine(Protocol):
    """Backend that runs the trials."""

    def make_proposer(self, log: Callable[[str], None]) -> Propose: ...

    def fit(self, search: SearchState) -> None:
        """Runs the trials of `search` until it has none left or is stopped."""
        ...

    def evaluate(self, job: EvaluateJob, place: str) -> Result:
        """Runs `job` on a worker, in the folder `place` of its store."""
        ...


def read_finished_result(job: SweepJob, folder: Path) -> Result | None:
    """The result of the sweep in `folder`, if it has finished and `job` changes nothing that would reopen it."""
    if not _is_done(job, folder, (*SEARCH_FIELDS, *PICK_FIELDS)):
        return None
    fields = read_json(folder / RESULT_FILE, hint="remove it; the same command writes it again")
    return Result(**{"details": {}, **fields, "status": "already-done"}).seen_in(folder)


def _is_done(job: SweepJob, folder: Path, same: Sequence[str]) -> bool:
    stored = read_sweep(folder) if (folder / RESULT_FILE).is_file() else None
    return stored is not None and all(getattr(stored, name) == getattr(job, name) for name in same)


def run_sweep(
    job: SweepJob,
    engine: SweepEngine,
    *,
    progress: bool = True,
    on_change: Callable[[Sequence[Trial]], None] = lambda trials: None,
) -> Result:
    """Runs or resumes `job` until it ends or is interrupted. The caller must hold the run folder's write lock.
    `on_change` is called with all trials whenever one ends.

    Raises LmrayError if no trial finishes or none satisfies the constraints.
    """
    started = time.monotonic()
    folder = open_run_storage(job).folder
    TrialStore(job).pull()
    only_picks = _is_done(job, folder, SEARCH_FIELDS) and not job.confirm_seeds  # else there may be new finalists
    log = logger.info if progress else lambda text: None
    (folder / RESULT_FILE).unlink(missing_ok=True)
    write_atomic(folder / "job.yaml", yaml.safe_dump(dump(job), sort_keys=False, allow_unicode=True))
    search = SearchState(job, engine.make_proposer(log), log=log, on_change=on_change)
    with show_live_progress(folder, job) if progress else nullcontext():
        if not only_picks:
            engine.fit(search)
        stop_reason = search.stop_reason
        try:
            if stop_reason != "interrupt":
                _measure_speed(job, engine, folder)
        except KeyboardInterrupt:
            stop_reason = "interrupt"
    if job.is_learning_curve:
        return _finalize_curve(job, folder, stop_reason, started)
    return _finalize(job, folder, stop_reason, started, progress=progress)


def _measure_speed(job: SweepJob, engine: SweepEngine, folder: Path) -> None:
    """Runs the tasks whose result depends on a machine's load: after all trials, one at a time."""
    trials = TrialStore(job)
    for trial in read_trials(folder):
        evaluation = make_timing_job(job, trial)
        storage = trials.get_storage(trial.id)
        if evaluation is None or (storage.folder / TIMED_METRICS_FILE).is_file():
            continue
        metrics = dict(engine.evaluate(evaluation, f"{trials.get_place(trial.id)}/measured").metrics)
        metrics.pop("run.seconds", None)
        with storage.syncing_up(Retry()):
            write_json(storage.folder / TIMED_METRICS_FILE, metrics)


def _finalize(job: SweepJob, folder: Path, stop_reason: StopReason | None, started: float, *, progress: bool) -> Result:
    """Ranks the trials and writes the outcome; registers the best one unless the sweep was interrupted."""
    trials = rank_trials(job, compare_trials(job, folder, read_trials(folder)))
    is_complete = stop_reason != "interrupt"
    best = pick_best(job, trials)
    status = "stopped" if not is_complete else "succeeded" if best else "failed"
    artifact = _register(job, best) if is_complete and best else None
    write_outcome(folder, job, trials, status=status, artifact=artifact)
    if progress:
        log_table(job, trials)
        for line in (*describe_answer(job, trials), *list_caveats(job, trials)):
            logger.info(line)
    if stop_reason == "time budget" and not any(trial.state == "finished" for trial in trials):
        problem = f"no trial finished within `time_budget_s` of {job.time_budget_s:g} s"
        raise LmrayError(f"sweep `{job.name}`", problem, hint="the same command resumes the trials, with a new budget")
    if status == "failed":
        raise make_no_eligible_trial_error(job, trials, folder)
    wanted = (*job.objectives, *job.constraints)
    metrics = {name: best.metrics[name] for name in wanted} if best else {}
    details: dict[str, Any] = {"trials": len(trials)}
    if best is not None:
        details |= {"best": best.id, "values": dict(best.values)}
    if (baseline := find_baseline(job, trials)) is not None:
        baseline_metrics = {name: baseline.metrics[name] for name in wanted if name in baseline.metrics}
        details["baseline"] = {"trial": baseline.id, "metrics": baseline_metrics}
    result = Result(status, str(folder), artifact, metrics, time.monotonic() - started, details)
    if is_complete:
        write_json(folder / RESULT_FILE, result.to_json())
    return result


def _finalize_curve(job: SweepJob, folder: Path, stop_reason: StopReason | None, started: float) -> Result:
    trials = read_trials(folder)
    details: dict[str, Any] = {"trials": len(trials)}
    if stop_reason == "interrupt":
        return Result("stopped", str(folder), seconds=time.monotonic() - started, details=details)
    curve = read_curve(job, folder, trials)
    details["curve"] = curve.to_json()
    metrics = {curve.metric: curve.fit.points[-1].value}
    write_curve(folder, job.name, details["curve"])
    result = Result("succeeded", str(folder), None, metrics, time.monotonic() - started, details)
    write_json(folder / RESULT_FILE, result.to_json())
    return result


def _register(job: SweepJob, best: Trial) -> str | None:
    if job.job.output is None or not job.job.output.registry or best.details is None:
        return None
    return register_trial(job, best, Artifacts(open_store(job.storage))).ref


def show_live_progress(folder: Path, job: SweepJob) -> AbstractContextManager[object]:
    pace = EtaEstimator()

    def poll() -> ProgressState:
        return summarize_progress(job, read_trials(folder), pace)

    def render() -> RenderableType:
        return render_progress_table(job, read_trials(folder), pace)

    if not sys.stderr.isatty():
        return display_polled(poll)
    return Live(console=Console(file=sys.stderr), refresh_per_second=1, get_renderable=render)


def summarize_progress(
    job: SweepJob, trials: Sequence[Trial], pace: Callable[[str, int, int], ProgressState]
) -> ProgressState:
    """The number of ended trials, and the metrics of the best one."""
    ended = sum(trial.state != "unfinished" for trial in trials)
    best = pick_best(job, trials)
    facts = ", ".join(f"{name} {format_value(best.metrics[name])}" for name in job.objectives) if best else ""
    state = pace("trials", ended, max(job.num_trials, len(trials)))
    loss = best.metrics.get("eval.loss") if best else None
    return ProgressState(state.what, state.done, state.total, f"best {facts}" if facts else "", state.left_s, loss)


def render_progress_table(
    job: SweepJob, trials: Sequence[Trial], pace: Callable[[str, int, int], ProgressState]
) -> RenderableType:
    """A progress line above a table of the running trials and the best ended ones."""
    running = [trial for trial in trials if trial.state == "unfinished"]
    others = [trial for trial in rank_trials(job, trials) if trial.state != "unfinished"]
    head, body = tabulate_trials(job, [*running, *others][:MAX_ROWS])
    table = Table(box=None, pad_edge=False)
    for name in head[1:]:
        table.add_column(Text(name))
    for line in body:
        state = "running" if line[2] == "unfinished" else line[2]
        table.add_row(*(Text(cell) for cell in (line[1], state, *line[3:])))
    now = summarize_progress(job, trials, pace)
    title = "  ".join(filter(None, (f"{now.what} {now.done}/{now.total}", now.facts, now.left)))
    return Group(Text(title, style="bold"), table)

"""The sweep program: runs the trials on an engine, ranks them and registers the best trial's result.

The trial folders (`lmray.sweep.record`) are the only state, so a sweep can be extended, and a kill at any moment loses
no finished rung (the steps between two of the scheduler's decisions on a trial). Weights that nothing needs any more
are removed whenever a trial ends (`lmray.sweep.weights`).

Run folder: `job.yaml`, `trials/`, and at the end `sweep.json`, `trials.csv`, `best.yaml`, `sweep.png`, `report.html`
and, last, `result.json`. A learning curve has `curve.json` and `curve.png` in place of the first four of these.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, replace
from pathlib import Path
from typing import Protocol

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.context import Result
from lmray.errors import ArtifactError, LmrayError
from lmray.evaluate.production_report import ProductionComparison
from lmray.evaluate.rivals import compare_with_rivals
from lmray.job import EvaluateJob, SweepJob
from lmray.job.inputs import pin_current_versions
from lmray.job.stored import write_stored_job
from lmray.result_details import SweepDetails
from lmray.serve.promotion import PRODUCTION, propose_promotion
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.metrics.display import display_polled
from lmray.store.metrics.names import ANSWER_SHARES
from lmray.store.metrics.progress_state import EtaEstimator, ProgressState
from lmray.store.run_folder import RunFolder
from lmray.store.runs.owner import write_owner_if_new
from lmray.store.runs.storage import open_run_storage
from lmray.store.runs.written import reopen_run
from lmray.store.storage.retry import Retry
from lmray.store.storage.store import open_store
from lmray.sweep.answer import WARNING
from lmray.sweep.baseline import find_baseline
from lmray.sweep.curve.analysis import read_curve
from lmray.sweep.curve.report import write_curve
from lmray.sweep.failures import list_failed, summarize_failures
from lmray.sweep.formatting import format_value, list_shown_metrics, tabulate_trials
from lmray.sweep.inputs import record_sweep_inputs
from lmray.sweep.jobs import get_timed_metrics, make_timing_job, read_sweep
from lmray.sweep.outcome import log_outcome, make_no_eligible_trial_error, write_outcome
from lmray.sweep.overview import register_trial
from lmray.sweep.pareto import list_results, pick_best, rank_trials
from lmray.sweep.phases import describe_sizes, list_untried_sizes
from lmray.sweep.record import TIMED_METRICS_FILE, Trial, name_repeat, read_trial, read_trials, write_timed_metrics
from lmray.sweep.rungs import explain_no_rungs
from lmray.sweep.sample_search import SampleThenFull, list_carried_trials
from lmray.sweep.search import Propose, SearchState, StopReason
from lmray.sweep.summary import summarize_sweep
from lmray.sweep.trial_jobs import keep_trial_values, resolve_trial_job
from lmray.sweep.trials import TrialStore
from lmray.sweep.tune_then_prune import TuneThenPrune
from lmray.sweep.uncertainty import compare_trials, estimate_own_interval
from lmray.sweep.weights import VerifyTrial, WeightRemover, describe_drift, find_weights, has_weights, verify_trial

logger = get_logger(__name__)

SEARCH_FIELDS = ("space", "search", "confirm_seeds", "time_budget_s")
"""A change of one of these job fields reopens a finished sweep for more trials."""
PICK_FIELDS = ("constraints", "pick", "objectives")
"""A change of one of these job fields only picks the best trial again."""
MAX_ROWS = 12
"""Maximum rows of the live table: running trials first, then the best."""


class SweepEngine(Protocol):
    """Backend that runs the trials."""

    def make_proposer(self, log: Callable[[str], None]) -> Propose:
        """The function that proposes the values of the next trial."""
        ...

    def fit(self, search: SearchState) -> None:
        """Runs the trials of `search`, as those of `search.job`, until it has none left or is stopped."""
        ...

    def evaluate(self, job: EvaluateJob, place: str) -> Result:
        """Runs `job` on a worker, in the folder `place` of its store."""
        ...


def read_finished_result(job: SweepJob, folder: Path) -> Result | None:
    """The result of the sweep in `folder`, if it has finished and `job` changes nothing that would reopen it."""
    if not _has_finished_with_same(job, folder, (*SEARCH_FIELDS, *PICK_FIELDS)):
        return None

    stored = RunFolder(folder).read_result(hint="remove it; the same command writes it again")
    fields = {"details": {}, **stored, "status": "already-done"}  # empty details are not stored
    return Result(**fields).with_run_folder(folder)


def _has_finished_with_same(job: SweepJob, folder: Path, field_names: Sequence[str]) -> bool:
    """Whether `folder` holds a finished sweep that agrees with `job` in the named fields."""
    if not RunFolder(folder).is_finished:
        return False
    stored = read_sweep(folder)
    return stored is not None and all(getattr(stored, name) == getattr(job, name) for name in field_names)


def run_sweep(
    job: SweepJob,
    engine: SweepEngine,
    *,
    progress: bool = True,
    on_change: Callable[[Sequence[Trial]], None] = lambda trials: None,
    verify: VerifyTrial = verify_trial,
) -> Result:
    """Runs or resumes `job` until it ends or is interrupted. The caller must hold the run folder's write lock.

    Args:
        progress: Whether to show the trials' progress and the outcome.
        on_change: Called with all trials whenever a trial ends.
        verify: Checks a trial's saved model before the model is registered.

    Raises:
        LmrayError: If no trial finishes, no trial satisfies the constraints, or the time budget leaves sizes untried.
    """
    started = time.monotonic()
    folder = open_run_storage(job).folder
    TrialStore(job).pull()

    # Even a new pick may need trials: it may have other finalists to repeat with more seeds, or other sizes to recover.
    pick_needs_trials = bool(job.confirm_seeds) or job.prune_after_tuning
    needs_trials = pick_needs_trials or not _has_finished_with_same(job, folder, SEARCH_FIELDS)

    # Remove the old result first. After a kill, an old result beside the new job file would mark the job as finished.
    reopen_run(folder)
    write_owner_if_new(folder)
    record_sweep_inputs(job, folder)
    write_stored_job(folder, job)
    job = pin_current_versions(job)  # only now, since a resumed sweep finds its versions by the recorded stages

    log = logger.info if progress else lambda text: None
    if needs_trials and (reason := explain_no_rungs(job)) is not None:
        log(f"no early stopping: {reason}")
    remover = WeightRemover(job)
    propose = engine.make_proposer(log)
    if job.prune_after_tuning:
        propose = TuneThenPrune(job, propose, log, verify)
    elif job.search_fraction is not None:
        propose = SampleThenFull(job, propose)

    def on_trial_end(trials: Sequence[Trial]) -> None:
        remover.remove_unneeded(trials, running=search.running_ids)
        on_change(trials)

    search = SearchState(job, propose, log=log, on_change=on_trial_end)

    def retrain(trials: Sequence[Trial]) -> None:
        """Trains each trial again whose weights are gone. Raises KeyboardInterrupt if the training is interrupted."""
        missing = [trial for trial in trials if _needs_retraining(job, folder, trial)]
        if not missing:
            return
        for trial in missing:
            log(f"trial {trial.id}: its weights were removed and are needed now, so it is trained again")
            remover.discard_copy(trial)

        # As repeats they are neither stopped early nor ranked.
        repeats = [Trial(name_repeat(trial.id, 0), trial.values, "unfinished") for trial in missing]
        retraining = SearchState(job, lambda trials: None, log=log, on_change=lambda trials: None, repeats=repeats)
        engine.fit(retraining)
        if retraining.stop_reason == "interrupt":
            raise KeyboardInterrupt

    display = show_live_progress(folder, job) if progress else nullcontext()
    with display:
        if needs_trials:
            engine.fit(search)
        stop_reason = search.stop_reason
        try:
            if stop_reason != "interrupt":
                _measure_speed(job, engine, folder, retrain)
        except KeyboardInterrupt:
            stop_reason = "interrupt"

    if job.is_learning_curve:
        remover.remove_unneeded(read_trials(folder), is_over=stop_reason != "interrupt")
        return _finalize_curve(job, folder, stop_reason, started)

    trials = rank_trials(job, compare_trials(job, folder, read_trials(folder)))
    best = pick_best(job, trials)

    # Without a winner or before the end, the user will run the sweep again, and any candidate may win then.
    if best is not None and stop_reason != "interrupt" and not _find_budget_problem(job, trials, stop_reason):
        try:
            if _registers(job, best):
                retrain([best])
        except KeyboardInterrupt:
            stop_reason = "interrupt"
        else:
            remover.remove_unneeded(trials, is_over=True)
    return _finalize(job, engine, folder, trials, stop_reason, started, verify, progress=progress)


def _needs_retraining(job: SweepJob, folder: Path, trial: Trial) -> bool:
    run = find_weights(folder, trial)
    return run is None or describe_drift(job, trial, run) is not None


def _find_budget_problem(job: SweepJob, trials: Sequence[Trial], stop_reason: StopReason | None) -> str | None:
    """Describes the work that the time budget left undone, if no winner can be picked without that work."""
    if stop_reason != "time budget":
        return None
    budget = f"`time_budget_s` of {job.time_budget_s:g} s"
    if untried := list_untried_sizes(job, trials):
        return f"{budget} was spent before {describe_sizes(untried)} had been tried, so nothing is registered"
    if not list_results(job, trials):
        which = "no trial" if job.search_fraction is None else "no trial on all rows"
        return f"{which} finished within {budget}"
    return None


def _measure_speed(
    job: SweepJob, engine: SweepEngine, folder: Path, retrain: Callable[[Sequence[Trial]], None]
) -> None:
    """Evaluates the metrics that depend on a machine's load, such as throughput. Running trials would distort these
    metrics, so the trials are measured one at a time, after all training has ended."""
    trial_store = TrialStore(job)
    timed = [trial for trial in read_trials(folder) if make_timing_job(job, trial) is not None]
    pending = [trial for trial in timed if not (folder / "trials" / trial.id / TIMED_METRICS_FILE).is_file()]
    if get_timed_metrics(job):  # training again pays only if the pick needs the speed, and not just a plot
        retrain(pending)

    for trial in pending:
        run = find_weights(folder, trial)
        if run is None or (timing_job := make_timing_job(job, run)) is None:
            logger.warning(f"the speed of trial {trial.id} is not measured, since its weights are gone")
            continue

        result = engine.evaluate(timing_job, f"{trial_store.get_place(trial.id)}/measured")
        metrics = dict(result.metrics)
        metrics.pop("run.seconds", None)  # the evaluation's duration would replace the trial's own
        storage = trial_store.get_storage(trial.id)
        with storage.syncing_up(Retry(), weights=False):
            write_timed_metrics(storage.folder, metrics)


def _finalize(
    job: SweepJob,
    engine: SweepEngine,
    folder: Path,
    trials: Sequence[Trial],
    stop_reason: StopReason | None,
    started: float,
    verify: VerifyTrial,
    *,
    progress: bool,
) -> Result:
    """Writes the outcome of the ranked `trials`, and registers the best trial unless the sweep was interrupted."""
    best = pick_best(job, trials)
    weights = None if best is None else find_weights(folder, best)

    is_complete = stop_reason != "interrupt"
    status = "succeeded" if is_complete else "stopped"
    artifact = None
    error = None
    if (problem := _find_budget_problem(job, trials, stop_reason)) is not None:
        error = LmrayError(
            f"sweep `{job.name}`", problem, hint="the same command resumes the trials, with a new budget"
        )
    elif is_complete and best is None:
        error = make_no_eligible_trial_error(job, trials, folder)
    elif is_complete and best is not None and _registers(job, best):
        if weights is None:
            error = _make_no_weights_error(job, folder, best)
        elif (drift := describe_drift(job, best, weights)) is not None:
            problem = f"the weights of the winner, trial {best.id}, were removed; {drift}, so nothing is registered"
            hint = "the same command tries again; `search.keep_weights=all` with `--restart` avoids a second training"
            error = LmrayError(f"sweep `{job.name}`", problem, hint=hint)
        else:
            try:
                verification = verify(job, weights.id)
                artifact = register_trial(job, weights, Artifacts(open_store(job.storage)), verification).ref
            except ArtifactError as refusal:
                error = refusal

    # The report is written before an error is raised: it shows what became of each trial.
    write_outcome(folder, job, trials, status="failed" if error else status, artifact=artifact)
    if progress:
        log_outcome(job, trials, is_over=is_complete and error is None)
    if error is not None:
        raise error
    if best is not None and not has_weights(folder, best):
        logger.warning(f"the weights of trial {best.id} were removed; `lmray run {folder}/best.yaml` trains it again")

    metrics, details = _summarize_result(job, trials, best)
    scored = best
    if artifact is not None and weights is not None:  # the registered weights may come from a second training
        metrics = {name: weights.metrics[name] for name in metrics}
        scored = weights
    if scored is not None:
        shares = {name: scored.metrics[name] for name in ANSWER_SHARES if name in scored.metrics}
        details = replace(details, answer_shares=shares)
    if is_complete and scored is not None:
        details = _add_answer(details, job, folder, trials, scored, metrics)
        if stop_reason == "time budget" and job.search_fraction is not None and not list_carried_trials(job, trials):
            found = "`time_budget_s` was spent before a rate from the sample had started on all rows"
            warning = f"{found}; with a larger budget, the sweep continues."
            details = replace(details, warnings=[*details.warnings, warning])
    if artifact is not None and weights is not None:
        details = replace(details, production=_compare_winner(job, engine, weights, artifact) or {})
        proposed = propose_promotion(Artifacts(open_store(job.storage)), artifact, PRODUCTION)
        details = replace(details, objections=proposed.objections)
    result = Result(status, str(folder), artifact, metrics, time.monotonic() - started, details.to_json())
    if is_complete:  # this file marks the sweep as finished, so it comes last
        RunFolder(folder).write_result(result.to_json())
    return result


def _compare_winner(job: SweepJob, engine: SweepEngine, run: Trial, artifact: str) -> ProductionComparison | None:
    """Compares the registered winner with production, and with its base model, which no trial scores."""
    training = keep_trial_values(job, resolve_trial_job(job, run.values), run.id)
    version = Artifacts(open_store(job.storage)).find(artifact)
    place = f"{TrialStore(job).get_place(run.id)}/measured"
    return compare_with_rivals(training, version, lambda evaluation: engine.evaluate(evaluation, place))


def _make_no_weights_error(job: SweepJob, folder: Path, best: Trial) -> LmrayError:
    reason = read_trial(folder / "trials" / name_repeat(best.id, 0)).error or "`time_budget_s` was spent"
    problem = f"the weights of the winner, trial {best.id}, were removed, and training it again did not end: {reason}"
    hint = f"the same command tries again, and `lmray run {folder}/best.yaml` trains and registers it alone"
    return LmrayError(f"sweep `{job.name}`", problem, hint=hint)


def _summarize_result(
    job: SweepJob, trials: Sequence[Trial], best: Trial | None
) -> tuple[dict[str, float], SweepDetails]:
    """The result's `metrics` and `details`, which describe the best trial, the baseline and the failures."""
    # A pipeline's gate may name the job's own metric before the plan has chosen another objective.
    names = list(dict.fromkeys([*list_shown_metrics(job, trials), job.job.best_metric]))
    metrics = {}
    details = SweepDetails(trials=len(trials))
    if best is not None:
        metrics = {name: best.metrics[name] for name in names if name in best.metrics}
        details = replace(details, best=best.id, values=redact_urls(dict(best.values)))
    if list_failed(trials):
        failed = redact_urls(summarize_failures(job, trials))
        details = replace(details, failures=failed["failures"], unknown=failed["unknown"])

    baseline = find_baseline(job, trials)
    if baseline is not None:
        baseline_metrics = {name: baseline.metrics[name] for name in names if name in baseline.metrics}
        details = replace(details, baseline={"trial": baseline.id, "metrics": baseline_metrics})
    return metrics, details


def _add_answer(
    details: SweepDetails,
    job: SweepJob,
    folder: Path,
    trials: Sequence[Trial],
    scored: Trial,
    metrics: Mapping[str, float],
) -> SweepDetails:
    """Adds what a finished sweep's summary shows. `scored` is the run that has the result's `metrics`."""
    summary = summarize_sweep(job, trials)
    intervals = {}
    for name in metrics:
        if name.startswith("eval.") and (interval := estimate_own_interval(folder, scored, name)):
            intervals[name] = asdict(interval)

    warnings = [note.removeprefix(WARNING) for note in summary.notes if note.startswith(WARNING)]
    return replace(details, conclusion=summary.sentence, intervals={"tuned": intervals}, warnings=warnings)


def _finalize_curve(job: SweepJob, folder: Path, stop_reason: StopReason | None, started: float) -> Result:
    """Fits and writes a learning curve, whose trials differ in the amount of training data. Registers nothing."""
    trials = read_trials(folder)
    details = SweepDetails(trials=len(trials))
    if stop_reason == "interrupt":
        return Result("stopped", str(folder), seconds=time.monotonic() - started, details=details.to_json())

    curve = read_curve(job, folder, trials)
    details = replace(details, curve=curve.to_json())
    metrics = {curve.metric: curve.fit.points[-1].value}  # the value with the most data
    write_curve(folder, job.name, curve.to_json())

    result = Result("succeeded", str(folder), None, metrics, time.monotonic() - started, details.to_json())
    RunFolder(folder).write_result(result.to_json())
    return result


def _registers(job: SweepJob, best: Trial) -> bool:
    """Whether the best trial's adapter or model becomes an artifact."""
    output = job.job.output  # `job.job` is the training job that the sweep varies
    return output is not None and output.registry and best.details is not None


def show_live_progress(folder: Path, job: SweepJob) -> AbstractContextManager[object]:
    """Displays progress on stderr within the block: a live table on a terminal, else plain lines."""
    pace = EtaEstimator()

    def poll() -> ProgressState:
        return summarize_progress(job, read_trials(folder), pace)

    def render() -> RenderableType:
        return render_progress_table(job, read_trials(folder), pace)

    if not sys.stderr.isatty():
        return display_polled(poll)
    # The outcome of a search replaces the table, whose number of trials is only an estimate.
    is_replaced = not job.is_learning_curve
    return Live(console=Console(file=sys.stderr), refresh_per_second=1, get_renderable=render, transient=is_replaced)


def summarize_progress(
    job: SweepJob, trials: Sequence[Trial], pace: Callable[[str, int, int], ProgressState]
) -> ProgressState:
    """The number of ended trials, and the metrics of the best trial. `pace` estimates the time that is left."""
    best = pick_best(job, trials)
    facts = ""
    loss = None
    if best is not None:
        facts = "best " + ", ".join(f"{name} {format_value(best.metrics[name])}" for name in job.objectives)
        loss = best.metrics.get("eval.loss")

    num_ended = sum(trial.state != "unfinished" for trial in trials)
    num_total = max(job.num_trials, len(trials))
    state = pace("trials", num_ended, num_total)
    return ProgressState(state.what, state.done, state.total, facts, state.left_s, loss)


def render_progress_table(
    job: SweepJob, trials: Sequence[Trial], pace: Callable[[str, int, int], ProgressState]
) -> RenderableType:
    """A progress line above a table of the running trials and the best trials that have ended."""
    running = [trial for trial in trials if trial.state == "unfinished"]
    ended = [trial for trial in rank_trials(job, trials) if trial.state != "unfinished"]
    header, rows = tabulate_trials(job, [*running, *ended][:MAX_ROWS])

    # The first column, the rank, is left out: running trials come first here. `Text` keeps rich from reading markup.
    table = Table(box=None, pad_edge=False)
    for name in header[1:]:
        table.add_column(Text(name))
    for _rank, trial_id, state, *values in rows:
        cells = (trial_id, "running" if state == "unfinished" else state, *values)
        table.add_row(*(Text(cell) for cell in cells))

    summary = summarize_progress(job, trials, pace)
    parts = (f"{summary.what} {summary.done}/{summary.total}", summary.facts, summary.left)
    title = "  ".join(part for part in parts if part)
    return Group(Text(title, style="bold"), table)

"""The trial records on disk, from which a sweep resumes.

In the sweep's run folder, `trials/ID/` is the run folder of a training. It also holds `trial.json` (values, target
step, elapsed time, rung metric) and one of `result.json` (finished), `stopped.json` (stopped early by the
scheduler) or `error.json` (failed).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from lmray.common.redaction import SHORT_URL, redact_urls, shorten_urls
from lmray.context import Result
from lmray.job.stored import read_stored_job
from lmray.job.sweep import EARLY_STOPPING_METRIC
from lmray.result_details import ModelDetails
from lmray.store.metrics.events import read_events
from lmray.store.run_folder import RunFolder
from lmray.store.storage.files import read_json, write_json
from lmray.store.storage.urls import restore_urls
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.trials import upgrade_timed_metrics, upgrade_trial, upgrade_trial_error, upgrade_trial_stop
from lmray.train.record import TRIAL_FILE, read_optional_record

TrialStatus = Literal["finished", "stopped", "failed", "oom", "unfinished"]
FailureCause = Literal["oom", "diverged", "failed"]
STOPPED_FILE = "stopped.json"
ERROR_FILE = "error.json"
TIMED_METRICS_FILE = "measured.json"
"""Metrics of a finished trial that were evaluated after all trials had ended."""
REMOVED_FILE = "weights_removed.json"
"""Written before a finished trial's result is removed."""
REPEAT_INFIX = "-seed"


@dataclass(frozen=True)
class Trial:
    """One point of the search space and its result. Field names are stored in `sweep.json`."""

    id: str
    values: Mapping[str, Any]
    state: TrialStatus
    """`finished`, `stopped` (early, by the scheduler), `failed`, `oom` (out of memory) or `unfinished`."""
    metrics: Mapping[str, float] = field(default_factory=dict)
    """All metrics of a finished trial. Any other trial has the latest logged value of each metric."""
    step: int = 0
    """Optimizer steps done."""
    seconds: float = 0.0
    """The time during which the trial occupied a worker."""
    error: str = ""
    is_final: bool = True
    """For a failed trial, whether a retry would fail again. For a stopped trial, whether the scheduler's decision
    is recorded; without it, the trial may only wait for promotion."""
    until: int | None = None
    """The trial's latest target step; None for the end of training."""
    losses: Mapping[int, float] = field(default_factory=dict)
    """The sweep's `rung_metric` by step, which need not be a loss. Without a rung metric, this holds `eval.loss`."""
    details: Mapping[str, Any] | None = None
    """Those of a finished trial's result; see `made`."""
    seed_scores: tuple[float, ...] = ()
    """The quality metric with each seed, for a finalist of `confirm_seeds`. See `lmray.sweep.uncertainty`."""
    is_tied: bool = False
    """Whether the trial has the best score, or is shown to be within the margin of it. See `lmray.sweep.margin`."""
    interval: tuple[float, float] | None = None
    """The confidence interval of the trial's quality metric minus the winner's, over `num_examples` examples."""
    num_examples: int = 0
    score_intervals: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    """Like `interval`, but for the task's score, by the score's name. Only the baseline has this interval, and only if
    the score is not the quality metric. The dense counterpart of a pruned winner has that of `eval.retention_loss`."""
    cause: FailureCause | None = None
    """Why the trial failed: `oom`, `diverged`, or `failed` for any other error. None if the trial has not failed."""
    own_interval: tuple[float, float] | None = None
    """The confidence interval of the trial's own quality metric. Only a sweep over base models computes it."""

    @property
    def made(self) -> ModelDetails:
        """What the trial has made. It is empty unless the trial has finished."""
        return ModelDetails.from_json(self.details)

    @property
    def scored_on(self) -> str | None:
        """For a finished QLoRA trial, the base model of its scores: `unquantized`, `nf4` or `int8`."""
        if not self.made.is_adapter:
            return None
        origin = self.made.origin
        return origin.get("scored_on", origin.get("quantization"))

    @property
    def is_open(self) -> bool:
        """Whether a resumed sweep continues to train the trial."""
        return self.state == "unfinished" or (self.state == "failed" and not self.is_final)


def open_trial(folder: Path, values: Mapping[str, Any], *, until: int | None = None, metric: str | None = None) -> None:
    """Marks the trial in `folder` as started or resumed.

    Args:
        until: The step to train to, or None for the end of training.
        metric: The metric that `Trial.losses` holds from now on. None keeps the stored metric.
    """
    stored = _read_trial_record(folder)
    if metric is not None:
        stored["metric"] = metric
    write_json(folder / TRIAL_FILE, with_format({**stored, "values": shorten_urls(dict(values)), "until": until}))
    for name in (STOPPED_FILE, ERROR_FILE):
        (folder / name).unlink(missing_ok=True)


def add_seconds(folder: Path, seconds: float) -> None:
    """Adds to the time during which the trial occupied a worker."""
    stored = _read_trial_record(folder)
    stored["seconds"] = round(stored.get("seconds", 0.0) + seconds, 3)
    write_json(folder / TRIAL_FILE, with_format(stored))


def mark_stopped(folder: Path, step: int) -> None:
    """Records that the trial in `folder` was stopped early, after `step`."""
    write_json(folder / STOPPED_FILE, with_format({"step": step, "final": True}))


def mark_failed(
    folder: Path, error: str, *, state: TrialStatus = "failed", is_final: bool = True, has_diverged: bool = False
) -> None:
    """Records the error that ended the trial in `folder`.

    Args:
        state: `oom` if the trial ran out of memory, else `failed`.
        is_final: Whether a retry would fail again.
        has_diverged: Whether the error was a DivergenceError.
    """
    cause = "diverged" if has_diverged else state
    write_json(folder / ERROR_FILE, with_format({"error": redact_urls(error), "final": is_final, "cause": cause}))


def write_timed_metrics(folder: Path, metrics: Mapping[str, float]) -> None:
    write_json(folder / TIMED_METRICS_FILE, with_format({"metrics": dict(metrics)}))


def read_timed_metrics(folder: Path) -> dict[str, float]:
    """The metrics in the TIMED_METRICS_FILE of the trial in `folder`, if it has that file."""
    path = folder / TIMED_METRICS_FILE
    if not path.is_file():
        return {}
    stored = read_json(path, hint="remove it; the speed is then measured again")
    return upgrade_timed_metrics(stored, str(path))["metrics"]


def read_trials(folder: Path) -> tuple[Trial, ...]:
    """All trials in a sweep's run folder, in the order they started, without their repeats."""
    paths = sorted((folder / "trials").glob(f"*/{TRIAL_FILE}"))
    return tuple(read_trial(path.parent) for path in paths if not is_repeat(path.parent.name))


def name_repeat(trial_id: str, number: int) -> str:
    """The id of the run that repeats a trial with the trial's seed plus `number`."""
    return f"{trial_id}{REPEAT_INFIX}{number:02d}"


def is_repeat(trial_id: str) -> bool:
    return REPEAT_INFIX in trial_id


def read_repeats(folder: Path, trial_id: str) -> tuple[Trial, ...]:
    paths = sorted((folder / "trials").glob(f"{trial_id}{REPEAT_INFIX}*/{TRIAL_FILE}"))
    return tuple(read_trial(path.parent) for path in paths)


def read_trial(folder: Path) -> Trial:
    events = read_events(folder / RunFolder.EVENTS)
    stored = _read_trial_record(folder)
    result = read_optional_record(folder / RunFolder.RESULT)
    error = read_optional_record(folder / ERROR_FILE, upgrade_trial_error)
    last = {name: value for event in events for name, value in event.items() if "." in name}
    stopped = None if result or error else read_optional_record(folder / STOPPED_FILE, upgrade_trial_stop)
    late_metrics = read_timed_metrics(folder)
    metric = stored.get("metric", EARLY_STOPPING_METRIC)
    spent = events[-1]["time"] - events[0]["time"] if events else 0.0

    state: TrialStatus
    if result:
        state = "finished"
    elif error:
        state = "oom" if error["cause"] == "oom" else "failed"
    elif stopped:
        state = "stopped"
    else:
        state = "unfinished"

    ending = stopped or error
    return Trial(
        id=folder.name,
        values=_restore_urls(stored.get("values", {}), folder),
        state=state,
        metrics=(result["metrics"] if result else last) | late_metrics,
        step=events[-1]["step"] if events else 0,
        seconds=stored.get("seconds", round(spent, 3)),
        error=error["error"] if error else "",
        is_final=ending["final"] if ending else True,
        until=stored.get("until"),
        losses={event["step"]: event[metric] for event in events if metric in event},
        details=_localize_details(result, folder) if result else None,
        cause=error["cause"] if error and not result else None,
    )


def _restore_urls(values: Mapping[str, Any], folder: Path) -> Mapping[str, Any]:
    """The `values` of the trial in `folder`, with the whole URLs that its sweep has stored."""
    if not SHORT_URL.search(str(values)):
        return values
    sweep = read_stored_job(folder.parents[1])
    return restore_urls(values, sweep.values.get("storage") if sweep else None, folder)


def _read_trial_record(folder: Path) -> dict[str, Any]:
    return read_optional_record(folder / TRIAL_FILE, upgrade_trial) or {}


def _localize_details(result: Mapping[str, Any], folder: Path) -> Mapping[str, Any] | None:
    """Returns the `details` of a stored result, with the paths in its run folder moved to `folder`.

    Another machine may have written the result. A result that names no run folder gives its details unchanged, or None
    if it has no details.
    """
    if "run" not in result:
        return result.get("details")
    return Result(**{"details": {}, **result}).with_run_folder(folder).details

"""What is on disk of each trial, from where a sweep goes on after any end.

Below the sweep's run folder, `trials/ID/` is the run folder of a training, or of several parts of one, with
`trial.json` in it (its values, how far it is to go, the time it took), and one of `result.json` (it finished),
`stopped.json` (the scheduler stopped it early), `error.json` (what ended it).
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from lmray.context import Result
from lmray.metrics.events import read_events
from lmray.storage.files import write_json

State = Literal["finished", "stopped", "failed", "oom", "unfinished"]
TRIAL, STOPPED, ERROR, RESULT = "trial.json", "stopped.json", "error.json", "result.json"
MEASURED = "measured.json"
"""What was measured of a finished trial after all had ended."""
ENDINGS = (RESULT, ERROR, STOPPED)
"""One of them lies in the folder of a trial that nothing works on."""


@dataclass(frozen=True)
class Trial:
    """One point of the space and what became of it."""

    id: str
    values: Mapping[str, Any]
    state: State
    """`finished`, `stopped` (half way, as others did better), `failed`, `oom` (memory ran out) or `unfinished`."""
    metrics: Mapping[str, float] = field(default_factory=dict)
    """Of a finished trial all, of others those that were measured last."""
    step: int = 0
    """Optimizer steps done."""
    seconds: float = 0.0
    """In which it had a worker."""
    error: str = ""
    is_final: bool = True
    """Of a failed one: whether the same would happen again. Of a stopped one: whether a scheduler decided so; earlier
    releases also stored trials that way while they waited for promotion."""
    until: int | None = None
    """The step that it was last sent to; None: its end."""
    losses: Mapping[int, float] = field(default_factory=dict)
    """Held-out losses by step."""
    details: Mapping[str, Any] | None = None
    """Of a finished trial: `kind`, the folder under that name, `base`, `run_key`."""

    @property
    def is_open(self) -> bool:
        """Whether a start of the sweep trains it on."""
        return self.state == "unfinished" or (self.state == "failed" and not self.is_final)


def open_trial(folder: Path, values: Mapping[str, Any], *, until: int | None = None) -> None:
    """Marks `folder` as that of a trial on which work begins, or goes on."""
    before = _json(folder / TRIAL) or {}
    write_json(folder / TRIAL, {**before, "values": dict(values), "until": until})
    for name in (STOPPED, ERROR):
        (folder / name).unlink(missing_ok=True)


def add_seconds(folder: Path, seconds: float) -> None:
    """Notes that the trial had a worker for so long."""
    before = _json(folder / TRIAL) or {}
    write_json(folder / TRIAL, {**before, "seconds": round(before.get("seconds", 0.0) + seconds, 3)})


def mark_stopped(folder: Path, step: int) -> None:
    """Notes that the trial in `folder` was stopped early, after `step`."""
    write_json(folder / STOPPED, {"step": step, "final": True})


def mark_failed(folder: Path, error: str, *, state: State = "failed", is_final: bool = True) -> None:
    """Notes what ended the trial in `folder`. `is_final`: the same would happen again."""
    write_json(folder / ERROR, {"error": error, "state": state, "final": is_final})


def read_trials(folder: Path) -> tuple[Trial, ...]:
    """Every trial below a sweep's run folder as it stands, in the order in which they began."""
    return tuple(read_trial(path.parent) for path in sorted((folder / "trials").glob(f"*/{TRIAL}")))


def read_trial(folder: Path) -> Trial:
    """The trial in `folder` as it stands."""
    events, own = read_events(folder / "events.jsonl"), _json(folder / TRIAL) or {}
    result, error = _json(folder / RESULT), _json(folder / ERROR) or {}
    last = {name: value for event in events for name, value in event.items() if "." in name}
    stopped = None if result or error else _json(folder / STOPPED)
    later = _json(folder / MEASURED) or {}
    spent = events[-1]["time"] - events[0]["time"] if events else 0.0
    return Trial(
        id=folder.name,
        values=own.get("values", {}),
        state="finished"
        if result
        else error.get("state", "failed")
        if error
        else "stopped"
        if stopped
        else "unfinished",
        metrics=(result["metrics"] if result else last) | later,
        step=events[-1]["step"] if events else 0,
        seconds=own.get("seconds", round(spent, 3)),
        error=error.get("error", ""),
        is_final=stopped.get("final", False) if stopped else error.get("final", True),
        until=own.get("until"),
        losses={event["step"]: event["eval.loss"] for event in events if "eval.loss" in event},
        details=_details(result, folder) if result else None,
    )


def _details(result: Mapping[str, Any], folder: Path) -> Mapping[str, Any] | None:
    """With the paths of this machine; another may have written them."""
    if "run" not in result:
        return result.get("details")
    return Result(**{"details": {}, **result}).seen_in(folder).details


def _json(path: Path) -> dict[str, Any] | None:
    return json.loads(path.read_text(encoding="utf-8")) if path.is_file() else None

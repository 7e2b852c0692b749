"""What a pipeline knows of its steps, a file each in its run folder: what is done stays done, whatever is killed."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from lmray.errors import ArtifactError
from lmray.runs.archive import HINT
from lmray.storage.files import read_json, write_json

STEPS = "steps"
WAITING, RUNNING, SUCCEEDED, FAILED, STOPPED = "waiting", "running", "succeeded", "failed", "stopped"


@dataclass(frozen=True)
class Verdict:
    """What became of one comparison of a gate."""

    gate: str
    passed: bool
    value: float | None
    """The step's."""
    bound: float | None
    """What it was held against; None where nothing was in production."""
    version: str | None = None
    """`NAME@VERSION` of what was in production."""

    def text(self) -> str:
        """For people, with the numbers."""
        of = f" by {self.version}" if self.version else ""
        numbers = f"{_number(self.value)} against {_number(self.bound)}{of}"
        if self.bound is None:
            numbers = f"{self.version} was not measured so" if self.version else "nothing is in production yet"
        return f"{'passes' if self.passed else 'does not pass'} `{self.gate}`: {numbers}"


def _number(value: float | None) -> str:
    return "nothing" if value is None else f"{value:.4g}"


@dataclass(frozen=True)
class StepRecord:
    """One step as it stands."""

    state: str = WAITING
    """`waiting`, `running`, `succeeded`, `failed` or `stopped`."""
    key: str = ""
    """Digest of what was done, and of what the steps before did: another one is to be done again."""
    began: float = 0.0
    """Seconds since 1970."""
    seconds: float = 0.0
    gives: Mapping[str, str] = field(default_factory=dict)
    """What other steps may refer to: `artifact`, `run`, `answers`, `folder`."""
    metrics: Mapping[str, float] = field(default_factory=dict)
    verdicts: tuple[Verdict, ...] = ()
    error: str = ""
    job: Mapping[str, Any] | None = None
    """As it was run, its references replaced."""

    @property
    def refused(self) -> bool:
        """Whether it ended well, and a gate does not let it pass."""
        return self.state == SUCCEEDED and not all(one.passed for one in self.verdicts)

    @property
    def shown_state(self) -> str:
        return FAILED if self.refused else self.state

    @property
    def faults(self) -> list[str]:
        """Why the pipeline cannot go on from here."""
        failed = [self.error] if self.state == FAILED else []
        return failed + [one.text() for one in self.verdicts if not one.passed]

    def ended(self, state: str, **facts: Any) -> StepRecord:
        """The same, now over."""
        return replace(self, state=state, seconds=round(time.time() - self.began, 3), **facts)

    def to_json(self) -> dict[str, Any]:
        """What `lmray run --json` tells of it."""
        told = {"state": self.shown_state, "seconds": self.seconds, **self.gives, "metrics": dict(self.metrics)}
        told |= {"gate": [asdict(one) for one in self.verdicts]} if self.verdicts else {}
        return told | ({"error": self.error} if self.error else {})


def read_steps(folder: Path) -> dict[str, StepRecord]:
    """By name, what is known of each step of the pipeline in `folder`. Raises ArtifactError for a spoilt record."""
    return {path.stem: _read(path) for path in sorted((folder / STEPS).glob("[!.]*.json"))}


def _read(path: Path) -> StepRecord:
    hint = f"remove it, and the same command does the step again; {HINT}"
    fields = read_json(path, hint=hint)
    try:
        return StepRecord(**{**fields, "verdicts": tuple(Verdict(**one) for one in fields["verdicts"])})
    except (TypeError, KeyError):
        raise ArtifactError(str(path), "is no record of a step", hint=hint) from None


def write_step(folder: Path, name: str, record: StepRecord) -> None:
    write_json(folder / STEPS / f"{name}.json", asdict(record))

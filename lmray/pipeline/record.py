"""Step records, one file per step in the pipeline's run folder, so that completed steps survive a kill."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from lmray.errors import ArtifactError
from lmray.job.inputs import Identity, decode_identities
from lmray.job.stored import StoredJob
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.storage.files import read_json, write_json
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.pipelines import upgrade_step

STEPS = "steps"
WAITING = "waiting"
RUNNING = "running"
SUCCEEDED = "succeeded"
FAILED = "failed"
STOPPED = "stopped"


@dataclass(frozen=True)
class GateResult:
    """The outcome of one gate."""

    gate: str
    passed: bool
    value: float | None
    """The step's value of the metric."""
    bound: float | None
    """The threshold; None if there was no production value."""
    version: str | None = None
    """`NAME@VERSION` of the production version, or the words for the base model."""
    digest: str | None = None
    """The digest that the step's score shares with that of production."""
    problem: str = ""
    """Why the score cannot be compared with that of production, and what to do."""
    finding: str = ""
    """For a gate on groups, what the comparison has found."""
    worse_groups: str = ""
    """The groups in which the step is worse, with their scores. Their names are text of the rows."""

    @property
    def explanation(self) -> str:
        """The problem, or else the finding with its groups. Empty if the numbers say all."""
        if self.worse_groups:
            return f"{self.finding}; worse: {self.worse_groups}"
        return self.problem or self.finding

    def describe(self) -> str:
        """The outcome as a sentence, with the numbers."""
        source = f" by {self.version}" if self.version else ""
        numbers = f"{_format_number(self.value)} against {_format_number(self.bound)}{source}"
        if self.explanation:
            numbers = f"{self.version} {self.explanation}"
        elif self.bound is None:
            numbers = f"{self.version} has no such metric" if self.version else "nothing is in production yet"
        return f"{'passes' if self.passed else 'does not pass'} `{self.gate}`: {numbers}"

    def describe_without_groups(self) -> str:
        """`describe` for the registry and the audit log. They outlast the run, so they get no text of its rows."""
        return replace(self, worse_groups="").describe()

    def to_json(self) -> dict[str, Any]:
        """The verdict's entry in the output of `lmray run --json`."""
        entry = asdict(self) | {"problem": self.explanation}
        del entry["finding"], entry["worse_groups"]
        return entry


def _format_number(value: float | None) -> str:
    return "no value" if value is None else f"{value:.4g}"


@dataclass(frozen=True)
class StepRecord:
    """The state of one step. The field names are keys in its file."""

    state: str = WAITING
    """`waiting`, `running`, `succeeded`, `failed` or `stopped`."""
    key: str = ""
    """An id that the step keeps for as long as it is unchanged."""
    began: float = 0.0
    """Start time, in seconds since the epoch."""
    seconds: float = 0.0
    gives: Mapping[str, str] = field(default_factory=dict)
    """Outputs that other steps can reference: `artifact`, `run`, `answers`, `folder`."""
    metrics: Mapping[str, float] = field(default_factory=dict)
    verdicts: tuple[GateResult, ...] = ()
    error: str = ""
    job: Mapping[str, Any] | None = None
    """The values of the step's config as it ran, with references resolved."""
    written: Sequence[str] = ()
    """The dotted keys of `job` that the user wrote."""
    digests: Mapping[str, str] = field(default_factory=dict)
    """The digest of each score among `metrics`."""
    version: str | None = None
    """`NAME@VERSION` of the version that the metrics are of."""
    needs: Mapping[str, str] = field(default_factory=dict)
    """The key that each of the step's dependencies had when the step ran."""
    inputs: Mapping[str, Identity] | None = field(default_factory=dict)
    """The inputs that the step ran with, by field. None: they are not recorded."""

    @property
    def stored_job(self) -> StoredJob | None:
        return None if self.job is None else StoredJob(self.job, tuple(self.written))

    @property
    def failed_gate(self) -> bool:
        """True if the step succeeded but did not pass a gate."""
        return self.state == SUCCEEDED and not all(verdict.passed for verdict in self.verdicts)

    @property
    def effective_state(self) -> str:
        return FAILED if self.failed_gate else self.state

    @property
    def failures(self) -> list[str]:
        """The reasons that this step blocks the pipeline."""
        failed = [self.error] if self.state == FAILED else []
        return failed + [verdict.describe() for verdict in self.verdicts if not verdict.passed]

    def finish(self, state: str, **changes: object) -> StepRecord:
        """A copy in the final `state`, with its duration."""
        return replace(self, state=state, seconds=round(time.time() - self.began, 3), **changes)

    def to_json(self) -> dict[str, Any]:
        """The step's entry in the output of `lmray run --json`."""
        entry = {"state": self.effective_state, "seconds": self.seconds, **self.gives, "metrics": dict(self.metrics)}
        entry |= {"gate": [verdict.to_json() for verdict in self.verdicts]} if self.verdicts else {}
        return entry | ({"error": self.error} if self.error else {})


def read_steps(folder: Path) -> dict[str, StepRecord]:
    """The step records of the pipeline in `folder`, by name. Raises ArtifactError for a corrupt record."""
    hint = f"remove it and rerun the command to repeat the step; {RESTART_HINT}"
    paths = {path.stem: path for path in sorted((folder / STEPS).glob("[!.]*.json"))}
    stored = {name: read_json(path, hint=hint) for name, path in paths.items()}

    records = {}
    for name, path in paths.items():
        try:
            records[name] = _decode(upgrade_step(stored[name], stored, str(path)))
        except (AttributeError, TypeError, KeyError, ValueError):
            raise ArtifactError(str(path), "is not a step record", hint=hint) from None
    return records


def _decode(fields: Mapping[str, Any]) -> StepRecord:
    verdicts = tuple(GateResult(**verdict) for verdict in fields["verdicts"])
    inputs = None if fields["inputs"] is None else decode_identities(fields["inputs"])
    return StepRecord(**{**fields, "verdicts": verdicts, "written": tuple(fields["written"]), "inputs": inputs})


def write_step(folder: Path, name: str, record: StepRecord) -> None:
    write_json(folder / STEPS / f"{name}.json", with_format(asdict(record)))

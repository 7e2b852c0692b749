"""Reads a training run back from its folder, for reports and comparisons."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lmray.common.redaction import redact_urls
from lmray.context import Result
from lmray.errors import ArtifactError
from lmray.result_details import TrainingDetails
from lmray.store.metrics.events import Attempt, extract_metrics, read_attempts, read_events
from lmray.store.run_folder import RunFolder
from lmray.store.storage.files import write_atomic
from lmray.store.upgrade.plans import upgrade_plan
from lmray.store.upgrade.run_files import upgrade_record

if TYPE_CHECKING:
    from lmray.evaluate.completions import CompletionRecord
    from lmray.train.planning.plan import TrainPlan

RESULT_DIGESTS = "result_digests.json"
"""In a bucket, the digests of a result that was not registered, so that a sweep can register it without a download."""
FROZEN = "frozen"
"""The folder of the result, if that is the frozen embedder; see `lmray.train.ending.frozen_embedder`."""
DATA = "data.json"
VALIDATION = "validation.json"
"""Digests of the validation set; see `lmray.train.validation.digests`."""
MEMORY = "memory.json"
EXAMPLE_LOSSES = "losses.json"
"""The summed validation loss and the tokens of each example, at the step whose weights are the result."""
EXAMPLE_METRICS = "example_metrics.json"
"""The same for the other validation metrics; see `lmray.train.validation.example_values`."""
ROUNDS = "rounds"
TRIAL_FILE = "trial.json"
"""What a sweep notes in the folder of its trial; see `lmray.sweep.record`."""
Upgrade = Callable[[Mapping[str, Any], str], dict[str, Any]]


@dataclass(frozen=True)
class RunRecord:
    """The stored state of one training run, finished or not, as reports show it: its URLs have no credentials."""

    folder: Path
    plan: TrainPlan
    job: str
    """The text of the run's `job.yaml`."""
    events: Sequence[Mapping[str, Any]]
    attempts: Sequence[Attempt]
    result: Result | None
    """The result of a finished run; None if the run is in progress, was stopped or failed."""
    completions: Mapping[str, Sequence[CompletionRecord]]
    """Evaluation completions by target, like `base` and `tuned`."""
    data: Mapping[str, Any]
    """Dataset statistics; see `lmray.train.planning.statistics`."""
    diverged: Mapping[str, Any] | None
    """Details of the divergence that ended the run, if any."""
    memory: Mapping[str, Any] | None = None
    """Out-of-memory history, if any; see `lmray.train.guards.out_of_memory`."""
    rollouts: Sequence[Mapping[str, Any]] = ()
    """Prompts and completions of the last round of an online method; see `lmray.train.rollouts.buffer`."""

    @property
    def name(self) -> str:
        return self.plan.name

    @property
    def step(self) -> int:
        return self.events[-1]["step"] if self.events else 0

    @property
    def details(self) -> TrainingDetails:
        """Those of the run's result. They are empty if it has none."""
        return TrainingDetails.from_json(self.result.details if self.result else None)

    @property
    def error_sheets(self) -> Mapping[str, str]:
        """The CSV files of the worst validation rows, by target. Empty if the run has not recorded them."""
        return self.details.error_sheets

    @property
    def status(self) -> str:
        """The status as text."""
        if self.result is not None:
            return self.result.status
        state = "failed" if self.diverged else "not finished"
        return f"{state}, step {self.step} of {self.plan.steps}"

    @property
    def metrics(self) -> Mapping[str, float]:
        """The result's metrics; for an unfinished run, the last logged value of each."""
        if self.result is not None:
            return self.result.metrics
        return {name: value for event in self.events for name, value in extract_metrics(event).items()}

    @property
    def deltas(self) -> Mapping[str, Mapping[str, float]]:
        """Each metric's change from the base model, with its confidence interval, if the base model was evaluated."""
        return self.details.deltas.get("tuned", {})


def read_record(folder: Path) -> RunRecord:
    """Reads the run in `folder`. Raises ArtifactError if there is none, or its format is incompatible."""
    # These load torch, which a gateway that only needs the names of the files does without.
    from lmray.evaluate.completions import read_completions
    from lmray.train.planning.plan import TrainPlan

    try:
        stored = upgrade_plan(json.loads((folder / RunFolder.PLAN).read_bytes()), str(folder / RunFolder.PLAN))
        plan = TrainPlan.from_json(redact_urls(stored))
        result = read_optional_record(folder / RunFolder.RESULT)
        return RunRecord(
            folder=folder,
            plan=plan,
            job=redact_urls((folder / RunFolder.JOB).read_text(encoding="utf-8")),
            events=read_events(folder / RunFolder.EVENTS),
            attempts=read_attempts(folder),
            result=Result(**result) if result else None,
            completions=read_completions(folder),
            data=redact_urls(read_optional_record(folder / DATA)) or {},
            diverged=redact_urls(read_optional_record(folder / RunFolder.DIVERGED)),
            memory=read_optional_record(folder / MEMORY),
            rollouts=_read_last_rollouts(folder / ROUNDS),
        )
    except OSError as error:
        hint = "give the folder of a training run, or its name in the store"
        raise ArtifactError(str(folder), f"is not a training run: {error.strerror}", hint=hint) from None
    except (KeyError, TypeError, ValueError) as error:
        hint = "restore the run's files, or run its job again with `--restart`"
        raise ArtifactError(str(folder), f"has an incompatible format: {error}", hint=hint) from None


def append_step_line(path: Path, line: Mapping[str, Any]) -> None:
    """Appends `line` to the log at `path`, dropping an earlier attempt's lines for the same or later steps."""
    earlier = [entry for entry in read_events(path) if entry["step"] < line["step"]]
    write_atomic(path, "".join(json.dumps(entry) + "\n" for entry in [*earlier, line]))


def read_optional_record(path: Path, upgrade: Upgrade = upgrade_record) -> dict[str, Any] | None:
    """The record at `path` in today's form, which `upgrade` gives it. None if there is no such file."""
    if not path.is_file():
        return None
    return upgrade(json.loads(path.read_text(encoding="utf-8")), str(path))


def _read_last_rollouts(folder: Path) -> list[Any]:
    """The prompts of the last round in `folder`, with their completions."""
    rounds = sorted(folder.glob("*.jsonl"))
    lines = rounds[-1].read_text(encoding="utf-8").split("\n") if rounds else []
    return [json.loads(line) for line in lines if line]

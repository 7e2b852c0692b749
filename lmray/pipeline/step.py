"""Execution of one pipeline step: a job with its gates, a promotion or an export."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from lmray.artifacts.artifact import Artifacts
from lmray.config import Config
from lmray.context import Result
from lmray.errors import ConfigError
from lmray.job import EvaluateJob, Export, Job, PipelineJob, Promotion, SweepJob
from lmray.job.graph import artifact_of
from lmray.models.exporting.export import export
from lmray.pipeline.gates import judged, remember
from lmray.pipeline.record import FAILED, RUNNING, STOPPED, SUCCEEDED, StepRecord
from lmray.pipeline.resolve import export_folder, given_by
from lmray.programs import Runner
from lmray.runs.archive import HINT, set_aside
from lmray.storage.store import open_store
from lmray.units import human_seconds


@dataclass(frozen=True)
class Doing:
    """A step whose dependencies are complete."""

    name: str
    pipeline: PipelineJob
    plain: Mapping[str, Any]
    """All steps as plain data."""
    what: Config
    """Its job, promotion or export, with references resolved."""
    key: str
    earlier: StepRecord | None
    """Its record from an earlier attempt."""


def passed_before(step: Doing) -> StepRecord | None:
    """The earlier record if the step succeeded with the same key; gates that it has not passed are checked again."""
    earlier, gates = step.earlier, step.pipeline.steps[step.name].gate
    if earlier is None or earlier.state != SUCCEEDED or earlier.key != step.key:
        return None
    passed = {verdict.gate for verdict in earlier.verdicts if verdict.passed}
    return earlier if passed.issuperset(" ".join(gate.split()) for gate in gates) else _with_verdicts(step, earlier)


def do(step: Doing, started: StepRecord, run: Runner, call: Callable[..., Any]) -> StepRecord:
    """Runs the step and returns its final record. Errors of its job propagate."""
    config = step.what
    if isinstance(config, Promotion):
        artifacts = Artifacts(open_store(step.pipeline.storage))
        return started.ended(SUCCEEDED, gives={"artifact": artifacts.promote(config.artifact, config.stage).ref})
    if isinstance(config, Export):
        return _run_export(step, config, started, call)
    assert isinstance(config, Job)
    result = _run_job(config, run)
    if result.status == "stopped":
        return started.ended(STOPPED, gives=given_by(result))
    changes: dict[str, Any] = {"gives": given_by(result), "metrics": dict(result.metrics)}
    if result.status == "failed":
        return started.ended(FAILED, error="; ".join(result.details.get("worse", ())) or "failed", **changes)
    ended = started.ended(SUCCEEDED, **changes)
    if isinstance(config, EvaluateJob) and not config.tolerances and artifact_of(step.plain, step.name) is not None:
        remember(config, result.metrics, run=result.run)
    return _with_verdicts(step, ended)


def _with_verdicts(step: Doing, record: StepRecord) -> StepRecord:
    gates, artifact = step.pipeline.steps[step.name].gate, artifact_of(step.plain, step.name)
    assert isinstance(step.what, Job) or not gates
    return replace(record, verdicts=judged(gates, record.metrics, step.what, artifact)) if gates else record  # type: ignore[arg-type]


def _run_job(job: Job, run: Runner) -> Result:
    """Runs or resumes `job`; restarts it if the stored run has other settings or finished without the artifact."""
    try:
        result = run(job)
    except ConfigError as error:
        if HINT not in (error.hint or ""):
            raise
        return run(job, anew=True)
    output = getattr(job.job if isinstance(job, SweepJob) else job, "output", None)
    wanted = getattr(output, "artifact", None)
    if result.status == "already-done" and wanted and wanted != (result.artifact or "").partition("@")[0]:
        return run(job, anew=True)
    return result


def _run_export(step: Doing, config: Export, started: StepRecord, call: Callable[..., Any]) -> StepRecord:
    """Exports are atomic: an interrupted attempt's output is complete. A different export's output is archived."""
    folder, earlier = export_folder(step.pipeline, step.name), step.earlier
    changes = {"gives": {"folder": str(folder)}}
    is_ours = earlier is not None and earlier.gives.get("folder") == str(folder)
    has_output = is_ours and folder.is_dir() and any(folder.iterdir())
    if has_output and earlier is not None and earlier.state == RUNNING and earlier.key == step.key:
        return started.ended(SUCCEEDED, **changes)
    with set_aside([folder] if has_output else ()):
        call(step.name, write_artifact, step.pipeline.storage, config.artifact, folder, config.format)
    return started.ended(SUCCEEDED, **changes)


def write_artifact(storage: str | None, artifact: str, folder: Path, format: str) -> None:
    """Exports an artifact of the store at `storage` to `folder`."""
    registry = Artifacts(open_store(storage))
    export(registry, registry.find(artifact), folder, format)


def described(record: StepRecord, *, again: bool) -> str:
    """The outcome of a step as text."""
    if record.state == FAILED:
        return f"failed: {record.error}"
    if record.state == STOPPED:
        return "stopped; rerun the command to resume"
    details = [record.gives[name] for name in ("artifact", "folder") if name in record.gives]
    details += [f"{name} {value:.4g}" for name, value in record.metrics.items() if name.startswith("eval.")]
    head = "already done" if again else f"done in {human_seconds(record.seconds)}"
    return "\n  ".join([", ".join([head, *details]), *(verdict.text() for verdict in record.verdicts)])

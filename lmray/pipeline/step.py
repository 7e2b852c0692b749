"""Does one step of a pipeline: a job with its gate, a promotion, an export."""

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
    """A step that can begin."""

    name: str
    pipeline: PipelineJob
    plain: Mapping[str, Any]
    """All steps as a plain tree."""
    what: Config
    """Its job, promotion or export, references replaced."""
    key: str
    earlier: StepRecord | None
    """What an earlier attempt left."""


def passed_before(doing: Doing) -> StepRecord | None:
    """The record of a step that is done, as it was to be done; its gate is asked again unless it has passed that."""
    earlier, gates = doing.earlier, doing.pipeline.steps[doing.name].gate
    if earlier is None or earlier.state != SUCCEEDED or earlier.key != doing.key:
        return None
    passed = {one.gate for one in earlier.verdicts if one.passed}
    return earlier if passed.issuperset(" ".join(one.split()) for one in gates) else _judged(doing, earlier)


def do(doing: Doing, begun: StepRecord, run: Runner, call: Callable[..., Any]) -> StepRecord:
    """How the step ends that has `begun`. Raises what its job ends with."""
    what = doing.what
    if isinstance(what, Promotion):
        artifacts = Artifacts(open_store(doing.pipeline.storage))
        return begun.ended(SUCCEEDED, gives={"artifact": artifacts.promote(what.artifact, what.stage).ref})
    if isinstance(what, Export):
        return _exported(doing, what, begun, call)
    assert isinstance(what, Job)
    result = _outcome(what, run)
    if result.status == "stopped":
        return begun.ended(STOPPED, gives=given_by(result))
    facts: dict[str, Any] = {"gives": given_by(result), "metrics": dict(result.metrics)}
    if result.status == "failed":
        return begun.ended(FAILED, error="; ".join(result.details.get("worse", ())) or "failed", **facts)
    ended = begun.ended(SUCCEEDED, **facts)
    if isinstance(what, EvaluateJob) and not what.tolerances and artifact_of(doing.plain, doing.name) is not None:
        remember(what, result.metrics, run=result.run)
    return _judged(doing, ended)


def _judged(doing: Doing, record: StepRecord) -> StepRecord:
    gates, artifact = doing.pipeline.steps[doing.name].gate, artifact_of(doing.plain, doing.name)
    assert isinstance(doing.what, Job) or not gates
    return replace(record, verdicts=judged(gates, record.metrics, doing.what, artifact)) if gates else record  # type: ignore[arg-type]


def _outcome(job: Job, run: Runner) -> Result:
    """Runs `job`, which goes on with what is there; where that is another run, it is set aside, as where it is done and
    kept no such artifact."""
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


def _exported(doing: Doing, what: Export, begun: StepRecord, call: Callable[..., Any]) -> StepRecord:
    """What an earlier attempt of the same export has written is whole, for it appears whole; that of another one is set
    aside."""
    folder, earlier = export_folder(doing.pipeline, doing.name), doing.earlier
    facts = {"gives": {"folder": str(folder)}}
    own = earlier is not None and earlier.gives.get("folder") == str(folder)
    there = own and folder.is_dir() and any(folder.iterdir())
    if there and earlier is not None and earlier.state == RUNNING and earlier.key == doing.key:
        return begun.ended(SUCCEEDED, **facts)
    with set_aside([folder] if there else ()):
        call(doing.name, write_artifact, doing.pipeline.storage, what.artifact, folder, what.format)
    return begun.ended(SUCCEEDED, **facts)


def write_artifact(storage: str | None, artifact: str, folder: Path, format: str) -> None:
    """Writes an artifact of the store at `storage` to `folder`."""
    kept = Artifacts(open_store(storage))
    export(kept, kept.find(artifact), folder, format)


def described(record: StepRecord, *, again: bool) -> str:
    """What became of a step, for people."""
    if record.state == FAILED:
        return f"failed: {record.error}"
    if record.state == STOPPED:
        return "stopped; the same command goes on from what is saved"
    facts = [record.gives[name] for name in ("artifact", "folder") if name in record.gives]
    facts += [f"{name} {value:.4g}" for name, value in record.metrics.items() if name.startswith("eval.")]
    head = "was done before" if again else f"done in {human_seconds(record.seconds)}"
    return "\n  ".join([", ".join([head, *facts]), *(one.text() for one in record.verdicts)])

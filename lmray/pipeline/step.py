"""Execution of one pipeline step: a job with its gates, a promotion or an export."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from lmray.common.logs import get_logger
from lmray.common.units import human_seconds
from lmray.config import Config
from lmray.context import Result
from lmray.errors import ArtifactError, ConfigError
from lmray.evaluate.hosted.usage import describe_usage
from lmray.evaluate.metric_table import format_delta
from lmray.evaluate.recheck import pin_versions
from lmray.evaluate.versions import get_artifact_ref
from lmray.job import EvaluateJob, Export, Job, PipelineJob, Promotion, SweepJob
from lmray.job.gate import DEFAULT_GATE, Gate
from lmray.job.graph import artifact_of, find_references
from lmray.launcher.removal.runs import check_export_archivable
from lmray.models.exporting.export import export
from lmray.pipeline.choices import choose_gates, promotes_to_production, with_run_values
from lmray.pipeline.gates import (
    PRODUCTION_STAGE,
    evaluate_gates,
    find_production_version,
    is_current,
    suggest_unseen_rows,
)
from lmray.pipeline.outdated import is_outdated, refuse_outdated
from lmray.pipeline.record import FAILED, RUNNING, STOPPED, SUCCEEDED, GateResult, StepRecord
from lmray.pipeline.rescoring import ScoringStoppedError, read_scores
from lmray.pipeline.resolve import export_folder, extract_outputs
from lmray.programs import JobRunner
from lmray.result_details import EvaluationDetails
from lmray.serve.promotion import promote_version, suggest_force
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.verdicts import Verdict, list_refusals, record_verdict
from lmray.store.audit.log import record as record_in_audit_log
from lmray.store.runs.archive import archive_runs, is_run_conflict
from lmray.store.storage.bucket_store import is_bucket_url
from lmray.store.storage.scratch import open_scratch
from lmray.store.storage.store import open_store

logger = get_logger(__name__)


@dataclass(frozen=True)
class ReadyStep:
    """A step whose dependencies are complete."""

    name: str
    pipeline: PipelineJob
    tree: Mapping[str, Any]
    """All steps as plain data."""
    config: Config
    """The step's job, promotion or export, with references resolved."""
    key: str
    earlier: StepRecord | None
    """The step's record from an earlier attempt."""
    completed: Mapping[str, StepRecord] = field(default_factory=dict)
    """The records of its dependencies."""
    is_promoted: bool = False
    """Whether an earlier attempt made the promotions that wait for this step, so that its gates have done their job."""

    @property
    def done(self) -> StepRecord | None:
        """The earlier record if the step succeeded with the same key, whatever its gates said."""
        earlier = self.earlier
        if earlier is None or earlier.state != SUCCEEDED or earlier.key != self.key:
            return None
        return earlier if self.is_promoted or not _has_target_moved(self.pipeline, self.name, earlier) else None


def _has_target_moved(pipeline: PipelineJob, name: str, record: StepRecord) -> bool:
    """Whether the gated evaluation `name` names a target, like `faq@staging`, that is another version by now."""
    step = pipeline.steps[name]
    if not step.gate or not isinstance(step.job, EvaluateJob) or record.version is None:
        return False
    ref = get_artifact_ref(step.job.targets[-1])
    if ref is None or any(find_references(ref)):  # the step's key covers the outputs of other steps
        return False
    return Artifacts(open_store(pipeline.storage)).find(ref).ref != record.version


def find_cached_record(step: ReadyStep) -> StepRecord | None:
    """The earlier record if the step succeeded with the same key; gates that it has not passed are checked again. None
    if that takes a comparison with production, since `run_step` may need a job for it."""
    earlier = step.done
    if earlier is None:
        return None

    gates = [Gate.parse(gate) for gate in _list_gates(step, earlier)]
    texts = {gate.text for gate in gates}
    passed = tuple(verdict for verdict in earlier.verdicts if verdict.passed and verdict.gate in texts)
    kept = replace(earlier, verdicts=passed)
    if {verdict.gate for verdict in passed} == texts and (step.is_promoted or _are_current(step, step.name, kept)):
        if earlier.failed_gate:  # the gate that refused the version was removed
            _record_gates(step, kept)
        return kept
    return None if any(gate.production for gate in gates) else _with_verdicts(step, earlier)


def _list_gates(step: ReadyStep, record: StepRecord) -> list[str]:
    """The comparisons of `step`, whose job has ended with `record`. A promoted version gets no new default gate."""
    own = step.pipeline.steps[step.name]
    gates = [gate.text for gate in own.named_gates]
    if DEFAULT_GATE not in own.gate:
        return gates

    assert isinstance(step.config, Job)
    if step.is_promoted and step.done is not None:
        chosen = [verdict.gate for verdict in step.done.verdicts if verdict.passed]
    else:
        replaces = promotes_to_production(step.pipeline, step.tree, step.name)
        chosen = choose_gates(with_run_values(step.config), record.metrics, replaces_production=replaces)
    return list(dict.fromkeys([*gates, *chosen]))


def _are_current(step: ReadyStep, name: str, record: StepRecord) -> bool:
    """Whether the verdicts in the `record` of step `name` are about the version that is in production now."""
    artifact = artifact_of(step.tree, name)
    if artifact is None or not record.verdicts:
        return True
    production = find_production_version(step.pipeline.storage, artifact)
    ref = production.ref if production else None
    if ref is not None and ref == record.version:  # it has been promoted, and need not beat itself
        return True
    return all(is_current(verdict, ref) for verdict in record.verdicts)


def run_step(step: ReadyStep, started: StepRecord, run: JobRunner, call: Callable[..., Any]) -> StepRecord:
    """Runs the step and returns its final record. Errors of its job propagate."""
    config = step.config
    if isinstance(config, Promotion):
        return started.finish(SUCCEEDED, gives={"artifact": _promote(step, config)})
    if isinstance(config, Export):
        return _run_export(step, config, started, call)
    assert isinstance(config, Job)
    record = step.done or _run_job_step(step, config, started, run)
    if record.state != SUCCEEDED:
        return record
    try:
        checked = _with_verdicts(step, record, run)
        if not _are_current(step, step.name, checked) and not checked.failed_gate:  # production has moved meanwhile
            checked = _with_verdicts(step, record, run)
    except ScoringStoppedError:
        return started.finish(STOPPED, gives=record.gives)
    return checked


def _promote(step: ReadyStep, config: Promotion) -> str:
    """Raises ArtifactError if the verdict is against the version. Raises it too if production, or the version that is
    to replace production, is not the version that the gates saw."""
    artifacts = Artifacts(open_store(step.pipeline.storage))
    version = artifacts.find(config.artifact)

    def check() -> None:
        for name, record in step.completed.items():
            if artifact_of(step.tree, name) != version.name:
                continue
            is_unchecked = record.version != version.ref and _has_target_moved(step.pipeline, name, record)
            if is_unchecked or not _are_current(step, name, record):
                found = f"has changed since the gate of step `{name}` passed"
                hint = "rerun the command, which compares the versions that are there now"
                raise ArtifactError(f"artifact `{version.name}`", found, hint=hint)

    hint = suggest_force(version.ref, step.pipeline.storage)
    check_production = check if config.stage == PRODUCTION_STAGE else None
    promoted = promote_version(
        artifacts, version.ref, config.stage, force=config.force, hint=hint, check=check_production
    )
    if promoted.scores is not None:
        logger.info("%s: %s", step.name, promoted.scores)
    for warning in promoted.warnings:
        logger.warning("%s: %s", step.name, warning)
    return version.ref


def _pin_candidate(job: Job, version: str | None) -> Job:
    """`job` with `version` as its last target, if it is an evaluation."""
    if isinstance(job, EvaluateJob) and version is not None:
        return pin_versions(job, {job.targets[-1].label: version})
    return job


def _run_job_step(step: ReadyStep, config: Job, started: StepRecord, run: JobRunner) -> StepRecord:
    """The record of the step's job, before any gate is checked."""
    version = None
    if isinstance(config, EvaluateJob) and (ref := get_artifact_ref(config.targets[-1])) is not None:
        version = Artifacts(open_store(config.storage)).find(ref).ref  # a stage may move while the job runs
    config = _pin_candidate(config, version)

    result = _run_job(config, run)
    if result.status == "stopped":
        return started.finish(STOPPED, gives=extract_outputs(result))
    _log_servers(step.name, result)
    outputs = extract_outputs(result)
    metrics = {**result.metrics, **_get_base(result)}
    if result.status == "failed":
        details = EvaluationDetails.from_json(result.details)  # every kind has `failed`
        error = "; ".join(details.worse or details.failed) or "failed"
        return started.finish(FAILED, error=error, gives=outputs, metrics=metrics)

    digests = read_scores(config, result).digests
    version = version or result.artifact
    return started.finish(SUCCEEDED, gives=outputs, metrics=metrics, digests=digests, version=version)


def _log_servers(name: str, result: Result) -> None:
    """Says what the step `name` asked of chat servers, and how sure a comparison with one is."""
    details = EvaluationDetails.from_json(result.details)  # a synthesis has `servers` too
    for line in describe_usage(details.servers):
        logger.info(f"{name}: {line}")
    if (reference := details.reference) in details.servers:
        for label, deltas in details.deltas.items():
            differences = ", ".join(f"{metric} {format_delta(delta)}" for metric, delta in deltas.items())
            logger.info(f"{name}: {label} minus {reference}, with 95 % intervals: {differences}")


def _get_base(result: Result) -> dict[str, float]:
    """The metrics of an evaluation's target `base`, under the names that training gives them."""
    metrics = EvaluationDetails.from_json(result.details).targets.get("base", {})
    return {f"base.{name.removeprefix('eval.')}": value for name, value in metrics.items() if name.startswith("eval.")}


def _with_verdicts(step: ReadyStep, record: StepRecord, run: JobRunner | None = None) -> StepRecord:
    gates = _list_gates(step, record)
    if not gates:
        if step.pipeline.steps[step.name].gate:
            logger.warning(f"{step.name}: has no score to gate on, so nothing checks its version")
        return record

    assert isinstance(step.config, Job)
    job = _pin_candidate(with_run_values(step.config), record.version)
    artifact = artifact_of(step.tree, step.name)
    version = record.gives.get("artifact")
    hint = suggest_unseen_rows(step.pipeline, step.name, gates)

    # Without its digest, a score of other rules is measured again before it is compared with production.
    digests = {name: one for name, one in record.digests.items() if not is_outdated(job, record.metrics, name)}
    verdicts = evaluate_gates(
        gates, record.metrics, job, artifact, digests=digests, version=version, run=run, seen_hint=hint
    )
    verdicts = [_explain_missing_score(step, verdict, record) for verdict in verdicts]
    checked = replace(record, verdicts=tuple(refuse_outdated(one, job, record.metrics, step.name) for one in verdicts))
    _record_gates(step, checked)
    return checked


def _explain_missing_score(step: ReadyStep, verdict: GateResult, record: StepRecord) -> GateResult:
    """A gate may name the score of a task that the step's plan has not chosen."""
    metric = Gate.parse(verdict.gate).metric
    args = getattr(step.config, "evaluate", None)
    if verdict.passed or metric in record.metrics or args is None or "tasks" in args.model_fields_set:
        return verdict

    scores = ", ".join(name for name in record.metrics if name.startswith("eval.")) or "no scores"
    hint = f"gate on one of them, or name the task in `steps.{step.name}.job.evaluate.tasks`, which trains nothing"
    problem = f"has no `{metric}`: the tasks that its plan chose gave {scores}; hint: {hint}"
    return replace(verdict, version=f"step `{step.name}`", problem=problem)


def _record_gates(step: ReadyStep, checked: StepRecord) -> None:
    """Records the verdicts beside the version that the step made or evaluated, and in the audit log."""
    last = step.config.targets[-1] if isinstance(step.config, EvaluateJob) else None
    evaluated = last and (last.adapter or (last.model or "").removeprefix("artifact:"))
    target = checked.gives.get("artifact") or checked.version or evaluated or step.pipeline.name
    action = "gate.fail" if checked.failed_gate else "gate.pass"
    verdicts = [one.describe_without_groups() for one in checked.verdicts]
    store = open_store(step.pipeline.storage)
    if ref := checked.gives.get("artifact") or checked.version:
        standing = _list_removed_refusals(step, checked, ref)
        passed = not checked.failed_gate and not standing
        record_verdict(store, ref, Verdict(step.pipeline.name, step.name, passed, (*standing, *verdicts)))
    if verdicts:
        record_in_audit_log(store, action, target, pipeline=step.pipeline.name, step=step.name, gates=verdicts)


def _list_removed_refusals(step: ReadyStep, checked: StepRecord, ref: str) -> list[str]:
    """The outcomes of the gates of `step` that have refused the scores of the version `ref`, and are gone. They stand,
    since only the flag overrules a refusal. A gate whose number has changed has judged the version anew."""

    def get_subject(text: str) -> tuple[object, ...]:
        gate = Gate.parse(text)
        return gate.metric, gate.base, gate.production, gate.in_every_group

    artifacts = Artifacts(open_store(step.pipeline.storage))
    try:
        version = artifacts.find(ref)
    except ArtifactError:  # it has been removed since its step ran
        return []

    judged = {get_subject(verdict.gate) for verdict in checked.verdicts if verdict.passed or not verdict.problem}
    standing = []
    for refusal in list_refusals(artifacts.store, version):
        if (refusal.pipeline, refusal.step) == (step.pipeline.name, step.name):
            failed = refusal.list_compared(passed=False)
            standing += [outcome for text, outcome in failed.items() if get_subject(text) not in judged]
    return standing


def _run_job(job: Job, run: JobRunner) -> Result:
    """Runs or resumes `job`; restarts it if the stored run has other settings or finished without the artifact."""
    try:
        result = run(job)
    except ConfigError as error:
        if not is_run_conflict(error):
            raise
        logger.info(f"{error.where} is repeated, because it {error.found}")
        return run(job, restart=True)
    output = getattr(job.job if isinstance(job, SweepJob) else job, "output", None)
    wanted = getattr(output, "artifact", None)
    if result.status == "already-done" and wanted and wanted != (result.artifact or "").partition("@")[0]:
        return run(job, restart=True)
    return result


def _run_export(step: ReadyStep, config: Export, started: StepRecord, call: Callable[..., Any]) -> StepRecord:
    """Exports are atomic: an interrupted attempt's output is complete. A different export's output is archived."""
    folder = export_folder(step.pipeline, step.name)
    earlier = step.earlier
    outputs = {"folder": str(folder)}
    is_ours = earlier is not None and earlier.gives.get("folder") == str(folder)
    has_output = is_ours and folder.is_dir() and any(folder.iterdir())
    if has_output and earlier is not None and earlier.state == RUNNING and earlier.key == step.key:
        with open_scratch(folder):  # removes what a kill has left beside the output
            return started.finish(SUCCEEDED, gives=outputs)

    if has_output:
        try:
            check_export_archivable(open_store(step.pipeline.storage), step.pipeline.name, folder)
        except (ArtifactError, OSError) as error:  # the record keeps the folder, which a later attempt may archive
            return started.finish(FAILED, error=str(error), gives=outputs)

    # A copy of the base model in the run folder would be uploaded to the store's bucket.
    storage = step.pipeline.storage
    copy_base = config.folder is not None or not is_bucket_url(open_store(storage).location)
    with archive_runs([folder] if has_output else ()):
        call(
            step.name,
            write_artifact,
            storage,
            config.artifact,
            folder,
            config.format,
            config.trust_remote_code,
            copy_base,
        )
    return started.finish(SUCCEEDED, gives=outputs)


def write_artifact(
    storage: str | None,
    artifact: str,
    folder: Path,
    format: str,
    trust_remote_code: bool = False,
    copy_base: bool = True,
) -> None:
    """Exports an artifact of the store at `storage` to `folder`."""
    registry = Artifacts(open_store(storage))
    version = registry.find(artifact)

    def audit() -> None:
        record_in_audit_log(registry.store, "artifact.export", version.ref, folder=str(folder), format=format)

    export(
        registry, version, folder, format, trust_remote_code=trust_remote_code, copy_base=copy_base, on_written=audit
    )


def describe_outcome(record: StepRecord, *, is_cached: bool) -> str:
    if record.state == FAILED:
        return f"failed: {record.error}"
    if record.state == STOPPED:
        return "stopped; rerun the command to resume"
    details = [record.gives[name] for name in ("artifact", "folder", "data") if name in record.gives]
    details += [f"{name} {value:.4g}" for name, value in record.metrics.items() if name.startswith("eval.")]
    head = "already done" if is_cached else f"done in {human_seconds(record.seconds)}"
    return "\n  ".join([", ".join([head, *details]), *(verdict.describe() for verdict in record.verdicts)])

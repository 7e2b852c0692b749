"""Decides whether a step has changed since an earlier attempt: in its settings, its dependencies or its inputs."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from lmray.common.redaction import redact_urls
from lmray.config import Config, dump
from lmray.config.paths import entry_file, glob_files
from lmray.errors import ConfigError
from lmray.evaluate.prepare import prepare_evaluation, select_shortest
from lmray.evaluate.score_digests import ALL_SCORING_RULES, hash_scores
from lmray.job import EvaluateJob, GenerateJob, Job, PipelineJob
from lmray.job.changes import list_changes
from lmray.job.graph import find_dependencies
from lmray.job.inputs import (
    VERSION_DIGITS,
    Identity,
    Input,
    find_kept_versions,
    identify_inputs,
    list_changed,
    list_inputs,
    list_row_adapters,
    list_unplanned_inputs,
    read_inputs,
    write_inputs,
)
from lmray.job.stored import StoredJob, keep_chosen_values
from lmray.models.loading.load import read_stop_token_ids
from lmray.pipeline.record import SUCCEEDED, StepRecord
from lmray.pipeline.resolve import PLACEMENT, compute_step_key
from lmray.programs import JobRunner
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.stages import StageLog
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import is_run_conflict
from lmray.store.runs.storage import open_run_storage, pull_run_folder
from lmray.store.storage.retry import Retry
from lmray.store.storage.store import open_store


@dataclass(frozen=True)
class StepIdentity:
    """What a step is now."""

    config: Config
    """The step's config. If its settings have not changed, it has the values that lmray chose for it before."""
    key: str
    """The earlier record's key, if the step has not changed."""
    inputs: Mapping[str, Identity]
    """What the step reads if it runs now."""
    earlier: StepRecord | None
    """The earlier record. If it had no inputs and the step is unchanged, it has gained them."""
    changed_sources: tuple[str, ...] = ()
    """The inputs whose content is the reason for a new key."""


class ChangeDetector:
    """Compares the steps of a pipeline with their `earlier` records.

    Args:
        was_interrupted: Whether the last attempt was stopped or killed.
        run: Runs a job. It is asked only whether a finished run is still the job's, if its step has recorded no inputs.
    """

    def __init__(self, job: PipelineJob, earlier: Mapping[str, StepRecord], *, was_interrupted: bool, run: JobRunner):
        self._job = job
        self._earlier = earlier
        self._was_interrupted = was_interrupted
        self._run = run
        self._needs = find_dependencies(dump(job)["steps"])
        self._known: dict[str, StepIdentity] = {}
        """A step that waits for capacity is asked for again and again, and reading its inputs may take long."""
        self._deferred: dict[str, list[Input]] = {}

    def identify(self, name: str, config: Config, dependency_keys: Mapping[str, str]) -> StepIdentity:
        """The identity of step `name`, with its references resolved in `config`. Raises like `identify_inputs`."""
        if name not in self._known:
            self._known[name] = self._identify(name, config, dependency_keys)
        return self._known[name]

    def complete_inputs(self, name: str, record: StepRecord) -> StepRecord:
        """The `record` of step `name`, with the wheels that its job has downloaded."""
        fetched = [one for one in self._deferred[name] if not one.is_unfetched_wheel]
        return replace(record, inputs={**(record.inputs or {}), **identify_inputs(fetched, self._job.storage)})

    def _identify(self, name: str, config: Config, dependency_keys: Mapping[str, str]) -> StepIdentity:
        earlier = self._earlier.get(name)
        kept = _continue_step(earlier, config, dependency_keys) if earlier else None
        config = kept or config

        inputs = list_inputs(config)
        if isinstance(config, GenerateJob):
            inputs += list_row_adapters(config)

        # The step's job downloads a wheel by itself, so that is done here only if there is a digest to compare with.
        known = (earlier and earlier.inputs) or {}
        self._deferred[name] = [one for one in inputs if one.is_unfetched_wheel and one.field not in known]
        inputs = [one for one in inputs if one not in self._deferred[name]]

        current = identify_inputs(inputs, self._job.storage)
        if isinstance(config, Job):
            for field, version in find_kept_versions(config).items():
                current[field] = replace(current[field], digest=version)

        key = compute_step_key(config, dependency_keys, current)
        if earlier is None or kept is None:
            return StepIdentity(config, key, current, earlier)

        began_with = earlier.inputs
        if began_with is None:
            began_with = self._infer_inputs(earlier, config, inputs, current)
            if began_with is None:
                return StepIdentity(config, key, current, earlier)
            earlier = replace(earlier, inputs=began_with)

        changed = list_changed(began_with, current)
        sources = []
        for one in inputs:
            if one.field in changed and not self._is_ignored_move(name, one, current[one.field].digest):
                sources.append(current[one.field].source)
        if sources:
            return StepIdentity(config, key, current, earlier, tuple(dict.fromkeys(sources)))
        return StepIdentity(config, earlier.key, current, earlier)

    def _is_ignored_move(self, name: str, one: Input, version: str) -> bool:
        """Whether the finished step `name` stays finished, although its input `one` now means `version`."""
        if not one.can_move or self._earlier[name].state != SUCCEEDED:
            return False

        # A promotion follows the steps that it waits for. By itself it would promote a version that no gate has seen.
        if self._job.steps[name].promote is not None and self._needs[name]:
            return True

        dependents = self._list_dependents(name)
        if self._was_interrupted and not all(self._has_finished_after(other, name) for other in dependents):
            return True  # the pipeline finishes what it began, and its next run takes the new version

        # A pipeline that continues its own model would otherwise train again at each run, on the same rows.
        ref = f"{one.ref.name}@{version}"
        if one.ref.at is None:
            records = [self._earlier[other] for other in (name, *dependents) if other in self._earlier]
            return any(record.gives.get("artifact") == ref for record in records)
        return self._has_promoted(ref, one.ref.at)

    def _has_promoted(self, ref: str, stage: str) -> bool:
        """Whether a step of this pipeline has promoted `ref` to `stage`. A kill may have kept it from saying so."""
        for name, record in self._earlier.items():
            promotion = record.job or {}
            is_promotion = name in self._job.steps and promotion.get("stage") == stage and not record.error
            if is_promotion and record.gives.get("artifact", promotion.get("artifact")) == ref:
                return True
        return False

    def _has_finished_after(self, name: str, dependency: str) -> bool:
        record = self._earlier.get(name, StepRecord())
        return record.state == SUCCEEDED and record.began >= self._earlier[dependency].began

    def _list_dependents(self, name: str) -> set[str]:
        direct = {other for other, needed in self._needs.items() if name in needed}
        return direct.union(*map(self._list_dependents, direct))

    def _infer_inputs(
        self, earlier: StepRecord, config: Config, inputs: list[Input], current: Mapping[str, Identity]
    ) -> dict[str, Identity] | None:
        """The inputs of a step whose `earlier` record has none. None if its data may have changed since."""
        inferred = dict(current)
        pins = {}
        for one in inputs:
            version = self._find_version_at(one, earlier.began) if one.can_move else None
            if version is not None and version != current[one.field].digest:
                inferred[one.field] = replace(current[one.field], digest=version)
                if "=" not in one.field:
                    pins[one.field] = one.pin(version)

        if not isinstance(config, Job):
            return inferred
        downloads = [one for one in inputs if one.category == "data" and re.match(r"hf:|.+://", one.source)]
        is_covered = not downloads and not _has_newer_files(inputs, earlier.began)
        if earlier.state != SUCCEEDED or not RunFolder(pull_run_folder(config)).is_finished:
            return inferred if is_covered else None

        job = config.changed(pins) if pins else config
        if isinstance(job, EvaluateJob):
            is_same = _has_same_scored_inputs(job, earlier, inputs) if earlier.digests else is_covered
            return inferred if is_same else None
        if not self._is_already_done(job):
            return None
        _record_unplanned_inputs(config, current)
        return inferred

    def _find_version_at(self, one: Input, time: float) -> str | None:
        """The version that the stage or the bare name `one` meant at `time`."""
        store = open_store(self._job.storage)
        ref = one.ref
        if ref.at is None:
            ids = [version.id for version in Artifacts(store).versions(ref.name) if version.created <= time]
        else:
            entries = [entry for entry in StageLog(store, ref.name).entries() if entry["stage"] == ref.at]
            ids = [entry["version"] for entry in entries if (entry["time"] or 0.0) <= time]
        return ids[-1][:VERSION_DIGITS] if ids and ids[-1] else None

    def _is_already_done(self, job: Job) -> bool:
        """Lets the finished run of `job` compare the job with the digests in its plan."""
        try:
            return self._run(job).status == "already-done"
        except ConfigError as error:
            if is_run_conflict(error):
                return False
            raise


def keep_unchanged_steps(job: PipelineJob, stored: StoredJob | None, *, was_interrupted: bool = False) -> PipelineJob:
    """Returns `job` with the values that lmray chose for the `stored` pipeline, in each step whose work is the same.
    Only a pipeline that `was_interrupted` keeps its chosen gates, since any other attempt may make a new version."""
    kept = keep_chosen_values(job, stored)
    if stored is None or kept is job:
        return job

    ignore = ["gate", "after", *(f"job.{key}" for key in PLACEMENT)]
    steps = dict(job.steps)
    for name, step in kept.steps.items():
        before = stored.values["steps"].get(name)
        if before is not None and not list_changes(before, step, ignore=ignore):
            keeps_gate = was_interrupted or "gate" in steps[name].model_fields_set
            steps[name] = step if keeps_gate else step.with_chosen_gate(steps[name].gate)
    return job.model_copy(update={"steps": steps})


def _continue_step(earlier: StepRecord, config: Config, dependency_keys: Mapping[str, str]) -> Config | None:
    """Returns `config` with the values that lmray chose for the step before. None if the step's settings or its
    dependencies differ from those of its `earlier` record."""
    stored = earlier.stored_job
    if stored is None or any(earlier.needs.get(name) != key for name, key in dependency_keys.items()):
        return None
    kept = keep_chosen_values(config, stored)

    # A signed URL is renewed from time to time. Its content is compared with the recorded inputs.
    urls = [one.field for one in list_inputs(kept) if "://" in one.source and one.field in (earlier.inputs or {})]
    changes = list_changes(redact_urls(stored.values), kept, now=redact_urls(dump(kept)), ignore=[*PLACEMENT, *urls])
    return None if changes else kept


def _has_newer_files(inputs: Iterable[Input], time: float) -> bool:
    """Whether a local file of `inputs` was written after `time`."""
    for one in inputs:
        if one.category in ("data", "model", "files") and not one.is_remote:
            path = Path(entry_file(one.source) or one.source).expanduser()
            files = path.rglob("*") if path.is_dir() else [path, *glob_files(path)]
            if any(file.is_file() and file.stat().st_mtime > time for file in files):
                return True
    return False


def _has_same_scored_inputs(job: EvaluateJob, earlier: StepRecord, inputs: list[Input]) -> bool:
    """An evaluation has no plan. The digests of its scores cover its rows, and file times its local models."""
    if _has_newer_files([one for one in inputs if one.category != "data"], earlier.began):
        return False

    prepared = prepare_evaluation(job)
    hash_under = partial(
        hash_scores,
        earlier.digests,
        job.evaluate,
        prepared.held_out,
        prepared.tokenizer,
        shots=select_shortest(prepared.few_shot_pool, job.targets[-1].num_fewshot),
        stop_token_ids=read_stop_token_ids(prepared.model.folder),
        storage=job.storage,
    )
    return any(hash_under(rules=rules) == earlier.digests for rules in ALL_SCORING_RULES)


def _record_unplanned_inputs(job: Job, current: Mapping[str, Identity]) -> None:
    """Gives a run without recorded inputs today's digests of its code, so that the run notices the next edit too."""
    identities = {one.field: current[one.field] for one in list_unplanned_inputs(job)}
    storage = open_run_storage(job)
    if identities and job.kind != "federate" and read_inputs(storage.folder) is None:
        with storage.write_lock(), storage.syncing_up(Retry()):
            write_inputs(storage.folder, identities)

"""The pipeline program: runs each step after its dependencies, concurrently where capacity allows, and resumes after
the completed steps. It starts jobs only through a `JobRunner`."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from html import escape
from pathlib import Path
from typing import Any
from urllib.parse import quote

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.common.units import human_seconds
from lmray.config import Config, dump
from lmray.context import Result, RunContext
from lmray.errors import ArtifactError, LmrayError
from lmray.job import Job, PipelineJob
from lmray.job.gate import DEFAULT_GATE
from lmray.job.graph import find_dependencies, sort_into_levels
from lmray.job.step_defaults import get_data_step
from lmray.job.stored import StoredJob, read_stored_job, write_stored_job
from lmray.pipeline.changes import ChangeDetector, StepIdentity, keep_unchanged_steps
from lmray.pipeline.choices import inherit_data
from lmray.pipeline.gates import check_gates
from lmray.pipeline.graph import format_graph, render_graph
from lmray.pipeline.outdated import describe_outdated
from lmray.pipeline.record import FAILED, RUNNING, STOPPED, SUCCEEDED, StepRecord, read_steps, write_step
from lmray.pipeline.resolve import download_named_folders, prefix_overrides, resolve_references, step_job
from lmray.pipeline.step import ReadyStep, describe_outcome, find_cached_record, run_step
from lmray.programs import JobRunner
from lmray.result_details import EvaluationDetails, PipelineDetails
from lmray.store.metrics.names import METRICS
from lmray.store.metrics.page import (
    Cell,
    number_cell,
    render_heading,
    render_page,
    render_paragraph,
    render_preformatted,
    render_table,
)
from lmray.store.run_folder import RunFolder
from lmray.store.runs.changes import join_some
from lmray.store.runs.owner import write_owner_if_new
from lmray.store.runs.written import reopen_run
from lmray.store.storage.files import write_atomic

logger = get_logger(__name__)

POLL_INTERVAL_S = 0.2
REPORTS = (RunFolder.REPORT, RunFolder.COMPARISON, "sweep.png")
"""The report files of the different job kinds."""
SHOWN_PREFIXES = ("eval.", "generate.", "synthesize.", "train.loss")
"""Prefixes of the metrics shown here; a run's own report has all."""


def call_in_process(name: str, function: Callable[..., object], *arguments: object) -> object:
    """Runs the non-job work of step `name` in this process."""
    return function(*arguments)


@dataclass(frozen=True)
class StepExecutor:
    """The functions through which a pipeline runs its steps."""

    run: JobRunner
    """Runs a job; called from several threads at once."""
    call: Callable[..., Any] = call_in_process
    """Runs long work that is not a job; receives the step's name, a function and its arguments."""
    has_capacity: Callable[[Job | None, Sequence[Job | None]], bool] = lambda job, running: True
    """True if a step's job fits in addition to the running ones; None stands for a step without a job."""
    log: Callable[[str], None] = logger.info


def pipeline(job: PipelineJob, ctx: RunContext, executor: StepExecutor) -> Result:
    """Runs the steps of `job`. On resume, only incomplete or changed steps and their dependents run. After a step fails
    or misses its gate no new one starts, and the running ones finish.

    Writes `job.yaml`, `steps/NAME.json`, `report.html` and, last, `result.json` into the run folder. `Result.details`
    has each step by name (`steps`) and the reasons for a failure (`failed`); artifact and metrics are those of the last
    step that has any. Raises ConfigError, before anything starts, for a gate that cannot be checked.
    """
    with suppress(ArtifactError):  # a corrupt file is replaced, and each step's record has its values too
        job = keep_unchanged_steps(job, read_stored_job(ctx.folder), was_interrupted=_was_interrupted(ctx.folder))
    return _Pipeline(job, ctx, executor).run()


class _Pipeline:
    def __init__(self, job: PipelineJob, ctx: RunContext, executor: StepExecutor):
        self._job = job
        self._ctx = ctx
        self._executor = executor
        self._tree = dump(job)["steps"]
        self._needs = find_dependencies(self._tree)
        self._named = find_dependencies({name: step | {"gate": ()} for name, step in self._tree.items()})
        """The dependencies that a step names itself, without the gated steps for which a promotion waits."""
        self._order = [name for level in sort_into_levels(self._tree) for name in level]
        self._earlier = read_steps(ctx.folder)
        was_interrupted = _was_interrupted(ctx.folder)
        self._changes = ChangeDetector(job, self._earlier, was_interrupted=was_interrupted, run=executor.run)
        self._records: dict[str, StepRecord] = {}
        """Steps that this attempt has started or found complete."""
        self._running: dict[Future[StepRecord], str] = {}
        self._started = time.time()
        self._has_run_step = False

    def run(self) -> Result:
        complete = {name for name, record in self._earlier.items() if record.state == SUCCEEDED}
        check_gates(self._job, self._tree, [name for name in self._order if name not in complete])
        write_owner_if_new(self._ctx.folder)
        # Lists and reports would take an earlier result for this attempt's.
        reopen_run(self._ctx.folder)
        write_stored_job(self._ctx.folder, self._job)
        with ThreadPoolExecutor(self._job.max_concurrent_steps, thread_name_prefix="lmray-step") as threads:
            while self._start_ready_steps(threads):
                write_report(self._ctx.folder, self._job, self._all_records())
                while not (done := wait(self._running, timeout=POLL_INTERVAL_S, return_when=FIRST_COMPLETED).done):
                    pass  # a signal delivered to another thread does not end the wait
                for future in done:
                    self._finish(self._running.pop(future), future.result())
        return self._write_result()

    def _all_records(self) -> dict[str, StepRecord]:
        """The record of every step, in execution order."""
        return {name: self._records.get(name, StepRecord()) for name in self._order}

    def _start_ready_steps(self, threads: ThreadPoolExecutor) -> bool:
        """Starts every step that is ready; returns whether any step is running."""
        progressed = True
        while progressed:
            progressed = False
            for name in self._order:
                if name in self._records or not self._is_ready(name):
                    continue
                try:
                    step, identity = self._resolve(name)
                except LmrayError as error:
                    self._fail_unstarted(name, error)
                    continue
                if (cached := find_cached_record(step)) is not None:
                    self._finish(name, cached, is_cached=cached == step.earlier)
                    progressed = True
                elif self._has_capacity(step):
                    self._start(step, identity, threads)
        return bool(self._running)

    def _start(self, step: ReadyStep, identity: StepIdentity, threads: ThreadPoolExecutor) -> None:
        stored = StoredJob.from_job(step.config, step.earlier.stored_job if step.earlier else None)
        started = StepRecord(
            RUNNING,
            step.key,
            time.time(),
            job=redact_urls(stored.values),
            written=stored.written,
            needs={name: record.key for name, record in step.completed.items()},
            inputs=identity.inputs,
        )
        self._records[step.name] = started
        if step.done is None:  # or only its gates are left, and a kill must not lose its metrics
            self._save(step.name, started)

        changed = join_some([f"`{source}`" for source in identity.changed_sources], ", ")
        self._executor.log(f"{step.name}: starting" + (f", because of a change in {changed}" if changed else ""))
        self._running[threads.submit(self._run_step, step, started)] = step.name

    def _fail_unstarted(self, name: str, error: LmrayError) -> None:
        """Fails a step whose inputs cannot be read. Its earlier record stays, so that an outage repeats no step."""
        record = StepRecord(FAILED, began=time.time(), error=str(error))
        self._records[name] = record
        if name not in self._earlier:
            self._save(name, record)
        self._executor.log(f"{name}: {describe_outcome(record, is_cached=False)}")

    def _is_ready(self, name: str) -> bool:
        records = self._records.values()
        if self._ctx.is_stop_requested() or any(record.effective_state in (FAILED, STOPPED) for record in records):
            return False
        return all(self._records.get(parent, StepRecord()).state == SUCCEEDED for parent in self._needs[name])

    def _has_capacity(self, step: ReadyStep) -> bool:
        if len(self._running) >= self._job.max_concurrent_steps:
            return False
        running = [step_job(self._job, name) if self._job.steps[name].job else None for name in self._running.values()]
        job = step.config if isinstance(step.config, Job) else None
        return not running or self._executor.has_capacity(job, running)

    def _resolve(self, name: str) -> tuple[ReadyStep, StepIdentity]:
        step = self._job.steps[name]
        config: Config | None = step_job(self._job, name) if step.job else step.promote or step.export
        assert config is not None
        if isinstance(config, Job) and (data_step := get_data_step(config)):
            training = self._resolve(data_step)[0].config
            assert isinstance(training, Job)
            config = inherit_data(config, training)

        # This comes first, because the key covers the content of those files.
        download = partial(download_named_folders, self._job, config)
        self._ctx.retry(
            f"reading the inputs of `{name}`", download, hint="rerun the command once the store is reachable"
        )

        config = resolve_references(config, {other: record.gives for other, record in self._records.items()})
        completed = {parent: self._records[parent] for parent in self._needs[name]}

        # A default gate that has checked nothing is no reason to promote again.
        keys = {parent: one.key for parent, one in completed.items() if one.verdicts or parent in self._named[name]}
        identity = self._changes.identify(name, config, keys)
        is_promoted = self._is_promoted(name)
        ready = ReadyStep(
            name, self._job, self._tree, identity.config, identity.key, identity.earlier, completed, is_promoted
        )
        return ready, identity

    def _is_promoted(self, name: str) -> bool:
        """Whether promotions wait for step `name`, and an earlier attempt made all of them after that step."""
        own = self._earlier.get(name, StepRecord())
        is_unchecked = self._job.steps[name].gate == (DEFAULT_GATE,) and not own.verdicts
        made = []
        for other, step in self._job.steps.items():
            if step.promote is not None and name in self._needs[other]:
                earlier = self._earlier.get(other, StepRecord())
                is_same_stage = (earlier.job or {}).get("stage") == step.promote.stage

                # A promotion need not have waited for a step that had no gate then.
                named = [self._earlier.get(parent, StepRecord()) for parent in self._named[other]]
                began = max((one.began for one in named), default=own.began) if is_unchecked else own.began
                made.append(earlier.state == SUCCEEDED and earlier.began >= began and is_same_stage)
        return bool(made) and all(made)

    def _run_step(self, step: ReadyStep, started: StepRecord) -> StepRecord:
        """Runs a step in a worker thread and turns any error into its record."""
        self._has_run_step = True
        try:
            record = run_step(step, started, self._executor.run, self._executor.call)
            return self._changes.complete_inputs(step.name, record) if record.state == SUCCEEDED else record
        except KeyboardInterrupt:
            return started.finish(STOPPED)
        except Exception as error:
            message = prefix_overrides(redact_urls(str(error)), step.pipeline, step.name)
            return started.finish(FAILED, error=message or type(error).__name__)

    def _finish(self, name: str, record: StepRecord, *, is_cached: bool = False) -> None:
        """Saves and logs the outcome of a step."""
        earlier = self._earlier.get(name)
        self._records[name] = record
        if record != earlier:
            self._save(name, record)
        self._executor.log(f"{name}: {describe_outcome(record, is_cached=is_cached or record == earlier)}")
        job = self._job.steps[name].job
        if job is not None and not record.failed_gate and (note := describe_outdated(job, record.metrics, name)):
            self._executor.log(f"{name}: {note}")

    def _save(self, name: str, record: StepRecord) -> None:
        """Blocks until the record is durable, so that no later step's output can outlive it."""
        folder = self._ctx.folder
        hint = f"rerun the command once {folder} is writable"
        self._ctx.retry(f"writing {folder}", lambda: write_step(folder, name, record), hint=hint)
        self._ctx.flush()

    def _write_result(self) -> Result:
        steps = self._all_records()
        states = {record.effective_state for record in steps.values()}
        status = next((state for state in (FAILED, STOPPED) if state in states), SUCCEEDED)
        if status == SUCCEEDED and states != {SUCCEEDED}:
            status = STOPPED
        succeeded = [record for record in reversed(steps.values()) if record.state == SUCCEEDED]
        artifact = next((record.gives["artifact"] for record in succeeded if "artifact" in record.gives), None)
        metrics: Mapping[str, float] = next((record.metrics for record in succeeded if record.metrics), {})
        seconds = time.time() - self._started
        details = PipelineDetails(
            steps={name: record.to_json() for name, record in steps.items()},
            failed=[f"{name}: {text}" for name, record in steps.items() for text in record.failures],
            intervals={name: found for name, record in steps.items() if (found := _read_intervals(record))},
        )
        if status == SUCCEEDED and not self._has_run_step:
            status = "already-done"
        result = Result(status, str(self._ctx.folder), artifact, metrics, seconds, details.to_json())
        write_report(self._ctx.folder, self._job, steps)
        RunFolder(self._ctx.folder).write_result(result.to_json())
        return result


def _read_intervals(record: StepRecord) -> Mapping[str, Any]:
    """The intervals of a step's scores, by metric. Empty if its run is not on this machine, or has other scores now."""
    if "run" not in record.gives:
        return {}
    try:
        result = json.loads(Path(record.gives["run"], RunFolder.RESULT).read_bytes())
    except (OSError, ValueError):  # the summary then shows the scores without intervals
        return {}

    details = EvaluationDetails.from_json(result.get("details"))  # a training has `intervals` too, and no targets
    for label, intervals in details.intervals.items():
        scores = details.targets[label] if details.targets else result["metrics"]
        is_own = label == "tuned" or bool(details.targets)
        if is_own and intervals and all(scores.get(name) == record.metrics.get(name) for name in intervals):
            return intervals
    return {}


def _was_interrupted(folder: Path) -> bool:
    """Whether the last attempt of the pipeline in `folder` was stopped or killed."""
    try:
        return json.loads((folder / RunFolder.RESULT).read_bytes())["status"] == STOPPED
    except (FileNotFoundError, ValueError):  # this attempt replaces the file
        return True


def write_report(folder: Path, job: PipelineJob, records: Mapping[str, StepRecord]) -> None:
    """Writes the page into the pipeline's run folder."""
    tree = dump(job)["steps"]
    links = {name: link for name, record in records.items() if (link := _link(folder, record)) is not None}
    states = [record.effective_state for record in records.values()]
    summary = ", ".join(f"{states.count(state)} {state}" for state in dict.fromkeys(states))
    body = [
        render_heading(job.name, 1),
        render_paragraph(f"{len(states)} steps: {summary}", "quiet"),
        render_graph(tree, records, links),
        *(part for name, record in records.items() for part in _step_section(name, record, links.get(name))),
        render_heading("Order"),
        render_preformatted("\n".join(format_graph(job))),
    ]
    write_atomic(folder / RunFolder.REPORT, render_page(job.name, body))


def _link(folder: Path, record: StepRecord) -> str | None:
    """Relative link to the report of the step's run."""
    run = Path(record.gives["run"]) if "run" in record.gives else None
    report = next((run / name for name in REPORTS if (run / name).is_file()), None) if run else None
    return quote(os.path.relpath(report, folder)) if report else None


def _step_section(name: str, record: StepRecord, link: str | None) -> Iterator[str]:
    """The section of a step; empty if it has not started."""
    if not record.began:
        return
    yield render_heading(name)
    ended = f" after {human_seconds(record.seconds)}" if record.seconds else ""
    yield render_paragraph(f"{record.effective_state}{ended}", "quiet")
    if record.error:
        yield render_paragraph(record.error, "alarm")
    rows: list[tuple[str | Cell, ...]] = [
        (Cell(verdict.describe(), "good" if verdict.passed else "bad"),) for verdict in record.verdicts
    ]
    rows += [(f"{output}: {value}",) for output, value in record.gives.items()]
    if rows:
        yield render_table(rows)
    if link:
        yield f'<p><a href="{escape(link, quote=True)}">run report</a></p>'
    metrics = [
        (metric, number_cell(f"{value:.4g}"), METRICS[metric].unit if metric in METRICS else "")
        for metric, value in record.metrics.items()
        if metric.startswith(SHOWN_PREFIXES)
    ]
    if metrics:
        yield render_table(metrics)

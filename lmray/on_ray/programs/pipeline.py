"""Runs a pipeline without Ray in this process: each step runs in its own process, as with `lmray run`."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial

import torch

from lmray.context import Result
from lmray.job import Job, PipelineJob
from lmray.launcher.resources import count_local_cores
from lmray.launcher.retries import FailureCounts
from lmray.launcher.signals import collect_signals
from lmray.launcher.spawn import call_in_named_subprocess
from lmray.launcher.state import FailuresCounted, GpusCounted, JobRecord, SaveCostEstimated, Waiting
from lmray.launcher.supervised import SupervisedProcess
from lmray.launcher.tracker import JobTracker, Reporter, get_reporter
from lmray.pipeline.capacity import ComputeResources, has_capacity, required_resources
from lmray.pipeline.graph import format_graph
from lmray.pipeline.program import StepExecutor
from lmray.pipeline.program import pipeline as pipeline_program
from lmray.programs import open_local_context
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.files import check_writable
from lmray.store.storage.retry import Retry, log_line


def pipeline(job: PipelineJob, *, run: Callable[..., Result], progress: bool = True) -> Result:
    """Runs or resumes `job`. The first SIGINT or SIGTERM asks running steps to save and exit; the second kills them."""
    storage = open_run_storage(job)
    log = log_line if progress else lambda text: None
    storage.pull()
    check_writable(storage.folder)
    log("\n".join(format_graph(job)))
    with (
        storage.write_lock(),
        # A supervisor decides itself when to kill. A stop that follows a preemption must not cut the saves short.
        collect_signals(only_first=SupervisedProcess.current is not None) as signals,
        open_local_context(job, stop=lambda: bool(signals), retry=Retry(log=log)) as context,
    ):
        on_cluster = os.environ.get("RAY_ADDRESS", "") not in ("", "local")  # which queues the steps itself
        machine = None if on_cluster else _LocalCapacity()
        report = get_reporter()
        run = partial(run, progress=progress)
        run_step = partial(_run_step, run=run, machine=machine, report=report, totals=_StepTotals(report))
        can_start = machine.fits if machine else lambda job, running: True
        return pipeline_program(job, context, StepExecutor(run_step, call_in_named_subprocess, can_start, log))


class _StepTotals:
    """Adds up what the running steps say of their workers, for the pipeline's record. Thread-safe."""

    def __init__(self, report: Reporter):
        self._report = report
        self._lock = threading.Lock()
        self._records: dict[str, JobRecord] = {}

    def update(self, record: JobRecord) -> None:
        """Takes the latest record of one step. The record of a step that has ended adds nothing."""
        with self._lock:
            self._records[record.id] = record
            records = self._records.values()
            # The steps save at the same time, and share the store's bandwidth.
            self._report(SaveCostEstimated(sum(step.save_cost_s for step in records)))

            counts = [step.gpus for step in records if step.gpus is not None]
            borrowed = sum(step.borrowed_gpus for step in records)
            self._report(GpusCounted(round(sum(counts), 4) if counts else None, round(borrowed, 4)))


def _run_step(
    job: Job,
    /,
    *,
    run: Callable[..., Result],
    machine: _LocalCapacity | None,
    report: Reporter,
    restart: bool = False,
    totals: _StepTotals | None = None,
) -> Result:
    """A step is a job with its own record. The pipeline's, through `report`, shows its wait and its progress too."""
    name = job.name.rpartition(".")[2]
    wait_reason = ""
    failures = FailureCounts()  # the pipeline's record keeps them, since a step gets a new record after a preemption

    def pass_on(record: JobRecord) -> None:
        nonlocal wait_reason
        if record.wait_reason != wait_reason:
            wait_reason = record.wait_reason
            report(Waiting(wait_reason and f"{wait_reason} (step `{name}`)"))
        if record.progress is not None:
            report(replace(record.progress, what=f"{name}: {record.progress.what}"))
        for run_name, num_failures in record.failures.items():
            failures.record(run_name, num_failures)
        if totals is not None:
            totals.update(record)

    gpus = machine.assign_gpus(job) if machine else nullcontext({})
    with JobTracker(origin="pipeline") as tracker, gpus as variables:
        for run_name, num_failures in failures.get_all().items():
            if run_name.partition("/")[0] == job.name:  # the step's run, or one of its trials
                tracker.apply(FailuresCounted(run_name, num_failures))
        tracker.copy_to(pass_on, interval_s=1.0)
        return call_in_named_subprocess(name, partial(run, restart=restart), job, tracker=tracker, **variables)


class _LocalCapacity:
    """This machine's cores and GPUs, shared by the running steps."""

    def __init__(self) -> None:
        visible = os.environ.get("CUDA_VISIBLE_DEVICES")
        count = torch.cuda.device_count()  # allocates no GPU memory
        self._free = visible.split(",")[:count] if visible else [str(index) for index in range(count)]
        self._capacity = ComputeResources(count_local_cores(), count)
        self._lock = threading.Lock()

    def fits(self, job: Job | None, running: Sequence[Job | None]) -> bool:
        return has_capacity(job, running, self._capacity)

    @contextmanager
    def assign_gpus(self, job: Job) -> Iterator[dict[str, str]]:
        if not self._capacity.gpus:
            yield {}
            return
        with self._lock:
            count = int(required_resources(job, self._capacity).gpus)
            assigned = self._free[:count]
            self._free = self._free[count:]
        try:
            yield {"CUDA_VISIBLE_DEVICES": ",".join(assigned)}
        finally:
            with self._lock:
                self._free += assigned

"""The batch inference program: plans the run, has workers generate the missing shards, and aggregates the results.

A synthesis job is batch inference whose prompts come from a recipe, and whose completions are then filtered into rows.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from lmray.context import Result, RunContext
from lmray.errors import LmrayError
from lmray.generate.plan import OWNER, GeneratePlan, check_can_start, output_folder, plan_generation
from lmray.generate.shards import ShardRecord, busy_seconds
from lmray.generate.synthesis import DROPPED, has_current_rows, keep_edited_rows, write_rows
from lmray.generate.worker import open_shard_store, start_worker
from lmray.job import BatchJob, SynthesizeJob
from lmray.job.stored import write_stored_job
from lmray.result_details import BatchDetails
from lmray.scheduling.resources.cuda import select_device
from lmray.store.metrics.display import ProgressDisplay
from lmray.store.metrics.events import EventLog
from lmray.store.metrics.progress_state import EtaEstimator
from lmray.store.run_folder import RunFolder
from lmray.store.runs.owner import write_owner_if_new
from lmray.store.runs.written import reopen_run
from lmray.store.storage.files import MANIFEST, read_json, sha256_json, write_json
from lmray.store.storage.store import run_folder
from lmray.store.upgrade.formats import with_format

ShardRunner = Callable[[BatchJob, GeneratePlan, Sequence[int]], Iterator[ShardRecord]]
"""Generates the given shards and yields each one's record when it is finished, in any order."""


def run_batch_inference(job: BatchJob, ctx: RunContext) -> Result:
    """Run batch inference in this process. Planning errors are raised before anything is written."""
    plan = plan_generation(job)
    check_can_start(job, plan)
    workers = partial(generate_in_process, device=ctx.device, threads=ctx.threads)
    return load_finished_result(job, plan) or generate(job, plan, workers)


def generate_in_process(
    job: BatchJob,
    plan: GeneratePlan,
    shards: Sequence[int],
    *,
    device: str | None = None,
    threads: int | None = None,
) -> Iterator[ShardRecord]:
    """Generate shards one by one with an in-process worker; `device` and `threads` default to the job's resources."""
    resources = job.resources
    device = device or select_device(resources.num_gpus)
    threads = threads or resources.cpus_per_worker or 1
    with closing(start_worker(job, plan, device=device, threads=threads)) as worker:
        for index in shards:
            yield worker.generate_shard(index)


def load_finished_result(job: BatchJob, plan: GeneratePlan) -> Result | None:
    """The stored result if the run has finished and all its files are intact: `already-done`, unless rows failed."""
    manifest = output_folder(job) / MANIFEST
    has_result = RunFolder(run_folder(job)).is_finished and manifest.is_file()
    if not has_result or len(open_shard_store(job, plan).find_finished()) < plan.num_shards:
        return None
    hint = "remove it, and the same command rebuilds it from the shards"
    if read_json(manifest, hint=hint).get("run_key") != plan.run_key:
        return None
    result = Result(**RunFolder(run_folder(job)).read_result(hint=hint)).with_run_folder(run_folder(job))
    if result.status != "failed":
        result = replace(result, status="already-done")
    return None if isinstance(job, SynthesizeJob) and not has_current_rows(job, plan, result) else result


def generate(
    job: BatchJob, plan: GeneratePlan, workers: ShardRunner, *, display: ProgressDisplay | None = None
) -> Result:
    """Generate every unfinished shard. Writes `job.yaml`, `plan.json` and `events.jsonl` to the run folder, and
    `run.json` (first) and `manifest.json` (last) to the output folder. Raises the workers' errors; finished shards
    remain, and the same job resumes from them."""
    started = time.time()
    job = plan.limits.apply(job)
    folder = run_folder(job)
    shards = open_shard_store(job, plan)
    if isinstance(job, SynthesizeJob):
        keep_edited_rows(job, folder / RunFolder.RESULT)
    reopen_run(folder)
    write_owner_if_new(folder)
    write_stored_job(folder, job)
    write_json(folder / RunFolder.PLAN, with_format(plan.to_json()))
    shards.clean_up()
    write_json(output_folder(job) / OWNER, plan.owner)
    done = shards.find_finished()
    reporter = _ProgressReporter(folder, plan, done, display)
    remaining = [index for index in range(plan.num_shards) if index not in done]
    if remaining:
        for record in workers(job, plan, remaining):
            done[record.index] = record
            reporter.report(done)
    if missing := [index for index in remaining if index not in done]:
        raise LmrayError(f"run `{job.name}`", f"ended without {len(missing)} of {plan.num_shards} shards")
    return _write_result(job, plan, [done[index] for index in sorted(done)], time.time() - started)


class _ProgressReporter:
    """Reports progress to the event log and the display."""

    def __init__(
        self, folder: Path, plan: GeneratePlan, done: Mapping[int, ShardRecord], display: ProgressDisplay | None
    ) -> None:
        self._total = plan.data.rows
        self._display = display
        self._log = EventLog(folder / RunFolder.EVENTS)
        self._log.begin_attempt(len(done), world_size=1)
        self._started = time.time()
        self._initial = aggregate_shard_metrics([*done.values()])
        self._estimate = EtaEstimator()
        state = self._estimate("rows", int(self._initial["generate.rows"]), self._total)
        if display is not None and done:
            display.show(replace(state, facts="resumed"))

    def report(self, done: Mapping[int, ShardRecord]) -> None:
        metrics = aggregate_shard_metrics([*done.values()])
        elapsed_s = max(time.time() - self._started, 1e-9)
        tokens = metrics["generate.completion_tokens"] - self._initial["generate.completion_tokens"]
        metrics["generate.tokens_per_s"] = tokens / elapsed_s
        self._log.append(len(done), metrics)
        if self._display is not None:
            status = f"{tokens / elapsed_s:,.1f} tokens/s"
            status += f"  {metrics['generate.errors']:,} errors" if metrics["generate.errors"] else ""
            state = self._estimate("rows", int(metrics["generate.rows"]), self._total)
            self._display.show(replace(state, facts=status))


def aggregate_shard_metrics(records: Sequence[ShardRecord]) -> dict[str, float]:
    """Totals over `records`, and the throughput while at least one shard was running."""
    tokens = sum(record.completion_tokens for record in records)
    return {
        "generate.rows": sum(record.rows for record in records),
        "generate.errors": sum(record.errors for record in records),
        "generate.prompt_tokens": sum(record.prompt_tokens for record in records),
        "generate.completion_tokens": tokens,
        "generate.tokens_per_s": round(tokens / max(busy_seconds(records), 1e-9), 3),
    }


def _write_result(job: BatchJob, plan: GeneratePlan, records: Sequence[ShardRecord], seconds: float) -> Result:
    metrics = aggregate_shard_metrics(records)
    output = output_folder(job)
    folder = run_folder(job)
    files = {name: entry for record in records for name, entry in record.files.items()}
    totals: dict[str, Any] = {name.removeprefix("generate."): value for name, value in metrics.items()}
    totals["seconds"] = round(busy_seconds(records), 3)
    digest = sha256_json([entry["sha256"] for _, entry in sorted(files.items())])
    planned = plan.to_json()
    header = {"run": job.name, "run_key": plan.run_key, "model": planned["model"], "adapters": planned["adapters"]}
    details = BatchDetails(answers=str(output), digest=digest)
    if isinstance(job, SynthesizeJob):
        started = time.time()
        counts, details = write_rows(job, plan, open_shard_store(job, plan).read_rows(), metrics)
        metrics = counts | metrics
        seconds = seconds + time.time() - started
    write_json(output / MANIFEST, {**header, **totals, "digest": digest, "files": dict(sorted(files.items()))})
    metrics["run.seconds"] = round(seconds, 3)

    status = "succeeded"
    if metrics["generate.errors"]:  # the rows that a synthesis filters out are no errors
        status = "failed"
        details = replace(details, failed=[_describe_failed_rows(job, metrics)])
    result = Result(status, str(folder), metrics=metrics, seconds=seconds, details=details.to_json())
    RunFolder(folder).write_result(result.to_json())
    return result


def _describe_failed_rows(job: BatchJob, metrics: Mapping[str, float]) -> str:
    count = f"{metrics['generate.errors']:,} of {metrics['generate.rows']:,} rows have no completion"
    if isinstance(job, SynthesizeJob):
        return f"{count}; {output_folder(job) / DROPPED} says why under `teacher error`, and the other rows are written"
    return f"{count}; their column `error` says why, and the other rows have their answers"

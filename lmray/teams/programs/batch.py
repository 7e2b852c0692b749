"""The program of a batch: runs it as batch inference, and turns the shards into the team's output and error files.

Every step can be repeated, so an attempt resumes wherever the one before it was killed.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from itertools import islice
from typing import Any

from lmray.config.endpoint import HttpLimits
from lmray.errors import LmrayError
from lmray.generate.batch_lines import RequestLine, make_output_line, read_lines
from lmray.generate.shards import OutputRow, ShardStore
from lmray.launcher.state import JobRecord, explain
from lmray.result_details import BatchDetails
from lmray.store.audit.usage import Usage, close_job_usage
from lmray.store.runs.listing import remove_run
from lmray.store.runs.storage import make_run_storage
from lmray.store.storage.store import open_store, read_all
from lmray.teams.batch_record import BatchError, BatchRecord, RequestCounts
from lmray.teams.files import FileRecord
from lmray.teams.programs.attempt import LOCK_WAIT_S, BaseAttempt

MAX_REQUESTS = 50_000
"""The maximum number of requests in a batch, which is the same as at OpenAI."""
PROGRESS_INTERVAL_S = 2.0
BatchAttempt = BaseAttempt[BatchRecord]


def run_batch(attempt: BatchAttempt) -> None:
    """Generates the responses that the batch still lacks, and delivers its files.

    Raises KeyboardInterrupt if the batch is stopped; after any other error, another attempt may succeed.
    """
    record = attempt.record
    file = attempt.files.get(record.team, record.request.input_file_id, or_expired=True)
    limits = HttpLimits(**record.job["requests"]["limits"])
    found = read_lines(attempt.files.localize(file), record.request.endpoint, limits, model=record.model)
    # The bodies are dropped to save memory: batch inference reads them from the file itself.
    lines = [replace(line, body=None) for line in islice(found, MAX_REQUESTS + 1)]
    if len(lines) > MAX_REQUESTS:
        message = f"the file has more than {MAX_REQUESTS} requests; split it"
        error = BatchError(code="too_many_requests", message=message, param="input_file_id", line=lines[-1].number)
        attempt.update(lambda one: one.advance("failed", error=error))
        return

    run = make_run_storage(open_store(attempt.store.location, retry=None), f"runs/{record.id}")
    if run.exists():  # a killed attempt's worker may outlive it, so wait until that has released the run
        with run.write_lock(wait_s=LOCK_WAIT_S):
            pass

    if record.may_generate:
        _generate(attempt, file, num_requests=len(lines))

    if attempt.should_run:
        run.pull()
        size = record.job["output"]["shard_size"]
        shards = ShardStore(run.folder, run.folder / "answers", num_rows=len(lines), size=size)
        _finish(attempt, shards, lines)

    if attempt.record.is_finished and run.exists():  # or responses would outlive the files that their team deletes
        remove_run(attempt.store, record.id)


def _generate(attempt: BatchAttempt, file: FileRecord, *, num_requests: int) -> None:
    """Runs batch inference on the requests in `file`, and moves the batch on to `finalizing`."""
    record = attempt.record
    store = attempt.store
    counts = RequestCounts(total=num_requests)
    attempt.update(lambda one: one.advance("in_progress", counts=counts) if one.status == "validating" else one)
    if not attempt.should_run:
        return

    if attempt.cluster is not None:  # its workers may be on other machines
        source = f"{store.location}/{attempt.files.get_key(file)}"
    else:
        source = str(attempt.files.localize(file))
    job: dict[str, Any] = record.job | {"name": record.id, "storage": store.location}
    job["requests"] = job["requests"] | {"source": source}

    def record_why(job: JobRecord) -> None:
        attempt.update(lambda one: one.replace(why=explain(job)))

    with _report_progress(attempt):
        result = attempt.run_job(job, on_change=record_why)

    # The job's own message may name the server's paths and hosts.
    message = f"batch inference failed; an administrator finds the cause with `lmray jobs logs {record.submission_id}`"
    # A failed request goes to the error file, as at OpenAI.
    has_responses = bool(BatchDetails.from_json(result.get("details")).answers)
    has_failed = result["status"] == "failed" and not has_responses
    error = BatchError(code="server_error", message=message) if has_failed else None
    attempt.update(lambda one: one.advance("finalizing", error=error) if one.may_generate else one)


@contextmanager
def _report_progress(attempt: BatchAttempt) -> Iterator[None]:
    """Keeps the record's counts in line with the finished shards during the block."""
    shards = dict[str, Any]()
    is_done = threading.Event()

    def report() -> None:
        keys = [key for key in attempt.store.list(f"runs/{attempt.record.id}/shards") if key.endswith(".json")]
        unread = set(keys) - set(shards)
        for key, text in read_all(attempt.store, unread).items():
            shards[key] = json.loads(text)

        rows = sum(shard["rows"] for shard in shards.values())
        errors = sum(shard["errors"] for shard in shards.values())
        counts = RequestCounts(total=attempt.record.counts.total, completed=rows - errors, failed=errors)
        attempt.update(lambda one: one.replace(counts=counts))

    def follow() -> None:
        while not is_done.wait(PROGRESS_INTERVAL_S):
            with suppress(OSError, LmrayError, ValueError):  # the final counts do not depend on it
                report()

    thread = threading.Thread(target=follow, name="lmray-batch-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()


def _finish(attempt: BatchAttempt, shards: ShardStore, lines: Sequence[RequestLine]) -> None:
    """Writes the files and the usage, then the final status."""
    record = attempt.record
    files = attempt.files
    if record.status == "cancelling":
        status = "cancelled"
    elif record.error:
        status = "failed"
    else:
        status = "completed"

    paths = {role: files.make_spool_path(record.team) for role in ("output", "error")}
    key = record.key_name
    usage = Usage(key, record.usage_model)
    ids = dict[str, str]()
    num_lines = dict.fromkeys(paths, 0)
    num_cached_tokens = 0
    with ExitStack() as stack:
        for path in paths.values():
            stack.callback(path.unlink, missing_ok=True)

        with open(paths["output"], "wb") as output, open(paths["error"], "wb") as errors:
            for row in _collect_rows(shards, lines, status):
                has_failed = row["error"] is not None
                tokens = row.pop("usage", {})
                line = json.dumps(row).encode() + b"\n"  # ASCII, so a client can split at any kind of line break
                if has_failed:
                    errors.write(line)
                    num_lines["error"] += 1
                else:
                    output.write(line)
                    num_lines["output"] += 1
                if row["response"] is not None:
                    usage += Usage(key, record.usage_model, 1, int(has_failed), **tokens)
                    num_cached_tokens += _count_cached_tokens(row["response"]["body"])

        expiry = record.request.output_expires_after
        for role, path in paths.items():
            if not num_lines[role]:
                continue
            file = files.add(
                record.team,
                path,
                id=FileRecord.derive_id(record.id, role),  # the same in every attempt, so none adds a second file
                filename=f"{record.id}_{role}.jsonl",
                purpose="batch_output",
                expires_after_s=expiry.seconds if expiry else None,
            )
            ids[f"{role}_file_id"] = file.id

    if usage.requests:
        close_job_usage(attempt.store, attempt.endpoint, record.id, record.created_at, usage)

    # The status comes last: no attempt works on a batch that is finished.
    counts = RequestCounts(total=len(lines), completed=num_lines["output"], failed=num_lines["error"])
    attempt.update(
        lambda one: one.advance(
            status,
            counts=counts,
            input_tokens=usage.prompt_tokens,
            output_tokens=usage.completion_tokens,
            cached_tokens=num_cached_tokens,
            **ids,
        )
    )


def _count_cached_tokens(body: dict[str, Any]) -> int:
    """The cached prompt tokens of a response, which the Responses API names differently."""
    usage = body.get("usage") or {}
    details = usage.get("prompt_tokens_details") or usage.get("input_tokens_details") or {}
    return details.get("cached_tokens", 0)


def _collect_rows(shards: ShardStore, lines: Sequence[RequestLine], status: str) -> Iterator[OutputRow]:
    """One row for each of `lines`, in their order. Raises CheckpointError if a completed batch lacks a shard."""
    finished = shards.find_finished()
    for index in range(len(shards)):
        if index in finished or status == "completed":
            yield from shards.read_shard(index)
            continue

        message = f"the batch ended as `{status}` before this request was completed"
        for row in shards.rows(index):
            line = lines[row]
            if not line.error:  # an invalid request keeps its own error
                line = line.refuse(f"batch_{status}", message)
            yield make_output_line(line)

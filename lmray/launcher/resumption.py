"""Which jobs may be resumed, and in which order. Decides from records and from Ray's entries; starts nothing."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from lmray.job_kinds import is_endpoint
from lmray.launcher.records import (
    FOLDER,
    HEARTBEAT_S,
    get_record_name,
    list_record_keys,
    mark_lost,
    read_records,
    replace_record,
)
from lmray.launcher.state import JobRecord
from lmray.store.storage.store import Store

SUBMITTED_ID = re.compile(r"(?P<stem>.*-[0-9a-f]{10})(-(?P<number>\d+))?")
"""The id that `lmray submit` gives a job."""
NUMBERED_ID = re.compile(r"(?P<stem>.*)-(?P<number>\d+)")


class ResumeKey(NamedTuple):
    """Names the run or the endpoint that a job works on. A run and an endpoint may have the same name."""

    is_endpoint: bool
    name: str


def get_work(kind: str, name: str) -> ResumeKey:
    """Returns the key that two jobs share if one job continues the work of the other."""
    return ResumeKey(is_endpoint=is_endpoint(kind), name=name)


def find_successor(record: JobRecord, others: Iterable[JobRecord], *, skip_failed: bool = False) -> JobRecord | None:
    """Returns the job that has taken over the work of `record`, or None.

    A successor either resumed the job, or is a new job of the same name that is active or was started after the job had
    ended. A finished job that had only waited behind it in the queue is not a successor. Of an endpoint and the copy
    that ran alongside it, the one that served last is the successor of the other.

    Args:
        record: The job whose successor is wanted.
        others: The records to search.
        skip_failed: Ignore failed successors, but follow the jobs that resumed them.
    """
    name = get_record_name(record)
    work = get_work(record.kind, record.name)
    lineage = {name}
    for other in sorted(others, key=lambda one: one.created_at):
        if get_work(other.kind, other.name) != work or get_record_name(other) == name:
            continue
        if _is_abandoned_copy(record, other):
            return other

        is_started_anew = not other.resumes and (other.created_at > record.updated_at or not other.has_ended)
        if not (is_started_anew or other.resumes in lineage):
            continue
        if _is_abandoned_copy(other, record):
            lineage.add(get_record_name(other))
            continue

        # If the successor broke before it had stored its files, only `record` can still be resumed.
        has_left_nothing = other.state in ("lost", "failed") and not other.has_job_file
        if not (has_left_nothing or (skip_failed and other.state == "failed")):
            return other
        lineage.add(get_record_name(other))
    return None


def _is_abandoned_copy(copy: JobRecord, original: JobRecord) -> bool:
    """Whether `copy` ran alongside the endpoint of `original`, and has ended while that endpoint went on."""
    is_copy = is_endpoint(copy.kind) and copy.resumes == get_record_name(original)
    has_overlapped = copy.created_at < original.updated_at
    return is_copy and has_overlapped and copy.has_ended and _get_latest_end(copy) < _get_latest_end(original)


def _get_latest_end(record: JobRecord) -> float:
    """The time until which the job may have run. A job that did not record its end may have lived until its next
    heartbeat was due. That holds for a stopped job too, because `give_up` records a lost job as stopped."""
    if record.state in ("succeeded", "failed"):
        return record.updated_at
    return record.updated_at + HEARTBEAT_S


def skip_abandoned_copy(store: Store, record: JobRecord) -> JobRecord:
    """Returns `record`, or the endpoint that went on without it. Only that endpoint has the later updates."""
    if not is_endpoint(record.kind) or not record.resumes:
        return record
    originals = read_records(store, [f"{FOLDER}/{record.resumes}.json"])
    return next((original for original in originals if _is_abandoned_copy(record, original)), record)


def was_stopped(record: JobRecord) -> bool:
    """Whether the job was stopped on purpose. An endpoint's job succeeds when `lmray endpoints stop` ends it."""
    return record.state == "stopped" or (is_endpoint(record.kind) and record.state == "succeeded")


def select_lost(records: Sequence[JobRecord]) -> list[JobRecord]:
    """Returns the jobs that `lmray jobs resume --lost` resumes, in order.

    `records` must hold all records of the store.
    """
    orphans = [record for record, successor in _pair_lost(records) if record.has_job_file and successor is None]
    return sorted(orphans, key=_get_queue_position)


def explain_skips(records: Sequence[JobRecord]) -> Iterator[str]:
    """Yields a sentence for each lost submission that `--lost` skips, unless it was already resumed with success."""
    for record, successor in _pair_lost(records):
        if successor is None:
            if not record.has_job_file and not record.resumes:
                yield f"job `{record.id}` is not resumed: it has no job file in the store; submit that again"
        elif successor.state == "failed" and find_successor(record, records, skip_failed=True) is None:
            hint = f"`lmray jobs resume {record.id}` resumes it all the same"
            yield f"job `{record.id}` is not resumed: it was started again, as {successor.id}, which failed; {hint}"
        elif not successor.resumes:
            yield f"job `{record.id}` is not resumed: it was started again, as {successor.id}"


def _pair_lost(records: Sequence[JobRecord]) -> Iterator[tuple[JobRecord, JobRecord | None]]:
    """Yields each lost submission with its successor, or with None if no job has taken over its work."""
    by_name = defaultdict(list)
    for record in records:
        by_name[record.name].append(record)

    for record in records:
        if record.state == "lost" and record.origin == "submission":
            yield record, find_successor(record, by_name[record.name])


def keeps_its_turn(record: JobRecord) -> bool:
    """Whether the job goes ahead of the waiting jobs when it is resumed.

    Only a lost job that had left the queue does, and not a job that failed or was stopped.
    """
    has_left_queue = bool(record.attempts or record.had_turn or record.preempted_by)
    return record.state == "lost" and record.origin == "submission" and has_left_queue


def _get_queue_position(record: JobRecord) -> tuple[bool, bool, bool, float]:
    """Returns a sort key for the order in which lost jobs are submitted again.

    The jobs that had left the queue come first, since they may have overtaken older jobs. Endpoints lead among them, or
    another job could start before the endpoints are submitted. A preempted job follows the jobs that ran in its place.
    """
    had_turn = keeps_its_turn(record)
    was_serving = had_turn and is_endpoint(record.kind)
    return not was_serving, not had_turn, bool(record.preempted_by), record.submitted_at or record.created_at


def explain_refusal(record: JobRecord, *, alongside: bool = False) -> tuple[str, str] | None:
    """Returns a reason and a hint if the job's own record rules out resuming it, and otherwise None.

    With `alongside`, an endpoint may still be running.
    """
    if record.origin == "pipeline":
        pipeline = record.name.rpartition(".")[0]
        return "is a step of a pipeline", f"`lmray jobs resume {pipeline}` resumes the pipeline, and with it the step"
    if record.origin == "managed":
        return "is managed by the fine-tuning API or by KubeRay", "whichever started it submits it again by itself"
    if alongside and not is_endpoint(record.kind):
        hint = f"stop it on its cluster, then run `lmray jobs resume {record.id} --stopped`"
        return f"is a job of the kind `{record.kind}`, and only an endpoint can run on two clusters at once", hint
    if not (record.has_ended or alongside):
        hint = f"`lmray jobs status {record.id}` shows its progress"
        if is_endpoint(record.kind):
            hint += "; on another cluster, `--alongside` starts it a second time"
        return f"is {record.state} on {record.host}", hint
    if record.state == "succeeded" and not was_stopped(record):
        return "has succeeded", "`lmray submit CONFIG --restart` runs it again from scratch"
    if not record.has_job_file:
        return "has no job file in the store", "submit its job file again; it resumes from its last checkpoint"
    return None


def split_id(record: JobRecord) -> tuple[str, int]:
    """Splits the job's id into its stem and its number.

    The job's successor gets the next number, as it would from `lmray submit`. A later `lmray submit` of the same job
    therefore finds the successor running.
    """
    match = SUBMITTED_ID.fullmatch(record.id)
    if match is None and record.resumes:
        match = NUMBERED_ID.fullmatch(record.id)
    if match is None:
        return record.id, 1
    return match["stem"], int(match["number"] or 1)


def give_up(store: Store, record: JobRecord) -> bool:
    """Records a lost job as stopped, so that `--lost` leaves it alone. Returns False if its record has changed."""
    return replace_record(store, record, replace(mark_lost(record), state="stopped", is_interrupted=False))


def give_up_resumed(store: Store, record_name: str) -> None:
    """Records the lost job `record_name` as stopped, because the submission that resumed it was stopped.

    Does nothing if a successor has a record of its own.
    """
    key = f"{FOLDER}/{record_name}.json"
    since = read_records(store, [one for one in list_record_keys(store) if one >= key])
    for record in since:
        if get_record_name(record) == record_name and record.state == "lost" and find_successor(record, since) is None:
            give_up(store, record)


def give_up_endpoint(store: Store, name: str) -> None:
    """Records that the endpoint `name`, which has no driver, is stopped on purpose."""
    for record in read_records(store, list_record_keys(store)):
        is_open = record.state == "lost" or not record.has_ended
        if is_open and get_work(record.kind, record.name) == get_work("serve", name):
            give_up(store, record)

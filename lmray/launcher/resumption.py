"""Which jobs may be resumed, and in which order. Decides from records and from Ray's entries; starts nothing."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from lmray.launcher.records import FOLDER, get_record_name, list_record_keys, mark_lost, read_records, replace_record
from lmray.launcher.state import JobRecord
from lmray.store.storage.store import Store

SUBMITTED_ID = re.compile(r"(?P<stem>.*-[0-9a-f]{10})(-(?P<number>\d+))?")
"""The id that `lmray submit` gives a job."""
NUMBERED_ID = re.compile(r"(?P<stem>.*)-(?P<number>\d+)")


def get_work(kind: str, name: str) -> tuple[bool, str]:
    """What two jobs share if one continues the other: their run, or their endpoint, which may have a run's name."""
    return kind == "serve", name


def find_successor(record: JobRecord, others: Iterable[JobRecord], *, passes_failed: bool = False) -> JobRecord | None:
    """The job that has taken over the work of `record`: one that resumed it, or one of its name that was started after
    it had ended, or is active. A job of its name that waited behind it is none. `passes_failed`: neither is one that
    has failed, though what resumed that may be."""
    name = get_record_name(record)
    work = get_work(record.kind, record.name)
    lineage = {name}
    for other in sorted(others, key=lambda one: one.created_at):
        if get_work(other.kind, other.name) != work or get_record_name(other) == name:
            continue
        is_started_anew = not other.resumes and (other.created_at > record.updated_at or not other.has_ended)
        if not (is_started_anew or other.resumes in lineage):
            continue

        # If it broke before it had stored its files, `record` is all that is left of the job.
        has_left_nothing = other.state in ("lost", "failed") and not other.has_job_file
        if not (has_left_nothing or (passes_failed and other.state == "failed")):
            return other
        lineage.add(get_record_name(other))
    return None


def select_lost(records: Sequence[JobRecord]) -> list[JobRecord]:
    """The jobs that `lmray jobs resume --lost` brings back, in order. `records`: all of a store."""
    orphans = [record for record, successor in _pair_lost(records) if record.has_job_file and successor is None]
    return sorted(orphans, key=_get_queue_position)


def select_displaced(records: Sequence[JobRecord]) -> list[JobRecord]:
    """The lost jobs that only a failed job of their name keeps from `--lost`. `lmray jobs resume ID` resumes them."""
    displaced = []
    for record, successor in _pair_lost(records):
        if successor is None or successor.state != "failed" or successor.resumes or not record.has_job_file:
            continue
        if find_successor(record, records, passes_failed=True) is None:
            displaced.append(record)
    return displaced


def explain_skips(records: Sequence[JobRecord]) -> Iterator[str]:
    """A sentence for each lost submission that `--lost` leaves, except those that were resumed with success."""
    for record, successor in _pair_lost(records):
        if successor is None:
            if not record.has_job_file and not record.resumes:
                yield f"job `{record.id}` is not resumed: it has no job file in the store; submit that again"
        elif successor.state == "failed" and find_successor(record, records, passes_failed=True) is None:
            hint = f"`lmray jobs resume {record.id}` resumes it all the same"
            yield f"job `{record.id}` is not resumed: it was started again, as {successor.id}, which failed; {hint}"
        elif not successor.resumes:
            yield f"job `{record.id}` is not resumed: it was started again, as {successor.id}"


def _pair_lost(records: Sequence[JobRecord]) -> Iterator[tuple[JobRecord, JobRecord | None]]:
    """Each lost submission with its successor."""
    by_name = defaultdict(list)
    for record in records:
        by_name[record.name].append(record)

    for record in records:
        if record.state == "lost" and record.origin == "submission":
            yield record, find_successor(record, by_name[record.name])


def keeps_its_turn(record: JobRecord) -> bool:
    """Whether the job goes ahead of the waiting ones when it is resumed. One that failed or was stopped does not."""
    has_left_queue = bool(record.attempts or record.had_turn or record.preempted_by)
    return record.state == "lost" and record.origin == "submission" and has_left_queue


def _get_queue_position(record: JobRecord) -> tuple[bool, bool, bool, float]:
    """The jobs that had left the queue come first, since they may have passed earlier ones. Their endpoints lead, or
    another job could start before those are submitted. A preempted job follows those that ran in its place."""
    had_turn = keeps_its_turn(record)
    was_serving = had_turn and record.kind == "serve"
    return not was_serving, not had_turn, bool(record.preempted_by), record.submitted_at or record.created_at


def explain_refusal(record: JobRecord) -> tuple[str, str] | None:
    """Why the job cannot be resumed whatever other jobs there are, and a hint; None if it can."""
    if record.origin == "pipeline":
        pipeline = record.name.rpartition(".")[0]
        return "is a step of a pipeline", f"`lmray jobs resume {pipeline}` resumes the pipeline, and with it the step"
    if record.origin == "managed":
        return "is managed by the fine-tuning API or by KubeRay", "whichever started it submits it again by itself"
    if not record.has_ended:
        return f"is {record.state} on {record.host}", f"`lmray jobs status {record.id}` shows its progress"
    if record.state == "succeeded":
        return "has succeeded", "`lmray submit CONFIG --restart` runs it again from scratch"
    if not record.has_job_file:
        return "has no job file in the store", "submit its job file again; it resumes from its last checkpoint"
    return None


def split_id(record: JobRecord) -> tuple[str, int]:
    """The stem and the number of the job's id. Its successor has the next number, as after `lmray submit`, which
    therefore finds it running."""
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
    """Records a lost job as stopped because the submission that resumed it was, unless a record of that says so."""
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

"""The job's state machine, under crashes, duplicate and late messages and cancellations at every point."""

from __future__ import annotations

from functools import reduce

from hypothesis import given, settings
from hypothesis import strategies as st

from lmray.launcher.records import decode_record, encode_record
from lmray.launcher.state import (
    Described,
    Ended,
    Exited,
    Interrupted,
    JobRecord,
    Launched,
    Resumed,
    Returned,
    Saved,
    Started,
    StopRequested,
    Waiting,
    explain,
    transition,
)
from lmray.store.metrics.progress_state import ProgressState

RETRIES, DIED = 2, "ended by SIGKILL"
NEW = JobRecord("job", 0.0, retries=RETRIES)
NUMBERS = st.integers(0, 4)
SUCCESS = {"status": "succeeded", "run": "r"}
EVENTS = st.one_of(
    st.sampled_from(["launch", "crash"]),
    st.sampled_from(["launch", "crash"]).map(str),  # twice as likely, so that restarts run out
    st.builds(Launched, NUMBERS),
    st.builds(Exited, NUMBERS, st.sampled_from(["", DIED])),
    st.sampled_from([Saved(), Resumed(7), Started("n", "f", RETRIES), ProgressState("step", 1, 2, loss=1.0)]),
    st.sampled_from([Waiting("waits"), Waiting(""), Described("train", "n", "me", {}, "s")]),
    st.sampled_from([StopRequested(), Interrupted(), Ended(), Ended(is_lost=True), Returned(SUCCESS), *[Saved()] * 4]),
)


def apply(*events, record=NEW):
    return reduce(lambda one, event: transition(one, event, 1.0), events, record)


@settings(max_examples=300, deadline=None)
@given(st.lists(EVENTS, max_size=30))
def test_a_job_runs_once_at_a_time_ends_once_and_keeps_its_result(events):
    record, was_stopped, has_returned, num_deaths = NEW, False, False, 0
    for event in events:
        count = len(record.attempts)
        event = (
            {"launch": Launched(count), "crash": Exited(count - 1, DIED)}[event] if isinstance(event, str) else event
        )
        before, record = record, transition(record, event, 1.0)
        assert transition(record, event, 2.0) == record, "a duplicate changes nothing"
        assert decode_record(encode_record(record)) == record
        if before.has_ended:
            assert record == before
            continue
        assert record.has_ended == isinstance(event, Ended)
        assert sum(attempt.ended_at is None for attempt in record.attempts) <= (0 if record.has_ended else 1)
        assert record.attempts[: count - before.has_driver] == before.attempts[: count - before.has_driver]
        if len(record.attempts) > count:
            assert not (was_stopped or has_returned) and num_deaths <= RETRIES
            assert count == 0 or before.attempts[-1].cause, "only a driver that died is followed by another"
        was_stopped |= isinstance(event, StopRequested | Interrupted)
        has_returned |= isinstance(event, Returned)
        num_deaths = 0 if isinstance(event, Saved) and before.has_driver else num_deaths
        num_deaths += before.has_driver and not record.has_driver
        if has_returned:
            assert record.outcome == SUCCESS and (record.state == "succeeded" or not record.has_ended)


def test_a_driver_is_restarted_until_the_retries_are_spent():
    record = NEW
    while record.may_launch:
        record = apply(Launched(len(record.attempts)), Exited(len(record.attempts), DIED), record=record)
    assert len(record.attempts) == RETRIES + 1 and apply(Ended(), record=record).state == "failed"


def test_a_driver_with_its_own_limit_is_not_restarted_for_ever():
    """A submitted job that shares a machine has both limits."""
    died = apply(Launched(0), Started("n", "f", 1), Exited(0, DIED), Launched(1), Started("n", "f", 1), Exited(1, DIED))
    assert not died.may_launch


def test_explanations():
    assert explain(apply(Launched(0))) == ""
    waiting = apply(Launched(0), Exited(0, DIED), Launched(1), Waiting("waits for 2 GPUs"))
    assert explain(waiting) == "waits for 2 GPUs; it was restarted after attempt 1 ended by SIGKILL"
    assert apply(StopRequested(), Ended(), record=waiting).state == "stopped"
    assert explain(apply(Returned({"status": "failed", "error": "bad row"}), Ended())) == "failed: bad row"


def test_only_a_stop_that_was_asked_for_ends_as_stopped():
    stopped = Returned({"status": "stopped", "run": ""})
    failed = Returned({"status": "failed", "run": "", "error": "the cluster is gone"})
    endings = [
        ("stopped", StopRequested(), stopped, Ended()),
        ("stopped", StopRequested(), Ended(is_lost=True)),  # Ray killed it while it saved
        ("stopped", StopRequested(), Interrupted(), stopped, Ended()),
        ("lost", Interrupted(), StopRequested(), stopped, Ended()),
        ("lost", Interrupted(), Ended(is_lost=True)),
        ("lost", failed, Interrupted(), Ended()),
        ("succeeded", Interrupted(), Returned(SUCCESS), Ended()),
    ]
    for state, *events in endings:
        assert apply(Launched(0), *events).state == state, events

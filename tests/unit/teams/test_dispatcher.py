"""Records and the queue stay in line, whichever gateway acts and wherever one is killed."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import ClassVar

import pytest

from lmray.errors import RemoteError
from lmray.inference.protocol.failures import HttpError, RequestError
from lmray.scheduling.queue import ResourceRequest
from lmray.store.storage.store import open_store
from lmray.teams.dispatcher import HELD_BACK, MAX_LOST_ATTEMPTS, MAX_WAITING, Dispatcher, QueuedRecord, Repeat
from lmray.teams.queue import Submission
from lmray.teams.records import Records
from tests.unit.teams.queues import FakeQueue


class Chore(QueuedRecord):
    folder: ClassVar[str] = "chores"
    prefix: ClassVar[str] = "chore-"
    label: ClassVar[str] = "chore"
    outcome: str = ""
    cpus: int = 1
    only_delivers: bool = False

    @property
    def is_finished(self) -> bool:
        return bool(self.outcome)

    @property
    def will_run(self) -> bool:
        return super().will_run and not self.only_delivers

    def fail(self, message):
        return self.replace(outcome=message)

    def to_submission(self, store_location, endpoint):
        return Submission(self.submission_id, (), "train", self.id, ResourceRequest(1, 1, self.cpus))


def chore(fingerprint: str = "", team: str = "a") -> Chore:
    id = Chore.make_id()
    return Chore(id=id, team=team, fingerprint=fingerprint or id)


def gateway(queue: FakeQueue | None = None) -> Dispatcher[Chore]:
    return Dispatcher(Records(open_store(), "endpoint", Chore), queue or FakeQueue())


def change(record: Chore, **changes) -> Chore:
    return gateway().records.update(record.team, record.id, lambda one: one.replace(**changes))


def test_concurrent_copies_of_a_request_make_one_record():
    with ThreadPoolExecutor(8) as pool:
        ids = set(pool.map(lambda _: gateway().admit(chore("same")).id, range(16)))
    assert len(ids) == 1 and [record.id for record in gateway().records.iterate("a")] == [*ids]
    assert gateway().admit(chore("same", team="b")).id not in ids


def test_quota_holds_across_gateways_and_frees_with_the_work():
    def admit(_) -> int:
        try:
            return bool(gateway().admit(chore(), max_active=3))
        except HttpError as error:
            assert (error.status, error.headers["x-should-retry"]) == (429, "false")
            return 0

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(admit, range(12))) == 3
    gateway().admit(chore(team="b"), max_active=1)
    change(gateway().list_active("a")[0], outcome="done")
    assert admit(0) == 1


def test_finished_work_is_found_by_a_retry_but_not_by_a_new_request():
    first = change(gateway().admit(chore("same")), outcome="done")
    gateway().reconcile_all()
    assert gateway().admit(chore("same"), repeat=Repeat.from_headers({"x-stainless-retry-count": "1"})).id == first.id
    assert gateway().admit(chore("same"), repeat=Repeat.from_headers({"x-stainless-retry-count": "0"})).id != first.id


def test_idempotency_key_decides_alone():
    one, two = (Repeat.from_headers({"idempotency-key": key}) for key in "12")
    first = gateway().admit(chore("same"), repeat=one)
    assert gateway().admit(chore("same"), repeat=two).id != first.id
    change(first, outcome="done")
    assert gateway().admit(chore("same"), repeat=one).id == first.id
    with pytest.raises(RequestError, match=first.id):
        gateway().admit(chore("other"), repeat=one)


def test_gateway_killed_between_admission_and_record(monkeypatch):
    killed, queue, record = gateway(), FakeQueue(), chore()
    monkeypatch.setattr(killed.records, "add", lambda record: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        killed.admit(record)
    gateway(queue).reconcile_all()
    assert gateway().records.get("a", record.id) == record and [*queue.submissions] == [record.id]


def test_restarted_cluster_gets_unfinished_work_again_in_order():
    records, queue = [gateway().admit(chore()) for _ in range(4)], FakeQueue()
    gateway().reconcile_all()
    change(records[0], outcome="done"), change(records[1], paused=True)
    gateway(queue).reconcile_all()
    assert [*queue.submissions] == [record.id for record in records[2:]]
    assert gateway().records.get("a", records[2].id).num_lost == 0


def test_next_attempt_waits_until_the_stopped_one_has_ended():
    queue, record = FakeQueue(), gateway().admit(chore())
    gateway(queue).reconcile_all()
    change(record, stopping=True)  # paused, and resumed before any gateway looked
    gateway(queue).reconcile_all()
    assert queue.stops == {record.id} and len(queue.submissions) == 1
    queue.states[record.id] = "stopped"
    gateway(queue).reconcile_all()
    assert [*queue.submissions] == [record.id, f"{record.id}-2"]


def test_cancelled_work_is_stopped_and_then_forgotten():
    queue, record = FakeQueue(), gateway().admit(chore())
    gateway(queue).reconcile_all()
    change(record, stopping=True, outcome="cancelled")
    gateway(queue).reconcile_all()
    assert queue.stops == {record.id} and gateway().list_active()
    queue.states[record.id] = "stopped"
    gateway(queue).reconcile_all()
    assert len(queue.submissions) == 1 and gateway().list_active() == []


@pytest.mark.parametrize(
    ("state", "count", "text"), [("ended", MAX_LOST_ATTEMPTS, "jobs logs"), ("stopped", 1, "admin")]
)
def test_work_that_ends_without_an_outcome_fails(state, count, text):
    queue, record = FakeQueue(), gateway().admit(chore())
    for _ in range(MAX_LOST_ATTEMPTS + 2):
        gateway(queue).reconcile_all()
        queue.states = dict.fromkeys(queue.states, state)
    assert len(queue.submissions) == count and text in gateway().records.get("a", record.id).outcome


def test_outage_and_a_corrupt_record_hold_up_nothing_else(monkeypatch):
    corrupt, refused, fine = (gateway().admit(chore()) for _ in range(3))
    open_store().put(f"endpoints/endpoint/teams/team-a/chores/{corrupt.id}.json", b"{")
    queue = FakeQueue()

    def get_state(id):
        if id == refused.id:
            raise RemoteError("cluster", "does not respond")
        return "unknown"

    monkeypatch.setattr(queue, "get_state", get_state)
    with pytest.raises(RemoteError):
        gateway(queue).reconcile_all()
    assert [*queue.submissions] == [fine.id]
    assert [record.id for record in gateway().records.iterate("a")] == [fine.id, refused.id]


class BusyQueue(FakeQueue):
    """Nothing starts until a test says so."""

    def submit(self, submission):
        super().submit(submission)
        self.progress.setdefault(submission.id, "waiting")


def admit(count: int, team: str = "a", **fields) -> list[Chore]:
    return [gateway().admit(chore(team=team).replace(**fields)) for _ in range(count)]


def get_ids(records) -> list[str]:
    return [record.id for record in records]


def test_teams_take_turns_and_only_their_next_few_wait_on_the_cluster():
    queue, many, few = BusyQueue(), admit(6), admit(3, "b")
    for _ in range(2):
        gateway(queue).reconcile_all()
    assert [*queue.submissions] == get_ids(many[:MAX_WAITING] + few[:MAX_WAITING])
    assert gateway().records.get("a", many[-1].id).why == HELD_BACK

    while waiting := [id for id, progress in queue.progress.items() if progress == "waiting"]:
        assert len(waiting) <= 2 * MAX_WAITING
        queue.progress[waiting[0]] = "started"
        gateway(queue).reconcile_all()
    assert [*queue.submissions] == get_ids(many[:2] + few[:2] + many[2:4] + few[2:] + many[4:])
    assert {record.why for record in gateway().list_active()} == {""}


def test_held_back_work_costs_the_cluster_no_request(monkeypatch):
    queue, records, asked = BusyQueue(), admit(8), []
    gateway(queue).reconcile_all()
    monkeypatch.setattr(queue, "get_state", lambda id: asked.append(id) or "active")
    monkeypatch.setattr(queue, "get_progress", lambda id: asked.append(id) or "waiting")
    gateway(queue).reconcile_all()
    assert asked == get_ids(records[:MAX_WAITING]) * 2


def test_held_back_work_is_cancelled_or_paused_without_a_process():
    queue = BusyQueue()
    *submitted, cancelled, paused, delivering = admit(MAX_WAITING + 3)
    gateway(queue).reconcile_all()
    change(cancelled, stopping=True, outcome="cancelled")
    change(paused, stopping=True, paused=True)
    change(delivering, stopping=True, only_delivers=True)  # like a cancelled batch, which still writes its files
    gateway(queue).reconcile_all()
    assert [*queue.submissions] == [*get_ids(submitted), f"{delivering.id}-2"]
    assert cancelled.id not in get_ids(gateway().list_active())

    change(paused, paused=False)
    queue.progress[submitted[0].id] = "started"
    gateway(queue).reconcile_all()
    assert f"{paused.id}-2" in queue.submissions


def test_work_that_cannot_fit_holds_back_only_work_of_its_size():
    queue, large, small = BusyQueue(), admit(MAX_WAITING + 2, cpus=8), admit(MAX_WAITING + 1)
    gateway(queue).reconcile_all()
    queue.progress = dict.fromkeys(queue.progress, "skipped")
    gateway(queue).reconcile_all()
    assert [*queue.submissions] == get_ids(large[:MAX_WAITING] + small[:MAX_WAITING])

    queue.progress = dict.fromkeys(queue.progress, "started")  # the endpoint was stopped
    gateway(queue).reconcile_all()
    assert [*queue.submissions][-2:] == get_ids(large[MAX_WAITING:])

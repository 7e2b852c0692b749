"""What a poll of each view of the console costs on a bucket: it must not grow with the store."""

from __future__ import annotations

import json
import threading
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from itertools import islice
from queue import SimpleQueue
from types import SimpleNamespace

import obstore
import pytest
from obstore.store import MemoryStore

from lmray.launcher.records import encode_record
from lmray.launcher.state import JobRecord
from lmray.store.audit.log import HEAD, AuditLog, Entry, format_time, to_key
from lmray.store.audit.recent import RecentEntries
from lmray.store.storage import bucket_store, listings
from lmray.store.storage.listings import NewestKeys
from lmray.store.storage.store import open_store
from lmray.sweep import overview
from lmray.teams import service
from lmray.teams.console import job_rows
from lmray.teams.console.routes import API
from lmray.teams.files import FileRecord
from lmray.teams.fine_tuned import FineTunedModel
from lmray.teams.records import Records
from lmray.teams.service import Teams
from tests.unit.teams.console.views import connect_views

SWEEP = {
    "kind": "sweep",
    "name": "search",
    "job": {
        "name": "search",
        "model": {"source": "org/model"},
        "data": {"train": [{"source": "/data/train.jsonl"}], "eval": {"split": 0.25}},
        "method": "sft",
        "adapter": "lora",
        "sharding": "single",
        "train": {"max_steps": 4},
    },
    "space": {"adapter.r": {"choice": [1, 2, 4, 8]}},
    "objectives": {"eval.loss": "min"},
    "scheduler": "none",
    "search": {"num_trials": 4},
}
VIEWS = {
    "Runs": "/runs?limit=50",
    "Runs, searched and sorted": "/runs?limit=50&search=ann&sort=eval.loss",
    "a run": "/runs/run-1",
    "ten curves": "/curves?" + "&".join(f"run=run-{number}" for number in range(10)),
    "a sweep": "/sweeps/search",
    "Model registry": "/registry",
    "Cluster": "/cluster",
    "usage and audit log": "/history",
}
LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)


class Buckets:
    """Buckets in memory, behind the real `BucketStore`. Counts their requests, and the keys that they list."""

    def __init__(self, monkeypatch):
        self._clients: dict[str, MemoryStore] = {}
        self._lock = threading.Lock()
        self.counts = Counter()
        self.now = 0.0
        monkeypatch.setattr(bucket_store, "from_url", lambda url, **_: self._clients.setdefault(url, MemoryStore()))
        monkeypatch.setattr(listings, "time", SimpleNamespace(monotonic=lambda: self.now))
        self._real = SimpleNamespace(list=obstore.list, scan=obstore.list_with_delimiter)
        monkeypatch.setattr(obstore, "list", self._list)
        monkeypatch.setattr(obstore, "list_with_delimiter", self._scan)
        for name in ("get", "head"):
            monkeypatch.setattr(obstore, name, self._count_calls(getattr(obstore, name)))

    def measure(self, action: Callable[[], object]) -> tuple[int, int]:
        self.counts.clear()
        action()
        return self.counts["requests"], self.counts["keys"]

    def _count(self, num_keys: int) -> None:
        with self._lock:
            self.counts.update(requests=1 + num_keys // 1001, keys=num_keys)

    def _count_calls(self, function):
        return lambda *arguments, **options: self._count(0) or function(*arguments, **options)

    def _list(self, *arguments, **options):
        pages = list(self._real.list(*arguments, **options))
        self._count(sum(map(len, pages)))
        return pages

    def _scan(self, *arguments):
        listed = self._real.scan(*arguments)
        self._count(len(listed["objects"]) + len(listed["common_prefixes"]))
        return listed


@pytest.fixture
def buckets(monkeypatch) -> Buckets:
    return Buckets(monkeypatch)


def put_json(store, key: str, value) -> None:
    store.put(key, json.dumps(value).encode())


def put_trial(store, id: str, losses: list[float] | None) -> None:
    """A trial with a checkpoint and weights; finished if it has `losses`."""
    prefix = f"runs/search/trials/{id}"
    put_json(store, f"{prefix}/trial.json", {"values": {"adapter.r": 2 ** int(id)}})
    store.put(f"{prefix}/events.jsonl", b'{"step": 1, "time": 0, "train.loss": 2.0}\n')
    store.put(f"{prefix}/checkpoint-00000001/weights", b"1")
    store.put(f"{prefix}/adapter/weights", b"1")
    if losses is not None:
        put_json(store, f"{prefix}/losses.json", {"losses": [[loss, 1] for loss in losses]})
        put_json(store, f"{prefix}/result.json", {"metrics": {"eval.loss": sum(losses) / len(losses)}})


def fill_store(size: int):
    """A bucket with `size` runs, job records, files of a team and old audit entries, and one sweep."""
    store = open_store(f"s3://size-{size}")
    model = FineTunedModel("base", "ann", "tickets", "console")
    model.save(store)
    for number in range(size):
        name = f"run-{number}"
        result = {"status": "succeeded", "metrics": {"eval.loss": number}, "artifact": f"{model.artifact}@0"}
        store.put(f"runs/{name}/job.yaml", b"kind: train")
        store.put(f"runs/{name}/events.jsonl", b'{"step": 1, "train.loss": 2.0}\n')
        store.put(f"runs/{name}/checkpoint-00000001/weights", b"1")
        put_json(store, f"runs/{name}/result.json", result)

        started = LONG_AGO + timedelta(minutes=number)
        record = JobRecord(f"{name}-0123456789", started.timestamp(), kind="train", name=name, state="succeeded")
        store.put(f"jobs/{started:%Y%m%dT%H%M%S%f}-{record.id}.json", encode_record(record))
        entry = Entry("run.remove", name, "user:a", time=format_time(started), sequence=number + 1)
        store.put(to_key(entry.sequence), entry.encode())
        file = FileRecord(id=f"file-{number:028x}", team="ann", filename="a", purpose="batch", bytes=1, suffix=".jsonl")
        store.put(f"endpoints/console/teams/team-ann/files/{file.id}.json", file.model_dump_json().encode())
    put_json(store, HEAD, {"sequence": size, "digest": "0" * 64})

    put_json(store, "runs/search/job.yaml", SWEEP)
    put_trial(store, "000", [1.0, 2.0, 3.0])
    put_trial(store, "001", None)
    return store


def measure_polls(buckets: Buckets, size: int) -> dict[str, tuple[int, int]]:
    """The requests and the listed keys of one poll of each view, after the first."""
    store = fill_store(size)
    client = connect_views(store)
    files = Records(store, "console", FileRecord)
    polls = {view: lambda path=path: client.get(API + path).raise_for_status() for view, path in VIEWS.items()}
    polls["a team's latest 100"] = lambda: list(islice(files.iterate("ann"), 100))

    costs = {}
    for view, poll in polls.items():
        first = buckets.measure(poll)
        while view == "Cluster" and poll().json()["num_unread"]:
            continue
        costs[view] = buckets.measure(poll)
        print(f"{size:>6} {view:<28} first: {first}, later: {costs[view]}")
    return costs


def test_a_poll_costs_no_more_in_a_larger_store(buckets, monkeypatch):
    monkeypatch.setattr(listings, "PAGE_KEYS", 100)
    monkeypatch.setattr(listings, "NUM_NEWEST", 110)
    monkeypatch.setattr(job_rows, "NUM_CAUGHT_UP", 120)
    small = measure_polls(buckets, 130)
    large = measure_polls(buckets, 260)
    for view, (num_requests, num_keys) in small.items():  # it varies with the runs whose turn it is
        assert large[view][0] <= num_requests + 2 and large[view][1] <= num_keys + 2, view


@pytest.mark.slow
def test_a_poll_is_cheap_with_10_000_jobs_and_runs(buckets):
    costs = measure_polls(buckets, 10_000)
    assert {view: cost for view, cost in costs.items() if cost[0] > 110 or cost[1] > 600} == {}


def test_a_new_run_in_a_large_store_shows_after_its_interval(buckets, monkeypatch):
    monkeypatch.setattr(listings, "PAGE_KEYS", 2)
    store = fill_store(4)
    client = connect_views(store)
    assert client.get(f"{API}/runs?search=ann").json()["data"][0]["label"] == "ann / tickets"

    store.put("runs/fresh/job.yaml", b"kind: train")
    assert client.get(f"{API}/runs/fresh").json()["state"] == "unfinished"
    assert client.get(f"{API}/runs?search=fresh").json()["total"] == 0
    buckets.now += 2 * listings.PAGE_INTERVAL_S
    assert client.get(f"{API}/runs?search=fresh").json()["total"] == 1


def test_newest_keys_are_complete_after_any_change(buckets, monkeypatch):
    monkeypatch.setattr(listings, "NUM_NEWEST", 2)
    store = open_store("s3://keys")
    newest = NewestKeys(store)
    for added, removed in (("bdfh", ""), ("ai", ""), ("g", "d"), ("", "fghi"), ("xyz", "")):
        for name in added:
            store.put(f"log/{name}", b"")
        store.remove(*(f"log/{name}" for name in removed))
        assert list(newest.iterate("log")) == store.list("log")[::-1]


def test_a_sweep_in_a_bucket_is_compared_again_only_when_a_trial_ends(buckets, monkeypatch):
    store = fill_store(0)
    comparisons = []
    compare = overview.compare_trials

    def count_comparisons(*arguments, **options):
        comparisons.append(1)
        return compare(*arguments, **options)

    monkeypatch.setattr(overview, "compare_trials", count_comparisons)
    follower = overview.SweepFollower(store, "search")
    assert [trial["state"] for trial in follower.describe()["trials"]] == ["finished", "unfinished"]

    store.put("runs/search/trials/001/events.jsonl", b'{"step": 3, "time": 0, "train.loss": 1.0}\n')
    trials = follower.describe()["trials"]
    assert (trials[0]["interval"], trials[1]["step"], len(comparisons)) == ((0.0, 0.0), 3, 1)

    put_trial(store, "001", [0.5, 1.4, 2.6])
    described = follower.describe()
    assert (described["winner"], len(comparisons)) == ("001", 2) and described["trials"][1]["interval"][0] > 0


def test_recent_audit_entries_are_read_once_and_old_ones_never(buckets):
    store = fill_store(100)
    recent = RecentEntries(store, period_s=3600, num_entries=3)
    assert buckets.measure(recent.read)[0] < 40
    assert [entry.target for entry in recent.read()] == ["run-99", "run-98", "run-97"]

    for number in range(5):
        AuditLog(store).append(Entry("key.create", f"new-{number}"))
    assert buckets.measure(recent.read) == (6, 5)
    expected = [f"new-{number}" for number in (4, 3, 2, 1, 0)]
    assert [entry.target for entry in recent.read()] == expected

    store.remove(HEAD)
    assert [entry.target for entry in RecentEntries(store, period_s=3600, num_entries=3).read()] == expected


def test_stale_files_go_on_a_thread_that_submits_nothing(buckets, monkeypatch):
    monkeypatch.setattr(service, "FIRST_CLEAN_UP_S", 0.0)
    teams = Teams(fill_store(3), "console", queue=None)
    assert buckets.measure(teams.poll) == (0, 0)

    cleaned = SimpleQueue()
    monkeypatch.setattr(teams.files, "remove_stale", lambda team, **_: cleaned.put((team, threading.current_thread())))
    teams.start()
    team, thread = cleaned.get(timeout=60)
    teams.close()
    assert (team, thread.name) == ("ann", "lmray-clean-up")

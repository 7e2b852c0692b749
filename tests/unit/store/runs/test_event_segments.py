"""An event log in a bucket: what is transferred grows linearly, and every reader sees the whole log."""

from __future__ import annotations

import json
import random
from contextlib import suppress

import pytest
from obstore.store import MemoryStore

from lmray.store.run_folder import RunFolder
from lmray.store.runs import event_segments
from lmray.store.runs.event_segments import read_event_log
from lmray.store.runs.index import RunIndex
from lmray.store.runs.listing import list_runs
from lmray.store.runs.mirror import RunMirror
from lmray.store.storage.bucket_store import BucketStore
from lmray.store.storage.retry import StoreUnavailableError

RUN = "runs/one"


class CountingStore(BucketStore):
    """One machine's connection to a bucket in memory."""

    def __init__(self, objects: MemoryStore, root):
        super().__init__("s3://memory", retry=None)
        self.root = root
        self._objects = objects
        self.num_bytes = 0
        self.interrupt = lambda: None
        """Called before and after each write, and after each read."""

    def _connect(self, *arguments, **options):
        return self._objects

    def get(self, key):
        content = super().get(key)
        self.num_bytes += len(content or b"")
        self.interrupt()
        return content

    def put(self, key, content):
        self.interrupt()
        super().put(key, content)
        self.num_bytes += len(content)
        self.interrupt()

    def remove(self, *keys):
        self.interrupt()
        super().remove(*keys)


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.setattr(event_segments, "BLOCK_BYTES", (64, 256, 1024))
    objects = MemoryStore()
    return lambda name, run=RUN: RunMirror(CountingStore(objects, tmp_path / name), run)


def format_steps(steps, loss: float = 0.5) -> bytes:
    return "".join(json.dumps({"step": step, "train.loss": loss}) + "\n" for step in steps).encode()


def train(mirror: RunMirror, steps, loss: float = 0.5) -> None:
    mirror.folder.mkdir(parents=True, exist_ok=True)
    for step in steps:
        with open(mirror.folder / RunFolder.EVENTS, "ab") as file:
            file.write(format_steps([step], loss))
        mirror.push(background=True)


def read_local(mirror: RunMirror) -> bytes:
    return (mirror.folder / RunFolder.EVENTS).read_bytes()


def test_transfers_grow_linearly_and_objects_stay_few(machine):
    worker = machine("worker")
    head = machine("head")
    for step in range(120):
        train(worker, [step])
        head.pull()
        assert read_local(head) == format_steps(range(step + 1))
        assert max(worker.store.num_bytes, head.store.num_bytes) <= 4 * len(read_local(head))
        assert len(worker.store.list(RUN)) <= 10


def test_listings_and_curves_follow_and_a_finished_run_has_one_object(machine):
    worker = machine("worker")
    index = RunIndex(worker.store)
    for steps in (range(1, 12), [12]):
        train(worker, steps)
        assert len(worker.store.list(RUN)) > 1
        assert list_runs(worker.store)[0].step == index.read_run("one").step == steps[-1]
        assert len(index.read_curves("one")["train.loss"]) == steps[-1]

    (worker.folder / "result.json").write_text("{}")
    worker.push()
    assert worker.store.list(RUN) == [f"{RUN}/{RunFolder.EVENTS}", f"{RUN}/result.json"]
    assert worker.store.get(f"{RUN}/{RunFolder.EVENTS}") == format_steps(range(1, 13))


def test_the_log_of_an_earlier_release_is_continued(machine):
    worker = machine("worker")
    worker.store.put(f"{RUN}/{RunFolder.EVENTS}", format_steps(range(50)))
    worker.pull(attempt="2")
    train(worker, range(50, 55))
    assert read_event_log(worker.store, RUN) == format_steps(range(55))


def test_resumes_and_failed_requests_never_mix_or_lose_events(machine):
    rng = random.Random(0)

    def fail_sometimes():
        if rng.random() < 0.1:
            raise StoreUnavailableError("down")

    head = machine("head")
    expected = b""
    for attempt in range(20):
        worker = machine(f"node-{rng.randrange(2)}")
        worker.pull(attempt=str(attempt))
        assert not expected or read_local(worker) == expected
        kept = expected.splitlines(keepends=True)[: -rng.randrange(1, 6)]
        (worker.folder / RunFolder.EVENTS).write_bytes(b"".join(kept))

        worker.store.interrupt = fail_sometimes
        for step in range(rng.randrange(12)):
            with suppress(StoreUnavailableError):
                train(worker, [step], loss=attempt)
        worker.store.interrupt = lambda: None
        worker.push()
        head.pull()
        expected = read_local(worker)
        assert read_local(head) == read_event_log(head.store, RUN) == expected


def test_a_merge_during_a_read_shortens_nothing(machine):
    worker = machine("worker")
    head = machine("head")
    train(worker, range(6))
    further = iter(range(6, 12))
    head.store.interrupt = lambda: train(worker, further)
    head.pull()
    assert read_local(head) == format_steps(range(12))


def test_a_chain_that_another_writer_broke_is_rewritten(machine):
    worker = machine("worker")
    train(worker, range(12))
    worker.store.put(f"{RUN}/{RunFolder.EVENTS}", format_steps(range(3), loss=9))
    train(worker, [12])
    assert read_event_log(worker.store, RUN) == format_steps(range(13))


def test_a_run_within_another_keeps_its_log(machine):
    site = machine("node", f"{RUN}/sites/a")
    federation = machine("node")
    train(site, range(12))
    federation.push()
    assert federation.store.num_bytes == 0
    federation.pull(attempt="2")
    assert read_local(site) == format_steps(range(12))

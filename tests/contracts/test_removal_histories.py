"""No history of a store loses what something refers to, although any listing or read may fail.

The machine keeps its own account of what is needed, and removes through the commands only. A training is the files
that one leaves, so no model is loaded.
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from lmray.cli import artifacts, gc, runs
from lmray.errors import LmrayError
from lmray.launcher.job_files import restore_job_files, save_job_files
from lmray.launcher.records import encode_record, get_record_key
from lmray.launcher.removal.runs import check_archivable
from lmray.launcher.state import JobFiles, JobRecord
from lmray.store.artifacts.artifact import Artifact, Artifacts, record_key
from lmray.store.artifacts.gc_guard import KEY as LOCK_KEY
from lmray.store.artifacts.leases import LeaseHolder
from lmray.store.runs.archive import archive_runs
from lmray.store.runs.storage import make_run_storage
from lmray.store.storage.bucket_store import BucketStore
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.listings import FolderEntries
from lmray.store.storage.store import open_store
from tests.support.job_records import save

FOREIGN = ("objects/chairs/1.png", "objects/a.txt", "artifacts/a/notes.md", "job-inputs/a.csv", "job-files/a/b.txt")
NAMES = st.sampled_from("ab")
PICKS = st.integers(0, 7)
PLACES = ("artifacts", "artifacts/a", "artifacts/b", "runs", "jobs", "job-files", "served", "objects", "")


@dataclass(frozen=True)
class Fault:
    """Every listing or read below `place` fails, or reads half of its file, after the first `num_spared`."""

    kind: str
    place: str
    num_spared: int


FAULTS = st.none() | st.builds(
    Fault, st.sampled_from(("listing", "read", "truncation")), st.sampled_from(PLACES), st.sampled_from((0, 1, 3, 8))
)


class StoreHistory(RuleBasedStateMachine):
    def __init__(self, location: str, scratch: Path):
        super().__init__()
        self.scratch = scratch
        self.store = open_store(location)
        self.registry = Artifacts(self.store)
        self.lease = LeaseHolder(self.store, "chat", "gateway")
        self.count = 0
        self.foreign = set(FOREIGN)
        self.versions: dict[str, Artifact] = {}
        self.runs: dict[str, str] = {}
        """Run -> the version that it registered."""
        self.base_runs: dict[str, str] = {}
        self.makers: dict[str, JobRecord] = {}
        self.production: dict[str, list[str]] = {}
        """Name -> the rollback target, if there is one, and the version in production."""
        self.jobs: list[tuple[JobRecord, str]] = []
        """Open jobs, each with the version or the run that it reads."""

    @initialize()
    def fill(self):
        for key in FOREIGN:
            self.store.put(key, b"the user's own")
        self.register("a", None)
        self.train_on_top("b", 0, on_run=False)

    @contextmanager
    def failing(self, fault: Fault | None) -> Iterator[None]:
        """Within the block, a refusal and the fault's own error are allowed."""
        calls = []

        def strikes(key: str) -> bool:
            assert fault is not None
            if not key.startswith(fault.place) or key == LOCK_KEY:  # a lock that is left behind costs two minutes
                return False
            calls.append(key)
            return len(calls) > fault.num_spared

        def wrap(method):
            def call(store, key, **options):
                result = method(store, key, **options)
                if not strikes(key):
                    return result
                if fault.kind != "truncation":
                    raise PermissionError(errno.EACCES, "Permission denied", key)
                is_record = result and key.endswith((".json", ".yaml")) and "/." not in key
                return result[: len(result) // 2] if is_record else result

            return call

        with pytest.MonkeyPatch.context() as patch, suppress(LmrayError, PermissionError):
            if fault is not None:
                methods = [(type(self.store), "get")]
                if fault.kind == "listing":
                    methods = [(FileStore, "_read_folder"), (BucketStore, "_list_objects"), (BucketStore, "scan")]
                for owner, name in methods:
                    patch.setattr(owner, name, wrap(getattr(owner, name)))
            yield

    def add_version(self, name: str, source: str, **facts) -> Artifact:
        self.count += 1
        folder = Path(tempfile.mkdtemp(dir=self.scratch))
        (folder / "adapter_config.json").write_text("{}")
        (folder / "adapter_model.safetensors").write_text(str(self.count))
        version = self.registry.register(name, folder, base={"source": source}, **facts)
        self.versions[version.ref] = version
        return version

    def add_job(self, source: str, **fields) -> JobRecord:
        self.count += 1
        job = save(self.store, f"job-{self.count}", self.count, **fields)
        text = json.dumps({"kind": job.kind, "model": {"source": source}})
        save_job_files(self.store, job, JobFiles(text, {"rows.csv": job.id.encode()}))
        return job

    def pick_version(self, pick: int) -> Artifact:
        if not self.versions:
            self.register("a", None)
        return list(self.versions.values())[pick % len(self.versions)]

    def pick_model(self, pick: int, on_run: bool) -> tuple[str, str]:
        """A run or a version, and the `model.source` that names it."""
        if on_run and self.runs:
            run = list(self.runs)[pick % len(self.runs)]
            return run, str(self.store.root / "runs" / run / "model")
        ref = self.pick_version(pick).ref
        return ref, f"artifact:{ref}"

    @rule(name=NAMES, fault=FAULTS)
    def register(self, name, fault):
        with self.failing(fault):
            self.add_version(name, "tiny")

    @rule(name=NAMES, pick=PICKS, on_run=st.booleans())
    def train_on_top(self, name, pick, on_run):
        model, source = self.pick_model(pick, on_run)
        parents = () if model in self.runs else (model,)
        run_key = hashlib.sha256(str(self.count).encode()).hexdigest()
        version = self.add_version(name, source, parents=parents, run_key=run_key)
        if not parents:
            self.base_runs[version.ref] = model

        result = {"status": "succeeded", "artifact": version.ref}
        job = self.add_job(source, outcome=result)
        self.store.put(f"runs/{job.name}/model/config.json", b"{}")
        self.store.put(f"runs/{job.name}/result.json", json.dumps(result).encode())
        self.runs[job.name] = version.ref
        self.makers[version.ref] = job

    @rule(pick=PICKS, fault=FAULTS)
    def promote(self, pick, fault):
        version = self.pick_version(pick)
        with self.failing(fault):
            self.registry.promote(version.ref, "production")
        self.note_production(version.name)

    @rule(name=NAMES, fault=FAULTS)
    def roll_back(self, name, fault):
        with self.failing(fault):
            self.registry.rollback(name, "production")
        self.note_production(name)

    def note_production(self, name: str) -> None:
        if version := self.registry.stages(name).get("production"):
            before = self.production.get(name, [])[-1:]
            if before != [f"{name}@{version[:12]}"]:
                self.production[name] = [*before, f"{name}@{version[:12]}"]

    @rule(pick=PICKS)
    def serve(self, pick):
        self.lease.hold([self.pick_version(pick).ref])

    @rule(pick=PICKS, on_run=st.booleans(), origin=st.sampled_from(("submission", "local")))
    def queue(self, pick, on_run, origin):
        model, source = self.pick_model(pick, on_run)
        self.jobs.append((self.add_job(source, state="waiting", origin=origin), model))

    @rule(pick=PICKS, is_lost=st.booleans())
    def lose_or_stop_job(self, pick, is_lost):
        if not self.jobs:
            return
        job, model = self.jobs.pop(pick % len(self.jobs))
        job = replace(job, updated_at=job.created_at, state="running" if is_lost else "stopped")
        self.store.put(get_record_key(job), encode_record(job))
        if is_lost:
            self.jobs.append((job, model))

    @rule(pick=PICKS, by=st.sampled_from(("version", "name", "nothing")), fault=FAULTS)
    def remove_artifact(self, pick, by, fault):
        version = self.pick_version(pick)
        for path in self.store.root.glob("objects/**/*"):  # only old files count as orphans
            os.utime(path, (0, 0))

        arguments = {"version": [version.ref], "name": [version.name], "nothing": []}[by]
        with self.failing(fault):
            artifacts.remove(arguments, yes=True, store=self.store.location)

        stored = self.store.list("artifacts")
        gone = [one for one in self.versions.values() if record_key(one.name, one.id) not in stored]
        for one in gone:
            assert one.ref in arguments or one.name in arguments
            del self.versions[one.ref]
            if by == "version" and self.production.get(one.name, [])[:-1] == [one.ref]:
                del self.production[one.name][0]  # a rollback target goes if it is named

        if by == "version" and fault is None and version.ref not in self.list_needed():
            assert gone == [version], "what nobody needs can be removed"
        self.verify()

    @rule(pick=PICKS, fault=FAULTS)
    def restart(self, pick, fault):
        if not self.runs:
            return
        run, _ = self.pick_model(pick, on_run=True)
        is_needed = run in {*(model for _, model in self.jobs), *map(self.find_base_run, self.list_deployed())}

        is_allowed = False
        with self.failing(fault):
            check_archivable(self.store, run)
            is_allowed = True
        if not is_allowed:
            assert fault is not None or is_needed, "what nobody reads can be restarted"
            return

        assert not is_needed, "a job or a deployed adapter loses its model"
        with archive_runs([make_run_storage(open_store(self.store.location, retry=None), f"runs/{run}")]) as moved:
            (archive,) = (folder.name for folder in moved.values())
        self.runs[archive] = self.runs.pop(run)
        self.foreign = {key.replace(f"runs/{run}/", f"runs/{archive}/") for key in self.foreign}

        # An adapter keeps the archive of its base, but not an archive of that archive.
        for ref in [ref for ref, base in self.base_runs.items() if base == run]:
            del self.base_runs[ref]
            if self.find_base_run(ref) == run:
                self.base_runs[ref] = archive
        self.verify()

    def find_base_run(self, ref: str) -> str | None:
        """The run in which a version, or the one that it was trained on, looks for its base model."""
        version = self.versions.get(ref)
        if version is None:
            return None
        if version.parents:
            return self.find_base_run(version.parents[0])
        return Path(version.base["source"]).parent.name

    @rule(pick=PICKS, fault=FAULTS, has_notes=st.booleans())
    def remove_run(self, pick, fault, has_notes):
        if not self.runs:
            return
        run, _ = self.pick_model(pick, on_run=True)
        if has_notes:
            self.store.put(f"runs/{run}/model/notes.md", b"the user's own")
            self.foreign.add(f"runs/{run}/model/notes.md")
        with self.failing(fault):
            runs.remove([run], yes=True, store=self.store.location, force=True)

        if set(self.store.list(f"runs/{run}")) - self.foreign:
            assert fault is not None or run in self.list_needed(), "what nobody needs can be removed"
        else:
            del self.runs[run]
        self.verify()

    @rule(fault=FAULTS)
    def collect(self, fault):
        with self.failing(fault):
            gc.gc(yes=True, store=self.store.location, before=time.time() + 60)

        # The data of the others may be gone, and a later promotion does not bring it back.
        self.makers = {ref: job for ref, job in self.makers.items() if ref in self.list_deployed()}
        self.verify()

    def list_deployed(self) -> set[str]:
        return {*self.lease.versions, *(ref for refs in self.production.values() for ref in refs)}

    def list_needed(self) -> set[str]:
        needed = {*self.list_deployed(), *self.runs.values(), *(model for _, model in self.jobs)}
        needed.update(parent for version in self.versions.values() for parent in version.parents)
        return needed | {run for ref, run in self.base_runs.items() if ref in self.versions}

    def verify(self) -> None:
        assert self.list_needed() <= {*self.versions, *self.runs}, "something that is referred to is gone"
        for version in self.versions.values():
            self.registry.verify(version)

        keys = set(self.store.list(""))
        for job in (*self.makers.values(), *(job for job, _ in self.jobs)):
            assert get_record_key(job) in keys, "the record of a needed job is gone"
            restore_job_files(self.store, job, Path(tempfile.mkdtemp(dir=self.scratch)))
        assert keys >= {f"runs/{run}/model/config.json" for run in self.runs}
        assert keys >= self.foreign, "a user's file is gone"


@pytest.fixture
def check_histories(tmp_path, monkeypatch):
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))

    # Only old files count as orphans, and the time of a bucket's object cannot be set.
    scan = BucketStore.scan

    def scan_as_old(store: BucketStore, prefix: str) -> FolderEntries:
        entries = scan(store, prefix)
        return FolderEntries({name: (0, *stamp[1:]) for name, stamp in entries.stamps.items()}, entries.folders)

    monkeypatch.setattr(BucketStore, "scan", scan_as_old)

    def check(make_location: Callable[[], str], num_examples: int) -> None:
        # Shrinking a failure would take minutes, and its steps are printed in any case.
        limits = settings(max_examples=num_examples, stateful_step_count=25, phases=[Phase.generate])
        run_state_machine_as_test(lambda: StoreHistory(make_location(), tmp_path), settings=limits)

    return check


@pytest.mark.parametrize("num_examples", [5, pytest.param(300, marks=pytest.mark.slow)])
def test_folder_keeps_what_is_referred_to(num_examples, check_histories, tmp_path):
    check_histories(lambda: tempfile.mkdtemp(dir=tmp_path), num_examples)


@pytest.mark.parametrize("num_examples", [2, pytest.param(30, marks=pytest.mark.slow)])
def test_bucket_keeps_what_is_referred_to(num_examples, check_histories, bucket, bucket_server):
    check_histories(bucket_server.new_bucket, num_examples)

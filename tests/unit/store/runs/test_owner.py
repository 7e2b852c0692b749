from __future__ import annotations

from types import SimpleNamespace

import pytest

from lmray.errors import CapacityError, ConfigError, RunConflictError
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.runs.listing import list_runs
from lmray.store.runs.owner import name_owner_in_refusals, read_owners, write_owner_if_new
from lmray.store.storage.files import write_lock
from lmray.store.storage.store import open_store
from tests.support.owners import add_run
from tests.unit.teams.console.test_view_costs import buckets  # noqa: F401


def test_a_resumed_run_keeps_its_owner(monkeypatch):
    monkeypatch.setenv("LMRAY_ACTOR", "bob")
    store = open_store()
    add_run(store, "hers", "ann")
    add_run(store, "old", None)
    (store.root / "runs" / "new").mkdir()

    for name in ("hers", "old", "new"):
        write_owner_if_new(store.root / "runs" / name)

    assert read_owners(store, ["hers", "old", "new"]) == {"hers": "ann", "old": None, "new": "bob"}


def test_only_a_collision_names_the_owner():
    store = open_store()
    add_run(store, "faq", "user:annette")
    job = SimpleNamespace(name="faq", storage=None)
    for cls in (RunConflictError, ConfigError):
        with pytest.raises(cls) as refusal, name_owner_in_refusals(job):
            raise cls("run `faq`", "is refused", hint=RESTART_HINT)
        assert ("annette" in str(refusal.value)) == (cls is RunConflictError)

    folder = store.root / "runs" / "faq"
    with (
        write_lock(folder),
        pytest.raises(CapacityError, match="annette"),
        name_owner_in_refusals(job),
        write_lock(folder),
    ):
        pass


def test_a_list_reads_three_files_of_a_finished_run(buckets):  # noqa: F811
    store = open_store("s3://many")
    for number in range(100):
        add_run(store, f"run-{number}", "ann")
    store.put("runs/run-0/owner.json", b"[")
    runs = []

    num_requests, _ = buckets.measure(lambda: runs.extend(list_runs(store)))

    assert num_requests <= 3 * 100 + 2
    assert [run.owner for run in runs].count("ann") == 99

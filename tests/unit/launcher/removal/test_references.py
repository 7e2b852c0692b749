"""The ways in which something is referred to, what stops a removal, and what a removal costs in a bucket."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections import Counter
from pathlib import Path

import pytest

from lmray.api.runner.gc import GarbageCollection
from lmray.errors import ArtifactError
from lmray.launcher.job_files import save_job_files
from lmray.launcher.removal.artifacts import plan_removal, remove
from lmray.launcher.removal.reader import StoreReader
from lmray.launcher.removal.runs import check_runs_unneeded
from lmray.launcher.state import JobFiles
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.runs.checkpoints import find_latest_valid
from lmray.store.runs.storage import make_run_storage
from lmray.store.storage.files import folder_digests, remove_abandoned, write_json, write_manifest
from lmray.store.storage.store import open_store
from tests.support.job_records import save


@pytest.fixture
def registry(tmp_path, monkeypatch) -> Artifacts:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    return Artifacts(open_store(str(tmp_path / "the store")))


def register(registry: Artifacts, name: str, source: object = "tiny", **facts) -> Artifact:
    folder = registry.store.root.parent / "adapter"
    write_json(folder / "adapter_config.json", [name, str(source)])
    return registry.register(name, folder, base={"source": str(source)}, **facts)


def add_job(registry: Artifacts, id: str, job: dict, started_s: float = 0, **fields) -> None:
    record = save(registry.store, id, started_s, **fields)
    save_job_files(registry.store, record, JobFiles(json.dumps(job), {"rows.csv": id.encode()}))


def add_model_run(registry: Artifacts, name: str) -> Path:
    for file in ("model/config.json", "result.json"):
        registry.store.put(f"runs/{name}/{file}", b"{}")
    return registry.store.root / "runs" / name / "model"


def deny_listing(monkeypatch, folder: Path) -> None:
    """File modes would not stop root."""
    scandir = os.scandir

    def denying(path):
        if not isinstance(path, int) and Path(path) == folder:
            raise PermissionError(13, "Permission denied", str(path))
        return scandir(path)

    monkeypatch.setattr(os, "scandir", denying)


def test_job_keeps_the_version_that_it_reads_until_it_ends(registry):
    version = register(registry, "faq")
    jobs = [
        {"model": {"source": "artifact:faq"}},
        {"adapter": {"init_from": f"faq@{version.id}"}},
        {"space": {"adapter.init_from": {"choice": ["faq"]}}},
        {"targets": [{"adapter": "faq"}]},
        {"adapters": [{"artifact": "faq", "stage": version.id[:8]}]},
        {"model": {"source": "artifact:faq@production"}, "initialize_stages": True},
        {"models": [{"adapters": [{"artifact": "faq", "stage": "production"}]}], "initialize_stages": True},
    ]
    for job in jobs:
        add_job(registry, "next", job, state="lost")
        with pytest.raises(ArtifactError, match="lmray jobs stop next"):
            plan_removal(registry, ["faq"])

    add_job(registry, "next", jobs[0], state="stopped")
    add_job(registry, "faq", {"name": "faq", "output": {"artifact": "faq"}}, state="waiting")
    assert plan_removal(registry, ["faq"]).versions == (version,)


def test_job_keeps_the_version_that_was_registered_last(registry):
    good = register(registry, "faq", "good")
    bad = register(registry, "faq", "bad")
    register(registry, "faq", "good")
    add_job(registry, "next", {"model": {"source": "artifact:faq"}}, state="lost")

    assert registry.find("faq") == good
    assert plan_removal(registry, ["faq"]).versions == (bad,)


def test_lost_endpoint_and_paused_team_job_keep_their_versions(registry):
    served = register(registry, "served")
    add_job(registry, "chat", {}, kind="serve", state="lost")
    write_json(registry.store.root / "endpoints/chat/last-served.json", [{"version": served.ref}])
    with pytest.raises(ArtifactError, match="lost job `chat`"):
        plan_removal(registry, ["served"])

    paused = {"id": "ftjob-1", "template": {"adapter": {"init_from": register(registry, "parent").ref}}}
    write_json(registry.store.root / "endpoints/chat/active-fine-tuning.json", {"records": [paused]})
    with pytest.raises(ArtifactError, match="ftjob-1"):
        plan_removal(registry, ["parent"])


@pytest.mark.parametrize("has_record", [True, False])
def test_lost_endpoint_keeps_the_adapter_that_its_stage_has_left_behind(registry, has_record):
    sources = ("tiny", "tiny", "other", "other")
    versions = [register(registry, "faq", source, run_key=str(index)) for index, source in enumerate(sources)]
    for version in versions:
        registry.promote(version.ref, "production")
    add_job(registry, "chat", {"adapters": [{"artifact": "f*", "stage": "production"}]}, kind="serve", state="lost")

    free, kept = versions[:2]
    if has_record:
        free, kept = kept, free
        write_json(registry.store.root / "endpoints/chat/last-served-adapters.json", [{"version": kept.ref}])
    assert plan_removal(registry, [free.ref]).versions == (free,)
    with pytest.raises(ArtifactError, match="lost job `chat`"):
        plan_removal(registry, [kept.ref])


def test_version_that_becomes_a_rollback_target_while_the_user_is_asked_stays(registry):
    first = register(registry, "faq")
    removal = plan_removal(registry, ["faq"])
    for version in (first, register(registry, "faq", "other")):
        registry.promote(version.ref, "production")
    with pytest.raises(ArtifactError, match="rollback"):
        remove(registry, removal)


def test_run_with_a_base_model_stays_under_any_path_and_after_a_restart(registry, tmp_path):
    reader = StoreReader(registry.store)
    (tmp_path / "link").symlink_to(add_model_run(registry, "linked"))
    add_model_run(registry, "mounted")
    restarted = add_model_run(registry, "restarted")
    restarted.parent.rename(f"{restarted.parent}.1")
    sources = {"linked": tmp_path / "link", "mounted": "/mnt/other/runs/mounted/model", "restarted.1": restarted}
    for run, source in sources.items():
        version = register(registry, "faq", source)
        with pytest.raises(ArtifactError, match=version.ref):
            check_runs_unneeded(reader, [run])

    add_model_run(registry, "mount")
    (tmp_path / "runs").mkdir()
    register(registry, "faq", tmp_path / "runs/mount/model")
    check_runs_unneeded(reader, ["mount"])


def test_base_of_an_unregistered_adapter_goes_only_with_that(registry):
    base = add_model_run(registry, "domain")
    write_json(registry.store.root / "runs/faq/plan.json", {"model": {"source": str(base)}})
    registry.store.put("runs/faq/adapter/adapter_config.json", b"{}")
    with pytest.raises(ArtifactError, match="run `faq`"):
        check_runs_unneeded(StoreReader(registry.store), ["domain"])
    check_runs_unneeded(StoreReader(registry.store), ["domain", "faq"])


def test_gc_keeps_lost_local_jobs_and_the_uploads_of_staged_models_only(registry):
    parent = register(registry, "parent")
    staged = register(registry, "faq", parents=(parent.ref,))
    later = register(registry, "faq", "other")
    for started_s, (id, version) in enumerate({"parent": parent, "staged": staged, "later": later}.items()):
        add_job(registry, id, {}, started_s, name=version.name, outcome={"artifact": version.ref})
    add_job(registry, "sweep", {"job": {"output": {"artifact": "trial"}}}, kind="sweep")
    add_job(registry, "local", {}, state="lost", origin="local")
    registry.promote(staged.ref, "production")

    collection = GarbageCollection(registry.store, None, before=time.time() + 60)
    registry.promote(register(registry, "trial", run_key="e" * 64).ref, "staging")  # while the user is asked
    collection.remove()
    uploads = set(map(registry.store.get, registry.store.list("job-inputs")))
    assert uploads == {b"parent", b"staged", b"sweep", b"local"}


@pytest.mark.parametrize(
    "key",
    [
        f"artifacts/other/versions/{'0' * 64}.json",
        "artifacts/other/stages.json",
        "jobs/20260101T000000000000-a.json",
        "runs/other/result.json",
        "served/chat/gateway-0.json",
        "endpoints/chat/active-batches.json",
    ],
)
def test_damaged_record_stops_a_removal_until_the_hint_is_followed(key, registry):
    version = register(registry, "mine")
    registry.store.put(key, b"")
    with pytest.raises(ArtifactError, match=key) as refusal:
        plan_removal(registry, ["mine"])

    subprocess.run(str(refusal.value.hint).rpartition(": ")[2], shell=True, check=True)
    assert remove(registry, plan_removal(registry, ["mine"])).versions == (version,)


def test_unreadable_artifact_stops_a_removal_but_not_a_list(registry, monkeypatch):
    register(registry, "mine")
    register(registry, "theirs")
    deny_listing(monkeypatch, registry.store.root / "artifacts/theirs/versions")
    with pytest.raises(ArtifactError, match=r"chmod .*artifacts/theirs"):
        plan_removal(registry, ["mine"])
    assert registry.names() == ["mine"]


def test_orphans_go_only_without_a_name_and_foreign_files_never(registry, tmp_path):
    root = registry.store.root
    register(registry, "mine")
    register(registry, "moved")
    (root / "artifacts/moved").symlink_to((root / "artifacts/moved").rename(tmp_path / "other-disk"))
    orphan = f"objects/{'0' * 64}"
    for key in (orphan, "objects/a.png", "objects/.notes.tmp", "runs/tensorboard/events.out"):
        registry.store.put(key, b"1")
    for path in root.glob("objects/*"):
        os.utime(path, (0, 0))

    assert orphan not in plan_removal(registry, ["mine"]).files
    assert list(plan_removal(registry, []).files) == [orphan]
    remove_abandoned(root / "objects")
    assert (root / "objects/.notes.tmp").exists()
    with pytest.raises(ArtifactError, match="not a run"):
        check_runs_unneeded(StoreReader(registry.store), ["tensorboard"])


@pytest.mark.parametrize("folder", ["artifacts", "artifacts/moved"])
def test_files_of_an_artifact_on_an_unmounted_disk_are_no_orphans(folder, registry, tmp_path):
    version = register(registry, "moved")
    link = registry.store.root / folder
    link.rename(tmp_path / "unmounted")
    link.symlink_to(tmp_path / "disk")
    with pytest.raises(ArtifactError, match="mount that disk"):
        plan_removal(registry, [])

    (tmp_path / "unmounted").rename(tmp_path / "disk")
    assert remove(registry, plan_removal(registry, ["moved"])).versions == (version,)
    assert registry.store.list("objects") == []


def test_adapter_keeps_a_merge_base_that_it_names_without_a_version(registry, tmp_path):
    register(registry, "dense")
    adapter = registry.register("faq", tmp_path / "adapter", base={"source": "tiny", "merge_base": "artifact:dense"})
    with pytest.raises(ArtifactError, match=adapter.ref):
        plan_removal(registry, ["dense"])


def test_adapter_keeps_a_base_that_it_names_by_its_checkout(registry):
    adapter = register(registry, "faq", registry.checkout(register(registry, "dense")))
    with pytest.raises(ArtifactError, match=adapter.ref):
        plan_removal(registry, ["dense"])


def test_job_record_that_is_damaged_on_the_second_read_stops_a_removal(registry, monkeypatch):
    register(registry, "faq")
    add_job(registry, "next", {"model": {"source": "artifact:faq"}}, state="waiting")
    get = registry.store.get
    (record,) = registry.store.list("jobs")
    contents = iter([get(record), b"{"])
    monkeypatch.setattr(registry.store, "get", lambda key: next(contents) if key == record else get(key))
    with pytest.raises(ArtifactError, match=record):
        plan_removal(registry, ["faq"])


def test_failed_read_neither_rejects_a_checkpoint_nor_shortens_a_manifest(tmp_path, monkeypatch):
    for name in ("checkpoint-1", "checkpoint-2"):
        write_json(tmp_path / name / "state.json", {})
        write_manifest(tmp_path / name)
    manifest = tmp_path / "checkpoint-2/manifest.json"
    manifest.unlink()
    manifest.symlink_to(manifest)  # an error that root gets too
    with pytest.raises(OSError, match="checkpoint-2"):
        find_latest_valid(tmp_path, print)

    deny_listing(monkeypatch, tmp_path / "checkpoint-1")
    with pytest.raises(PermissionError):
        folder_digests(tmp_path)


def test_unreadable_folder_of_a_mirror_is_not_removed_from_the_bucket(bucket, monkeypatch):
    store = open_store(bucket, retry=None)
    mirror = make_run_storage(store, "runs/a")._mirror
    write_json(mirror.folder / "model/config.json", {})
    mirror.push()
    deny_listing(monkeypatch, mirror.folder / "model")
    with pytest.raises(PermissionError):
        mirror.push()
    assert store.list("runs") == ["runs/a/model/config.json"]


def test_removal_reads_no_record_of_a_bucket_twice(bucket, bucket_server):
    registry = Artifacts(open_store(bucket))
    register(registry, "mine")
    for name in "ab":
        save(registry.store, name, 0)
        for file in ("job.yaml", "result.json"):
            registry.store.put(f"runs/{name}/{file}", b"{}")

    def count_reads() -> Counter[str]:
        return Counter(one for one in bucket_server.requests if "?" not in one and ("/runs/" in one or "/jobs/" in one))

    bucket_server.requests.clear()
    remove(registry, plan_removal(registry, ["mine"]))
    assert list(count_reads().values()) == [1] * 6

    bucket_server.requests.clear()
    check_runs_unneeded(StoreReader(registry.store), ["a"])
    assert count_reads().total() == 2, "a run without a full model needs only the jobs' records"

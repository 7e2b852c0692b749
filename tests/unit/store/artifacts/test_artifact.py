"""The model registry: register, find, verify, check out, promote, roll back."""

from __future__ import annotations

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

import pytest

from lmray.errors import ArtifactError
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.store.storage.file_store import FileStore
from tests.support.kills import Killed, file_operations

BASE = {"source": "tiny", "revision": None, "digest": "d" * 64}


@pytest.fixture
def artifacts(tmp_path, monkeypatch) -> Artifacts:
    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "cache"))
    return Artifacts(FileStore(tmp_path / "store"))


@pytest.fixture
def folder(tmp_path) -> Path:
    return fill(tmp_path / "adapter", b"weights")


def fill(folder: Path, content: bytes) -> Path:
    (folder / "tokenizer").mkdir(parents=True, exist_ok=True)
    (folder / "adapter_model.safetensors").write_bytes(content)
    (folder / "adapter_config.json").write_text('{"r": 8}', encoding="utf-8")
    (folder / "tokenizer" / "chat_template.jinja").write_text("{{ messages }}", encoding="utf-8")
    return folder


def register(artifacts: Artifacts, folder: Path, content: bytes = b"weights", name: str = "calls", **facts) -> Artifact:
    return artifacts.register(name, fill(folder, content), base=BASE, **facts)


def stored(artifacts: Artifacts, artifact: Artifact, path: str = "adapter_model.safetensors") -> Path:
    return artifacts.store.root / "objects" / artifact.files[path]["sha256"]


def test_registered_version_records_its_metadata(artifacts, folder):
    registered = register(artifacts, folder, parents=("other@123456789abc",), run_key="k", metrics={"eval.loss": 0.5})
    found = artifacts.find("calls")
    assert found == registered
    assert (found.kind, found.base, found.parents, found.run_key) == ("adapter", BASE, ("other@123456789abc",), "k")
    assert found.metrics == {"eval.loss": 0.5}
    assert sorted(found.files) == ["adapter_config.json", "adapter_model.safetensors", "tokenizer/chat_template.jinja"]
    assert found.num_bytes == sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())
    assert found.ref == f"calls@{found.id[:12]}"


def test_registering_twice_gives_one_version(artifacts, folder):
    first = register(artifacts, folder, metrics={"eval.loss": 0.5})
    assert register(artifacts, folder, metrics={"eval.loss": 0.6}) == first
    assert artifacts.versions("calls") == [first]
    assert register(artifacts, folder, b"others") != first
    assert len(artifacts.versions("calls")) == 2


def test_concurrent_registration_gives_one_version(artifacts, folder):
    fill(folder, b"weights")
    with ThreadPoolExecutor(8) as pool:
        registered = list(pool.map(lambda _: artifacts.register("calls", folder, base=BASE), range(16)))
    assert len({artifact.id for artifact in registered}) == 1
    assert len(artifacts.versions("calls")) == 1
    artifacts.verify(registered[0])


def test_identical_files_are_stored_once(artifacts, folder):
    one, two = register(artifacts, folder, name="one"), register(artifacts, folder, name="two")
    assert one.id == two.id
    assert len(list((artifacts.store.root / "objects").iterdir())) == 3
    assert artifacts.names() == ["one", "two"]


@pytest.mark.parametrize("name", ["weights.bin", "model.pt", "data.pkl", "code.py", "noending"])
def test_files_that_may_contain_code_are_rejected(artifacts, folder, name):
    (folder / name).write_bytes(b"x")
    with pytest.raises(ArtifactError, match="cannot be registered") as caught:
        artifacts.register("calls", folder, base=BASE)
    assert ".safetensors" in str(caught.value)
    assert artifacts.names() == []


def test_registers_full_model_and_reads_record_without_kind_as_adapter(artifacts, folder, tmp_path):
    whole = tmp_path / "model"
    whole.mkdir()
    for name in ("config.json", "model.safetensors", "tokenizer_config.json", "tokenizer.json", "merges.txt"):
        (whole / name).write_text("{}", encoding="utf-8")
    registered = artifacts.register("whole", whole, base=BASE, kind="model")
    assert artifacts.find("whole").kind == "model"
    artifacts.verify(registered)
    assert sorted(path.name for path in artifacts.checkout(registered).iterdir()) == sorted(registered.files)
    adapter = register(artifacts, folder)
    record = artifacts.store.root / "artifacts" / "calls" / "versions" / f"{adapter.id}.json"
    fields = json.loads(record.read_text(encoding="utf-8"))
    del fields["kind"]
    record.write_text(json.dumps(fields), encoding="utf-8")
    assert artifacts.find("calls") == adapter


@pytest.mark.parametrize(
    ("kind", "found"),
    [("modle", "did you mean `model`"), ("model", r"model: it has no config.json"), ("report", "unknown")],
)
def test_folder_that_does_not_match_its_kind_is_rejected(artifacts, folder, kind, found):
    with pytest.raises(ArtifactError, match=found):
        artifacts.register("calls", folder, base=BASE, kind=kind)
    assert artifacts.names() == []


def test_find_by_stage_version_or_latest(artifacts, folder):
    first, second = register(artifacts, folder), register(artifacts, folder, b"others")
    artifacts.promote(first.ref, "production")
    assert artifacts.find("calls") == second
    assert artifacts.find("calls@production") == first
    assert artifacts.find(f"calls@{first.id[:8]}") == first
    assert artifacts.find(ArtifactRef("calls", second.id)) == second


def test_unknown_name_lists_registered_names(artifacts, folder):
    with pytest.raises(ArtifactError, match="allowed: nothing is registered"):
        artifacts.find("calls")
    register(artifacts, folder)
    with pytest.raises(ArtifactError, match="allowed: calls\n  hint: did you mean `calls`"):
        artifacts.find("cals")


def test_unknown_stage_or_version_lists_choices(artifacts, folder):
    registered = register(artifacts, folder)
    with pytest.raises(ArtifactError, match="hint: lmray artifacts promote calls production"):
        artifacts.find("calls@production")
    with pytest.raises(ArtifactError, match="hint: did you mean `production`"):
        artifacts.find("calls@prodction")
    with pytest.raises(ArtifactError, match=f"no version or stage `00000000`\n  allowed: {registered.id[:12]}"):
        artifacts.find("calls@00000000")


def test_short_word_never_matches_a_version_prefix(artifacts, folder):
    for content in range(40):
        register(artifacts, folder, bytes([content]))
    for letter in "abcdef":
        with pytest.raises(ArtifactError, match="no version or stage"):
            artifacts.find(f"calls@{letter}")


@pytest.mark.parametrize(
    "text", ["", "a/b", "../x", "@production", "x@", "x@UPPER", "x@12", "x@a b", "x@../y", "x@y@z"]
)
def test_invalid_reference_is_rejected(text):
    with pytest.raises(ArtifactError, match=r"not a valid reference|neither a stage nor a version"):
        ArtifactRef.parse(text)


def test_references_round_trip_in_any_script():
    for text in ("関数", "calls@production", "a.b-c@0123abcd"):
        assert str(ArtifactRef.parse(text)) == text


@pytest.mark.parametrize("change", ["flip", "cut", "remove"])
def test_corrupt_object_is_reported_and_repaired_by_registering_again(artifacts, folder, change):
    registered = register(artifacts, folder)
    path = stored(artifacts, registered)
    if change == "flip":
        path.write_bytes(b"wEights")
    elif change == "cut":
        path.write_bytes(b"weigh")
    else:
        path.unlink()
    for use in (artifacts.verify, artifacts.checkout):
        with pytest.raises(ArtifactError, match=r"calls@\w{12}: adapter_model.safetensors: is missing or corrupt"):
            use(registered)
    register(artifacts, folder)
    artifacts.verify(registered)


def test_checkout_equals_registered_folder(artifacts, folder):
    registered = register(artifacts, folder)
    out = artifacts.checkout(registered)
    found = {path.relative_to(out).as_posix(): path.read_bytes() for path in out.rglob("*") if path.is_file()}
    assert found == {path: (folder / path).read_bytes() for path in registered.files}
    assert artifacts.checkout(registered) == out


def test_concurrent_checkouts_see_complete_folder(artifacts, folder):
    registered = register(artifacts, folder)

    def one(_):
        out = artifacts.checkout(registered)
        return sorted(path.relative_to(out).as_posix() for path in out.rglob("*") if path.is_file())

    with ThreadPoolExecutor(8) as pool:
        assert set(map(tuple, pool.map(one, range(16)))) == {tuple(sorted(registered.files))}
    left = [path.name for path in artifacts.checkout(registered).parent.iterdir() if not path.name.endswith(".lock")]
    assert left == [registered.id]


def test_promotion_logs_previous_version(artifacts, folder):
    first, second = register(artifacts, folder), register(artifacts, folder, b"others")
    artifacts.promote(first.ref, "production")
    artifacts.promote("calls", "production")
    artifacts.promote("calls@production", "staging")
    assert artifacts.stages("calls") == {"production": second.id, "staging": second.id}
    log = artifacts.stage_history("calls")
    assert [(entry["action"], entry["stage"], entry["version"], entry["previous"]) for entry in log] == [
        ("promote", "production", first.id, None),
        ("promote", "production", second.id, first.id),
        ("promote", "staging", second.id, None),
    ]
    assert all(entry["by"] and entry["time"] for entry in artifacts.stage_history("calls"))


def test_unknown_stage_is_rejected(artifacts, folder):
    register(artifacts, folder)
    with pytest.raises(ArtifactError, match="did you mean `production`"):
        artifacts.promote("calls", "producton")
    assert artifacts.stages("calls") == {}


def test_rollback_restores_previous_version(artifacts, folder):
    first, second = register(artifacts, folder), register(artifacts, folder, b"others")
    artifacts.promote(first.ref, "production")
    artifacts.promote(second.ref, "staging")
    artifacts.promote(second.ref, "production")
    assert artifacts.rollback("calls", "production") == first
    assert artifacts.find("calls@production") == first
    assert artifacts.find("calls@staging") == second
    assert [entry["action"] for entry in artifacts.stage_history("calls")][-1] == "rollback"


def test_rollback_without_previous_version_fails(artifacts, folder):
    registered = register(artifacts, folder)
    with pytest.raises(ArtifactError, match="no previous version"):
        artifacts.rollback("calls", "production")
    artifacts.promote(registered.ref, "production")
    with pytest.raises(ArtifactError, match="hint: lmray artifacts show calls"):
        artifacts.rollback("calls", "production")


def test_concurrent_promotions_are_all_logged(artifacts, folder):
    registered = [register(artifacts, folder, bytes([content])) for content in range(4)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda artifact: artifacts.promote(artifact.ref, "production"), registered))
    assert artifacts.stages("calls")["production"] in [artifact.id for artifact in registered]
    log = artifacts.stage_history("calls")
    assert sorted(entry["version"] for entry in log) == sorted(artifact.id for artifact in registered)


def promote_two_versions(store: FileStore, folder: Path) -> None:
    """Registers two versions and promotes both in turn. Idempotent."""
    artifacts = Artifacts(store)
    first, second = register(artifacts, folder), register(artifacts, folder, b"others")
    if artifacts.stage_history("calls")[1:]:
        return
    for artifact in (first, second):
        artifacts.promote(artifact.ref, "production")


def test_kill_at_any_file_operation_keeps_stages_and_log_consistent(tmp_path):
    folder, whole = tmp_path / "adapter", FileStore(tmp_path / "whole")
    operations = file_operations(whole.root, lambda: promote_two_versions(whole, folder))
    whole.remove("audit/")  # it lacks the entry of a change that a kill follows at once
    files = sorted(path.relative_to(whole.root) for path in whole.root.rglob("*"))
    assert len(operations) > 30, "too few operations were recorded for a meaningful test"
    for kill, what in enumerate(operations, 1):
        store = FileStore(tmp_path / f"kill{kill}")
        with pytest.raises(Killed):
            file_operations(store.root, lambda store=store: promote_two_versions(store, folder), kill_at=kill)
        artifacts = Artifacts(store)
        log = artifacts.stage_history("calls")
        assert artifacts.stages("calls") == ({"production": log[-1]["version"]} if log else {}), what
        promote_two_versions(store, folder)
        first, second = artifacts.versions("calls")
        changes = [(entry["version"], entry["previous"]) for entry in artifacts.stage_history("calls")]
        assert changes == [(first.id, None), (second.id, first.id)], what
        store.remove("audit/")
        assert sorted(path.relative_to(store.root) for path in store.root.rglob("*")) == files, what
        assert artifacts.rollback("calls", "production") == first, what


def test_promoting_current_version_is_a_no_op(artifacts, folder):
    first, second = register(artifacts, folder), register(artifacts, folder, b"others")
    for artifact in (first, second, second):
        artifacts.promote(artifact.ref, "production")
    assert len(artifacts.stage_history("calls")) == 2
    assert artifacts.rollback("calls", "production") == first


def test_rollback_sees_concurrent_promotion(artifacts, folder, monkeypatch):
    registered = [register(artifacts, folder, bytes([content])) for content in range(3)]
    for artifact in registered[:2]:
        artifacts.promote(artifact.ref, "production")
    swap, other = artifacts.store.compare_and_swap, Artifacts(FileStore(artifacts.store.root))

    def late(*arguments):
        monkeypatch.setattr(artifacts.store, "compare_and_swap", swap)
        other.promote(registered[2].ref, "production")
        return swap(*arguments)

    monkeypatch.setattr(artifacts.store, "compare_and_swap", late)
    assert artifacts.rollback("calls", "production") == registered[1], (
        "the rollback must use the concurrently updated log"
    )
    log = artifacts.stage_history("calls")
    assert [entry["version"] for entry in log] == [registered[index].id for index in (0, 1, 2, 1)]


PROMOTE = """
import sys
from pathlib import Path
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.file_store import FileStore
artifacts = Artifacts(FileStore(Path(sys.argv[1])))
print("ready", flush=True)
sys.stdin.readline()
for number in range(10):
    artifacts.promote(sys.argv[2 + number % 2], sys.argv[4])
"""


def test_promotions_from_two_processes_are_all_logged(artifacts, folder):
    first, second = register(artifacts, folder), register(artifacts, folder, b"others")
    promoters = [
        subprocess.Popen(
            [sys.executable, "-c", PROMOTE, str(artifacts.store.root), first.ref, second.ref, stage],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for stage in ("staging", "production")
    ]
    for promoter in promoters:
        assert promoter.stdout is not None and promoter.stdout.readline() == "ready\n"
    for promoter in promoters:
        promoter.communicate("go\n")
        assert promoter.returncode == 0
    for stage in ("staging", "production"):
        entries = [entry for entry in artifacts.stage_history("calls") if entry["stage"] == stage]
        versions = [first.id, second.id] * 5
        assert [(entry["previous"], entry["version"]) for entry in entries] == [*pairwise([None, *versions])]
    assert artifacts.stages("calls") == {"staging": second.id, "production": second.id}


def old_layout(artifacts: Artifacts, stages: dict[str, str], log: list[tuple[str, str, str | None]]) -> None:
    """Writes the legacy layout, which stored stages and log separately."""
    store = artifacts.store
    store.put("artifacts/calls/stages.json", json.dumps(stages).encode())
    for number, (stage, version, previous) in enumerate(log):
        entry = {"action": "promote", "stage": stage, "version": version, "previous": previous, "time": 1.0, "by": "me"}
        store.put(f"artifacts/calls/log/{number:08d}.json", json.dumps(entry).encode())


def test_legacy_layout_is_read_and_migrated(artifacts, folder):
    first, second = register(artifacts, folder), register(artifacts, folder, b"others")
    old_layout(artifacts, {"production": first.id}, [("production", first.id, None)])
    assert artifacts.find("calls@production") == first and len(artifacts.stage_history("calls")) == 1
    artifacts.promote(second.ref, "production")
    assert [entry["version"] for entry in artifacts.stage_history("calls")] == [first.id, second.id]
    assert artifacts.rollback("calls", "production") == first
    assert artifacts.stages("calls") == {"production": first.id}


def test_entry_lost_by_legacy_layout_is_reconstructed_for_rollback(artifacts, folder):
    registered = [register(artifacts, folder, bytes([content])) for content in range(3)]
    one, two, three = (artifact.id for artifact in registered)
    old_layout(artifacts, {"production": three}, [("production", one, None), ("production", two, one)])
    last = artifacts.stage_history("calls")[-1]
    assert (last["action"], last["version"], last["previous"]) == ("not logged", three, two)
    assert artifacts.rollback("calls", "production") == registered[1]


def test_corrupt_record_and_stage_log_are_reported(artifacts, folder):
    registered = register(artifacts, folder)
    artifacts.promote("calls", "production")
    root = artifacts.store.root / "artifacts" / "calls"
    for path, found in (
        (root / "stages.json", "list of stage changes"),
        (root / "versions" / f"{registered.id}.json", "record"),
    ):
        content = path.read_bytes()
        path.write_bytes(content[:-9])
        with pytest.raises(ArtifactError, match=found) as caught:
            artifacts.find("calls@production")
        assert caught.value.where == str(path) and "restore it" in str(caught.value.hint)
        path.write_bytes(content)
    assert artifacts.find("calls@production") == registered


def test_a_record_is_plain_json(artifacts, folder):
    registered = register(artifacts, folder, name="関数")
    path = artifacts.store.root / "artifacts" / "関数" / "versions" / f"{registered.id}.json"
    assert json.loads(path.read_text(encoding="utf-8"))["name"] == "関数"


def test_a_bare_name_reads_one_record_and_those_without_a_time_of_registration(artifacts, folder, monkeypatch):
    first, second, third = (register(artifacts, folder, content) for content in (b"1", b"2", b"3"))
    register(artifacts, folder, b"2")
    read = []
    get = artifacts.store.get
    monkeypatch.setattr(artifacts.store, "get", lambda key: read.append(key) or get(key))

    assert artifacts.find("calls") == second
    assert [Path(key).stem for key in read if "/versions/" in key] == [second.id]

    # A version that the file lacks counts as registered when it was created. A removed version stays in the file.
    times = {first.id: first.created - 2, second.id: first.created - 1, "f" * 64: third.created + 1}
    artifacts.store.put("artifacts/calls/registrations.json", json.dumps(times).encode())
    assert artifacts.find("calls") == third

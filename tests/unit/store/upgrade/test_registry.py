"""The registry reads each old form of its records, and refuses a newer one."""

from __future__ import annotations

import json

import pytest

from lmray.errors import ArtifactError
from lmray.launcher.removal.artifacts import plan_removal, remove
from lmray.store.artifacts.artifact import Artifacts, record_key
from lmray.store.artifacts.evaluations import Evaluations
from lmray.store.artifacts.verdicts import Verdict, read_verdicts
from lmray.store.audit.log import record
from lmray.store.storage.file_store import FileStore
from lmray.store.upgrade.formats import FORMAT
from lmray.store.upgrade.registry import derive_verdicts

FIRST = "a" * 64
SECOND = "b" * 64
THIRD = "c" * 64
VERSION = {"name": "faq", "base": {"source": "tiny"}, "files": {}, "parents": [], "run_key": "", "created": 1.0}
EVALUATION = {"version": f"faq@{FIRST[:12]}", "asked": "x", "metrics": {"eval.f1": 0.5}, "run": "runs/test"}


@pytest.fixture
def registry(tmp_path) -> Artifacts:
    return Artifacts(FileStore(tmp_path))


def put(registry: Artifacts, key: str, document: object) -> None:
    registry.store.put(key, json.dumps(document).encode())


def put_version(registry: Artifacts, id: str, **fields: object) -> None:
    put(registry, record_key("faq", id), VERSION | {"id": id} | fields)


def put_separate_stages(registry: Artifacts) -> None:
    """Production has moved from the first version to the third, but the second change has no file."""
    for id in (FIRST, SECOND, THIRD):
        put_version(registry, id)
    put(registry, "artifacts/faq/stages.json", {"production": THIRD})
    change = {"action": "promote", "stage": "production", "version": FIRST, "previous": None, "time": 1.0, "by": "ann"}
    put(registry, "artifacts/faq/log/00000000.json", change)


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ({}, ("adapter", {}, None)),
        ({"kind": "model", "origin": {"source": "hf:a/b"}}, ("model", {"source": "hf:a/b"}, None)),
        ({"kind": "adapter", "origin": {"by": "id", "owner": "user:ann"}}, ("adapter", {"by": "id"}, "user:ann")),
        ({"format": 1, "kind": "model", "owner": "user:ann"}, ("model", {}, "user:ann")),
    ],
)
def test_a_version_is_read_in_each_form(stored, expected, registry):
    put_version(registry, FIRST, **stored)
    version = registry.find("faq")
    assert (version.kind, version.origin, version.owner) == expected


def test_separate_stages_are_joined_with_their_log_and_not_rewritten(registry):
    put_separate_stages(registry)
    before = registry.store.get("artifacts/faq/stages.json")

    changes = [(change["action"], change["previous"], change["version"]) for change in registry.stage_history("faq")]
    assert changes == [("promote", None, FIRST), ("not logged", FIRST, THIRD)]
    assert registry.store.get("artifacts/faq/stages.json") == before


def test_a_removal_keeps_what_separate_stages_refer_to_and_takes_their_log_last(registry):
    put_separate_stages(registry)
    put(registry, "artifacts/faq/score-digests/1.json", {})
    assert [version.id for version in plan_removal(registry, ["faq"]).versions] == [SECOND]

    registry.withdraw("faq", "production")
    remove(registry, plan_removal(registry, ["faq"]))
    assert registry.store.list("artifacts") == []


def test_an_evaluation_is_read_in_each_form(registry):
    put(registry, "artifacts/faq/evaluations/1.json", EVALUATION)
    put(registry, "artifacts/faq/evaluations/2.json", EVALUATION)
    put(registry, "artifacts/faq/score-digests/2.json", {"eval.f1": "beside"})
    put(registry, "artifacts/faq/evaluations/3.json", EVALUATION | {"format": 1, "digests": {"eval.f1": "within"}})

    digests = [evaluation.digests for evaluation in Evaluations(registry.store).history("faq")]
    assert digests == [{}, {"eval.f1": "beside"}, {"eval.f1": "within"}]


def test_verdicts_without_a_file_are_each_steps_last_since_the_registration(registry):
    put_version(registry, FIRST)
    version = registry.find("faq")
    record(registry.store, "gate.fail", version.ref, pipeline="weekly", step="before")
    record(registry.store, "artifact.register", version.ref)
    record(registry.store, "gate.fail", version.ref, pipeline="weekly", step="test")
    record(registry.store, "gate.pass", version.ref, pipeline="weekly", step="test")
    record(registry.store, "gate.fail", version.ref, pipeline="weekly", step="speed", gates=["too slow"])
    record(registry.store, "gate.fail", f"faq@{SECOND[:12]}", pipeline="weekly", step="test")

    expected = [Verdict("weekly", "test", True), Verdict("weekly", "speed", False, ("too slow",))]
    assert read_verdicts(registry.store, version) == expected


def test_an_unreadable_audit_log_gives_no_verdicts_and_a_warning(caplog):
    def read_denied():
        yield from ()
        raise PermissionError("audit/log")

    assert derive_verdicts(read_denied(), "faq@aaaaaaaaaaaa") == []
    assert "faq@aaaaaaaaaaaa" in caplog.text


@pytest.mark.parametrize(
    "key",
    [
        record_key("faq", SECOND),
        "artifacts/faq/stages.json",
        "served/chat/gateway-0.json",
        "endpoints/chat/active-batches.json",
        "jobs/20270101T000000000000-run-0.json",
        "runs/test/result.json",
    ],
)
def test_a_record_of_a_newer_format_stops_a_removal_and_is_not_called_corrupt(key, registry):
    put_version(registry, FIRST)
    put(registry, key, {"format": FORMAT + 1, "records": []})

    with pytest.raises(ArtifactError, match="upgrade lmray") as caught:
        plan_removal(registry, [f"faq@{FIRST[:12]}"])
    assert caught.value.where.endswith(key)

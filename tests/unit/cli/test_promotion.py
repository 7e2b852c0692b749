"""What a promotion takes and tells: by the command, here and on a cluster, and from Python."""

from __future__ import annotations

import json

import pytest

import lmray
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.evaluations import Evaluation, Evaluations
from lmray.store.artifacts.registrations import record_registration, registrations_key
from lmray.store.artifacts.verdicts import Verdict, list_refusals, record_verdict, verdicts_key
from lmray.store.audit.log import AuditLog, record
from lmray.store.metrics.names import SEEN_ROWS
from lmray.store.storage.store import open_store
from tests.support.owners import add_version
from tests.unit.cli.test_owners import as_bob, open_terminal, place  # noqa: F401  fixtures
from tests.unit.cli.test_remote import URL, cluster  # noqa: F401  a fixture
from tests.unit.cli.test_targets import saved  # noqa: F401  a fixture

REFUSAL = Verdict("nightly", "train", passed=False, gates=("does not pass `eval.loss <= 1.0`: 7.27 against 1",))


def add_scored(store, tmp_path, accuracy, rows):
    origin = {"score_digests": {"eval.accuracy": rows}} if rows else {}
    return add_version(store, tmp_path, "bob", metrics={"eval.accuracy": accuracy}, origin=origin)


def add_refused(store, tmp_path):
    version = add_version(store, tmp_path, "bob")
    record_verdict(store, version.ref, REFUSAL)
    return version


@pytest.mark.parametrize(("rows", "remark"), [("a", "same rows"), ("b", "are of different"), (None, "may be of")])
def test_both_scores_are_shown_with_whether_they_are_comparable(cli, tmp_path, rows, remark):
    Artifacts(open_store()).promote(add_scored(open_store(), tmp_path, 0.81, "a").ref, "production")
    add_scored(open_store(), tmp_path, 0.93, rows)

    result = cli("artifacts", "promote", "faq", "production", "--json")

    assert result.err.index("0.81") < result.err.index("0.93") < result.err.index(remark)
    assert json.loads(result.out)["scores"]["is_comparable"] == (rows == "a")


def test_an_evaluation_of_the_same_rows_is_preferred_to_the_score_of_other_rows(cli, tmp_path):
    store = open_store()
    old = Artifacts(store).promote(add_scored(store, tmp_path, 0.81, "a").ref, "production")
    add_scored(store, tmp_path, 0.93, "b")
    digests = {"eval.accuracy": "b"}
    Evaluations(store).add(Evaluation(old.ref, "", {"eval.accuracy": 0.97}, "", digests=digests, is_unquantized=True))

    message = cli("artifacts", "promote", "faq", "production").err

    assert "0.97" in message and "same rows" in message and "0.81" not in message


def test_a_score_of_rows_that_its_version_was_trained_on_says_so(cli, tmp_path):
    store = open_store()
    old = Artifacts(store).promote(add_scored(store, tmp_path, 0.81, "a").ref, "production")
    add_scored(store, tmp_path, 0.93, "b")
    metrics = {"eval.accuracy": 0.97, SEEN_ROWS: 88}
    Evaluations(store).add(Evaluation(old.ref, "", metrics, "", digests={"eval.accuracy": "b"}))

    result = cli("artifacts", "promote", "faq", "production", "--json")

    assert f"{old.ref} was trained on 88 of its scored rows" in result.err
    assert not json.loads(result.out)["scores"]["is_comparable"]


def test_a_damaged_version_can_be_replaced(cli, tmp_path):
    store = open_store()
    old = Artifacts(store).promote(add_version(store, tmp_path, "bob").ref, "production")
    new = add_version(store, tmp_path, "bob")
    store.put(f"artifacts/faq/versions/{old.id}.json", b"{")
    assert cli("artifacts", "promote", new.ref, "production").code == 0


def test_a_terminal_is_not_offered_a_refused_version(cli, place, tmp_path, open_terminal):  # noqa: F811
    version = add_version(place.store, tmp_path, "ann")
    record_verdict(place.store, version.ref, REFUSAL)
    terminal = open_terminal(True)

    result = cli("artifacts", "promote", "faq", "production", *place.options)
    assert result.code == 2 and not terminal.questions
    assert all(fact in result.err for fact in (version.ref, "nightly", "7.27", "--force"))

    assert cli("artifacts", "promote", "faq", "production", "--force", *place.options).code == 0
    [question] = terminal.questions
    assert "ann" in question


def test_another_stage_takes_a_refused_version_with_a_warning(cli, tmp_path, caplog):
    version = add_refused(open_store(), tmp_path)

    [warning] = json.loads(cli("artifacts", "promote", "faq", "staging", "--json").out)["warnings"]
    lmray.open_model("faq").promote("candidate")

    assert "nightly" in warning and "nightly" in caplog.text
    assert Artifacts(open_store()).stages("faq") == {"staging": version.id, "candidate": version.id}
    assert "7.27" in cli("artifacts", "show", "faq").out


def add_old_version(store, tmp_path):
    """A version that a gate has refused before 0.5.0, which recorded neither verdicts nor registrations."""
    version = add_version(store, tmp_path, "bob")
    store.remove(registrations_key("faq"))
    record(store, "gate.fail", version.ref, pipeline="old", step="train")
    return version


def test_a_refusal_of_an_earlier_release_stays_until_its_own_gate_passes(tmp_path):
    store = open_store()
    version = add_old_version(store, tmp_path)

    record_verdict(store, version.ref, Verdict("other", "train", passed=True))
    assert [verdict.pipeline for verdict in list_refusals(store, version)] == ["old"]
    record_verdict(store, version.ref, Verdict("old", "train", passed=True))
    assert list_refusals(store, version) == []


def test_a_refusal_of_an_earlier_release_outlasts_another_registration(cli, tmp_path):
    store = open_store()
    version = add_old_version(store, tmp_path)
    record_registration(store, "faq", version.id, at=version.created + 3600)
    assert "`old`" in cli("artifacts", "promote", "faq", "production").err
    assert Artifacts(store).stages("faq") == {}


def test_the_audit_log_is_searched_only_for_an_old_version_and_a_long_log_once(cli, tmp_path, monkeypatch):
    store = open_store()
    old = add_old_version(store, tmp_path)
    new = add_version(store, tmp_path, "bob")
    searches = []
    read = AuditLog.read
    monkeypatch.setattr(AuditLog, "read", lambda log, **options: searches.append(1) or read(log, **options))
    monkeypatch.setattr("lmray.store.artifacts.verdicts.ENTRIES_PER_READ", 2)

    assert cli("artifacts", "show", new.ref).code == cli("artifacts", "promote", new.ref, "production").code == 0
    assert not searches

    assert "`old`" in cli("artifacts", "show", old.ref).out
    assert cli("artifacts", "promote", old.ref, "production").code == 2
    assert len(searches) == 1


def test_corrupt_verdicts_are_not_taken_for_none(cli, tmp_path):
    version = add_refused(open_store(), tmp_path)
    open_store().put(verdicts_key(version), b"{")
    result = cli("artifacts", "promote", "faq", "production")
    assert result.code != 0 and verdicts_key(version) in result.err


def test_removals_take_the_verdicts_along(cli, tmp_path):
    store = open_store()
    first, second = (add_refused(store, tmp_path) for _ in range(2))

    assert cli("artifacts", "remove", second.ref, "--yes").code == 0
    record_verdict(store, second.ref, REFUSAL)  # a pipeline runs again
    assert store.list("artifacts/faq/verdicts") == [verdicts_key(first)]
    assert Artifacts(store).find("faq") == first

    assert cli("artifacts", "remove", "faq", "--yes").code == 0
    assert store.list("artifacts") == []


def test_a_name_alone_on_the_saved_cluster_warns_of_a_newer_local_version(cli, saved, tmp_path, caplog):  # noqa: F811
    def promote(*words):
        result = cli("artifacts", "promote", *words, "production")
        assert result.code == 0, result.err
        return result.err

    theirs = add_version(saved.store, tmp_path, "bob", run_key="theirs")
    assert "newer" not in promote("faq") and len(saved.calls) == 1

    local = add_version(open_store(), tmp_path, "bob")
    assert local.ref in promote("faq")
    assert local.ref not in promote(theirs.ref) + promote("faq", "--address", URL)

    add_version(saved.store, tmp_path, "bob")
    assert local.ref not in promote("faq")


def test_python_warns_of_a_newer_local_version(saved, tmp_path, monkeypatch, caplog):  # noqa: F811
    def execute(*arguments, variables=None, **options):
        return saved.execute(*arguments, variables=variables or {}, **options)

    monkeypatch.setattr("lmray.on_ray.jobs.command.execute_command", execute)
    theirs = add_version(saved.store, tmp_path, "bob", run_key="theirs")
    local = add_version(open_store(), tmp_path, "bob")

    lmray.open_model(theirs.ref).promote("staging")
    assert local.ref not in caplog.text
    lmray.open_model("faq").promote("production")
    assert local.ref in caplog.text

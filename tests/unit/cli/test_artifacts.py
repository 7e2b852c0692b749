"""`lmray artifacts`."""

from __future__ import annotations

import json

import pytest

from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.evaluations import Evaluation, Evaluations
from lmray.store.artifacts.verdicts import Verdict, record_verdict
from lmray.store.storage.store import open_store


@pytest.fixture(params=["folder", "bucket"])
def versions(request, tmp_path, monkeypatch):
    """Two versions of 関数, oldest first, in a store that is a folder or a bucket."""
    if request.param == "bucket":
        monkeypatch.setenv("LMRAY_STORE", request.getfixturevalue("bucket") + "/team")
    registry, registered = Artifacts(open_store()), []
    for rank in (4, 8):
        folder = tmp_path / f"r{rank}"
        folder.mkdir()
        (folder / "adapter_config.json").write_text(json.dumps({"r": rank}))
        registered.append(
            registry.register("関数", folder, base={"source": "tiny", "digest": "d"}, metrics={"eval.loss": 1 / rank})
        )
    return registered


def test_list_of_an_empty_store(cli):
    result = cli("artifacts", "list")
    assert (result.code, result.out) == (0, "no artifacts yet\n")
    assert json.loads(cli("artifacts", "list", "--json").out) == {"artifacts": []}


def test_list_promote_rollback(cli, versions):
    first, second = versions
    assert cli("artifacts", "promote", first.ref, "production").out == f"関数@production is now {first.ref}\n"
    assert json.loads(cli("artifacts", "promote", "関数", "production", "--json").out)["artifact"] == second.ref
    rows = json.loads(cli("artifacts", "list", "--json").out)["artifacts"]
    assert [(row["artifact"], row["stages"]) for row in rows] == [(first.ref, "-"), (second.ref, "production")]
    assert cli("artifacts", "rollback", "関数", "production").out == f"関数@production is {first.ref} again\n"
    assert first.ref in cli("artifacts", "list").out


def test_withdraw_unassigns_stage(cli, versions):
    cli("artifacts", "promote", versions[0].ref, "staging")
    result = cli("artifacts", "withdraw", "関数", "staging")
    assert result.out == f"関数@staging was {versions[0].ref}, and is now unassigned\n"
    assert cli("artifacts", "withdraw", "関数", "staging").out == "関数@staging is unassigned\n"
    assert "no version or stage `staging`" in cli("artifacts", "show", "関数@staging").err
    assert cli("artifacts", "rollback", "関数", "staging").code == 0


def test_show_prints_lineage_and_history(cli, versions):
    cli("artifacts", "promote", versions[0].ref, "staging")
    shown = json.loads(cli("artifacts", "show", "関数@staging", "--json").out)
    assert shown["id"] == versions[0].id and shown["metrics"] == {"eval.loss": 0.25}
    assert [entry["action"] for entry in shown["log"]] == ["promote"]

    text = cli("artifacts", "show", "関数@staging").out
    assert text.splitlines()[0] == f"{versions[0].ref} is in staging"
    assert ["promote", "staging", versions[0].ref] in [line.split()[2:5] for line in text.splitlines()]
    assert str(int(versions[0].created)) not in text, "a time is shown as seconds since the epoch"


def test_show_opens_with_what_speaks_against_a_version(cli, tmp_path):
    registry = Artifacts(open_store())

    def register(accuracy, digest):
        folder = tmp_path / str(accuracy)
        folder.mkdir()
        (folder / "adapter_config.json").write_text(json.dumps({"r": accuracy}))
        origin = {"score_digests": {"eval.accuracy": digest}}
        return registry.register("faq", folder, base={}, metrics={"eval.accuracy": accuracy}, origin=origin)

    production = register(0.5, "aaaaaa")
    other_rows = register(0.9, "bbbbbb")
    same_rows = register(0.6, "aaaaaa")
    registry.promote(production.ref, "production")
    record_verdict(registry.store, same_rows.ref, Verdict("nightly", "train", True))
    record_verdict(registry.store, same_rows.ref, Verdict("release", "test", False, ("eval.accuracy 0.6 < 0.8",)))
    for _ in range(12):
        evaluation = Evaluation(same_rows.ref, "", {"eval.f1": 0.25}, "/runs/check", worse={"eval.f1": 0.75})
        Evaluations(registry.store).add(evaluation)

    text = cli("artifacts", "show", same_rows.ref).out
    stages, refused, _, regressed, score = text.partition("\n\n")[0].splitlines()
    assert "no stage" in stages and production.ref in stages
    assert refused.startswith("refused") and "release" in refused and "0.6 < 0.8" in refused
    assert "0.25" in regressed and "0.75" in regressed
    assert "0.5" in score and "same rows" in score and "chance" in score
    assert text.count("f1=0.25") == 10 and "of 12" in text
    assert "not comparable" in cli("artifacts", "show", other_rows.ref).out.splitlines()[1]


def test_show_reads_a_history_without_times(cli, versions):
    open_store().put("artifacts/関数/stages.json", json.dumps({"production": versions[0].id}).encode())
    cli("artifacts", "withdraw", "関数", "production")
    text = cli("artifacts", "show", "関数").out
    assert "not logged" in text and "withdraw" in text


def test_verify(cli, versions):
    assert "unchanged" in cli("artifacts", "verify", "関数").out
    (digest,) = [facts["sha256"] for facts in versions[1].files.values()]
    open_store().put(f"objects/{digest}", b"{}")
    result = cli("artifacts", "verify", "関数")
    assert result.code == 2 and "missing or corrupt" in result.err


def test_unknown_names_are_reported(cli, versions):
    assert "did you mean `関数`?" in cli("artifacts", "show", "関").err
    result = cli("artifacts", "promote", "関数", "prod")
    assert result.code == 2 and "candidate, staging, production" in result.err
    assert "no previous version" in cli("artifacts", "rollback", "関数", "staging").err


def test_export_writes_the_adapter(cli, versions, tmp_path):
    target = tmp_path / "out"
    result = cli("artifacts", "export", versions[0].ref, target, "--format", "peft", "--json")
    assert json.loads(result.out) == {"artifact": versions[0].ref, "folder": str(target), "format": "peft"}
    assert json.loads((target / "adapter_config.json").read_text()) == {"r": 4}
    assert cli("artifacts", "export", versions[0].ref, target).code == 2, "the folder exists"


def test_store_option_selects_another_store(cli, versions, tmp_path):
    assert cli("artifacts", "list", "--store", tmp_path / "other").out == "no artifacts yet\n"


def test_full_model_is_listed_and_exported(cli, versions, tiny_model, tmp_path):
    artifact = Artifacts(open_store()).register("whole", tiny_model, base=versions[0].base, kind="model")
    kinds = {row["artifact"]: row["kind"] for row in json.loads(cli("artifacts", "list", "--json").out)["artifacts"]}
    assert kinds == {versions[0].ref: "adapter", versions[1].ref: "adapter", artifact.ref: "model"}
    result = cli("artifacts", "export", "whole", tmp_path / "out", "--format", "peft")
    assert result.code == 2 and "is a full model" in result.err and "allowed: --format hf" in result.err
    assert cli("artifacts", "export", "whole", tmp_path / "out").code == 0
    assert sorted(path.name for path in (tmp_path / "out").iterdir()) == sorted([*artifact.files, "README.md"])


def test_full_model_is_exported_as_gguf(cli, versions, tiny_model, tmp_path):
    Artifacts(open_store()).register("模型", tiny_model, base=versions[0].base, kind="model")
    result = cli("artifacts", "export", "模型", tmp_path / "out", "--format", "gguf", "--gguf-type", "q8_0", "--json")
    assert result.code == 0 and json.loads(result.out)["format"] == "gguf"
    assert (tmp_path / "out" / "模型.gguf").read_bytes()[:4] == b"GGUF"
    result = cli("artifacts", "export", "模型", tmp_path / "x", "--format", "gguf", "--gguf-type", "q9")
    assert result.code == 2 and "allowed: auto, f32, f16, bf16, q8_0" in result.err

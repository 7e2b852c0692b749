"""Pushing artifacts to a mock Hub and importing them from it."""

from __future__ import annotations

import json
import socket

import pytest
import yaml
from huggingface_hub import constants

from lmray.models.exporting.export import export
from lmray.models.loading.source import find_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.jobs import run_here, tiny_job, write_jsonl
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from tests.unit.models.hub import TOKEN, standing_in

WEIGHTS = "adapter_model.safetensors"


@pytest.fixture
def hub(monkeypatch, tmp_path):
    with standing_in(monkeypatch, tmp_path / "hub") as hub:
        yield hub


@pytest.fixture
def artifact(tiny_model, tmp_path):
    """An adapter in the test's store."""
    folder = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
    base = {"source": str(tiny_model), "digest": find_model(str(tiny_model)).digest}
    return Artifacts(open_store()).register("kept", folder, base=base, metrics={"eval.loss": 0.5, "base.loss": 0.75})


def front_matter(hub, name):
    text = hub.repos[name].files["README.md"].decode()
    return yaml.safe_load(text.split("---\n")[1]), text


def test_pushed_adapter_is_imported_with_equal_weights(cli, hub, artifact, tiny_model):
    result = cli("artifacts", "export", "kept", "--push", "hf:someone/kept")
    assert (result.code, result.out) == (0, f"{constants.ENDPOINT}/someone/kept\n")
    repo = hub.repos["someone/kept"]
    assert repo.private and set(repo.files) == {*artifact.files, "README.md", ".gitattributes"}
    assert TOKEN not in result.out + result.err
    result = cli("artifacts", "add", "hf:someone/kept", "--name", "again", "--base", tiny_model, "--json")
    again = Artifacts(open_store()).find(json.loads(result.out)["artifact"])
    assert again.files[WEIGHTS] == artifact.files[WEIGHTS] and set(again.files) == set(artifact.files)
    assert again.origin == {"source": f"hf:someone/kept@{repo.sha}"}


@pytest.mark.parametrize("exists_before", [True, False])
def test_private_push_to_a_public_repository_uploads_nothing(cli, hub, artifact, monkeypatch, exists_before):
    exported = []

    def export_while_it_is_created(*arguments, **options):
        hub.put("someone/kept", {})
        exported.append(export(*arguments, **options))

    monkeypatch.setattr("lmray.models.exporting.publish.export", export_while_it_is_created)
    if exists_before:
        hub.put("someone/kept", {})

    result = cli("artifacts", "export", "kept", "--push", "hf:someone/kept")

    assert result.code == 2
    assert "someone/kept/settings" in result.err
    assert (hub.repos["someone/kept"].commits, hub.large) == ([{}], {})
    assert len(exported) == (0 if exists_before else 1)
    assert json.loads(cli("audit", "--action", "export", "--json").out)["entries"] == []


def test_private_push_updates_a_private_repository(cli, hub, artifact):
    hub.put("someone/kept", {}, private=True)
    assert cli("artifacts", "export", "kept", "--push", "hf:someone/kept", "--private").code == 0
    assert WEIGHTS in hub.repos["someone/kept"].files


def test_public_push_creates_and_updates_a_public_repository(cli, hub, artifact):
    for _ in range(2):
        assert cli("artifacts", "export", "kept", "--push", "hf:someone/kept", "--public").code == 0
    assert not hub.repos["someone/kept"].private
    assert WEIGHTS in hub.repos["someone/kept"].files


def test_model_card_describes_training_without_local_paths(cli, hub, tmp_path, tiny_model):
    rows = [{"prompt": f"the secret {index}", "completion": "kept"} for index in range(8)]
    data = write_jsonl(tmp_path / "customers.jsonl", rows)
    changes = {"output__artifact": "tuned", "data__eval__by": None, "evaluate__tasks": ["loss"]}
    run_here(tiny_job(tiny_model, data, tmp_path / "store", **changes), tmp_path / "scratch")
    assert cli("artifacts", "export", "tuned", "--push", "hf:someone/tuned").code == 0
    head, text = front_matter(hub, "someone/tuned")
    assert head == {"library_name": "peft", "pipeline_tag": "text-generation", "tags": ["lmray", "sft", "lora"]}
    for expected in (
        "`customers.jsonl`: 6 examples, SHA-256 `",
        "r 4; lora_alpha 8; target_modules down_proj, gate_proj, ",
        "learning_rate 0.01",
        "| loss |",
    ):
        assert expected in text
    assert "lmray artifacts add hf:someone/tuned --name tuned --base FOLDER" in text
    for path, content in hub.repos["someone/tuned"].files.items():
        assert str(tmp_path).encode() not in content and str(tiny_model).encode() not in content, path
        assert b"the secret" not in content, path


def test_builtin_base_model_is_named_by_hub_id(cli, hub, tiny_model, tmp_path, monkeypatch):
    monkeypatch.setattr("lmray.models.loading.source._from_builtin", lambda model: tiny_model)  # a download otherwise
    folder = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
    Artifacts(open_store()).register("small", folder, base={"source": "smollm2-135m", "digest": "d"})
    assert cli("artifacts", "export", "small", "--push", "hf:someone/small").code == 0
    head, text = front_matter(hub, "someone/small")
    assert head["base_model"] == "HuggingFaceTB/SmolLM2-135M-Instruct" and head["license"] == "apache-2.0"
    assert head["base_model_relation"] == "adapter" and "--base smollm2-135m" in text
    config = json.loads(hub.repos["someone/small"].files["adapter_config.json"])
    assert config["base_model_name_or_path"] == head["base_model"]


def test_second_push_replaces_files_of_first(cli, hub, artifact):
    assert cli("artifacts", "export", "kept", "--push", "hf:someone/kept").code == 0
    hub.repos["someone/kept"].files["LICENSE"] = b"mine"
    assert cli("artifacts", "export", "kept", "--push", "hf:someone/kept", "--format", "hf").code == 0
    files = set(hub.repos["someone/kept"].files)
    assert {"model.safetensors", "config.json", "LICENSE"} < files and "adapter_config.json" not in files
    head, text = front_matter(hub, "someone/kept")
    assert head["library_name"] == "transformers" and 'AutoModelForCausalLM.from_pretrained("someone/kept")' in text
    assert cli("artifacts", "export", "kept", "--push", "hf:someone/kept", "--format", "gguf").code == 0
    assert "--hf-file kept.gguf" in front_matter(hub, "someone/kept")[1]
    assert not any(name.endswith(".safetensors") for name in hub.repos["someone/kept"].files)


def test_base_model_is_fetched_from_hub(cli, hub, tiny_model, tmp_path):
    hub.put("someone/base", {path.name: path.read_bytes() for path in tiny_model.iterdir()})
    folder = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
    config = json.loads((folder / "adapter_config.json").read_text())
    config["base_model_name_or_path"] = "someone/base-unsloth-bnb-4bit"
    (folder / "adapter_config.json").write_text(json.dumps(config))
    result = cli("artifacts", "add", folder, "--name", "outside")
    assert result.code == 0 and "an adapter of someone/base\n" in result.out
    assert "trained on `someone/base-unsloth-bnb-4bit`, a 4-bit copy" in result.err


def test_only_needed_files_are_downloaded(cli, hub, tiny_model, tmp_path):
    folder = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
    files = {path.name: path.read_bytes() for path in folder.iterdir()}
    inside = {f"checkpoint-5/{name}": content for name, content in files.items()}
    hub.put("someone/run", inside | {"checkpoint-5/optimizer.pt": b"x", "README.md": b"x"})
    result = cli("artifacts", "add", "hf:someone/run", "--name", "run")
    assert result.code == 0 and "checkpoint-5 is the only checkpoint" in result.err
    assert not [*(tmp_path / "hub").rglob("optimizer.pt")]
    hub.put("someone/old", {"adapter_config.json": b"{}", "adapter_model.bin": b"x"})
    result = cli("artifacts", "add", "hf:someone/old", "--name", "old")
    assert result.code == 2 and "hf download someone/old --local-dir old && python -c" in result.err


REFUSALS = {
    "a wrong token": ("someone/kept", "hf_wrong", "(401)"),
    "another's": ("other/kept", TOKEN, "(403)"),
    "no token": ("someone/kept", "", "cannot be written without a token"),
}


@pytest.mark.parametrize(("repo", "token", "expected"), REFUSALS.values(), ids=REFUSALS)
def test_rejected_push_reports_reason(cli, hub, artifact, monkeypatch, tmp_path, repo, token, expected):
    monkeypatch.setenv("HF_TOKEN", token)
    monkeypatch.setattr(constants, "HF_TOKEN_PATH", str(tmp_path / "none"))
    result = cli("artifacts", "export", "kept", "--push", f"hf:{repo}")
    assert result.code == 2 and expected in result.err and "hf auth login" in result.err
    assert not (token and token in result.err) and not hub.repos


def test_unreadable_repository_reports_reason(cli, hub, artifact):
    hub.put("someone/gated", {})
    hub.gated.add("someone/gated")
    for repo, expected in {
        "someone/none": "has no such repository (404)",
        "someone/gated": "is gated",
        "someone/gated/..": "not a Hub location",
        "nobody": "not a Hub location",
    }.items():
        result = cli("artifacts", "add", f"hf:{repo}", "--name", "x")
        assert result.code == 2 and expected in result.err, result.err
    hub.gated.clear()
    assert "has no revision `v9`" in cli("artifacts", "add", "hf:someone/gated@v9", "--name", "x").err


def test_unreachable_hub_is_reported(cli, hub, artifact, monkeypatch):
    with socket.socket() as silent:  # bound but not listening, so connections are refused
        silent.bind(("127.0.0.1", 0))
        monkeypatch.setattr(constants, "ENDPOINT", f"http://127.0.0.1:{silent.getsockname()[1]}")
        for words in (("add", "hf:someone/kept", "--name", "x"), ("export", "kept", "--push", "hf:someone/kept")):
            result = cli("artifacts", *words)
            assert result.code == 1 and "unreachable (ConnectError)" in result.err
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert "HF_HUB_OFFLINE" in cli("artifacts", "add", "hf:someone/kept", "--name", "x").err


def test_export_needs_exactly_one_destination(cli, artifact, tmp_path):
    assert "no destination" in cli("artifacts", "export", "kept").err
    assert "both a folder and --push" in cli("artifacts", "export", "kept", tmp_path / "x", "--push", "hf:a/b").err
    assert "only with --push" in cli("artifacts", "export", "kept", tmp_path / "x", "--private").err
    assert "not a repository" in cli("artifacts", "export", "kept", "--push", "hf:a/b/c").err


def test_card_names_origin_of_registered_base_model(cli, hub, artifact, tmp_path):
    whole = tiny_model_folder(tmp_path / "whole", seed=2)
    hub.put("someone/whole", {path.name: path.read_bytes() for path in whole.iterdir()})
    assert cli("artifacts", "add", "hf:someone/whole", "--name", "whole").code == 0
    folder = tiny_adapter_folder(whole, tmp_path / "more", seed=1)
    assert cli("artifacts", "add", folder, "--name", "more", "--base", "artifact:whole").code == 0
    assert cli("artifacts", "export", "more", "--push", "hf:someone/more").code == 0
    assert front_matter(hub, "someone/more")[0]["base_model"] == "someone/whole"

"""Artifacts published on a stand-in of the Hub, and taken from it."""

from __future__ import annotations

import json
import socket

import pytest
import yaml
from huggingface_hub import constants

from lmray.artifacts.artifact import Artifacts
from lmray.models.loading.source import find_model
from lmray.storage.store import open_store
from lmray.testing.jobs import run_here, tiny_job, write_jsonl
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from tests.unit.models.hub import TOKEN, standing_in

WEIGHTS = "adapter_model.safetensors"


@pytest.fixture
def hub(monkeypatch, tmp_path):
    with standing_in(monkeypatch, tmp_path / "hub") as hub:
        yield hub


@pytest.fixture
def kept(tiny_model, tmp_path):
    """An adapter in the test's store."""
    folder = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
    base = {"source": str(tiny_model), "digest": find_model(str(tiny_model)).digest}
    return Artifacts(open_store()).keep("kept", folder, base=base, metrics={"eval.loss": 0.5, "base.loss": 0.75})


def front_matter(hub, name):
    text = hub.repos[name].files["README.md"].decode()
    return yaml.safe_load(text.split("---\n")[1]), text


def test_what_is_pushed_is_added_again_with_equal_weights(cli, hub, kept, tiny_model):
    said = cli("artifacts", "export", "kept", "--push", "hf:someone/kept", "--private")
    assert (said.code, said.out) == (0, f"{constants.ENDPOINT}/someone/kept\n")
    repo = hub.repos["someone/kept"]
    assert repo.private and set(repo.files) == {*kept.files, "README.md", ".gitattributes"}
    assert TOKEN not in said.out + said.err
    said = cli("artifacts", "add", "hf:someone/kept", "--name", "again", "--base", tiny_model, "--json")
    again = Artifacts(open_store()).find(json.loads(said.out)["artifact"])
    assert again.files[WEIGHTS] == kept.files[WEIGHTS] and set(again.files) == set(kept.files)
    assert again.origin == {"source": f"hf:someone/kept@{repo.sha}"}


def test_a_card_tells_how_it_was_made_and_no_path(cli, hub, tmp_path, tiny_model):
    rows = [{"prompt": f"the secret {index}", "completion": "kept"} for index in range(8)]
    data = write_jsonl(tmp_path / "customers.jsonl", rows)
    changes = {"output__artifact": "tuned", "data__eval__by": None, "evaluate__tasks": ["loss"]}
    run_here(tiny_job(tiny_model, data, tmp_path / "store", **changes), tmp_path / "scratch")
    assert cli("artifacts", "export", "tuned", "--push", "hf:someone/tuned").code == 0
    head, text = front_matter(hub, "someone/tuned")
    assert head == {"library_name": "peft", "pipeline_tag": "text-generation", "tags": ["lmray", "sft", "lora"]}
    for told in (
        "`customers.jsonl`: 6 examples, SHA-256 `",
        "r 4; lora_alpha 8; target_modules down_proj, gate_proj, ",
        "learning_rate 0.01",
        "| loss |",
    ):
        assert told in text
    assert "lmray artifacts add hf:someone/tuned --name tuned --base FOLDER" in text
    for path, content in hub.repos["someone/tuned"].files.items():
        assert str(tmp_path).encode() not in content and str(tiny_model).encode() not in content, path
        assert b"the secret" not in content, path


def test_a_model_of_the_catalogue_is_named_as_the_hub_has_it(cli, hub, tiny_model, tmp_path):
    folder = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
    Artifacts(open_store()).keep("small", folder, base={"source": "smollm2-135m", "digest": "d"})
    assert cli("artifacts", "export", "small", "--push", "hf:someone/small").code == 0
    head, text = front_matter(hub, "someone/small")
    assert head["base_model"] == "HuggingFaceTB/SmolLM2-135M-Instruct" and head["license"] == "apache-2.0"
    assert head["base_model_relation"] == "adapter" and "--base smollm2-135m" in text
    config = json.loads(hub.repos["someone/small"].files["adapter_config.json"])
    assert config["base_model_name_or_path"] == head["base_model"]


def test_another_push_replaces_what_the_first_left(cli, hub, kept):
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


def test_the_base_of_an_adapter_is_had_from_the_hub_too(cli, hub, tiny_model, tmp_path):
    hub.put("someone/base", {path.name: path.read_bytes() for path in tiny_model.iterdir()})
    folder = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
    config = json.loads((folder / "adapter_config.json").read_text())
    config["base_model_name_or_path"] = "someone/base-unsloth-bnb-4bit"
    (folder / "adapter_config.json").write_text(json.dumps(config))
    said = cli("artifacts", "add", folder, "--name", "outside")
    assert said.code == 0 and "an adapter of someone/base\n" in said.out
    assert "trained on `someone/base-unsloth-bnb-4bit`, a copy in 4 bits" in said.err


def test_of_a_repository_only_what_is_kept_is_fetched(cli, hub, tiny_model, tmp_path):
    folder = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
    files = {path.name: path.read_bytes() for path in folder.iterdir()}
    inside = {f"checkpoint-5/{name}": content for name, content in files.items()}
    hub.put("someone/run", inside | {"checkpoint-5/optimizer.pt": b"x", "README.md": b"x"})
    said = cli("artifacts", "add", "hf:someone/run", "--name", "run")
    assert said.code == 0 and "checkpoint-5 is the only checkpoint" in said.err
    assert not [*(tmp_path / "hub").rglob("optimizer.pt")]
    hub.put("someone/old", {"adapter_config.json": b"{}", "adapter_model.bin": b"x"})
    said = cli("artifacts", "add", "hf:someone/old", "--name", "old")
    assert said.code == 2 and "hf download someone/old --local-dir old && python -c" in said.err


REFUSALS = {
    "a wrong token": ("someone/kept", "hf_wrong", "(401)"),
    "another's": ("other/kept", TOKEN, "does not allow it with this token (403)"),
    "no token": ("someone/kept", "", "cannot be written without a token"),
}


@pytest.mark.parametrize(("repo", "token", "said"), REFUSALS.values(), ids=REFUSALS)
def test_a_push_that_is_refused_says_why(cli, hub, kept, monkeypatch, tmp_path, repo, token, said):
    monkeypatch.setenv("HF_TOKEN", token)
    monkeypatch.setattr(constants, "HF_TOKEN_PATH", str(tmp_path / "none"))
    told = cli("artifacts", "export", "kept", "--push", f"hf:{repo}")
    assert told.code == 2 and said in told.err and "hf auth login" in told.err
    assert not (token and token in told.err) and not hub.repos


def test_a_repository_that_cannot_be_read_says_why(cli, hub, kept):
    hub.put("someone/gated", {})
    hub.gated.add("someone/gated")
    for repo, told in {
        "someone/none": "has no such repository (404)",
        "someone/gated": "open only to those whom its owner let in",
        "someone/gated/..": "is no place on the Hub",
        "nobody": "is no place on the Hub",
    }.items():
        said = cli("artifacts", "add", f"hf:{repo}", "--name", "x")
        assert said.code == 2 and told in said.err, said.err
    hub.gated.clear()
    assert "has no revision `v9`" in cli("artifacts", "add", "hf:someone/gated@v9", "--name", "x").err


def test_without_a_network_one_line_says_so(cli, hub, kept, monkeypatch):
    with socket.socket() as silent:  # bound, so that nobody else answers there, and not listening
        silent.bind(("127.0.0.1", 0))
        monkeypatch.setattr(constants, "ENDPOINT", f"http://127.0.0.1:{silent.getsockname()[1]}")
        for words in (("add", "hf:someone/kept", "--name", "x"), ("export", "kept", "--push", "hf:someone/kept")):
            said = cli("artifacts", *words)
            assert said.code == 1 and "does not answer (ConnectError)" in said.err
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert "HF_HUB_OFFLINE" in cli("artifacts", "add", "hf:someone/kept", "--name", "x").err


def test_where_to_write_is_said_once(cli, kept, tmp_path):
    assert "nowhere to write to" in cli("artifacts", "export", "kept").err
    assert "both a folder and --push" in cli("artifacts", "export", "kept", tmp_path / "x", "--push", "hf:a/b").err
    assert "is for what is published" in cli("artifacts", "export", "kept", tmp_path / "x", "--private").err
    assert "is no repository" in cli("artifacts", "export", "kept", "--push", "hf:a/b/c").err


def test_a_model_tuned_on_one_of_the_store_names_where_that_came_from(cli, hub, kept, tmp_path):
    whole = tiny_model_folder(tmp_path / "whole", seed=2)
    hub.put("someone/whole", {path.name: path.read_bytes() for path in whole.iterdir()})
    assert cli("artifacts", "add", "hf:someone/whole", "--name", "whole").code == 0
    folder = tiny_adapter_folder(whole, tmp_path / "more", seed=1)
    assert cli("artifacts", "add", folder, "--name", "more", "--base", "artifact:whole").code == 0
    assert cli("artifacts", "export", "more", "--push", "hf:someone/more").code == 0
    assert front_matter(hub, "someone/more")[0]["base_model"] == "someone/whole"

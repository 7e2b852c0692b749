"""Plain PEFT loads an exported adapter onto the base model that it names, without lmray's cache."""

from __future__ import annotations

import errno
import shutil
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, PeftConfig, PeftModel, get_peft_model
from transformers import AutoModelForCausalLM

from lmray.models.chat import DEFAULT_CHAT, ChatSettings
from lmray.models.exporting import adapter_base
from lmray.models.exporting.compressed_tensors import copy_metadata
from lmray.models.exporting.export import export
from lmray.models.exporting.gguf_writer import write_gguf
from lmray.models.importing.add import import_artifact
from lmray.models.importing.folder import ImportRequest
from lmray.models.loading.source import find_model, open_saved_model
from lmray.models.saved import SavedBase, SavedModel
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.runs.layout import list_foreign_files
from lmray.store.storage.store import open_store
from lmray.testing.families import tiny_family_folder

pytestmark = pytest.mark.integration
IDS = torch.tensor([[5, 9, 7]])
ADDED_TOKENS = ChatSettings(tokens=tuple(f"<|call_{index}|>" for index in range(100)))  # more than the spare rows


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "cache"))


def register_adapter(source: str, chat: ChatSettings, root: Path) -> torch.Tensor:
    """Registers `tuned` as a run does, and returns its logits."""
    base = find_model(source).with_chat(chat)
    config = LoraConfig(init_lora_weights=False, trainable_token_indices=list(base.token_ids) or None)
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(base.folder), config)
    model.save_pretrained(str(root / "trained"), save_embedding_layers=False)
    (root / "trained" / "README.md").unlink()
    record = {"source": base.source, "digest": base.digest} | chat.to_record()
    Artifacts(open_store()).register("tuned", root / "trained", base=record)
    return model(IDS).logits


def export_adapter(target: Path, *, copy_base: bool = True) -> Path:
    """Returns the base model that the export names."""
    artifacts = Artifacts(open_store())
    export(artifacts, artifacts.find("tuned"), target, "peft", copy_base=copy_base)
    return Path(str(PeftConfig.from_pretrained(str(target)).base_model_name_or_path))


def compute_logits(base: Path, adapter: Path) -> torch.Tensor:
    return PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), str(adapter))(IDS).logits


@pytest.mark.parametrize("kind", ["tokens", "artifact", "gguf"])
def test_base_without_a_usable_name_is_written_beside_the_adapter(kind, tiny_model, tmp_path):
    source = str(tiny_model)
    if kind == "artifact":
        source = "artifact:" + Artifacts(open_store()).register("full", tiny_model, base={}, kind="model").ref
    elif kind == "gguf":
        copy_metadata(tiny_model, tmp_path / "gguf")
        source = str(tmp_path / "gguf" / "tiny.gguf")
        write_gguf(tiny_model, Path(source), type="f32", name="tiny")
    expected = register_adapter(source, ADDED_TOKENS if kind == "tokens" else DEFAULT_CHAT, tmp_path)

    run = tmp_path / "run"
    base = export_adapter(run / "one")
    assert export_adapter(run / "two") == base
    shutil.rmtree(tmp_path / "cache")
    torch.testing.assert_close(compute_logits(base, run / "one"), expected)

    files = [str(path.relative_to(run)) for path in run.glob("*/*")]
    assert list_foreign_files([*files, "steps/one.json", "steps/two.json"]) == []

    moved = run.rename(tmp_path / "colleague")
    torch.testing.assert_close(compute_logits(moved / base.name, moved / "one"), expected)
    assert open_saved_model(SavedModel.from_folder(moved / "one")).digest == find_model(source).digest


@pytest.mark.parametrize(("chat", "copy_base"), [(ChatSettings("alpaca"), True), (ADDED_TOKENS, False)])
def test_without_a_copy_the_jobs_model_is_named(chat, copy_base, tiny_model, tmp_path):
    register_adapter(str(tiny_model), chat, tmp_path)
    assert export_adapter(tmp_path / "out", copy_base=copy_base) == tiny_model
    assert not list(tmp_path.glob("base-*"))


@pytest.mark.parametrize("is_large", [False, True])
def test_weights_of_any_size_are_copied_to_another_file_system(is_large, tiny_model, tmp_path, monkeypatch):
    def refuse_link(*_):
        raise OSError(errno.EXDEV, "another file system")

    expected = register_adapter(str(tiny_model), ADDED_TOKENS, tmp_path)
    monkeypatch.setattr("os.link", refuse_link)
    if is_large:
        monkeypatch.setattr(adapter_base, "MAX_COPIED_BYTES", 1)
    base = export_adapter(tmp_path / "out")
    assert not (base / "model.safetensors").is_symlink()
    torch.testing.assert_close(compute_logits(base, tmp_path / "out"), expected)


@pytest.mark.parametrize("name", ["model.safetensors", "config.json", "additional_chat_templates/tools.jinja"])
def test_a_changed_copy_reaches_neither_its_source_nor_the_next_export(name, tiny_model, tmp_path):
    model = shutil.copytree(tiny_model, tmp_path / "model")
    (model / "additional_chat_templates").mkdir()
    (model / "additional_chat_templates" / "tools.jinja").write_text("{{ messages }}")
    (model / "LICENSE.txt").write_text("terms")
    source = "artifact:" + Artifacts(open_store()).register("full", model, base={}, kind="model").ref
    register_adapter(source, DEFAULT_CHAT, tmp_path)

    changed = export_adapter(tmp_path / "one") / name
    changed.write_bytes(b"changed")
    base = export_adapter(tmp_path / "two")
    assert (base / name).read_bytes() == (model / name).read_bytes()
    assert changed.read_bytes() == b"changed"
    assert list_foreign_files([f"{base.name}/{path.name}" for path in base.glob("*.*")]) == []


def test_a_base_that_the_user_names_in_the_config_counts(tiny_model, tmp_path):
    register_adapter(str(tiny_model), ADDED_TOKENS, tmp_path)
    base = export_adapter(tmp_path / "out")
    config = tmp_path / "out" / "adapter_config.json"
    config.write_text(config.read_text().replace(str(base), "/models/other"))
    assert SavedModel.from_folder(tmp_path / "out").base.source == "/models/other"


def test_a_store_without_the_base_artifact_imports_the_adapter_on_the_copy(tiny_model, tmp_path):
    source = "artifact:" + Artifacts(open_store()).register("full", tiny_model, base={}, kind="model").ref
    expected = register_adapter(source, DEFAULT_CHAT, tmp_path)
    export_adapter(tmp_path / "sent" / "out")
    received = (tmp_path / "sent").rename(tmp_path / "received")

    other = Artifacts(open_store(str(tmp_path / "other")))
    import_artifact(other, ImportRequest(str(received / "out"), "again"), check_served=lambda *_: None)
    model = open_saved_model(SavedModel.from_artifact(other, other.find("again"))).load("float32")
    torch.testing.assert_close(model(IDS).logits, expected)


@pytest.mark.slow
def test_per_layer_embeddings_of_added_tokens_are_exported_with_the_base(tmp_path):
    source = tiny_family_folder(tmp_path / "model", "gemma4")
    chat = ChatSettings(tokens=("<|call|>",))  # it gets a spare row, so the config stays as it is
    model = find_model(str(source)).with_chat(chat)
    LoraConfig(base_model_name_or_path=str(model.folder)).save_pretrained(str(tmp_path / "adapter"))

    adapter_base.name_base(tmp_path / "adapter", SavedBase(source=str(source), chat=chat), model, copy_into=tmp_path)

    named = Path(PeftConfig.from_pretrained(str(tmp_path / "adapter")).base_model_name_or_path)
    weights = [(folder / "model.safetensors").read_bytes() for folder in (named, model.folder, source)]
    assert weights[0] == weights[1] != weights[2]

"""An export has its base model's own config and tokenizer files, with the changes of its job."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from transformers import AutoConfig, AutoTokenizer, PreTrainedTokenizerFast

from lmray.errors import ArtifactError
from lmray.models.exporting.base_config import Json, read_object, restore_config
from lmray.models.exporting.base_tokenizer import restore_tokenizer
from lmray.models.exporting.export import export
from lmray.models.loading.merge_to_disk import write_merged
from lmray.models.loading.source import find_model
from lmray.models.rope import RopeScaling
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.storage.files import folder_digests, write_json
from lmray.store.storage.store import open_store
from lmray.testing.tiny import CHATML, tiny_adapter_folder, tiny_tokenizer

LLAMA = {
    "model_type": "llama",
    "hidden_size": 32,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "num_hidden_layers": 2,
    "rope_theta": 500.0,
    "torch_dtype": "bfloat16",
}
LINEAR = {"rope_type": "linear", "factor": 2.0}
SCALED = {"rope_parameters": LINEAR | {"rope_theta": 500.0}}
SETTINGS = {
    "tokenizer_class": "PreTrainedTokenizerFast",
    "bos_token": "<|im_start|>",
    "eos_token": "<|im_end|>",
    "pad_token": "<|endoftext|>",
    "additional_special_tokens": ["<|im_start|>"],
    "clean_up_tokenization_spaces": False,
    "chat_template": CHATML,
}


def change_config(root: Path, base: Json, changes: Json, *, has_base: bool = True) -> Json:
    """Returns the exported config of a job that has made `changes` to the decoder."""
    write_json(root / "base/config.json", base)
    config = AutoConfig.from_pretrained(root / "base")
    config.get_text_config().update(changes)
    config.save_pretrained(root / "out")
    restore_config(root / "out", root / "base" if has_base else None)
    return read_object(root / "out/config.json")


def save_old_tokenizer(folder: Path, **changes: object) -> Path:
    tiny_tokenizer().save_pretrained(folder)
    (folder / "chat_template.jinja").unlink()
    write_json(folder / "tokenizer_config.json", SETTINGS | changes)
    write_json(folder / "special_tokens_map.json", {"eos_token": "<|im_end|>"})
    return folder


@pytest.mark.parametrize(
    ("changes", "written"),
    [
        ({}, {}),
        ({"dtype": "float32"}, {"torch_dtype": "float32"}),
        (SCALED, {"rope_scaling": LINEAR}),
        ({"num_attention_heads": 2}, {"num_attention_heads": 2, "head_dim": 8}),
    ],
)
def test_config_differs_from_the_bases_only_by_the_jobs_changes(changes, written, tmp_path):
    assert change_config(tmp_path, LLAMA | {"_name_or_path": "/models/base"}, changes) == LLAMA | written


def test_changes_go_where_the_base_has_its_decoder(tmp_path):
    nested = {"model_type": "llava", "text_config": LLAMA}
    assert change_config(tmp_path, nested, SCALED) == nested | {"text_config": LLAMA | {"rope_scaling": LINEAR}}

    flat = LLAMA | {"model_type": "qwen2_5_vl", "rope_scaling": {"type": "mrope", "mrope_section": [2, 1, 1]}}
    assert change_config(tmp_path, flat, {"vocab_size": 200_000}) == flat | {"vocab_size": 200_000}


def test_dequantized_model_loses_the_bases_quantization(tmp_path):
    write_json(tmp_path / "base/config.json", LLAMA | {"quantization_config": {"quant_method": "fp8"}})
    AutoConfig.for_model(**LLAMA).save_pretrained(tmp_path / "out")
    restore_config(tmp_path / "out", tmp_path / "base")
    assert read_object(tmp_path / "out/config.json") == LLAMA


@pytest.mark.parametrize(
    "base",
    [
        LLAMA | {"rope_scaling": LINEAR},
        LLAMA | {"model_type": "gemma3_text", "rope_scaling": LINEAR, "rope_local_base_freq": 50.0},
        {"model_type": "gpt_neox", "rotary_emb_base": 500, "rotary_pct": 0.5},
    ],
)
def test_config_without_a_base_has_the_keys_of_transformers_4(base, tmp_path):
    assert change_config(tmp_path, base, {}, has_base=False).items() >= base.items()


def test_unchanged_tokenizer_has_the_bytes_of_the_bases_files(tmp_path):
    base = save_old_tokenizer(tmp_path / "base")
    AutoTokenizer.from_pretrained(base).save_pretrained(tmp_path / "out")
    restore_tokenizer(tmp_path / "out", base)
    assert folder_digests(tmp_path / "out").items() >= folder_digests(base).items()


def test_new_tokens_and_template_are_in_every_file_that_had_the_old_ones(tmp_path):
    base = save_old_tokenizer(tmp_path / "base")
    write_json(base / "added_tokens.json", {})
    write_json(base / "chat_template.json", {"chat_template": CHATML})
    tokens = {"eos_token": "<end>", "pad_token": "<pad>"}
    out = tmp_path / "out"
    AutoTokenizer.from_pretrained(base, chat_template="new", eos_token="<end>", pad_token="<pad>").save_pretrained(out)

    restore_tokenizer(out, base)

    assert read_object(out / "tokenizer_config.json").items() >= (SETTINGS | tokens | {"chat_template": "new"}).items()
    assert read_object(out / "special_tokens_map.json") == tokens
    assert read_object(out / "added_tokens.json") == {"<end>": 259, "<pad>": 260}
    assert read_object(out / "chat_template.json") == {"chat_template": "new"}
    assert PreTrainedTokenizerFast(tokenizer_file=str(out / "tokenizer.json")).encode("<end><pad>") == [259, 260]


def test_tokenizer_file_splits_text_as_in_training(tmp_path):
    base = save_old_tokenizer(tmp_path / "base", tokenizer_class="GPT2Tokenizer")  # this class ignores a normalizer
    write_json(base / "tokenizer.json", read_object(base / "tokenizer.json") | {"normalizer": {"type": "Lowercase"}})
    trained = AutoTokenizer.from_pretrained(base)
    trained.save_pretrained(tmp_path / "out")

    restore_tokenizer(tmp_path / "out", base)

    exported = PreTrainedTokenizerFast(tokenizer_file=str(tmp_path / "out/tokenizer.json"))
    assert exported.encode("Red") == trained.encode("Red")


def swap_two_tokens(folder: Path) -> None:
    backend = read_object(folder / "tokenizer.json")
    vocabulary = backend["model"]["vocab"]
    vocabulary["Q"], vocabulary["Z"] = vocabulary["Z"], vocabulary["Q"]
    write_json(folder / "tokenizer.json", backend)


def test_files_of_another_vocabulary_are_not_taken(tmp_path):
    swap_two_tokens(save_old_tokenizer(tmp_path / "base"))
    tiny_tokenizer().save_pretrained(tmp_path / "out")
    before = folder_digests(tmp_path / "out")
    with pytest.raises(ArtifactError, match="another tokenizer"):
        restore_tokenizer(tmp_path / "out", tmp_path / "base")
    assert folder_digests(tmp_path / "out") == before


@pytest.fixture
def full(tiny_model, tmp_path) -> Artifact:
    """A full model as a run stores it. Its base model, in `base`, has the layout of transformers 4."""
    base = save_old_tokenizer(shutil.copytree(tiny_model, tmp_path / "base"))
    config = read_object(base / "config.json")
    del config["rope_parameters"]
    write_json(base / "config.json", config | {"rope_theta": 500.0})
    write_merged(base, None, tmp_path / "full")
    return Artifacts(open_store()).register("full", tmp_path / "full", base={"source": str(base)}, kind="model")


def test_chain_of_versions_gets_the_files_of_its_root_in_every_format(full, tmp_path):
    artifacts = Artifacts(open_store())
    parent = find_model("artifact:full")
    folder = tiny_adapter_folder(parent.folder, tmp_path / "adapter", seed=1)
    adapter = artifacts.register("tuned", folder, base={"source": parent.source, "digest": parent.digest})

    export(artifacts, full, tmp_path / "out/full")
    for format in ("hf", "peft", "gguf"):
        export(artifacts, adapter, tmp_path / "out" / format, format)

    configs = [read_object(path) for path in tmp_path.glob("out/*/config.json")]
    assert configs == [read_object(tmp_path / "base/config.json")] * 4  # one is that of the adapter's `base-HASH`
    assert [read_object(path) for path in tmp_path.glob("out/*/tokenizer_config.json")] == [SETTINGS] * 5
    for version in (full, adapter):
        assert folder_digests(artifacts.checkout(version)) == version.files


@pytest.mark.parametrize(("damage", "reason"), [(shutil.rmtree, "no model"), (swap_two_tokens, "another tokenizer")])
def test_unusable_base_is_reported_and_the_saved_files_are_translated(full, tmp_path, caplog, damage, reason):
    damage(tmp_path / "base")

    export(Artifacts(open_store()), full, tmp_path / "out")

    (warning,) = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert full.ref in warning
    assert reason in warning
    assert read_object(tmp_path / "out/config.json")["rope_theta"] == 500
    assert read_object(tmp_path / "out/tokenizer_config.json")["tokenizer_class"] == "PreTrainedTokenizerFast"
    assert AutoTokenizer.from_pretrained(tmp_path / "out").get_vocab() == tiny_tokenizer().get_vocab()


def test_adapter_warns_that_peft_ignores_its_rope_scaling(tiny_model, tmp_path, caplog):
    artifacts = Artifacts(open_store())
    folder = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
    adapter = artifacts.register("long", folder, base={"source": str(tiny_model), "rope_scaling": LINEAR})
    export(artifacts, adapter, tmp_path / "out", "peft")
    assert "rope_type: linear, factor: 2.0" in caplog.text


def test_scaled_phi3_warns_that_it_needs_transformers_5(full, tmp_path, caplog):
    write_json(tmp_path / "base/config.json", LLAMA | {"model_type": "phi3"})
    config = AutoConfig.from_pretrained(tmp_path / "base")
    RopeScaling(rope_type="yarn", factor=2.0).apply(config)
    config.save_pretrained(tmp_path / "full")
    artifacts = Artifacts(open_store())

    export(artifacts, artifacts.register("phi", tmp_path / "full", base=full.base, kind="model"), tmp_path / "out")

    assert "needs transformers 5" in caplog.text
    assert AutoConfig.from_pretrained(tmp_path / "out").rope_parameters == config.rope_parameters

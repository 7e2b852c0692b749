"""GGUF export: stock `transformers` reads the file back with equal logits, tokens and chat template."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import pytest
import torch
from gguf import GGMLQuantizationType, GGUFReader, dequantize
from tokenizers import Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors, trainers
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    GPT2Config,
    LlamaConfig,
    MistralConfig,
    PreTrainedTokenizerFast,
    Qwen2Config,
    Qwen3Config,
)

from lmray.components.pruning.structure import find_structure
from lmray.errors import ArtifactError
from lmray.models.exporting.export import export
from lmray.models.exporting.gguf_writer import write_gguf
from lmray.models.gguf_layout import interleave_rope_rows
from lmray.models.loading.source import find_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.tiny import CHATML, tiny_adapter_folder
from tests.unit.components.pruning.models import save

TEXTS = [
    "関数を呼ぶ前に、引数を1234個 数えます。",
    "def call(x):\n    return  x + 42  # it's\n\n",
    " The  theory of 3.14",
]
LLAMA3 = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*"
    r"|\s*[\r\n]+|\s+(?!\S)|\s+"
)
QWEN2 = LLAMA3.replace(r"\p{N}{1,3}", r"\p{N}")


def byte_level(**more):
    return pre_tokenizers.ByteLevel(add_prefix_space=False, **more)


def after(regex: str):
    split = pre_tokenizers.Split(Regex(regex), behavior="isolated")
    return pre_tokenizers.Sequence([split, byte_level(use_regex=False)])


def make_tokenizer(splitting=None) -> PreTrainedTokenizerFast:
    """Byte-level BPE with merges, two control tokens and an added word."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = splitting or byte_level()
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=330, initial_alphabet=sorted(pre_tokenizers.ByteLevel.alphabet()), show_progress=False
    )
    tokenizer.train_from_iterator(TEXTS * 3, trainer)
    fast = PreTrainedTokenizerFast(tokenizer_object=tokenizer, bos_token="<|im_start|>", eos_token="<|im_end|>")
    fast.add_tokens(["<think>"])
    fast.chat_template = CHATML
    return fast


TOKENIZER = make_tokenizer()
COMMON: dict[str, Any] = {
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 2,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "vocab_size": len(TOKENIZER) + 5,
    "max_position_embeddings": 128,
    "rms_norm_eps": 1e-5,
    "rope_theta": 5000.0,
    "bos_token_id": TOKENIZER.bos_token_id,
    "eos_token_id": TOKENIZER.eos_token_id,
}
CONFIGS = {
    "llama, tied": lambda: LlamaConfig(**COMMON, tie_word_embeddings=True),
    "llama, wide heads": lambda: LlamaConfig(**COMMON, head_dim=16),
    "llama with biases": lambda: LlamaConfig(**COMMON, attention_bias=True, mlp_bias=True),
    "mistral": lambda: MistralConfig(**COMMON, sliding_window=None),
    "qwen2": lambda: Qwen2Config(**COMMON, tie_word_embeddings=True),
    "qwen3": lambda: Qwen3Config(**COMMON, head_dim=128),
}
IDS = torch.randint(3, 250, (2, 21), generator=torch.Generator().manual_seed(0))


def make_folder(folder: Path, config, dtype=torch.float32, tokenizer=TOKENIZER) -> Path:
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(config)
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, std=0.2)
    model.to(dtype).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return folder


@torch.no_grad()
def logits(folder: Path, **more) -> torch.Tensor:
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, **more).eval()(IDS).logits


def written(tmp_path: Path, config, type: str = "auto", **more) -> tuple[Path, Path]:
    """A model folder and its GGUF file."""
    folder = make_folder(tmp_path / "模型", config, **more)
    write_gguf(folder, tmp_path / "関数.gguf", type=type, name="関数")
    return folder, tmp_path / "関数.gguf"


@pytest.mark.parametrize("name", CONFIGS)
def test_transformers_reads_the_same_model_back(name, tmp_path: Path):
    folder, file = written(tmp_path, CONFIGS[name]())
    more = {"config": CONFIGS[name]()} if "biases" in name else {}  # GGUF metadata does not record biases
    again = logits(tmp_path, gguf_file=file.name, **more)
    assert torch.allclose(again, logits(folder), atol=1e-4)


def test_head_count_that_does_not_divide_the_hidden_size_is_written(tmp_path: Path):
    """As after pruning. `transformers` assumes a Llama, which forbids this, and so needs an explicit config."""
    config = MistralConfig(
        **{**COMMON, "num_attention_heads": 6, "num_key_value_heads": 3}, head_dim=8, sliding_window=None
    )
    folder, file = written(tmp_path, config)
    told = LlamaConfig(**COMMON, head_dim=8)
    told.num_attention_heads, told.num_key_value_heads = 6, 3
    assert torch.allclose(logits(tmp_path, gguf_file=file.name, config=told), logits(folder), atol=1e-4)


def test_metadata_matches_the_config(tmp_path: Path):
    config = LlamaConfig(**COMMON, head_dim=16)
    _, file = written(tmp_path, config)
    fields = {name: field.contents() for name, field in GGUFReader(file).fields.items()}
    expected = {
        "general.architecture": "llama",
        "general.name": "関数",
        "llama.context_length": 128,
        "llama.embedding_length": 64,
        "llama.block_count": 2,
        "llama.feed_forward_length": 96,
        "llama.attention.head_count": 8,
        "llama.attention.head_count_kv": 4,
        "llama.attention.key_length": 16,
        "llama.attention.value_length": 16,
        "llama.rope.dimension_count": 16,
        "llama.rope.freq_base": 5000.0,
        "llama.attention.layer_norm_rms_epsilon": pytest.approx(1e-5),
        "llama.vocab_size": config.vocab_size,
        "tokenizer.ggml.model": "gpt2",
        "tokenizer.ggml.pre": "gpt-2",
        "tokenizer.ggml.bos_token_id": TOKENIZER.bos_token_id,
        "tokenizer.ggml.eos_token_id": TOKENIZER.eos_token_id,
        "tokenizer.ggml.add_bos_token": False,
        "tokenizer.chat_template": CHATML,
    }
    assert {name: fields.get(name) for name in expected} == expected
    types = fields["tokenizer.ggml.token_type"]
    kinds = gguf.TokenType.CONTROL, gguf.TokenType.USER_DEFINED, gguf.TokenType.UNUSED, gguf.TokenType.NORMAL
    places = TOKENIZER.eos_token_id, TOKENIZER.convert_tokens_to_ids("<think>"), config.vocab_size - 1, 5
    assert tuple(types[place] for place in places) == kinds


SPLITTINGS = {
    "gpt-2": lambda: byte_level(),
    "llama3": lambda: after(LLAMA3),
    "qwen2": lambda: after(QWEN2),
    "smollm": lambda: pre_tokenizers.Sequence([pre_tokenizers.Digits(individual_digits=True), byte_level()]),
}


@pytest.mark.parametrize("name", SPLITTINGS)
def test_tokenizer_round_trip(name, tmp_path: Path):
    tokenizer = make_tokenizer(SPLITTINGS[name]())
    config = LlamaConfig(**{**COMMON, "vocab_size": len(tokenizer)})
    folder, file = written(tmp_path, config, tokenizer=tokenizer)
    assert GGUFReader(file).fields["tokenizer.ggml.pre"].contents() == name
    plain, again = AutoTokenizer.from_pretrained(folder), AutoTokenizer.from_pretrained(tmp_path, gguf_file=file.name)
    assert again.chat_template == plain.chat_template
    if name != "smollm":  # which transformers reads as gpt-2
        asked = [*TEXTS, "<|im_start|>user\n<think>はい<|im_end|>"]
        assert again(asked)["input_ids"] == plain(asked)["input_ids"]


def test_added_bos_token_is_recorded(tmp_path: Path):
    tokenizer = make_tokenizer()
    tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing(
        single="<|im_start|> $A", special_tokens=[("<|im_start|>", tokenizer.bos_token_id)]
    )
    _, file = written(tmp_path, LlamaConfig(**COMMON), tokenizer=tokenizer)
    assert GGUFReader(file).fields["tokenizer.ggml.add_bos_token"].contents() is True


TYPES = {
    "f32": (GGMLQuantizationType.F32, GGMLQuantizationType.F32, 0.0),
    "f16": (GGMLQuantizationType.F16, GGMLQuantizationType.F16, 1e-3),
    "bf16": (GGMLQuantizationType.BF16, GGMLQuantizationType.BF16, 8e-3),
    "q8_0": (GGMLQuantizationType.Q8_0, GGMLQuantizationType.F16, 2e-2),
}


@pytest.mark.parametrize("type", TYPES)
def test_matrices_have_the_requested_type(type, tmp_path: Path):
    wide, narrow, error = TYPES[type]
    config = MistralConfig(
        **{**COMMON, "intermediate_size": 100}, sliding_window=None
    )  # 100 is not a multiple of the block size
    folder, file = written(tmp_path, config, type)
    state = AutoModelForCausalLM.from_pretrained(folder).state_dict()
    tensors = {one.name: one for one in GGUFReader(file).tensors}
    up, down, norm = (tensors[f"blk.1.{name}.weight"] for name in ("ffn_up", "ffn_down", "ffn_norm"))
    assert (up.tensor_type, down.tensor_type, norm.tensor_type) == (wide, narrow, GGMLQuantizationType.F32)
    found = torch.from_numpy(np.copy(dequantize(up.data, up.tensor_type)))
    assert torch.allclose(found, state["model.layers.1.mlp.up_proj.weight"], atol=error, rtol=error)


def test_auto_uses_the_weights_dtype(tmp_path: Path):
    folder, file = written(tmp_path, LlamaConfig(**COMMON), dtype=torch.bfloat16)
    up = next(one for one in GGUFReader(file).tensors if one.name == "blk.0.ffn_up.weight")
    assert up.tensor_type == GGMLQuantizationType.BF16
    state = AutoModelForCausalLM.from_pretrained(folder).state_dict()
    found = torch.from_numpy(np.copy(dequantize(up.data, up.tensor_type)))
    assert torch.equal(found, state["model.layers.0.mlp.up_proj.weight"].float())


def test_rope_rows_are_interleaved():
    rows = torch.arange(2 * 6)  # two heads of six: 0 is rotated with 3, 1 with 4, 2 with 5
    assert interleave_rope_rows(rows, 2).tolist() == [0, 3, 1, 4, 2, 5, 6, 9, 7, 10, 8, 11]


def test_unknown_architecture_is_rejected(tmp_path: Path):
    config = GPT2Config(n_layer=1, n_head=2, n_embd=8, vocab_size=len(TOKENIZER))
    with pytest.raises(ArtifactError, match=r"is a `gpt2`, which cannot be written as GGUF") as caught:
        written(tmp_path, config)
    assert "allowed: llama, mistral, qwen2, qwen3" in str(caught.value)


def test_layers_of_different_widths_are_rejected(tmp_path: Path):
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "nemotron-nas"}))
    with pytest.raises(ArtifactError, match=r"is a `nemotron-nas`") as caught:
        write_gguf(tmp_path, tmp_path / "x.gguf", type="auto", name="x")
    assert "`shape: uniform` or `padded`" in str(caught.value)


def test_folder_without_a_model_is_rejected(tmp_path: Path):
    with pytest.raises(ArtifactError, match=r"no readable config\.json"):
        write_gguf(tmp_path, tmp_path / "x.gguf", type="auto", name="x")


def unnamed_split(tokenizer):
    tokenizer.pre_tokenizer = after(r"\p{L}+")


def no_split(tokenizer):
    tokenizer.pre_tokenizer = None


def space_before(tokenizer):
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=True)


def unnamed_normalizer(tokenizer):
    tokenizer.normalizer = normalizers.Lowercase()


def sentence_pieces(tokenizer):
    tokenizer.decoder = decoders.Metaspace()


REFUSED = {
    "a split": (unnamed_split, r"\(Split and ByteLevel\) that GGUF has no name for"),
    "no split": (no_split, r"\(nothing\) that GGUF has no name for"),
    "a space before": (space_before, "`add_prefix_space` that GGUF has no name for"),
    "a normalizer": (unnamed_normalizer, r"\(Lowercase\) that GGUF has no name for"),
    "another kind": (sentence_pieces, "is BPE over characters, which cannot be written as GGUF"),
}


@pytest.mark.parametrize(("change", "message"), REFUSED.values(), ids=REFUSED)
def test_unsupported_tokenizer_is_rejected(change, message, tmp_path: Path):
    tokenizer = make_tokenizer()
    change(tokenizer.backend_tokenizer)
    with pytest.raises(ArtifactError, match=message):
        written(tmp_path, LlamaConfig(**COMMON), tokenizer=tokenizer)


@pytest.fixture
def artifacts(tmp_path: Path) -> Artifacts:
    """`切った`, a pruned model, and `合わせた`, an adapter of its parent."""
    parent = make_folder(tmp_path / "parent", LlamaConfig(**COMMON))
    found = find_model(str(parent))
    base = {"source": found.source, "revision": None, "digest": found.digest}
    model = AutoModelForCausalLM.from_pretrained(parent)
    units = {"groups": [[0, 3], [1, 2]], "channels": [[0, 2], [1, 2]]}
    structure = find_structure(model, block=32)
    save(model, structure, units, tmp_path / "小", shape="uniform")
    TOKENIZER.save_pretrained(tmp_path / "小")
    artifacts = Artifacts(open_store())
    artifacts.register("切った", tmp_path / "小", base=base, kind="model")
    adapter = tiny_adapter_folder(parent, tmp_path / "adapter", seed=1)
    TOKENIZER.save_pretrained(adapter)
    artifacts.register("合わせた", adapter, base=base)
    return artifacts


def test_pruned_model_is_exported_with_its_record(artifacts, tmp_path: Path):
    for format, dtype in (("hf", "auto"), ("hf", "bfloat16"), ("gguf", "auto")):
        target = tmp_path / f"{format}-{dtype}"
        export(artifacts, artifacts.find("切った"), target, format, dtype=dtype)
        assert (target / "pruning.json").read_bytes() == (tmp_path / "小" / "pruning.json").read_bytes()
    again = logits(tmp_path / "gguf-auto", gguf_file="切った.gguf")
    assert torch.allclose(again, logits(tmp_path / "小"), atol=1e-4)
    config = AutoModelForCausalLM.from_pretrained(tmp_path / "gguf-auto", gguf_file="切った.gguf").config
    assert (config.num_attention_heads, config.head_dim, config.intermediate_size) == (4, 8, 64)


def test_adapter_is_exported_merged(artifacts, tmp_path: Path):
    export(artifacts, artifacts.find("合わせた"), tmp_path / "gguf", "gguf", gguf_type="f32")
    export(artifacts, artifacts.find("合わせた"), tmp_path / "hf")
    again = logits(tmp_path / "gguf", gguf_file="合わせた.gguf")
    assert torch.allclose(again, logits(tmp_path / "hf"), atol=1e-4)
    assert (again - logits(tmp_path / "parent")).abs().max() > 0.1, "the adapter must show"
    others = {path.name for path in (tmp_path / "hf").iterdir()} - {"model.safetensors"}
    assert {path.name for path in (tmp_path / "gguf").iterdir()} == {"合わせた.gguf", "Modelfile", *others}


def test_incompatible_export_options_are_rejected(artifacts, tmp_path: Path):
    one = artifacts.find("切った")
    with pytest.raises(ArtifactError, match=r"type `q4_k`: unknown"):
        export(artifacts, one, tmp_path / "x", "gguf", gguf_type="q4_k")
    with pytest.raises(ArtifactError, match=r"dtype `bfloat16`: .*only to `hf`") as caught:
        export(artifacts, one, tmp_path / "x", "gguf", dtype="bfloat16")
    assert "`--gguf-type`" in str(caught.value)
    with pytest.raises(ArtifactError, match=r"type `f16`: .*only to `gguf`.* the format is `hf`"):
        export(artifacts, one, tmp_path / "x", gguf_type="f16")
    assert not (tmp_path / "x").exists()


def test_failed_export_leaves_no_files(artifacts, tmp_path: Path):
    (tmp_path / "小" / "config.json").write_text(json.dumps({"model_type": "gpt2"}))
    base = dict(artifacts.find("切った").base)
    other = artifacts.register("別", tmp_path / "小", base=base, kind="model")
    with pytest.raises(ArtifactError, match="is a `gpt2`"):
        export(artifacts, other, tmp_path / "out", "gguf")
    assert not (tmp_path / "out").exists() and not list(tmp_path.glob(".export-*"))

"""GGUF exports beyond the model's file: the adapter, the Modelfile, Q4_K_M and the fidelity of quantized files."""

from __future__ import annotations

import json
import math
from itertools import pairwise, product
from pathlib import Path

import gguf
import pytest
import torch

from lmray.component_types import TEMPLATES
from lmray.errors import ArtifactError, CapacityError
from lmray.models.exporting import fidelity
from lmray.models.exporting.export import export
from lmray.models.exporting.gguf_writer import write_gguf
from lmray.models.exporting.modelfile import (
    END,
    START,
    SYSTEM_PROMPT,
    find_separators,
    make_go_template,
    render_modelfile,
)
from lmray.models.loading.source import find_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.tiny import CHATML, tiny_adapter_folder, tiny_model_folder, tiny_tokenizer
from tests.unit.inference.engines.llama_server import find_llama_cpp


@pytest.fixture(scope="module")
def folders(tmp_path_factory) -> tuple[Path, Path]:
    root = tmp_path_factory.mktemp("export")
    model = tiny_model_folder(root / "model", hidden_size=256, num_hidden_layers=1)  # a block of Q4_K has 256 weights
    return model, tiny_adapter_folder(model, root / "adapter", seed=1)


@pytest.fixture
def write(folders, tmp_path):
    """Exports the artifact `base` or `tuned` to a folder of this test."""
    artifacts, base = Artifacts(open_store()), {"source": str(folders[0]), "digest": find_model(str(folders[0])).digest}
    artifacts.register("base", folders[0], base=base, kind="model")
    artifacts.register("tuned", folders[1], base=base)
    artifacts.register("long", folders[1], base=base | {"rope_scaling": {"rope_type": "linear", "factor": 2.0}})
    return lambda name, to, *format, **options: export(
        artifacts, artifacts.find(name), tmp_path / to, *format, **options
    )


def read(file: Path) -> dict[str, torch.Tensor]:
    return {tensor.name: torch.tensor(tensor.data).double() for tensor in gguf.GGUFReader(file).tensors}


def test_base_plus_gguf_adapter_is_the_merged_model(write, tmp_path):
    write("base", "base", "gguf")
    write("tuned", "merged", "gguf")
    write("tuned", "lora", "gguf-lora")
    base, merged, lora = map(
        read, (tmp_path / name for name in ("base/base.gguf", "merged/tuned.gguf", "lora/tuned.gguf"))
    )
    assert len(lora) == 2 * 7
    for name, weight in base.items():
        delta = lora[f"{name}.lora_b"] @ lora[f"{name}.lora_a"] if f"{name}.lora_a" in lora else 0
        assert torch.allclose(weight + delta, merged[name], atol=1e-5), name


def test_unsuitable_gguf_adapters_are_refused(write, tmp_path):
    with pytest.raises(ArtifactError, match="is a full model"):
        write("base", "out", "gguf-lora")
    with pytest.raises(ArtifactError, match=r"(?s)`q8_0`: is not for adapters.*f32, f16, bf16"):
        write("tuned", "out", "gguf-lora", gguf_type="q8_0")
    with pytest.raises(ArtifactError, match=r"(?s)RoPE scaling.*--format gguf"):
        write("long", "out", "gguf-lora")
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
def test_fewer_bits_diverge_more(write, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", find_llama_cpp())
    eight, four = (write("tuned", type, "gguf", gguf_type=type) for type in ("q8_0", "q4_k_m"))
    assert 0 < 10 * eight.kl < four.kl and eight.top1_agreement > four.top1_agreement
    assert {path.name for path in (tmp_path / "q4_k_m").iterdir()} > {"tuned.gguf", "Modelfile", "quantization.json"}
    assert json.loads((tmp_path / "q4_k_m" / "quantization.json").read_text())["kl"] == four.kl
    types = {tensor.tensor_type.name for tensor in gguf.GGUFReader(tmp_path / "q4_k_m" / "tuned.gguf").tensors}
    assert "Q4_K" in types
    assert write("tuned", "quick", "gguf", gguf_type="q8_0", compare=False) is None


def test_missing_or_failing_llama_quantize_is_named(write, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(CapacityError, match=r"(?s)no `llama-quantize` on `PATH`.*conda install"):
        write("base", "out", "gguf", gguf_type="q4_k_m")
    (tmp_path / "llama-quantize").write_text("#!/bin/sh\necho no space left >&2; exit 3")
    (tmp_path / "llama-quantize").chmod(0o755)
    with pytest.raises(ArtifactError, match=r"(?s)code 3.*no space left"):
        write("base", "out", "gguf", gguf_type="q4_k_m")
    assert not (tmp_path / "out").exists()


def test_unquantized_file_does_not_diverge(folders, tmp_path):
    write_gguf(folders[0], tmp_path / "model.gguf", type="f32", name="model")
    measured = fidelity.Comparison(folders[0]).measure(tmp_path / "model.gguf")
    assert measured.kl < 1e-5 and measured.top1_agreement == 1.0 and measured.num_tokens > 32


def test_kl_and_agreement_match_their_definitions():
    first, second = torch.randn(2, 20, 3, generator=torch.Generator().manual_seed(0))
    kl = agreed = 0.0
    for one, other in zip(first.tolist(), second.tolist(), strict=True):
        p, q = ([math.exp(value) / sum(map(math.exp, row)) for value in row] for row in (one, other))
        kl += sum(a * math.log(a / b) for a, b in zip(p, q, strict=True))
        agreed += p.index(max(p)) == q.index(max(q))
    assert fidelity.compare_logits(first, second) == pytest.approx((kl / 20, agreed / 20), abs=1e-6)


def test_modelfile_has_the_file_the_template_and_the_stop_token(folders):
    first, template, *parameters = render_modelfile(folders[0], "x.gguf").splitlines()
    assert (first, parameters) == ("FROM ./x.gguf", ['PARAMETER stop "<|im_end|>"', "PARAMETER repeat_penalty 1"])
    assert template.startswith('TEMPLATE """') and '{{ "<|im_end|>\\n<|im_start|>assistant\\n" }}' in template


@pytest.mark.parametrize("name", ["chatml", "qwen", "llama3", "gemma", "mistral", "alpaca"])
def test_separators_rebuild_the_prompt_in_every_order_of_roles(name):
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = TEMPLATES.load(name).text
    separators = find_separators(tokenizer)
    assert separators is not None
    for first, *others in product(("system", "user", "assistant", "tool"), repeat=4):
        messages = [{"role": role, "content": "X"} for role in (first, *others, "user")]
        pairs = list(pairwise((START, SYSTEM_PROMPT if first == "system" else first, *others, "user", END)))
        if name in ("chatml", "qwen", "llama3") or all(pair in separators for pair in pairs):
            expected = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
            assert "X".join(separators[pair] for pair in pairs) == expected, messages


def test_an_order_that_the_chat_template_refuses_has_no_separator():
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = "{{ raise_exception('no') if messages[0].role == 'assistant' }}" + CHATML
    separators = find_separators(tokenizer) or {}
    assert (START, "assistant") not in separators and ("system", "assistant") in separators


def test_template_text_stays_text_and_irregular_templates_are_left_out():
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = '{% raw %}"""{{ .Prompt }}{% endraw %}' + CHATML
    template = make_go_template(tokenizer)
    assert template is not None and '"""' not in template and '{{ "\\"\\"\\"{{ .Prompt }}<|im_start|>' in template
    for irregular in (
        "{{ raise_exception('no') }}",
        "{{ messages[-1].content }}",
        CHATML.replace("\n", "{{ loop.index if loop }}"),
    ):
        tokenizer.chat_template = irregular
        assert make_go_template(tokenizer) is None, irregular

"""Each scheme of `output.quantize` on every family, with the real quantizers: it is right, or the check refuses it."""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import get_args

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from lmray.errors import ArtifactError, ConfigError
from lmray.job.base import GgufType
from lmray.models.architectures import ARCHITECTURES, get_architecture, list_model_types
from lmray.models.exporting import compressed_tensors
from lmray.models.exporting.compressed_tensors import SCHEMES, write_compressed
from lmray.models.exporting.fidelity import Comparison, check_fidelity, compare_logits
from lmray.models.loading.load import load_model
from lmray.store.artifacts.artifact import GGUF_FILE, Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.families import NEEDS_TORCHVISION, tiny_family_folder
from lmray.testing.jobs import run_here, tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_tokenizer
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from tests.families import FAMILIES
from tests.unit.inference.engines.llama_server import INSTALLED
from tests.vllm.quantizer import keep_quantizer_loaded

pytestmark = pytest.mark.slow
SIZES = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "head_dim": 16, "vocab_size": 264}
SIZES |= {"num_attention_heads": 4, "num_key_value_heads": 2, "bos_token_id": 1, "eos_token_id": 2, "pad_token_id": 0}
LINEAR_ATTENTION = {"linear_key_head_dim": 16, "linear_value_head_dim": 16}
LINEAR_ATTENTION |= {"linear_num_key_heads": 2, "linear_num_value_heads": 4}
TEXT_MODELS = {
    **{name: {} for name in list_model_types("smoothquant") if name not in FAMILIES},
    **{name: {} for name in ("gemma", "gemma3_text", "olmo2", "gpt_neox")},
    "qwen3_5_text": {"layer_types": ["linear_attention", "full_attention"], **LINEAR_ATTENTION},
}
"""Most families of the matrix have images or experts, and are refused. These dense ones have other layouts."""
COMPRESSED = ("llama", "qwen3", "phi3", *TEXT_MODELS)
MAX_CHANGES = {"merged": 1e-4, "f32": 1e-4, "f16": 0.01, "bf16": 0.05, "q8_0": 0.1, "w8a8": 0.1, "fp8": 0.25}
MAX_CHANGES |= {"w4a16": 0.55, "q4_k_m": 0.55}
"""The relative change of the logits on a held-out row. That of unrelated models is 1.4."""
PROBE = list(range(5, 60))
ROWS = [list(range(start, start + 40)) for start in range(5, 200, 25)]


@pytest.fixture(scope="module", autouse=True)
def _quantizers():
    with keep_quantizer_loaded(), pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(INSTALLED), prepend=os.pathsep)
        yield


def save_text_model(folder: Path, model_type: str, dtype: torch.dtype = torch.float32) -> Path:
    config = AutoConfig.for_model(model_type, **SIZES, **TEXT_MODELS.get(model_type, {}))
    model = AutoModelForCausalLM.from_config(config)
    for weight in model.parameters():
        if weight.dim() > 1:
            torch.nn.init.normal_(weight, std=0.1)
    model.to(dtype).save_pretrained(folder)
    tiny_tokenizer().save_pretrained(folder)
    return folder


@torch.no_grad()
def compute_plain_logits(folder: Path, ids: Sequence[int]) -> torch.Tensor:
    """With the loaders of `transformers`, not those of the comparison."""
    if (folder / GGUF_FILE).is_file():
        config = AutoConfig.from_pretrained(folder)  # the one that it reads from the file lacks Qwen3's `head_dim`
        if config.model_type == "mistral":  # GGUF stores it as a Llama, and transformers reads it only as one
            config = AutoConfig.from_pretrained(folder, gguf_file=GGUF_FILE)
        model = AutoModelForCausalLM.from_pretrained(folder, gguf_file=GGUF_FILE, config=config, dtype=torch.float32)
    else:
        model = load_model(folder, "float32")
    return model(input_ids=torch.tensor([list(ids)]), use_cache=False).logits[0]


@pytest.mark.parametrize("family", [*FAMILIES, *TEXT_MODELS])
def test_each_scheme_is_right_or_refused_by_the_check(family, tmp_path, caplog):
    if family in NEEDS_TORCHVISION and find_spec("torchvision") is None:
        pytest.skip("its processor needs torchvision")
    save = tiny_family_folder if family in FAMILIES else save_text_model
    model = save(tmp_path / "model", family)
    rows = write_jsonl(tmp_path / "rows.jsonl", tiny_rows(12))
    artifacts = Artifacts(open_store(str(tmp_path / "store")))
    supported = {"merged", *(SCHEMES if family in COMPRESSED else ())}
    if get_architecture(family).gguf:
        supported |= set(get_args(GgufType))

    logits = {}
    files = {}
    for scheme in MAX_CHANGES:
        output = {"artifact": "small", "quantize": scheme, "calibration_rows": 4}
        job = tiny_job(model, rows, tmp_path / "store", output=output, train__max_steps=2, train__learning_rate=1e-3)
        if scheme not in supported:
            with pytest.raises(ConfigError, match=r"output\.quantize"):
                make_plan(job)
            continue
        if scheme == "q4_k_m" and shutil.which("llama-quantize") is None:  # `make test-vllm` installs it
            continue
        folder = artifacts.checkout(artifacts.find(run_here(job, tmp_path / scheme).artifact))
        held_out = prepare_training(job).eval.examples[0]
        logits[scheme] = compute_plain_logits(folder, held_out.input_ids.tolist())
        files[scheme] = {path.name for path in folder.rglob("*") if path.suffix not in (".safetensors", ".gguf")}

    merged = logits["merged"]
    changes = {scheme: float((one - merged).norm() / merged.norm()) for scheme, one in logits.items()}
    assert all(change <= MAX_CHANGES[scheme] for scheme, change in changes.items()), changes
    assert all(names == files["merged"] for names in files.values()), files
    assert "GPTQ alone" not in caplog.text, "smoothing changed the logits"


@pytest.mark.parametrize("scheme", SCHEMES)
def test_the_comparison_computes_what_transformers_does(scheme, tmp_path):
    source = save_text_model(tmp_path / "model", "llama", torch.bfloat16)
    write_compressed(source, tmp_path / "small", scheme, ROWS)
    kl, _ = compare_logits(compute_plain_logits(source, PROBE), compute_plain_logits(tmp_path / "small", PROBE))
    assert Comparison(source, [PROBE]).measure(tmp_path / "small").kl == pytest.approx(kl, rel=0.01)


def test_smoothing_for_a_wrong_layout_is_noticed_twice(tmp_path, monkeypatch, caplog):
    monkeypatch.setitem(ARCHITECTURES, "gemma3_text", replace(ARCHITECTURES["gemma3_text"], smoothquant=True))
    source = save_text_model(tmp_path / "model", "gemma3_text")
    write_compressed(source, tmp_path / "small", "w8a8", ROWS)
    assert "GPTQ alone" in caplog.text
    check_fidelity(source, tmp_path / "small", "w8a8", ROWS, where="here", hint="none")

    lenient = tmp_path / "lenient.py"
    lenient.write_text(compressed_tensors.SCRIPT.read_text().replace("sys.exit(SMOOTHING_FAILED)", "pass"))
    monkeypatch.setattr(compressed_tensors, "SCRIPT", lenient)
    write_compressed(source, tmp_path / "ruined", "w8a8", ROWS)
    with pytest.raises(ArtifactError, match="relative KL"):
        check_fidelity(source, tmp_path / "ruined", "w8a8", ROWS, where="here", hint="none")

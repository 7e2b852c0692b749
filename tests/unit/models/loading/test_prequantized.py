"""Pre-quantized checkpoints train, serve and merge as the docs' table says."""

from __future__ import annotations

import re
import shutil
from functools import partial
from pathlib import Path

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, BitsAndBytesConfig
from transformers.quantizers import quantizer_mxfp4

from lmray.config import Document, decode
from lmray.errors import ConfigError
from lmray.generate.plan import prepare_generation
from lmray.job import GenerateJob
from lmray.models.loading import classifier
from lmray.models.loading.load import load_model
from lmray.models.loading.source import find_model
from lmray.testing.families import tiny_family_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.testing.tiny import tiny_tokenizer
from lmray.train.planning.plan import make_plan
from tests.gpu.mxfp4 import set_quantization, write_mxfp4_model
from tests.support.in_process import run_in_process
from tests.unit.inference.engines import vllm_command

pytestmark = pytest.mark.integration
ENGINES = ("native", "vllm", "llama_cpp")


@pytest.fixture
def mxfp4(tmp_path, monkeypatch):
    """The model, on a machine where `transformers` would keep it quantized, as on a GPU with Triton."""
    monkeypatch.setattr(quantizer_mxfp4.Mxfp4HfQuantizer, "validate_environment", lambda *_, **__: None)
    return tmp_path / "model", write_mxfp4_model(tmp_path / "model")


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_mxfp4_is_dequantized_where_it_has_kernels(mxfp4, dtype):
    folder, values = mxfp4
    model = load_model(folder, dtype)
    assert {weight.dtype for weight in model.parameters()} == {getattr(torch, dtype)}
    assert values and all(torch.equal(model.get_parameter(name).float(), value) for name, value in values.items())


def test_mxfp4_trains_its_experts(mxfp4, tiny_data, tmp_path):
    job = tiny_job(mxfp4[0], tiny_data, tmp_path / "store", adapter__target_modules="all-linear")
    trained = load_file(run_here(job, tmp_path / "scratch").details["adapter"] + "/adapter_model.safetensors")
    factors = [tensor for name, tensor in trained.items() if "experts" in name and "lora_B" in name]
    assert factors and all(tensor.abs().max() > 0 for tensor in factors) and curve(job)[-1] < curve(job)[0]


def write_bnb_model(original, folder, dtype="float32"):
    load_model(original, dtype, quantization="nf4").save_pretrained(folder)
    tiny_tokenizer().save_pretrained(folder)
    return folder


def get_float_dtypes(model):
    return {name: weight.dtype for name, weight in model.named_parameters() if weight.is_floating_point()}


# GPT-OSS keeps its norms in float32 under float16.
@pytest.mark.parametrize("family", ["llama", "gpt_oss"])
@pytest.mark.parametrize(
    ("stored", "dtype"), [("float32", "bfloat16"), ("bfloat16", "float32"), ("bfloat16", "float16")]
)
@pytest.mark.parametrize("quantization", [None, "nf4"])
def test_a_4_bit_checkpoint_computes_in_the_requested_dtype(tmp_path, family, stored, dtype, quantization):
    original = tiny_family_folder(tmp_path / "original", family)
    packed = write_bnb_model(original, tmp_path / "packed", stored)
    model = load_model(packed, dtype, quantization=quantization)
    assert get_float_dtypes(model) == get_float_dtypes(load_model(original, dtype, quantization=quantization))
    assert model(torch.arange(5, 25)[None]).logits.dtype == getattr(torch, dtype)


def test_4_bit_weights_that_are_packed_into_floats_are_not_cast(wide_model, tmp_path):
    """Checkpoints made for FSDP store them so."""
    ids = torch.arange(5, 25)[None]
    logits = {}
    for storage in ("uint8", "bfloat16"):
        config = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_quant_storage=storage)
        model = AutoModelForCausalLM.from_pretrained(wide_model, quantization_config=config, device_map="cpu")
        model.save_pretrained(tmp_path / storage)
        logits[storage] = load_model(tmp_path / storage, "float32", quantization="nf4")(ids).logits
    assert torch.equal(logits["bfloat16"], logits["uint8"])


def test_a_4_bit_reward_model_loads_without_native_bfloat16(wide_model, tmp_path, monkeypatch):
    config = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    packed = AutoModelForSequenceClassification.from_pretrained(
        wide_model, num_labels=1, dtype=torch.bfloat16, quantization_config=config, device_map="cpu"
    )
    packed.save_pretrained(tmp_path)
    monkeypatch.setattr(classifier, "resolve_dtype", lambda *_: ("float32", "the CPU has no bfloat16"))
    ids = torch.arange(5, 25)[None]
    score = classifier.load_classifier(tmp_path, device="cpu")(ids).logits
    assert score.dtype == torch.float32
    assert torch.equal(score, packed.dequantize(torch.float32).float()(ids).logits)


def write_model(method, original, folder):
    if method == "bitsandbytes":
        return write_bnb_model(original, folder)
    if method == "mxfp4":
        write_mxfp4_model(folder)
        return folder
    tensors, settings = load_file(shutil.copytree(original, folder) / "model.safetensors"), {"quant_method": method}
    for name in [name for name in tensors if name.endswith("_proj.weight") and method == "fp8"]:
        tensors[f"{name}_scale_inv"] = torch.full([size // 32 for size in tensors[name].shape], 0.01)
        tensors[name] = (tensors[name] * 100).to(torch.float8_e4m3fn)
        settings |= {"activation_scheme": "dynamic", "weight_block_size": [32, 32]}
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    set_quantization(folder, settings)
    return folder


TABLE = re.findall(
    r"(?m)^\| `([\w-]+)`[^|]* \| ((?:(?:yes|no) \| ?){5})$",
    (Path(__file__).parents[4] / "docs" / "models.md").read_text(),
)


def test_the_table_is_found():
    assert {"bitsandbytes", "fp8", "mxfp4", "gptq", "awq", "compressed-tensors"} <= dict(TABLE).keys()


@pytest.mark.parametrize(("method", "cells"), TABLE, ids=dict(TABLE))
def test_the_docs_table_holds(wide_model, tiny_data, tmp_path, method, cells):
    """What passes its check also runs; vLLM is only checked."""
    folder = write_model(method, wide_model, tmp_path / "model")

    def train(quantization):
        job = tiny_job(
            folder, tiny_data, tmp_path / f"{quantization}", model__quantization=quantization, train__max_steps=1
        )
        make_plan(job)
        return partial(run_here, job, tmp_path / "scratch")

    def generate(engine):
        tree = {"kind": "generate", "name": engine, "model": {"source": str(folder)}, "sampling": {"max_tokens": 2}}
        tree |= {"data": {"sources": [{"source": str(tiny_data)}], "max_rows": 1}}
        tree["engine"] = {"name": engine, "max_length": 200}
        if engine == "vllm":
            tree["engine"]["python"] = str(vllm_command.install(tmp_path / "vllm"))
        job = decode(GenerateJob, Document("job", tree))
        prepare_generation(job)
        return partial(run_in_process, job) if engine == "native" else None

    checks = [partial(train, None), partial(train, "nf4"), *(partial(generate, name) for name in ENGINES)]
    for check, cell in zip(checks, re.findall("yes|no", cells), strict=True):
        if cell == "no":
            with pytest.raises(ConfigError, match=r"pre-quantized|cannot convert"):
                check()
        elif run := check():
            assert run().status == "succeeded"


def test_a_4_bit_checkpoint_trains_like_its_original_and_merges_into_either(wide_model, tiny_data, tmp_path):
    packed, ids = write_bnb_model(wide_model, tmp_path / "packed"), torch.arange(5, 25)[None]
    cases = {"original": (wide_model, None), "packed": (packed, None), "named": (packed, str(wide_model))}
    jobs, merged = {}, {}
    for name, (folder, merge_base) in cases.items():
        output = {"artifact": name, "merge_base": merge_base}
        changes = {"name": name, "model__quantization": "nf4", "train__max_steps": 2, "output": output}
        jobs[name] = tiny_job(folder, tiny_data, tmp_path / "store", **changes)
        adapter = run_here(jobs[name], tmp_path / "scratch").details["adapter"]
        merged[name] = load_model(find_model(f"artifact:{name}", storage=jobs[name].storage).folder, "float32")(
            ids
        ).logits
    assert curve(jobs["packed"]) == curve(jobs["original"]) and torch.equal(merged["named"], merged["original"])
    for quantization in (None, "nf4"):
        attached = PeftModel.from_pretrained(load_model(packed, "float32", quantization=quantization), adapter)
        error = (merged["packed"] - attached(ids).logits).abs().max()
        assert error < 1e-3 * (merged["packed"] - merged["named"]).abs().max()
    assert any("nf4" in warning for warning in make_plan(tiny_job(packed, tiny_data, tmp_path / "store")).warnings)
    other = tiny_family_folder(tmp_path / "other", "llama")
    with pytest.raises(ConfigError, match=r"output\.merge_base.*differs"):
        make_plan(jobs["named"].changed({"output.merge_base": str(other)}))

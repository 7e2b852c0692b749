"""MXFP4 weights are dequantized on request; a quantizer without a backward pass never trains."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file
from transformers.quantizers import quantizer_mxfp4

from lmray.errors import ConfigError
from lmray.models.loading.load import load_model
from lmray.testing.families import tiny_family_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.planning.plan import make_plan
from tests.gpu.mxfp4 import set_quantization, write_mxfp4_model

pytestmark = pytest.mark.integration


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


def test_the_plan_refuses_to_quantize_it_again(mxfp4, tiny_data, tmp_path):
    with pytest.raises(ConfigError, match=r"mxfp4(.|\n)*model.quantization: null"):
        make_plan(tiny_job(mxfp4[0], tiny_data, tmp_path / "store", model__quantization="nf4"))


@pytest.mark.parametrize("method", ["awq", "gptq", "compressed-tensors", "fbgemm_fp8"])
def test_the_plan_refuses_other_quantizers(tiny_data, tmp_path, method):
    set_quantization(tiny_family_folder(tmp_path / "model", "llama"), {"quant_method": method})
    with pytest.raises(ConfigError, match=rf"pre-quantized \({method}\)"):
        make_plan(tiny_job(tmp_path / "model", tiny_data, tmp_path / "store"))

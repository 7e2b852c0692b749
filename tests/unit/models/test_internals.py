"""Probes of what lmray takes from the internals of transformers and PEFT: a failure names what a release has moved."""

from __future__ import annotations

import inspect
import sys

import accelerate.utils.other
import pytest
import torch
import transformers
from peft import LoraConfig, PeftModel, get_peft_model
from peft.tuners import adalora, ia3, lora

from lmray.common.libraries import import_bitsandbytes
from lmray.models import peft_internals, transformers_internals
from lmray.models.layers import enable_gradient_checkpointing
from lmray.models.loading.load import load_model


@pytest.mark.parametrize("name", [*transformers_internals.MODULES, *transformers_internals.PATCHED_MODULES])
def test_transformers_has_the_name(name):
    assert getattr(transformers_internals, name) is not None


def test_a_name_that_is_not_listed_is_an_import_error():
    with pytest.raises(ImportError, match="Trainer"):
        from lmray.models.transformers_internals import Trainer  # noqa: F401, PLC0415


def test_masks_are_built_through_the_function_that_is_replaced():
    source = inspect.getsource(transformers_internals.masking_utils)
    assert source.count("find_packed_sequence_indices(") > 1, "defined, and called by its global name"


def test_cache_layers_are_found_by_the_types_of_a_config():
    config = transformers.Qwen3Config(num_hidden_layers=2, use_sliding_window=True, max_window_layers=1)
    types, _ = transformers_internals.get_layer_types_and_kwargs(config)
    layers = [transformers_internals.DYNAMIC_LAYER_TYPE_MAPPING[name] for name in types]
    assert layers == [transformers.DynamicLayer, transformers_internals.DynamicSlidingWindowLayer]


def test_models_have_the_private_attributes_that_are_read(tiny_model):
    """Most are read with a default, so a renamed one would turn a feature off silently."""
    model = load_model(tiny_model, "float32")
    assert model.config._attn_implementation == "sdpa"
    assert model._supports_flash_attn and model._supports_default_dynamic_cache()
    assert set(model._no_split_modules) == {type(model.model.layers[0]).__name__}
    assert not model._get_dtype_plan(model.dtype)
    assert hasattr(model, "_compatible_flash_implementations")
    assert "router_logits" in transformers.Qwen3MoeModel._can_record_outputs


def test_a_checkpointed_layer_has_a_function_of_its_own(tiny_model):
    model = load_model(tiny_model, "float32")
    enable_gradient_checkpointing(model, None)
    assert "_gradient_checkpointing_func" in vars(model.model.layers[0])
    assert not model.get_input_embeddings()._forward_hooks


def test_peft_matches_targets_and_patterns_as_lmray_expects(tiny_model):
    model = load_model(tiny_model, "float32")
    config = peft_internals.expand_all_linear(LoraConfig(target_modules="all-linear"), model)
    assert peft_internals.check_target_module_exists(config, "model.layers.0.mlp.up_proj")
    assert not peft_internals.check_target_module_exists(config, "lm_head")
    assert peft_internals.get_pattern_key(["up_proj"], "model.layers.0.mlp.up_proj") == "up_proj"


def test_a_lora_layer_has_the_switch_of_the_reference_model(tiny_model):
    model = get_peft_model(load_model(tiny_model, "float32"), LoraConfig(init_lora_weights=False))
    layer = next(module for module in model.modules() if isinstance(module, peft_internals.LoraLinear))
    inputs = torch.ones(1, layer.in_features)
    assert layer._disable_adapters is False and not torch.equal(layer(inputs), layer.base_layer(inputs))
    layer._disable_adapters = True
    assert torch.equal(layer(inputs), layer.base_layer(inputs))


def test_peft_takes_the_arguments_for_swapping_adapters():
    inspect.signature(PeftModel.add_adapter).bind(None, "name", None, autocast_adapter_dtype=False)
    inspect.signature(PeftModel.set_adapter).bind(None, "name", inference_mode=True)


def test_optional_libraries_are_looked_for_through_the_functions_that_are_replaced():
    for module in (lora.model, adalora.model, ia3.model, peft_internals.quantization_utils):
        assert "is_bnb_available()" in inspect.getsource(module)
    assert "is_deepspeed_available()" in inspect.getsource(accelerate.utils.other.extract_model_from_parallel)


def test_bitsandbytes_cannot_ask_the_hub_while_it_is_imported(tmp_path, monkeypatch, caplog):
    """The stand-in does what the library does on a CPU with AVX512-BF16."""
    (tmp_path / "kernels.py").write_text("def get_kernel():\n    return 'from the Hub'\n")
    (tmp_path / "bitsandbytes.py").write_text(
        "import logging\n"
        "try:\n    from kernels import get_kernel\n    kernel = get_kernel()\n"
        "except Exception:\n    kernel = logging.getLogger('bitsandbytes.backends.cpu.ops').warning('no kernel')\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    for name in ("kernels", "bitsandbytes"):
        monkeypatch.setitem(sys.modules, name, None)
        del sys.modules[name]
    assert import_bitsandbytes().kernel is None and not caplog.records
    assert __import__("kernels").get_kernel() == "from the Hub", "others can still use it"

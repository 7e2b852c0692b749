"""Everything that lmray takes from submodules of PEFT, which promises nothing about them.

`tests/unit/models/test_internals.py` probes them: run it first when PEFT is upgraded.
"""

# ruff: noqa: F401

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import accelerate.utils.other
from peft.tuners import adalora, ia3, lora
from peft.tuners.lora.layer import Linear as LoraLinear
from peft.tuners.lora.layer import LoraLayer, ParamWrapper
from peft.tuners.tuners_utils import BaseTunerLayer, check_target_module_exists
from peft.tuners.tuners_utils import _check_lora_target_modules_mamba as check_mamba_target
from peft.tuners.tuners_utils import _maybe_include_all_linear_layers as expand_all_linear
from peft.utils import (
    TRANSFORMERS_MODELS_TO_IA3_FEEDFORWARD_MODULES_MAPPING,
    TRANSFORMERS_MODELS_TO_IA3_TARGET_MODULES_MAPPING,
    TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING,
    quantization_utils,
)
from peft.utils.integrations import dequantize_bnb_weight
from peft.utils.other import AuxiliaryTrainingWrapper, TrainableTokensWrapper, get_pattern_key
from peft.utils.transformers_weight_conversion import convert_peft_adapter_state_dict_for_transformers as convert_keys

if TYPE_CHECKING:
    import torch

# To test a layer's type, PEFT imports bitsandbytes and Accelerate imports DeepSpeed wherever they are installed. That
# takes seconds and prints warnings. No layer has a type from a library that nothing has imported.
for _module in (lora.model, adalora.model, ia3.model, quantization_utils):
    for _name in ("is_bnb_available", "is_bnb_4bit_available"):
        setattr(_module, _name, lambda: "bitsandbytes" in sys.modules)
accelerate.utils.other.is_deepspeed_available = lambda: "deepspeed" in sys.modules


def is_plain_lora(module: torch.nn.Module) -> bool:
    """Whether `module` computes `base_layer(x) + lora_B(lora_A(lora_dropout(x))) * scaling`, also on bitsandbytes."""
    is_quantized = type(module).__module__ == "peft.tuners.lora.bnb"
    return (type(module) is LoraLinear or is_quantized) and not module.lora_variant and not module.merged

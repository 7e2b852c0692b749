"""LoftQ initialization: LoRA's A and B start as the best low-rank approximation of each weight's quantization error.

Li et al., "LoftQ: LoRA-Fine-Tuning-Aware Quantization for Large Language Models", arXiv 2310.08659, algorithm 1.
Differs from the paper in: one iteration (T = 1), so the quantized weights match those of every other job on this model;
the factors are divided by LoRA's scaling factor.

Shapes: E outputs, I inputs, r rank.
"""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path
from typing import Any

import torch

from lmray.components.adapters._peft import ADAPTER_NAME
from lmray.errors import ConfigError
from lmray.models.loading.stored_weights import StoredWeights
from lmray.models.peft_internals import LoraLayer, dequantize_bnb_weight


@torch.no_grad()
def init_loftq(adapted: Any) -> None:
    """Sets A and B of every 4-bit weight W so that (alpha / r) B A is the best rank-r approximation of W - NF4(W). W is
    read from the model folder, one weight at a time. Raises ConfigError if no layer is quantized."""
    base = adapted.get_base_model()
    with torch.device("meta"):  # the names and shapes from before the adapter and the quantization
        stored = StoredWeights(type(base)(deepcopy(base.config)), Path(base.name_or_path))
    layers = {name: module for name, module in base.named_modules() if isinstance(module, LoraLayer)}
    quantized = {name: lora for name, lora in layers.items() if hasattr(lora.get_base_layer().weight, "quant_state")}
    if not quantized:
        found = "`loftq` initializes from the NF4 quantization error, but no weight is in 4 bits"
        raise ConfigError("adapter.init_lora_weights", found, hint="`init_lora_weights: true` works with any weights")
    for name, layer in quantized.items():
        weight: Any = layer.get_base_layer().weight
        original_EI = stored.read(f"{name}.weight").to(weight.device, torch.float32)
        _set_factors_from_svd(layer, original_EI - dequantize_bnb_weight(weight).float())


def _set_factors_from_svd(layer: Any, residual_EI: torch.Tensor) -> None:
    """Sets A and B from the truncated SVD of `residual_EI`, each taking the square root of the singular values. Ranks
    beyond the matrix's smaller dimension are left unchanged and contribute zero."""
    a_rI = layer.lora_A[ADAPTER_NAME].weight
    b_Er = layer.lora_B[ADAPTER_NAME].weight
    left, values, right = torch.linalg.svd(residual_EI, full_matrices=False)
    rank = min(len(a_rI), len(values))
    roots = (values[:rank] / layer.scaling[ADAPTER_NAME]).sqrt()
    a_rI[:rank] = roots[:, None] * right[:rank]
    b_Er[:, :rank] = left[:, :rank] * roots

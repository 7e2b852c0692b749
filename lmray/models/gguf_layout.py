"""The names and the order of rows of a model's weights in a GGUF file. Imports no torch.

Shapes: H heads, D the two halves of a head, P RoPE pairs of a head.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

import gguf

from lmray.models.architectures import get_architecture

if TYPE_CHECKING:
    import numpy as np
    import torch

ArrayT = TypeVar("ArrayT", "torch.Tensor", "np.ndarray")


def make_name_map(config: Any) -> gguf.TensorNameMap:
    """The map from the module names of a model of `config` to GGUF's."""
    architecture = get_architecture(config.model_type).gguf
    (arch,) = [key for key, name in gguf.MODEL_ARCH_NAMES.items() if name == architecture]
    return gguf.get_tensor_name_map(arch, config.num_hidden_layers)


def reorder_rows(tensor: ArrayT, module: str, config: Any) -> ArrayT:
    """`tensor`, whose rows are the outputs of `module`, in GGUF's order."""
    heads = {"q_proj": config.num_attention_heads, "k_proj": config.num_key_value_heads}.get(module.rpartition(".")[2])
    is_interleaved = get_architecture(config.model_type).gguf == "llama"
    return interleave_rope_rows(tensor, heads) if heads and is_interleaved else tensor


def interleave_rope_rows(tensor: ArrayT, heads: int) -> ArrayT:
    """Reorders each head's rows from the half-split RoPE layout to the interleaved one."""
    paired_HDP = tensor.reshape(heads, 2, -1, *tensor.shape[1:]).swapaxes(1, 2)
    return paired_HDP.reshape(tensor.shape)

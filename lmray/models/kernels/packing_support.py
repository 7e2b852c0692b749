"""Detects whether an architecture isolates packed examples from each other, by probing its code without weights.

`transformers` masks other examples where position ids restart, if the model's code passes them on. FlashAttention takes
no mask: it needs `cu_seqlens` and a batch of one sequence; in a larger batch it treats each sequence as one example.
Recurrent and convolutional layers respect neither.
"""

from __future__ import annotations

from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

import torch
from torch._subclasses.fake_tensor import FakeTensorMode
from transformers import AttentionInterface, AttentionMaskInterface

from lmray.models.kinds import get_model_kind
from lmray.models.quiet import quiet
from lmray.models.transformers_internals import is_flash_attention_requested

FLASH = "flash_attention_2"
INSTALL_FLASH = "pip install flash-attn --no-build-isolation"
"""It must be built against the installed PyTorch."""
MAX_FLASH_HEAD_DIM = 256
_PROBE = "lmray_asked"
"""Name of the probing attention implementation, which computes nothing."""
_ATTENTION_LAYER_TYPES = {"full_attention", "sliding_attention", "chunked_attention"}
"""Layer types that mix tokens through attention only."""


@dataclass(frozen=True)
class PackingSupport:
    """The mechanisms by which an architecture isolates packed examples."""

    isolates_by_mask: bool = True
    """With mask-based attention: `eager`, `sdpa`, `flex_attention`."""
    isolates_by_cu_seqlens: bool = True
    """With FlashAttention, which the architecture supports and passes the example boundaries to."""
    has_flash: bool = True
    is_recurrent: bool = False
    """Whether layers other than attention mix the tokens of a sequence."""
    flash_limitation: str | None = None
    """A property of its attention that FlashAttention 2 does not support."""

    def is_isolated_with(self, name: str) -> bool:
        """Whether packed examples are isolated with the attention implementation `name`."""
        return not self.is_recurrent and (self.isolates_by_cu_seqlens if name == FLASH else self.isolates_by_mask)

    @property
    def flash_unsupported_reason(self) -> str | None:
        """The reason FlashAttention cannot be used with the architecture, or None."""
        if self.is_recurrent:
            return "the model has recurrent or convolutional layers, which leak across packed examples"
        if not self.has_flash:
            return "the model's code does not support it"
        if not self.isolates_by_cu_seqlens:
            return "the model's code does not pass it the example boundaries"
        return self.flash_limitation


class _ProbeDoneError(Exception):
    """Aborts the forward pass at the first attention layer."""


class _AttentionProbe:
    """Replaces the attention and mask functions, and records what the model's code passes to them."""

    def __init__(self):
        self.masks: list[bool] = []
        """For each mask, whether it isolates examples."""
        self.received: tuple[bool, bool] | None = None
        """Whether the first attention layer got such a mask, and example boundaries; None if it was never reached."""
        self.head_dim = 0

    def mask(self, *, batch_size: int, q_length: int, kv_length: int, device: Any, **kwargs: Any) -> Any:
        self.masks.append(not kwargs.get("allow_is_causal_skip", True))
        return torch.ones(batch_size, 1, q_length, kv_length, device=device) > 0 if self.masks[-1] else None

    def attend(self, _module: Any, q: Any, _k: Any, _v: Any, attention_mask: Any = None, *_: Any, **kwargs: Any) -> Any:
        starts = kwargs.get("cu_seq_lens_q") is not None or kwargs.get("position_ids") is not None
        self.received, self.head_dim = (attention_mask is not None, starts), q.shape[-1]
        raise _ProbeDoneError


def probe_packing_support(config: Any, *, trust_remote_code: bool = False) -> PackingSupport:
    """Probes the model of `config` on the meta device."""
    with quiet(), torch.device("meta"):
        auto_class = get_model_kind(config).auto_class
        model: Any = auto_class.from_config(deepcopy(config), trust_remote_code=trust_remote_code).eval()
        probe = _run_probe(model)
    by_mask, by_starts = probe.received or (bool(probe.masks) and all(probe.masks), False)
    has_flash = bool(getattr(model, "_supports_flash_attn", False))
    is_recurrent, limitation = has_recurrent_layers(model), _find_flash_limitation(model, probe.head_dim)
    return PackingSupport(by_mask, by_mask and by_starts and has_flash, has_flash, is_recurrent, limitation)


def _find_flash_limitation(model: Any, head_dim: int) -> str | None:
    if FLASH not in (getattr(model, "_compatible_flash_implementations", None) or [FLASH]):
        return "the model's attention needs another version of it"
    widest = max(head_dim, getattr(model.config.get_text_config(), "global_head_dim", None) or 0)
    if widest > MAX_FLASH_HEAD_DIM:
        return f"it supports head dimensions up to {MAX_FLASH_HEAD_DIM}, and the model has {widest}"
    return None


def _run_probe(model: Any) -> _AttentionProbe:
    probe = _AttentionProbe()
    AttentionInterface.register(_PROBE, probe.attend)
    AttentionMaskInterface.register(_PROBE, probe.mask)
    for module in model.modules():
        if getattr(module, "rope_type", None) == "dynamic":  # it reads position values, which fake tensors lack
            module.rope_type = "default"
    model.config._attn_implementation = _PROBE
    with FakeTensorMode(allow_non_fake_inputs=True), suppress(Exception):  # some code cannot run on fake tensors
        zeros_1T = torch.zeros(1, 8, dtype=torch.int64, device="meta")
        varlen_kwargs = make_varlen_kwargs(zeros_1T[0, :3].int(), 4)
        model(input_ids=zeros_1T, position_ids=zeros_1T, **varlen_kwargs, use_cache=False)
    return probe


def has_recurrent_layers(model: Any) -> bool:
    """Whether layers other than attention mix the tokens of a sequence."""
    if kinds := getattr(model.config.get_text_config(), "layer_types", None):
        return not _ATTENTION_LAYER_TYPES.issuperset(kinds)
    lists = [module for module in model.modules() if isinstance(module, torch.nn.ModuleList)]
    num_layers = model.config.get_text_config().num_hidden_layers
    layers = next((stack for stack in lists if len(stack) == num_layers), model)  # an audio encoder may convolve
    return any(isinstance(module, torch.nn.Conv1d) for module in layers.modules())


def is_padding_free(model: Any) -> bool:
    """Whether `model` runs a micro-batch as one packed sequence with `cu_seqlens`."""
    if not is_flash_attention_requested(model.config.get_text_config()) or has_recurrent_layers(model):
        return False
    return not getattr(getattr(model, "active_peft_config", None), "num_virtual_tokens", 0)


def make_varlen_kwargs(starts: torch.Tensor, longest: int) -> dict[str, Any]:
    """FlashAttention's arguments for one packed sequence. `starts`: the examples' offsets, then the total length, in
    int32. `longest`: an upper bound on their lengths."""
    return {"cu_seq_lens_q": starts, "cu_seq_lens_k": starts, "max_length_q": longest, "max_length_k": longest}

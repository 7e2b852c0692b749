"""Detects whether an architecture isolates packed examples from each other, by probing its code without weights.

`transformers` masks other examples where position ids restart, if the model's code passes them on. FlashAttention takes
no mask: it needs `cu_seqlens` and a batch of one sequence; in a larger batch it treats each sequence as one example.
Recurrent and convolutional layers respect neither, unless `lmray.models.kernels.recurrent` knows them.
"""

from __future__ import annotations

import re
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import torch
from transformers import AttentionInterface, AttentionMaskInterface

from lmray.models.architectures import get_architecture
from lmray.models.kernels.attention import PACKED_ATTENTION, get_packed_attention
from lmray.models.kernels.recurrent import can_isolate
from lmray.models.kinds import get_model_kind, unwrap_peft
from lmray.models.layers import find_decoder_layers, get_language_model, use_attention
from lmray.models.quiet import quiet
from lmray.models.transformers_internals import is_flash_attention_requested
from lmray.torch_internals import FakeTensorMode

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

    from lmray.models.types import HFModel

FLASH = "flash_attention_2"
INSTALL_FLASH = "pip install flash-attn --no-build-isolation"
"""The command that installs flash-attn, which must be built against the installed PyTorch."""
PADDING_FREE = (*PACKED_ATTENTION, FLASH)
"""The implementations that take a micro-batch as one packed sequence."""
MAX_FLASH_HEAD_DIM = 256
_PROBE = "lmray_asked"
"""Name of the probing attention implementation, which computes nothing."""
_ATTENTION_LAYER_TYPES = {"full_attention", "sliding_attention", "chunked_attention"}
"""Layer types that mix tokens through attention only."""
_UNSUPPORTED = "the model's code does not support it"
_DROPOUT_FIELD = re.compile(r"(attention_(probs_)?dropout(_prob)?|attn_pdrop)$")


@dataclass(frozen=True)
class AttentionTraits:
    """What an architecture passes to the attention function of its first layer; `head_dim` is the widest of any."""

    num_heads: int
    num_kv_heads: int
    head_dim: int
    softcap: float | None = None
    has_sinks: bool = False

    @property
    def needs_flex(self) -> bool:
        """Whether it changes scores in a way that `varlen_attn` cannot."""
        return self.has_sinks or self.softcap is not None


@dataclass(frozen=True)
class PackingSupport:
    """The mechanisms by which an architecture isolates packed examples."""

    isolates_by_mask: bool = True
    """Whether packed examples are isolated with mask-based attention: `eager`, `sdpa`, `flex_attention`."""
    isolates_by_cu_seqlens: bool = True
    """Whether the architecture supports FlashAttention, and passes it the boundaries of packed examples."""
    has_flash: bool = True
    is_recurrent: bool = False
    """Whether layers other than attention mix the tokens of a sequence, across the boundaries of examples."""
    flash_limitation: str | None = None
    """A property of its attention that FlashAttention 2 does not support."""
    traits: AttentionTraits | None = field(default=None, compare=False)
    """What the model passes to its attention; None if that does not go through the interface of `transformers`."""
    varlen_limitation: str | None = field(default=_UNSUPPORTED, compare=False)
    """The reason it cannot use `varlen` attention."""
    flex_limitation: str | None = field(default=_UNSUPPORTED, compare=False)
    has_causal_images: bool = field(default=False, compare=False)
    """Whether image tokens are known to attend as text does."""

    def is_isolated_with(self, name: str) -> bool:
        """Whether packed examples are isolated with the attention implementation `name`."""
        return not self.is_recurrent and (self.isolates_by_cu_seqlens if name == FLASH else self.isolates_by_mask)

    @property
    def flash_unsupported_reason(self) -> str | None:
        """The reason FlashAttention cannot be used with the architecture, or None."""
        if self.is_recurrent:
            return "the model has recurrent or convolutional layers, which leak across packed examples"
        if not self.has_flash:
            return _UNSUPPORTED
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
        self.traits: AttentionTraits | None = None
        self.arguments: set[str] = set()
        """The keyword arguments of that layer."""
        self.has_window = False
        self.value_dim = 0

    def mask(
        self, *, batch_size: int, q_length: int, kv_length: int, device: torch.device | str, **kwargs: object
    ) -> torch.Tensor | None:
        self.masks.append(not kwargs.get("allow_is_causal_skip", True))
        self.has_window |= kwargs.get("local_size") is not None
        return torch.ones(batch_size, 1, q_length, kv_length, device=device) > 0 if self.masks[-1] else None

    def attend(
        self,
        _module: torch.nn.Module,
        q: torch.Tensor,
        k: torch.Tensor,
        v: torch.Tensor,
        attention_mask: torch.Tensor | None = None,
        *_: object,
        **kwargs: Any,
    ) -> Any:
        starts = kwargs.get("cu_seq_lens_q") is not None or kwargs.get("position_ids") is not None
        self.received = attention_mask is not None, starts
        has_sinks = kwargs.get("s_aux") is not None
        self.traits = AttentionTraits(q.shape[1], k.shape[1], q.shape[-1], kwargs.get("softcap"), has_sinks)
        self.arguments = set(kwargs)
        self.value_dim = v.shape[-1]
        raise _ProbeDoneError


def probe_packing_support(config: PreTrainedConfig, *, trust_remote_code: bool = False) -> PackingSupport:
    """Probes the model of `config` on the meta device."""
    with quiet(), torch.device("meta"):
        auto_class = get_model_kind(config).auto_class
        model: Any = auto_class.from_config(deepcopy(config), trust_remote_code=trust_remote_code).eval()
        probe = _run_probe(model)
    by_mask, by_starts = probe.received or (bool(probe.masks) and all(probe.masks), False)
    if can_isolate(model) and probe.received is None:  # it has no attention, or Qwen4's, which is isolated with it
        by_mask = _ATTENTION_LAYER_TYPES.isdisjoint(model.config.get_text_config().layer_types)
    has_flash = bool(getattr(model, "_supports_flash_attn", False))
    architecture = get_architecture(config.model_type)
    support = PackingSupport(
        isolates_by_mask=by_mask,
        isolates_by_cu_seqlens=by_mask and by_starts and has_flash,
        has_flash=has_flash,
        is_recurrent=_leaks_state(model),
        flash_limitation=_find_flash_limitation(model, probe.traits.head_dim if probe.traits else 0),
        traits=probe.traits and replace(probe.traits, head_dim=_get_widest_head(model, probe.traits.head_dim)),
        has_causal_images=architecture.embeds_images_only or architecture.causal_images,
    )
    text_config = model.config.get_text_config()
    if support.is_recurrent or probe.traits is None or not by_mask:
        common = support.flash_unsupported_reason or _UNSUPPORTED
    elif any(value and _DROPOUT_FIELD.search(name) for name, value in vars(text_config).items()):
        common = "the model has attention dropout"
    else:
        common = None
    return replace(
        support,
        varlen_limitation=common or _find_varlen_limitation(model, probe),
        flex_limitation=common or (None if getattr(model, "_supports_flex_attn", False) else _UNSUPPORTED),
    )


def _find_varlen_limitation(model: HFModel, probe: _AttentionProbe) -> str | None:
    text_config = model.config.get_text_config()
    traits = probe.traits
    assert traits is not None
    if traits.needs_flex:
        return "the model has attention sinks or a soft cap"
    if not getattr(get_language_model(model), "_supports_flash_attn", False):
        return _UNSUPPORTED
    if limitation := _find_flash_limitation(model, traits.head_dim):
        return limitation
    if "cu_seq_lens_q" not in probe.arguments:
        return "the model's code does not pass it the example boundaries"
    is_chunked = "chunked_attention" in (getattr(text_config, "layer_types", None) or ())
    if is_chunked or (probe.has_window and "sliding_window" not in probe.arguments):
        return "the model's local attention is only in its mask"
    if traits.head_dim % 8 or probe.value_dim != traits.head_dim:
        return "it needs keys and values of one head dimension, a multiple of 8"
    return None


def _find_flash_limitation(model: HFModel, head_dim: int) -> str | None:
    if FLASH not in (getattr(model, "_compatible_flash_implementations", None) or [FLASH]):
        return "the model's attention needs another version of it"
    if (widest := _get_widest_head(model, head_dim)) > MAX_FLASH_HEAD_DIM:
        return f"it supports head dimensions up to {MAX_FLASH_HEAD_DIM}, and the model has {widest}"
    return None


def _get_widest_head(model: HFModel, first_head_dim: int) -> int:
    return max(first_head_dim, getattr(model.config.get_text_config(), "global_head_dim", None) or 0)


def _run_probe(model: Any) -> _AttentionProbe:
    probe = _AttentionProbe()
    AttentionInterface.register(_PROBE, probe.attend)
    AttentionMaskInterface.register(_PROBE, probe.mask)
    for module in model.modules():
        if getattr(module, "rope_type", None) == "dynamic":  # it reads position values, which fake tensors lack
            module.rope_type = "default"
    if can_isolate(model):  # the probe must get to an attention layer, and those before it read values
        for layer, kind in zip(find_decoder_layers(model), model.config.get_text_config().layer_types, strict=True):
            if kind not in _ATTENTION_LAYER_TYPES:
                layer.forward = lambda hidden_states, *_, **__: hidden_states
    # Some code cannot run on fake tensors.
    fake_mode = FakeTensorMode(allow_non_fake_inputs=True)  # pyright: ignore[reportCallIssue]
    with use_attention(model.config, _PROBE), fake_mode, suppress(Exception):
        zeros_1T = torch.zeros(1, 8, dtype=torch.int64, device="meta")
        varlen_kwargs = make_varlen_kwargs(zeros_1T[0, :3].int(), 4)
        model(input_ids=zeros_1T, position_ids=zeros_1T, **varlen_kwargs, use_cache=False)
    return probe


def has_recurrent_layers(model: HFModel) -> bool:
    """Whether layers other than attention mix the tokens of a sequence."""
    if kinds := getattr(model.config.get_text_config(), "layer_types", None):
        return not _ATTENTION_LAYER_TYPES.issuperset(kinds)
    lists = [module for module in model.modules() if isinstance(module, torch.nn.ModuleList)]
    num_layers = model.config.get_text_config().num_hidden_layers
    layers = next((stack for stack in lists if len(stack) == num_layers), model)  # an audio encoder may convolve
    return any(isinstance(module, torch.nn.Conv1d) for module in layers.modules())


def _leaks_state(model: HFModel) -> bool:
    return has_recurrent_layers(model) and not can_isolate(unwrap_peft(model))


def is_padding_free(model: Any) -> bool:
    """Whether `model` runs a micro-batch as one packed sequence with `cu_seqlens`."""
    if get_packed_attention(model) is not None:
        return True
    if not is_flash_attention_requested(model.config.get_text_config()) or _leaks_state(model):
        return False
    return not getattr(getattr(model, "active_peft_config", None), "num_virtual_tokens", 0)


def make_varlen_kwargs(starts: torch.Tensor, longest: int) -> dict[str, Any]:
    """FlashAttention's arguments for one packed sequence. `starts`: the examples' offsets, then the total length, in
    int32. `longest`: an upper bound on their lengths."""
    return {"cu_seq_lens_q": starts, "cu_seq_lens_k": starts, "max_length_q": longest, "max_length_k": longest}

"""Whether examples that share a row see only themselves: asked of an architecture's own code, without weights.

`transformers` masks other examples where positions start again, if the model's code hands them on. FlashAttention takes
no mask: it is told where examples begin, in one row; in several rows, each is one example to it. What recurs through a
row, or convolves over it, learns of neither.
"""

from __future__ import annotations

from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

import torch
from torch._subclasses.fake_tensor import FakeTensorMode
from transformers import AttentionInterface, AttentionMaskInterface, AutoModelForCausalLM
from transformers.utils.generic import is_flash_attention_requested

from lmray.models.quiet import quiet

FLASH = "flash_attention_2"
INSTALL_FLASH = "pip install flash-attn --no-build-isolation"
"""It is built against the PyTorch that is there."""
WIDEST = 256
"""Numbers of a head that FlashAttention 2 takes."""
_ASKED = "lmray_asked"
"""Name of an attention that computes nothing."""
_BY_ATTENTION = {"full_attention", "sliding_attention", "chunked_attention"}
"""Kinds of layers whose tokens learn of each other by attention alone."""


@dataclass(frozen=True)
class Apart:
    """What keeps the examples of a row apart in an architecture."""

    by_mask: bool = True
    """Attention that takes a mask: `eager`, `sdpa`, `flex_attention`."""
    by_starts: bool = True
    """FlashAttention, which the architecture has and which learns where examples begin."""
    has_flash: bool = True
    recurs: bool = False
    """Whether other layers than attention mix the tokens of a row."""
    beyond_flash: str | None = None
    """What of its attention FlashAttention 2 does not compute."""

    def with_attention(self, name: str) -> bool:
        """Whether examples see only themselves with the attention `name`."""
        return not self.recurs and (self.by_starts if name == FLASH else self.by_mask)

    @property
    def unfit_for_flash(self) -> str | None:
        """Why FlashAttention cannot be chosen for the architecture, or None."""
        if self.recurs:
            return "the model has layers that carry what they read from one example of a row into the next"
        if not self.has_flash:
            return "the model's code has none"
        return self.beyond_flash if self.by_starts else "the model's code does not tell it where examples begin"


class _AskedError(Exception):
    """Ends the forward pass at the first attention."""


class _Asked:
    """Stands where attention and its mask are computed, and notes what a model's code hands them."""

    def __init__(self):
        self.masks: list[bool] = []
        """Of every mask: whether it was to keep examples apart."""
        self.given: tuple[bool, bool] | None = None
        """Whether the first attention got such a mask, and where examples begin; None where it never came to that."""
        self.width = 0
        """Of its heads."""

    def mask(self, *, batch_size: int, q_length: int, kv_length: int, device: Any, **how: Any) -> Any:
        self.masks.append(not how.get("allow_is_causal_skip", True))
        return torch.ones(batch_size, 1, q_length, kv_length, device=device) > 0 if self.masks[-1] else None

    def attend(self, _module: Any, q: Any, _k: Any, _v: Any, attention_mask: Any = None, *_: Any, **how: Any) -> Any:
        starts = how.get("cu_seq_lens_q") is not None or how.get("position_ids") is not None
        self.given, self.width = (attention_mask is not None, starts), q.shape[-1]
        raise _AskedError


def read_apart(config: Any, *, trust_remote_code: bool = False) -> Apart:
    """What the code of the model of `config` does; none of its weights is made."""
    with quiet(), torch.device("meta"):
        model: Any = AutoModelForCausalLM.from_config(deepcopy(config), trust_remote_code=trust_remote_code).eval()
        found = _ask(model)
    by_mask, by_starts = found.given or (bool(found.masks) and all(found.masks), False)
    has_flash = bool(getattr(model, "_supports_flash_attn", False))
    beyond = _beyond_flash(model, found.width)
    return Apart(by_mask, by_mask and by_starts and has_flash, has_flash, recurs(model), beyond)


def _beyond_flash(model: Any, width: int) -> str | None:
    if FLASH not in (getattr(model, "_compatible_flash_implementations", None) or [FLASH]):
        return "the model's attention needs another version of it"
    widest = max(width, getattr(model.config.get_text_config(), "global_head_dim", None) or 0)
    return f"its heads have at most {WIDEST} numbers, the model's {widest}" if widest > WIDEST else None


def _ask(model: Any) -> _Asked:
    asked = _Asked()
    AttentionInterface.register(_ASKED, asked.attend)
    AttentionMaskInterface.register(_ASKED, asked.mask)
    for module in model.modules():
        if getattr(module, "rope_type", None) == "dynamic":  # it looks at the values of positions, and there are none
            module.rope_type = "default"
    model.config._attn_implementation = _ASKED
    with FakeTensorMode(allow_non_fake_inputs=True), suppress(Exception):  # of code that cannot run without values
        zeros_1T = torch.zeros(1, 8, dtype=torch.int64, device="meta")
        model(input_ids=zeros_1T, position_ids=zeros_1T, **starting(zeros_1T[0, :3].int(), 4), use_cache=False)
    return asked


def recurs(model: Any) -> bool:
    """Whether other layers than attention mix the tokens of a row."""
    if kinds := getattr(model.config.get_text_config(), "layer_types", None):
        return not _BY_ATTENTION.issuperset(kinds)
    lists = [module for module in model.modules() if isinstance(module, torch.nn.ModuleList)]
    number = model.config.get_text_config().num_hidden_layers
    layers = next((one for one in lists if len(one) == number), model)  # an encoder of sounds may convolve
    return any(isinstance(module, torch.nn.Conv1d) for module in layers.modules())


def takes_one_row(model: Any) -> bool:
    """Whether `model` computes a micro-batch as one row, whose examples it is told the starts of."""
    if not is_flash_attention_requested(model.config.get_text_config()) or recurs(model):
        return False
    return not getattr(getattr(model, "active_peft_config", None), "num_virtual_tokens", 0)


def starting(starts: torch.Tensor, longest: int) -> dict[str, Any]:
    """What tells FlashAttention where the examples of one row begin: int32, the row's length last. `longest`: tokens
    that none of them has more of."""
    return {"cu_seq_lens_q": starts, "cu_seq_lens_k": starts, "max_length_q": longest, "max_length_k": longest}

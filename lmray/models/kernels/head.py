"""Detects whether a model's logits are the unmodified output of its linear head.

Gemma 2 soft-caps its logits; Cohere, Granite and Falcon-H1 scale them. Instead of listing such architectures, the
model's forward runs with stubs for its decoder and head, and must return the very tensor that the head stub returned.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

import torch
from peft import PeftModel

from lmray.torch_internals import replace_children, was_changed_in_place

_CACHE: WeakKeyDictionary[torch.nn.Module, bool] = WeakKeyDictionary()


def find_linear_head(model: Any) -> torch.nn.Linear | None:
    """The plain linear layer whose output is now the logits, else None. Needs no weights."""
    outer = model.get_output_embeddings()
    head = _get_active_module(outer)
    if not isinstance(head, torch.nn.Linear) or type(head).forward is not torch.nn.Linear.forward:
        return None
    base = model.get_base_model() if isinstance(model, PeftModel) else model
    if base not in _CACHE:
        _CACHE[base] = _returns_head_output(base, outer, head)
    return head if _CACHE[base] else None


def _get_active_module(outer: Any) -> Any:
    """For PEFT's wrapper of `modules_to_save`, the module that it now calls: the trained copy or, with the adapter
    disabled, the original. Any other module itself."""
    copies = getattr(outer, "modules_to_save", None)
    if not isinstance(copies, torch.nn.ModuleDict):
        return outer

    names = outer.active_adapters
    if outer.disable_adapters or not names or any(name not in copies for name in names):
        return outer.original_module
    return copies[names[0]]


class _Stub(torch.nn.Module):
    def __init__(self, value: object):
        super().__init__()
        self.value = value

    def forward(self, *_: object, **__: object) -> object:
        return self.value


class _DecoderOutput:
    """The output type of any decoder: it has the last hidden state, and None for every other field."""

    def __init__(self, hidden_BTD: torch.Tensor):
        self.last_hidden_state = hidden_BTD

    def __getitem__(self, index: int) -> torch.Tensor:
        return (self.last_hidden_state,)[index]

    def __getattr__(self, name: str) -> None:
        return None


def _returns_head_output(base: Any, outer: torch.nn.Module, head: torch.nn.Linear) -> bool:
    """Whether `base` returns the output of `outer`, which is `head` or its wrapper, unmodified; False if the stubs
    cannot be installed or run."""
    names = {id(child): name for name, child in base.named_children()}
    decoder_name = names.get(id(base.get_decoder())) or names.get(id(base.base_model))  # which may hold a tower too
    head_name = names.get(id(outer))
    if decoder_name is None or head_name is None:
        return False
    device = head.weight.device
    hidden_12D = torch.zeros(1, 2, head.in_features, dtype=head.weight.dtype, device=device)
    returned = torch.zeros(1, 2, 1, device=device)
    output = _DecoderOutput(hidden_12D)
    stubs = {decoder_name: _Stub(output), head_name: _Stub(returned)}
    try:
        ids_12 = torch.zeros(1, 2, dtype=torch.long, device=device)
        with replace_children(base, stubs):
            logits = type(base).forward(base, input_ids=ids_12, use_cache=False).logits
    except (AttributeError, IndexError, TypeError, ValueError, RuntimeError):
        return False
    return logits is returned and not was_changed_in_place(returned)

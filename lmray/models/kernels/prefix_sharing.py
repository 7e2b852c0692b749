"""Runs a model's decoder on the prefix tree of a micro-batch, and expands the result for the output head.

Callers pass the micro-batch as ever. The decoder gets the tree's tokens and positions instead. Its masks are the
model's own (causal, sliding window) applied to those positions, and restricted to each token's ancestors. They are
made before the first layer, so gradient checkpointing and compiled layers need nothing further. `varlen` attention
takes no mask: it gets each example's keys by their indices.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch

from lmray.models.architectures import get_architecture
from lmray.models.kernels.attention import VARLEN
from lmray.models.kernels.packing_support import has_recurrent_layers
from lmray.models.kinds import unwrap_peft
from lmray.models.layers import get_language_model
from lmray.models.ops.prefix_tree import PrefixTree
from lmray.models.transformers_internals import ALL_MASK_ATTENTION_FUNCTIONS

if TYPE_CHECKING:
    from lmray.models.types import HFModel

MASKED_ATTENTION = ("eager", "sdpa")
"""The attention implementations that are verified with a tree's mask."""
_NOISE_FIELD = re.compile(r"(attention_dropout|jitter_noise)$")
"""Config fields of noise that has no `Dropout` module."""


def find_unsupported_reason(model: HFModel, *, is_training: bool = True) -> str | None:
    """The reason `model` with its adapter would give other results on a prefix tree, or None. Needs no weights."""
    base = unwrap_peft(model)
    text = model.config.get_text_config()
    if has_recurrent_layers(base):
        return "the model has recurrent layers, which take no mask"
    architecture = get_architecture(base.config.model_type)
    if architecture.embeds_images_only:
        architecture = get_architecture(text.model_type)
    if not architecture.prefix_sharing or not type(base).__module__.startswith("transformers."):
        return f"it is not verified for the code of `{architecture.model_type}`"
    if not is_training:  # nothing is drawn in evaluation mode
        return None
    if fields := [name for name, value in vars(text).items() if value and _NOISE_FIELD.search(name)]:
        return f"the model's `{fields[0]}` is drawn for each example"
    if any(isinstance(module, torch.nn.Dropout) and module.p for module in get_language_model(model).modules()):
        return "dropout is drawn for each example"
    return None


@contextmanager
def share_prefixes(model: Any, tree: PrefixTree | None, *, only_for: torch.Tensor | None = None) -> Iterator[None]:
    """Within the block, `model` must be called on the micro-batch that `tree` belongs to. None changes nothing.

    With the micro-batch's input ids as `only_for`, a call on any other tensor is allowed, and shares nothing."""
    if tree is None:
        yield
        return
    body = unwrap_peft(model).base_model
    stock = body.forward
    patched = vars(body).get("forward")

    def forward(input_ids: torch.Tensor | None = None, **kwargs: object) -> Any:
        if only_for is not None and input_ids is not only_for:  # comparing values would wait for the device
            return stock(input_ids=input_ids, **kwargs)

        kwargs["position_ids"] = tree.position_ids_RS
        # With a padding mask, `transformers` does not take jumps in the positions for the ends of packed examples.
        kwargs["attention_mask"] = torch.ones_like(tree.input_ids_RS, dtype=torch.bool)
        attention = model.config.get_text_config()._attn_implementation
        if attention == VARLEN:
            kwargs |= tree.make_varlen_kwargs()
        with _use_tree_masks(attention, tree):
            output = stock(input_ids=tree.input_ids_RS, **kwargs)
        output.last_hidden_state = tree.expand(output.last_hidden_state)
        return output

    body.forward = forward
    try:
        yield
    finally:
        del body.forward
        if patched is not None:
            body.forward = patched


@contextmanager
def _use_tree_masks(attention: str, tree: PrefixTree) -> Iterator[None]:
    """Overrides the mask function of the implementation `attention`. `varlen` and the fused kernels have none."""
    if attention not in ALL_MASK_ATTENTION_FUNCTIONS:
        yield
        return
    stock = ALL_MASK_ATTENTION_FUNCTIONS[attention]
    positions_RS = tree.position_ids_RS

    def make_mask(*, mask_function: Callable[..., Any], **kwargs: object) -> Any:
        def attends(row: torch.Tensor, head: torch.Tensor, query: torch.Tensor, key: torch.Tensor) -> torch.Tensor:
            is_ancestor = (key <= query) & (query < tree.ends_RS[row, key])
            return is_ancestor & mask_function(row, head, positions_RS[row, query], positions_RS[row, key])

        return stock(**kwargs | {"mask_function": attends, "attention_mask": None, "allow_is_causal_skip": False})

    ALL_MASK_ATTENTION_FUNCTIONS[attention] = make_mask
    try:
        yield
    finally:
        del ALL_MASK_ATTENTION_FUNCTIONS[attention]

"""An attached adapter becomes part of the model's weights, and what comes of it is compared with what was attached.

Embedding and head of a small model are often one weight. An adapter may change them apart, or one of them alone: then
each gets a weight of its own first, and the merged model says `tie_word_embeddings: false`.
"""

from __future__ import annotations

from typing import Any

import torch
from peft.tuners.tuners_utils import BaseTunerLayer
from peft.utils.other import AuxiliaryTrainingWrapper
from torch import nn

ADAPTED = (BaseTunerLayer, AuxiliaryTrainingWrapper)
"""What `peft` puts around a module."""
NUM_PROBED = 24
"""Tokens that the two are compared on."""
TOLERANCE = 1e-3
"""How far apart their logits may be, as a share of the largest: both are float32, and add in another order."""


class OtherAnswersError(ValueError):
    """What was merged is not what was attached."""


def merged(attached: Any) -> Any:
    """`fold`, measured. Raises OtherAnswersError where what comes of it answers otherwise than `attached`."""
    attached.eval()
    probe_1T = _probe(attached)
    before = _logits(attached, probe_1T)
    model = fold(attached)
    apart = float((_logits(model, probe_1T) - before).abs().max() / before.abs().max().clamp(min=1e-6))
    if not apart <= TOLERANCE:
        raise OtherAnswersError(f"its logits are {apart:.1%} off those it has beside the model")
    return model


def fold(attached: Any) -> Any:
    """The model of `attached`, a PEFT model in float32, with its adapter in its weights. Raises what `peft` raises."""
    base = attached.get_base_model()
    was_tied = bool(getattr(base, "all_tied_weights_keys", None))
    if was_tied:
        _untie(base)
    model = attached.merge_and_unload(safe_merge=True)
    if was_tied:
        _tie_equal(model)
    return model


def _probe(attached: Any) -> torch.Tensor:
    """Tokens from all over the vocabulary, the last of it among them: new ones are there."""
    weight = attached.get_input_embeddings().weight
    return torch.linspace(0, len(weight) - 1, NUM_PROBED, device=weight.device).long()[None]


@torch.no_grad()
def _logits(model: Any, probe_1T: torch.Tensor) -> torch.Tensor:
    return model(input_ids=probe_1T, use_cache=False).logits


def _untie(model: Any) -> None:
    """Gives a head that shares the embedding's weight a copy, where an adapter lies on either."""
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    if not any(isinstance(one, ADAPTED) for one in (embedding, head)):
        return
    first, last = _frozen(embedding), _frozen(head)
    if last.weight is first.weight:
        last.weight = nn.Parameter(first.weight.detach().clone(), requires_grad=False)
        _say_tied(model, False)


def _frozen(end: Any) -> Any:
    """The module that an adapter lies around."""
    while isinstance(end, ADAPTED):
        end = end.get_base_layer() if isinstance(end, BaseTunerLayer) else end.original_module
    return end


def _tie_equal(model: Any) -> None:
    """Makes embedding and head one weight again where they are equal; else the model says that they are two."""
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    if isinstance(head, ADAPTED):  # which `peft` could not merge
        return
    tied = torch.equal(head.weight, embedding.weight)
    if tied:
        head.weight = embedding.weight
    else:
        model.all_tied_weights_keys = {}
    _say_tied(model, tied)


def _say_tied(model: Any, tied: bool) -> None:
    for config in (model.config, model.config.get_text_config()):
        config.tie_word_embeddings = tied

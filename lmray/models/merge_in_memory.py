"""Merges an attached adapter into the model's weights, and verifies the result against the unmerged model.

Small models often tie their input and output embeddings. If an adapter changes them differently, they are untied first,
and the merged model has `tie_word_embeddings: false`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from lmray.models.layers import find_decoder_layers
from lmray.models.peft_internals import AuxiliaryTrainingWrapper, BaseTunerLayer, LoraLinear
from lmray.models.pooling.spec import get_pooling_task
from lmray.models.precision import cast_weights

if TYPE_CHECKING:
    from peft import PeftModel

    from lmray.models.types import HFModel

PEFT_WRAPPERS = (BaseTunerLayer, AuxiliaryTrainingWrapper)
NUM_PROBE_TOKENS = 24
TOLERANCE = 1e-3
"""Maximum logit difference, relative to the largest logit: both models are float32, but sum in a different order."""


class MergeMismatchError(ValueError):
    """The merged model's logits differ from the unmerged model's."""


def merge_and_verify(attached: PeftModel) -> Any:
    """`merge_adapter`, verified. Raises MergeMismatchError if the logits change."""
    expected = compute_probe_logits(attached.eval())
    model = merge_adapter(attached)
    check_probe_logits(model, expected)
    return model


@torch.no_grad()
def compute_probe_logits(model: Any) -> torch.Tensor:
    """The logits for tokens spread over the vocabulary, including the last one, where added tokens are. An
    embedder has no logits, and gives its hidden states."""
    weight = model.get_input_embeddings().weight
    probe_1T = torch.linspace(0, len(weight) - 1, NUM_PROBE_TOKENS, device=weight.device).long()[None]
    task = get_pooling_task(model.config)
    if task is None:
        return model(input_ids=probe_1T, use_cache=False).logits
    output = model(input_ids=probe_1T, attention_mask=torch.ones_like(probe_1T))
    return output.last_hidden_state if task == "embed" else output.logits


def check_probe_logits(merged: HFModel, expected: torch.Tensor) -> None:
    """Raises MergeMismatchError unless `merged` gives the unmerged model's `compute_probe_logits`."""
    min_scale = 1.0 if expected.numel() == 1 else 1e-6  # a reranker's only logit may be near zero by chance
    error = float((compute_probe_logits(merged) - expected).abs().max() / expected.abs().max().clamp(min=min_scale))
    if not error <= TOLERANCE:
        raise MergeMismatchError(f"its logits differ by {error:.1%} from the unmerged model's")


def merge_adapter(attached: PeftModel) -> Any:
    """Merges the adapter of a float32 PEFT model and returns the base model. Raises what `peft` raises."""
    base = attached.get_base_model()
    was_tied = has_tied_weights(base)
    if was_tied:
        untie_embeddings(base)
    model = attached.merge_and_unload(safe_merge=True)
    if was_tied:
        _retie_if_equal(model)
    return model


def merge_and_round(attached: PeftModel, dtype: torch.dtype) -> Any:
    """`merge_adapter` for the finalizers of plug-ins, unverified: merges in float32 and rounds once, to `dtype`. A LoRA
    layer is float32 only while it is merged, since the whole model would not fit on its GPU."""
    for layer in find_decoder_layers(attached):
        for name, module in list(layer.named_modules()):
            if type(module) is LoraLinear:
                module.float().merge(safe_merge=True)
                layer.set_submodule(name, module.base_layer.to(dtype))
    for module in attached.modules():
        if isinstance(module, PEFT_WRAPPERS):
            module.float()  # type: ignore[attr-defined]
    return cast_weights(merge_adapter(attached), dtype)


def has_tied_weights(model: nn.Module) -> bool:
    return bool(getattr(model, "all_tied_weights_keys", None))


def _copy_weight(weight: torch.Tensor) -> nn.Parameter:
    return nn.Parameter(weight.detach().clone(), requires_grad=False)


def untie_embeddings(model: Any, copy: Callable[[torch.Tensor], nn.Parameter] = _copy_weight) -> None:
    """Gives a tied output head its own copy of the weight, if either embedding is adapted."""
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    if not any(isinstance(module, PEFT_WRAPPERS) for module in (embedding, head)):
        return
    base_embedding = _unwrap(embedding)
    base_head = _unwrap(head)
    if base_head.weight is base_embedding.weight:
        base_head.weight = copy(base_embedding.weight)
        _set_tied_flag(model, False)


def _unwrap(module: nn.Module) -> Any:
    while isinstance(module, PEFT_WRAPPERS):
        module = module.get_base_layer() if isinstance(module, BaseTunerLayer) else module.original_module
    return module


def _retie_if_equal(model: Any) -> None:
    """Ties the embeddings again if they are equal; otherwise marks them as untied."""
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    if isinstance(head, PEFT_WRAPPERS):  # `peft` could not merge it
        return
    tied = head.weight is embedding.weight or torch.equal(head.weight, embedding.weight)
    if tied:
        head.weight = embedding.weight
    else:
        model.all_tied_weights_keys = {}
    _set_tied_flag(model, tied)


def _set_tied_flag(model: HFModel, tied: bool) -> None:
    for config in (model.config, model.config.get_text_config()):
        config.tie_word_embeddings = tied

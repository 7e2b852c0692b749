"""Merges an attached adapter into the model's weights, and verifies the result against the unmerged model.

Small models often tie their input and output embeddings. If an adapter changes them differently, they are untied first,
and the merged model has `tie_word_embeddings: false`.

Shapes: S sampled values of a weight; T tokens; I inputs of a layer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from lmray.models.layers import find_decoder_layers
from lmray.models.merge_rounding import MIN_KEPT, MergeRounding, RoundingMeter, sample_values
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
MAX_ROUNDING = 2**-7
"""The most that rounding to 16 bits changes a weight, as a fraction of it."""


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
    _check_close(compute_probe_logits(merged), expected, "its logits")


def _check_close(outputs: torch.Tensor, expected: torch.Tensor, name: str) -> None:
    min_scale = 1.0 if expected.numel() == 1 else 1e-6  # a reranker's only logit may be near zero by chance
    error = float((outputs - expected).abs().max() / expected.abs().max().clamp(min=min_scale))
    if not error <= TOLERANCE:
        raise MergeMismatchError(f"{name} differ by {error:.1%} from the unmerged model's")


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
    """`merge_adapter` for the finalizers of plug-ins, which `TrialMerge` checks: merges in float32 and rounds once, to
    `dtype`. A LoRA layer is float32 only while it is merged, since the whole model would not fit on its GPU."""
    for layer in find_decoder_layers(attached):
        for name, module in list(layer.named_modules()):
            if type(module) is LoraLinear:
                module.float().merge(safe_merge=True)
                layer.set_submodule(name, module.base_layer.to(dtype))
    for module in attached.modules():
        if isinstance(module, PEFT_WRAPPERS):
            module.float()  # type: ignore[attr-defined]
    return cast_weights(merge_adapter(attached), dtype)


@dataclass(frozen=True)
class _SampledWeight:
    shape: torch.Size
    before_S: torch.Tensor
    merged_S: torch.Tensor


class TrialMerge:
    """Samples of an adapter's exact merge, for a model that a plug-in will merge in its own way. The model is left as
    it was, and only one of its layers is float32 at a time.

    Raises:
        MergeMismatchError: A merged layer has other outputs than the unmerged layer, with `compares_outputs`.
    """

    def __init__(self, attached: PeftModel, *, compares_outputs: bool = True):
        self._compares_outputs = compares_outputs
        self._weights: dict[str, _SampledWeight] = {}
        for name, module in attached.eval().get_base_model().named_modules():
            if isinstance(module, BaseTunerLayer) and not module.merged:
                with _borrow_in_float32(module):
                    self._merge_layer(name.replace(".base_layer", ""), module)

    @torch.no_grad()
    def _merge_layer(self, name: str, layer: Any) -> None:
        base = layer.get_base_layer()
        weights = dict(base.named_parameters())
        before = {key: sample_values(weight) for key, weight in weights.items()}

        if self._compares_outputs and isinstance(base, nn.Linear):
            inputs_TI = torch.randn(NUM_PROBE_TOKENS, base.in_features, generator=torch.Generator().manual_seed(0))
            inputs_TI = inputs_TI.to(base.weight.device)
            expected = layer(inputs_TI)
            layer.merge(safe_merge=True)
            _check_close(layer(inputs_TI), expected, f"the outputs of `{name}`")
        else:
            layer.merge(safe_merge=True)

        for key, weight in weights.items():
            merged_S = sample_values(weight)
            if not torch.equal(merged_S, before[key]):
                self._weights[f"{name}.{key}"] = _SampledWeight(weight.shape, before[key], merged_S)

    def measure_rounding(self, dtype: torch.dtype) -> MergeRounding:
        meter = RoundingMeter(dtype)
        for weight in self._weights.values():
            meter.add_samples(weight.before_S, weight.merged_S, weight.merged_S, weight.shape.numel())
        return meter.summarize()

    def check_result(self, model: nn.Module, dtype: torch.dtype) -> None:
        """Raises MergeMismatchError if `model` has lost more of the update than rounding to `dtype` explains.

        A weight that has another name or shape, or has moved further than a merge moves it, is the plug-in's own work.
        """
        found = RoundingMeter(dtype)
        expected = RoundingMeter(dtype)
        for name, result in model.named_parameters():
            weight = self._weights.get(name)
            if weight is None or result.shape != weight.shape:
                continue
            result_S = sample_values(result)
            limit = 2 * (weight.merged_S - weight.before_S).norm() + MAX_ROUNDING * weight.before_S.norm()
            if (result_S - weight.before_S).norm() <= limit:
                found.add_samples(weight.before_S, weight.merged_S, result_S, result.numel())
                expected.add_samples(weight.before_S, weight.merged_S, weight.merged_S, result.numel())

        kept = found.summarize().kept
        if kept < expected.summarize().kept - (1 - MIN_KEPT):
            raise MergeMismatchError(f"it keeps only about {kept:.0%} of the adapter's change to the weights")


@contextmanager
def _borrow_in_float32(layer: Any) -> Iterator[None]:
    """Within the block, PEFT's `layer` has float32 copies of its weights, and may be merged."""
    originals = {parameter: parameter.data for parameter in layer.parameters()}
    for parameter in originals:
        parameter.data = parameter.data.to(torch.float32, copy=True)
    try:
        yield
    finally:
        layer.merged_adapters.clear()
        for parameter, data in originals.items():
            parameter.data = data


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

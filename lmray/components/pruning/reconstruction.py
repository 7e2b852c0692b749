"""Reconstruction: refits a pruned layer's output projections, so that it makes up for the units that it has lost.

A ridge regression on calibration activations, as in Hu et al., "FASP", arXiv 2501.09412, one layer after the other. Its
inputs come from the pruned layers before it. Its target is the dense model's hidden state, so that a layer also
corrects their errors. The penalty pulls toward the original weights, which few or collinear inputs thus leave alone.

Shapes: B sequences, T tokens, N tokens without padding, E the hidden size, I inputs of a projection.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch

from lmray.common.logs import get_logger
from lmray.components.pruning.importance.base import find_output_part, temporary_hooks
from lmray.components.pruning.structure import UNIT_KINDS, PrunableStructure, get_linear
from lmray.models.layers import find_decoder_layers
from lmray.models.loading.lazy_model import LazyModel
from lmray.torch_internals import tree_map_only

if TYPE_CHECKING:
    from transformers import PreTrainedModel

MIN_RIDGE = 0.01
"""The least penalty, relative to an input's own energy. It is inputs / tokens if that is more."""
MAX_BATCH_TOKENS = 2048
ADDITIVE_TOLERANCE = 0.02
"""Above bfloat16's rounding, and far below what a norm or a factor on a projection's output changes."""
logger = get_logger(__name__)


@dataclass
class _Batch:
    """Calibration sequences on their way through both models. Kept in host memory."""

    dense_BTE: torch.Tensor
    pruned_BTE: torch.Tensor
    token_mask_BT: torch.Tensor
    arguments: list[tuple[Any, ...]]
    """What the model passes to each layer besides the hidden state: positional and keyword arguments."""


class _EarlyExitError(Exception):
    """Ends a forward pass that has reached what was wanted of it."""


class Reconstructor:
    """Call `advance` with each decoder layer of `model` in turn. `sequences`: token ids, (T,) each."""

    def __init__(self, model: LazyModel, structure: PrunableStructure, sequences: Sequence[torch.Tensor], device: str):
        self._projections = [find_output_part(structure, kind).linear for kind in UNIT_KINDS]
        self._batches = _embed(model, sequences)
        self._device = device
        self._index = -1

    @torch.no_grad()
    def advance(self, dense: torch.nn.Module, pruned: torch.nn.Module | None) -> None:
        """Refits `pruned`, the sliced copy of the next layer `dense`; None if that is dropped."""
        self._index += 1
        errors = [batch.dense_BTE.float() - batch.pruned_BTE.float() for batch in self._batches]
        outputs, flags = zip(*(self._run_dense(dense, batch) for batch in self._batches), strict=True)
        if pruned is None:
            return
        is_additive = all(flags)
        for name in self._projections:
            linear = get_linear(pruned, name)
            inputs = [self._capture_input(pruned, linear, batch) for batch in self._batches]
            targets = [
                output[name].float() + error * is_additive for output, error in zip(outputs, errors, strict=True)
            ]
            self._refit(linear, name, inputs, targets)
            errors = [y - linear(x.to(self._device)).float().cpu() for x, y in zip(inputs, targets, strict=True)]
        for batch, error in zip(self._batches, errors, strict=True):
            if is_additive:
                batch.pruned_BTE = (batch.dense_BTE.float() - error).to(batch.dense_BTE.dtype)
            else:
                batch.pruned_BTE = self._forward(pruned, batch.pruned_BTE, batch)

    def _forward(self, layer: torch.nn.Module, hidden_BTE: torch.Tensor, batch: _Batch) -> torch.Tensor:
        args, kwargs = tree_map_only(torch.Tensor, lambda item: item.to(self._device), batch.arguments[self._index])
        output = layer(hidden_BTE.to(self._device), *args, **kwargs)
        return (output[0] if isinstance(output, tuple) else output).cpu()

    def _run_dense(self, layer: torch.nn.Module, batch: _Batch) -> tuple[Mapping[str, torch.Tensor], bool]:
        """Advances the dense hidden state. Returns the projections' outputs, and whether they were just added."""
        outputs: dict[str, torch.Tensor] = {}

        def make_hook(name: str) -> Callable[..., None]:
            return lambda module, inputs, output: outputs.update({name: output.cpu()})

        before_BTE = batch.dense_BTE
        hooks = [get_linear(layer, name).register_forward_hook(make_hook(name)) for name in self._projections]
        with temporary_hooks(hooks):
            batch.dense_BTE = self._forward(layer, before_BTE, batch)
        summed_BTE = sum(outputs.values(), before_BTE).float()
        added = (summed_BTE - before_BTE).norm()
        return outputs, bool((batch.dense_BTE - summed_BTE).norm() <= ADDITIVE_TOLERANCE * added)

    def _capture_input(self, layer: torch.nn.Module, linear: torch.nn.Linear, batch: _Batch) -> torch.Tensor:
        captured = []

        def capture(module: torch.nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
            captured.append(inputs[0].cpu())
            raise _EarlyExitError

        with linear.register_forward_pre_hook(capture), suppress(_EarlyExitError):
            self._forward(layer, batch.pruned_BTE, batch)
        return captured[0]

    def _refit(
        self, linear: torch.nn.Linear, name: str, inputs: Sequence[torch.Tensor], targets: Sequence[torch.Tensor]
    ) -> None:
        weight_EI = linear.weight.float()
        gram_II = weight_EI.new_zeros(linear.in_features, linear.in_features)
        cross_IE = weight_EI.new_zeros(linear.in_features, linear.out_features)
        bias_E = 0.0 if linear.bias is None else linear.bias.float()
        for batch, x_BTI, y_BTE in zip(self._batches, inputs, targets, strict=True):
            x_NI, y_NE = (item[batch.token_mask_BT].to(self._device).float() for item in (x_BTI, y_BTE))
            gram_II.addmm_(x_NI.T, x_NI)
            cross_IE.addmm_(x_NI.T, y_NE - bias_E)
        ridge = max(MIN_RIDGE, linear.in_features / sum(int(batch.token_mask_BT.sum()) for batch in self._batches))
        solution_EI = solve_ridge(gram_II, cross_IE, weight_EI, ridge).to(linear.weight.dtype)
        if solution_EI.isfinite().all():
            linear.weight.copy_(solution_EI)
        else:
            logger.warning("layer %d: `%s` has no finite reconstruction, and keeps its weights", self._index, name)


def solve_ridge(gram_II: torch.Tensor, cross_IE: torch.Tensor, prior_EI: torch.Tensor, ridge: float) -> torch.Tensor:
    """The W that minimizes |Y - X W^T|^2 + sum_i d_i |W_i - prior_i|^2, from X^T X and X^T Y; NaN if they are not
    finite. d_i is `ridge` times the energy of input i, and never zero, so that a singular Gram matrix is no problem."""
    energy_I = gram_II.diagonal()
    penalty_I = ridge * (energy_I + 0.01 * energy_I.median()) + torch.finfo(gram_II.dtype).tiny
    right_IE = cross_IE + penalty_I[:, None] * prior_EI.T
    system_II = gram_II.to(torch.float64, copy=True)
    system_II.diagonal().add_(penalty_I)
    factor_II, failure = torch.linalg.cholesky_ex(system_II)
    return torch.cholesky_solve(right_IE.double(), factor_II).T if not failure else prior_EI * torch.nan


def _embed(lazy: LazyModel, sequences: Sequence[torch.Tensor]) -> list[_Batch]:
    """Batches of similar lengths, as they enter the first layer. Causal attention never sees their right padding."""
    groups: list[list[torch.Tensor]] = []
    for ids_T in sorted(sequences, key=len, reverse=True):
        longest = len(groups[-1][0]) if groups else 0
        if len(ids_T) < 0.9 * longest or not groups or (len(groups[-1]) + 1) * longest > MAX_BATCH_TOKENS:
            groups.append([])
        groups[-1].append(ids_T)
    padded = [torch.nn.utils.rnn.pad_sequence(group, batch_first=True) for group in groups]
    batches = []
    with lazy.activate():
        embedded_NE = lazy.model.get_input_embeddings()(torch.cat([ids_BT.flatten() for ids_BT in padded]))
        parts = embedded_NE.split([ids_BT.numel() for ids_BT in padded])
        for group, ids_BT, part_NE in zip(groups, padded, parts, strict=True):
            hidden_BTE, arguments = _record_layer_calls(lazy.model, part_NE.view(*ids_BT.shape, -1))
            mask_BT = torch.arange(ids_BT.shape[1]) < torch.tensor([len(ids_T) for ids_T in group])[:, None]
            batches.append(_Batch(hidden_BTE, hidden_BTE, mask_BT, arguments))
    return batches


def _record_layer_calls(
    model: PreTrainedModel, embedded_BTE: torch.Tensor
) -> tuple[torch.Tensor, list[tuple[Any, ...]]]:
    """The first layer's input, and each layer's other arguments, such as masks and rotary embeddings. No layer runs."""
    calls = []

    def record(hidden_BTE: torch.Tensor, *args: object, **kwargs: object) -> torch.Tensor:
        calls.append((hidden_BTE, (args, kwargs)))
        return hidden_BTE

    layers = find_decoder_layers(model)
    for layer in layers:
        layer.forward = record
    try:
        model.base_model(inputs_embeds=embedded_BTE, use_cache=False)
    finally:
        for layer in layers:
            del layer.forward
    return calls[0][0], [arguments for _, arguments in calls]

"""Writes the pruned model to disk, holding one layer at a time: each is read, sliced, reconstructed and written."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from copy import deepcopy
from pathlib import Path
from typing import TYPE_CHECKING

import torch

from lmray.components.pruning.depth import keep_layers_in_config
from lmray.components.pruning.masks import PruningBudget
from lmray.components.pruning.reconstruction import Reconstructor
from lmray.components.pruning.record import KeptUnits, kept_layers
from lmray.components.pruning.shrink import PrunedSizes, compute_pruned_sizes, make_pruned_config, slice_layer
from lmray.components.pruning.structure import UNIT_KINDS, PrunableStructure
from lmray.models.layers import find_decoder_layers
from lmray.models.loading.lazy_model import LazyModel
from lmray.models.loading.load import make_model
from lmray.models.loading.weight_files import ModelWriter
from lmray.store.metrics.progress_state import ProgressCallback, ignore_progress

if TYPE_CHECKING:
    from transformers import PreTrainedModel


def write_pruned_model(
    dense: LazyModel,
    structure: PrunableStructure,
    kept: KeptUnits,
    budget: PruningBudget,
    target: Path,
    *,
    dtype: torch.dtype,
    sequences: Sequence[torch.Tensor] = (),
    device: str = "cpu",
    progress: ProgressCallback = ignore_progress,
) -> PreTrainedModel:
    """Writes the units `kept` of `dense` into the existing folder `target`, in `dtype`, and returns that model on the
    meta device. With calibration `sequences`, the layers are reconstructed on `device`."""
    layers = kept_layers(kept)
    units: KeptUnits = {kind: [kept[kind][index] for index in layers] for kind in UNIT_KINDS}
    sizes = compute_pruned_sizes(structure, units, budget.shape, multiple_of=budget.multiple_of)
    config = make_pruned_config(keep_layers_in_config(dense.model.config, layers), structure, sizes)
    attention = dense.model.config._attn_implementation  # the layers are given the dense model's attention masks
    with torch.device("meta"):
        pruned = make_model(config, str(dense.model.dtype).removeprefix("torch."), attn_implementation=attention)
    pruned.generation_config = deepcopy(dense.model.generation_config)
    reconstructor = Reconstructor(dense, structure, sequences, device) if sequences else None
    states = _prune_layers(dense, pruned.eval(), structure, kept, sizes, reconstructor, device, progress)
    names = {module: name for name, module in pruned.named_modules()}
    prefixes = tuple(f"{names[layer]}." for layer in find_decoder_layers(pruned))
    others = dense.model.state_dict()
    pending = dict[str, torch.Tensor]()

    def read(name: str, rank: int) -> torch.Tensor:
        if not name.startswith(prefixes):
            return dense.read(others[name])
        while name not in pending:
            index, state = next(states)
            pending.update({prefixes[index] + key: tensor for key, tensor in state.items()})
        return pending.pop(name)

    ModelWriter(pruned, dtype).write(target, read)
    return pruned


def _prune_layers(
    dense: LazyModel,
    pruned: PreTrainedModel,
    structure: PrunableStructure,
    kept: KeptUnits,
    sizes: PrunedSizes,
    reconstructor: Reconstructor | None,
    device: str,
    progress: ProgressCallback,
) -> Iterator[tuple[int, dict[str, torch.Tensor]]]:
    """The index and the weights of each layer of `pruned`, which stays on the meta device."""
    positions = {index: position for position, index in enumerate(kept_layers(kept))}
    shells = find_decoder_layers(pruned)
    for index, layer in enumerate(structure.layers(dense.model)):
        progress("pruning layers", index, structure.sizes.layers)
        state = {key: dense.read(weight).to(device, weight.dtype) for key, weight in layer.state_dict().items()}
        position = positions.get(index)
        small = None
        if position is not None:
            units = {kind: kept[kind][index] for kind in UNIT_KINDS}
            small = _copy_with(shells[position], slice_layer(state, structure, units, sizes, position))
        if reconstructor is not None:
            reconstructor.advance(_copy_with(layer, state), small)
        if position is not None and small is not None:
            yield position, small.state_dict()


def _copy_with(layer: torch.nn.Module, state: dict[str, torch.Tensor]) -> torch.nn.Module:
    """A copy of `layer` with the weights of `state`."""
    weights = {id(weight): state[key] for key, weight in layer.state_dict(keep_vars=True).items()}
    return deepcopy(layer, weights)

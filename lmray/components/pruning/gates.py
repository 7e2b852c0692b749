"""Mask gates on a model in training: the two forms of a masked LoRA layer.

While weights are tuned, y = (W x) * m + s B A x, so a pruned unit can still learn and be restored. During the mask
search and in evaluation, y = (W x + s B A x) * m, which is what the pruned model computes (arXiv 2412.14426). The two
are equal once the rows of B of pruned units are zero, which `apply_group_lasso` brings about.

Shapes: L layers, U units, O outputs of a linear layer.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch.distributed.tensor import DTensor, Replicate

from lmray.components.pruning.masks import Masks, make_full_masks
from lmray.components.pruning.structure import UNIT_KINDS, LinearSlice, PrunableStructure, UnitKind, get_linear
from lmray.errors import ConfigError
from lmray.models.ops.transfer import copy_to_device
from lmray.models.peft_internals import LoraLinear

ADAPTER_NAME = "default"


class MaskGates:
    """Forward hooks that apply masks to the gated layers of `model`."""

    def __init__(self, model: torch.nn.Module, structure: PrunableStructure):
        """Raises ConfigError unless every linear layer of a prunable unit has LoRA."""
        self.model = model
        self.structure = structure
        self.layers = structure.layers(model)
        self.masks: Masks = make_full_masks(structure.sizes)
        self.is_frozen = False
        """True once the masks are frozen: training then uses the evaluation form, and no pruned unit is restored."""
        self.token_mask_BT: torch.Tensor | None = None
        """Mask of the non-padding tokens of the current batch, if known."""
        self.is_enabled = True
        self.is_calibrating = False
        self.gated: dict[Any, tuple[UnitKind, int]] = {}
        """The kind and layer index of every linear layer whose outputs are masked."""
        self.device = next(model.parameters()).device
        """The device of the weights. Masks that need a gradient belong there."""
        self._copies: dict[object, tuple[torch.Tensor, torch.Tensor]] = {}
        """Host tensors with their copies on a GPU, by purpose."""
        self._unit_of: dict[UnitKind, torch.Tensor] = {}
        for kind in UNIT_KINDS:
            widths = torch.tensor(structure.sizes.widths(kind))
            self._unit_of[kind] = torch.repeat_interleave(torch.arange(len(widths)), widths)
        parts = (part for kind in UNIT_KINDS for part in structure.layout[kind].parts)
        self.unit_of_part = {part: structure.sizes.unit_of(part).to(self.device) for part in parts}
        check_adapted(self.layers, structure)
        for index, layer in enumerate(self.layers):
            for kind in UNIT_KINDS:
                for name in structure.layout[kind].gated:
                    self.gated[get_linear(layer, name)] = kind, index
        for adapted in self.gated:
            self._register_hooks(adapted)

    def _register_hooks(self, adapted: Any) -> None:
        def mask_base_output(
            module: torch.nn.Module, inputs: tuple[torch.Tensor, ...], output: torch.Tensor
        ) -> torch.Tensor | None:
            is_tuning = adapted.training and not self.is_frozen
            return self._apply_mask(output, adapted) if self.is_enabled and is_tuning else None

        def mask_full_output(
            module: torch.nn.Module, inputs: tuple[torch.Tensor, ...], output: torch.Tensor
        ) -> torch.Tensor | None:
            masks_all = self.is_frozen or not module.training
            return self._apply_mask(output, adapted) if self.is_enabled and masks_all else None

        adapted.base_layer.register_forward_hook(mask_base_output)
        adapted.register_forward_hook(mask_full_output)

    def _apply_mask(self, output: torch.Tensor, adapted: torch.nn.Module) -> torch.Tensor:
        return output * self.get_output_mask(adapted, output.device).to(output.dtype)

    def get_output_mask(self, linear: Any, device: torch.device | str = "cpu") -> torch.Tensor:
        """[O]: the mask of the outputs of `linear`; all ones if it is not gated."""
        if linear not in self.gated:
            return torch.ones(linear.out_features, device=device)
        kind, index = self.gated[linear]
        mask_LU = self._copy_once(("mask", kind), self.masks[kind], device)
        return mask_LU[index].index_select(0, self._copy_once(("units", kind), self._unit_of[kind], device))

    def _copy_once(self, purpose: object, tensor: torch.Tensor, device: torch.device | str) -> torch.Tensor:
        """`tensor` on `device`, copied only if it is another one than last time."""
        if tensor.device == torch.device(device):
            return tensor
        if purpose not in self._copies or self._copies[purpose][0] is not tensor:
            with torch.enable_grad():
                self._copies[purpose] = tensor, copy_to_device(tensor, device)
        return self._copies[purpose][1]

    @contextmanager
    def disabled(self) -> Iterator[None]:
        """Temporarily disables the masks."""
        self.is_enabled = False
        try:
            yield
        finally:
            self.is_enabled = True

    @contextmanager
    def calibrating(self) -> Iterator[None]:
        """Marks passes whose activations are read by hooks, which fused kernels would bypass."""
        self.is_calibrating = True
        try:
            yield
        finally:
            self.is_calibrating = False

    @contextmanager
    def with_token_mask(self, mask_BT: torch.Tensor) -> Iterator[None]:
        """Sets the mask of non-padding tokens for the forward passes within the block."""
        self.token_mask_BT = mask_BT
        try:
            yield
        finally:
            self.token_mask_BT = None

    @contextmanager
    def with_masks(self, masks: Masks) -> Iterator[None]:
        """Temporarily applies other masks, such as soft ones that require gradients."""
        previous = self.masks
        self.masks = masks
        try:
            yield
        finally:
            self.masks = previous


def check_adapted(layers: list[Any], structure: PrunableStructure) -> None:
    """Raises ConfigError if a linear layer of a prunable unit has no LoRA, or a variant such as DoRA."""
    for index, layer in enumerate(layers):
        for kind in UNIT_KINDS:
            for part in structure.layout[kind].parts:
                linear = get_linear(layer, part.linear)
                if not isinstance(linear, LoraLinear) or linear.lora_variant:
                    problem = f"layer {index}: `{part.linear}` is pruned, but has no plain LoRA"
                    hint = "`target_modules: all-linear` without `use_dora`"
                    raise ConfigError("adapter.target_modules", problem, hint=hint)


@torch.no_grad()
def apply_group_lasso(gates: MaskGates, strength: float) -> float:
    """Shrinks the LoRA slices of pruned units toward zero; returns the sum of their norms before the update.

    The proximal step of the group lasso: w <- w * max(0, 1 - t / ||w||) over all slices of one unit, where t is
    `strength` times this layer's and kind's fraction of all pruned weights. An infinite `strength` zeroes them.
    """
    removed = {kind: gates.masks[kind] < 0.5 for kind in UNIT_KINDS}
    costs = {kind: torch.tensor(gates.structure.sizes.costs(kind)) for kind in UNIT_KINDS}
    weights = {kind: (mask * costs[kind].to(mask.device)).sum(1) for kind, mask in removed.items()}
    total = sum(int(counts.sum()) for counts in weights.values())
    if total == 0:
        return 0.0
    norms = []
    for kind in UNIT_KINDS:
        removed_LU = copy_to_device(removed[kind], gates.device)
        for index, (layer, num_weights) in enumerate(zip(gates.layers, weights[kind].tolist(), strict=True)):
            if not num_weights:
                continue
            slices = [_LoraSlices(layer, part, gates) for part in gates.structure.layout[kind].parts]
            norm_U = torch.stack([lora.squared_norms() for lora in slices]).sum(0).sqrt()
            norms.append(torch.where(removed_LU[index], norm_U, 0.0).sum())
            scale_U = (1 - strength * num_weights / total / norm_U.clamp(min=1e-20)).clamp(min=0.0)
            scale_U = torch.where(removed_LU[index], scale_U, 1.0)
            for lora in slices:
                lora.scale(scale_U)
    return float(torch.stack(norms).sum(dtype=torch.float64))


class _LoraSlices:
    """The LoRA weights of one linear layer that belong to prunable units: rows of B, or columns of A."""

    def __init__(self, layer: torch.nn.Module, part: LinearSlice, gates: MaskGates):
        linear = get_linear(layer, part.linear)
        self.by_row = part.side == "rows"
        self.weight: torch.Tensor = (linear.lora_B if self.by_row else linear.lora_A)[ADAPTER_NAME].weight
        self.units = gates.structure.sizes.units("channels" if part.per == "channel" else "groups")
        self.unit_of = gates.unit_of_part[part]

    def squared_norms(self) -> torch.Tensor:
        squares = self.weight.float().pow(2).sum(1 if self.by_row else 0)
        squares = squares.full_tensor() if isinstance(squares, DTensor) else squares
        return squares.new_zeros(self.units).index_add_(0, self.unit_of, squares)

    def scale(self, scale_U: torch.Tensor) -> None:
        factors = scale_U.index_select(0, self.unit_of).to(self.weight.dtype)
        factors = factors[:, None] if self.by_row else factors[None]
        if isinstance(self.weight, DTensor):
            mesh = self.weight.device_mesh
            factors = DTensor.from_local(factors, mesh, [Replicate()] * mesh.ndim)
            factors = factors.to(self.weight.device)  # they went to the mesh's device, but the shard may be offloaded
        self.weight.mul_(factors)


def kept_units(masks: Masks) -> Mapping[UnitKind, list[list[int]]]:
    """Sorted indices of the retained units, by kind and layer."""
    return {kind: [row.nonzero().flatten().tolist() for row in masks[kind] > 0.5] for kind in UNIT_KINDS}

"""Multi-LoRA for the paged core: loads PEFT adapters into stacked tensors next to the frozen weights.

What an adapter changes in a vision tower or projector is added by hooks, while these run for one of its requests.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.nn.functional as F
from peft import LoraConfig, PeftModel
from torch import nn

from lmray.errors import ArtifactError
from lmray.inference.engines._native.decoder import PagedDecoder
from lmray.models.kinds import find_parts
from lmray.models.loading.adapter_folder import MERGE_HINT, WEIGHTS, AdapterFolder
from lmray.models.ops.low_rank import count_slots
from lmray.models.peft_internals import (
    TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING,
    LoraLinear,
    check_target_module_exists,
    expand_all_linear,
    get_pattern_key,
)

if TYPE_CHECKING:
    from transformers import PreTrainedModel

PREFIX = "base_model.model."


class LoraSlotAllocator:
    """First-fit allocator that gives each adapter a contiguous range of slots in the stacked LoRA weights."""

    def __init__(self) -> None:
        self._ranges: dict[str, range] = {}

    @property
    def size(self) -> int:
        """End of the last allocated range."""
        return max((slots.stop for slots in self._ranges.values()), default=0)

    def __getitem__(self, handle: str) -> range:
        return self._ranges[handle]

    @property
    def handles(self) -> tuple[str, ...]:
        return tuple(self._ranges)

    def allocate(self, handle: str, count: int) -> range:
        assert handle not in self._ranges
        assert count > 0
        start = 0
        for slots in sorted(self._ranges.values(), key=lambda slots: slots.start):
            if slots.start - start >= count:
                break
            start = slots.stop
        self._ranges[handle] = range(start, start + count)
        return self._ranges[handle]

    def free(self, handle: str) -> range:
        return self._ranges.pop(handle)


class _Factors(NamedTuple):
    """LoRA weights of one layer: A [r, inputs], B [outputs, r] and the scale of their product."""

    a_RI: torch.Tensor
    b_OR: torch.Tensor
    scale: float

    def add_to_output(self, _module: nn.Module, args: tuple[torch.Tensor, ...], output: torch.Tensor) -> torch.Tensor:
        """A forward hook for the layer."""
        return output + F.linear(F.linear(args[0], self.a_RI), self.b_OR) * self.scale


class LoraBank:
    """LoRA adapters by handle. Those already attached to the model are available under their PEFT names."""

    changes_modules = False

    def __init__(self, model: nn.Module, decoder: PagedDecoder):
        self.base: Any = model.get_base_model() if isinstance(model, PeftModel) else model
        self._modules = {name: (linear, part) for linear in decoder.linears() for part, name in enumerate(linear.names)}
        self._sizes = {name: (linear.num_inputs, linear.sizes[part]) for name, (linear, part) in self._modules.items()}
        parts = find_parts(self.base)
        for name, module in self.base.named_modules():
            if isinstance(module, nn.Linear) and parts.find_part(name) != "language":
                self._sizes[name] = module.in_features, module.out_features
        self._vision: dict[str | None, dict[str, _Factors]] = {}
        self._allocator = LoraSlotAllocator()
        self._dtype = decoder.dtype
        self._device = decoder.device
        self._num_loaded = 0
        self._cache_salts: dict[str, bytes] = {}
        if isinstance(model, PeftModel):
            for handle in model.peft_config:
                self._insert(handle, dict(self._read_attached(handle)))

    @property
    def handles(self) -> tuple[str, ...]:
        return self._allocator.handles

    def slots(self, handle: str | None) -> range | None:
        """The adapter's slots in the stacked weights; None for the base model."""
        return None if handle is None else self._allocator[handle]

    def cache_salt(self, handle: str | None) -> bytes:
        """The adapter's part of the prefix cache hash. It changes each time the adapter is loaded."""
        return b"" if handle is None else self._cache_salts[handle]

    @property
    def targets_lm_head(self) -> bool:
        """Whether any adapter targets `lm_head`."""
        return bool(self._modules["lm_head"][0].adapters)

    def add(self, handle: str, adapter: AdapterFolder) -> None:
        """Load a validated adapter. Raises ArtifactError if its weights mismatch its config or overflow the dtype."""
        factors = _read_factors(adapter, self.base, self._sizes)
        for name, layer in factors.items():
            if not torch.isfinite((layer.b_OR.float() * layer.scale).to(self._dtype)).all():
                problem = f"`{name}` times its scale {layer.scale:g} is too large for {self._dtype}"
                raise ArtifactError(str(adapter.path / WEIGHTS), problem, hint="train it again")
        self._insert(handle, factors)

    def remove(self, handle: str) -> None:
        slots = self._allocator.free(handle)
        del self._cache_salts[handle]
        self._vision.pop(handle, None)
        for linear in {id(linear): linear for linear, _ in self._modules.values()}.values():
            linear.remove_adapter(handle, slots)

    @contextmanager
    def adapt_vision(self, handle: str | None) -> Iterator[bool]:
        """Apply the adapter to tower and projector within the block; yields whether it changes them."""
        with ExitStack() as hooks:
            for name, factors in self._vision.get(handle, {}).items():
                hooks.enter_context(self.base.get_submodule(name).register_forward_hook(factors.add_to_output))
            yield handle in self._vision

    def restore(self) -> None:
        """No-op: the model's modules are never modified."""

    def _insert(self, handle: str, factors: Mapping[str, _Factors]) -> None:
        slots = self._allocator.allocate(handle, count_slots(max(len(layer.a_RI) for layer in factors.values())))
        self._num_loaded += 1
        self._cache_salts[handle] = str(self._num_loaded).encode()
        try:
            for name, (a_RI, b_OR, scale) in factors.items():
                if name not in self._modules:
                    sides = (side.to(self._device, self._dtype) for side in (a_RI, b_OR))
                    self._vision.setdefault(handle, {})[name] = _Factors(*sides, scale)  # type: ignore[call-arg]
                    continue
                linear, part = self._modules[name]
                linear.add_adapter(handle, part, slots, (a_RI, b_OR.float() * scale))
        except BaseException:
            self.remove(handle)
            raise

    def _read_attached(self, handle: str) -> Iterator[tuple[str, _Factors]]:
        for name, module in self.base.named_modules():
            if isinstance(module, LoraLinear) and handle in module.lora_A:
                sides: Any = module.lora_A, module.lora_B
                a_RI, b_OR = (side[handle].weight.detach() for side in sides)
                yield name, _Factors(a_RI, b_OR, module.scaling[handle])


def _read_factors(
    adapter: AdapterFolder, base: PreTrainedModel, sizes: Mapping[str, tuple[int, int]]
) -> dict[str, _Factors]:
    """The adapter's factors by module name, after checking that its weights match its config. `sizes` has the inputs
    and outputs of each linear layer."""
    if adapter.config.target_parameters:
        problem = "uses `target_parameters`, which this engine supports only for mixtures of experts"
        raise ArtifactError(str(adapter.path), problem, hint=MERGE_HINT)
    targets = _resolve_targets(adapter.config, base, sizes)
    if not targets:
        requested = adapter.config.target_modules
        raise ArtifactError(str(adapter.path), f"cannot be attached: Target modules {requested} are not in the model")
    expected = {}
    for name, (rank, _) in targets.items():
        expected[f"{PREFIX}{name}.lora_A.weight"] = (rank, sizes[name][0])
        expected[f"{PREFIX}{name}.lora_B.weight"] = (sizes[name][1], rank)
    actual = {key: tuple(tensor.shape) for key, tensor in adapter.tensors.items()}
    if actual != expected:
        key, shape = min(set(expected.items()) ^ set(actual.items()))
        where = str(adapter.path / WEIGHTS)
        hint = "its two files belong to different adapters"
        raise ArtifactError(where, f"does not match its config, first at `{key}` {list(shape)}", hint=hint)
    tensors = adapter.tensors
    return {
        name: _Factors(tensors[f"{PREFIX}{name}.lora_A.weight"], tensors[f"{PREFIX}{name}.lora_B.weight"], scale)
        for name, (_, scale) in targets.items()
    }


def _resolve_targets(
    config: LoraConfig, base: PreTrainedModel, modules: Mapping[str, Any]
) -> dict[str, tuple[int, float]]:
    """Rank and scale of each module that `config` targets, as PEFT resolves them."""
    config = copy.copy(config)
    if config.target_modules is None:
        config.target_modules = TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING.get(base.config.model_type, set())
    config = expand_all_linear(config, base)  # type: ignore[assignment]
    ranks = config.rank_pattern or {}
    alphas = config.alpha_pattern or {}
    targets = {}
    for name in modules:
        if not check_target_module_exists(config, name):
            continue
        rank = ranks.get(get_pattern_key(list(ranks), name), config.r)
        alpha = alphas.get(get_pattern_key(list(alphas), name), config.lora_alpha)
        targets[name] = (rank, alpha / (math.sqrt(rank) if config.use_rslora else rank))
    return targets

"""Multi-adapter inference through PEFT: loading, unloading, and forward passes with one adapter per sequence.

LoRA on routed experts (`target_parameters`) changes a weight for the whole batch, so such an adapter gets its own pass.
Its wrappers are in the model only while it is active: PEFT would reject mixed batches of the other adapters, and
adapters that target other parameters.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from peft import PeftModel, PeftType, get_peft_model, get_peft_model_state_dict, set_peft_model_state_dict
from torch import nn

from lmray.errors import ArtifactError
from lmray.models.loading.adapter_folder import WEIGHTS, AdapterFolder
from lmray.models.peft_internals import ParamWrapper
from lmray.torch_internals import list_parameter_names, reorder_parameters

_BASE = "__base__"
"""PEFT's adapter name for the base model."""
_PEFT_OPTIONS = {"autocast_adapter_dtype": False, "low_cpu_mem_usage": True}
"""Makes PEFT add layers in the model's dtype, without initializing them."""


@dataclass(frozen=True)
class _Targets:
    """Where an adapter applies."""

    wrappers: dict[str, Any]
    """The outermost `ParamWrapper` of each module whose parameters it targets, by module name."""
    needs_own_pass: bool


class PeftAdapterBank:
    """The PEFT adapters of a model, in the model's dtype. Owns the model while an engine runs.

    Adapters that are already attached are available under their PEFT names (`default`).
    """

    changes_modules = True

    def __init__(self, model: nn.Module):
        self.peft = model if isinstance(model, PeftModel) else None
        self.base: nn.Module = self.peft.get_base_model() if self.peft else model
        self._model = model
        self._names = {name: name for name in self.peft.peft_config} if self.peft else {}
        self._num_named = 0
        self._active: str | None = None
        self._undo = _snapshot_state(model, self.peft)
        self._parameter_orders = [
            (part, names) for part in self.base.modules() if (names := list_parameter_names(part))
        ]
        model.eval()
        self._attached_wrappers = self._wrappers = _find_wrappers(self.base)
        self._targets = {name: self._find_targets(name) for name in self._names.values()}
        self._activate(None)

    @property
    def handles(self) -> tuple[str, ...]:
        return tuple(self._names)

    def add(self, handle: str, adapter: AdapterFolder) -> None:
        """Load a validated adapter. Raises ArtifactError if its weights do not match its config."""
        self._num_named += 1
        name = f"adapter{self._num_named}"  # a handle may contain a dot, a module name may not
        self._activate(None)
        try:
            self._attach(name, adapter)
            self._load_weights(name, adapter)
            self._targets[name] = self._find_targets(name)
        except BaseException:
            if self.peft is not None and name in self.peft.peft_config:
                self._detach(name)
            self._activate(None)
            raise
        config: Any = self.peft.peft_config[name]  # type: ignore[union-attr]
        config.target_parameters = None  # or PEFT requires the same ones of every later adapter
        self._names[handle] = name
        self._activate(None)

    def _find_targets(self, name: str) -> _Targets:
        """The targets of the adapter `name`, whose wrappers are in the model."""
        config: Any = self.peft.peft_config[name]  # type: ignore[union-attr]
        keys = [key for key, _ in self.base.named_parameters() if f".{name}." in f"{key}."]
        wrappers = self._wrappers if getattr(config, "target_parameters", None) else {}
        is_plain = config.peft_type == PeftType.LORA and not config.use_dora
        is_routed = any(".experts." in key for key in keys)  # an expert that is a module sees only some of the rows
        return _Targets(wrappers, bool(wrappers) or is_routed or not is_plain)

    def _load_weights(self, name: str, adapter: AdapterFolder) -> None:
        assert self.peft is not None
        state = get_peft_model_state_dict(self.peft, adapter_name=name, save_embedding_layers=False)
        expected = {key: tuple(tensor.shape) for key, tensor in state.items()}
        actual = {key: tuple(tensor.shape) for key, tensor in adapter.tensors.items()}
        if actual != expected:
            key, shape = min(set(expected.items()) ^ set(actual.items()))
            where = str(adapter.path / WEIGHTS)
            hint = "its two files belong to different adapters"
            raise ArtifactError(where, f"does not match its config, first at `{key}` {list(shape)}", hint=hint)
        set_peft_model_state_dict(self.peft, adapter.tensors, adapter_name=name, low_cpu_mem_usage=True)
        self.peft.eval()

    def remove(self, handle: str) -> None:
        name = self._names.pop(handle)
        self._swap_wrappers(self._targets.pop(name).wrappers)
        self._detach(name)

    def get_batch_group(self, handle: str | None) -> str | None:
        """Adapters of the same group can share a forward pass."""
        return handle if handle is not None and self._targets[self._names[handle]].needs_own_pass else None

    def forward(self, adapters: Sequence[str | None], **inputs: object) -> torch.Tensor:
        """Logits [N, T, V] of a batch whose row i uses `adapters[i]`; they must be of one batch group."""
        distinct = set(adapters)
        if len(distinct) == 1:
            self._select(next(iter(distinct)))
            return self.base(**inputs).logits
        if self._active is None or self._wrappers:  # `adapter_names` needs enabled adapters, and no wrappers
            self._select(next(adapter for adapter in adapters if adapter is not None))
        assert self.peft is not None
        names = [_BASE if adapter is None else self._names[adapter] for adapter in adapters]
        return self.peft(adapter_names=names, **inputs).logits

    def restore(self) -> None:
        """Restore the model's original layers, active adapter, `requires_grad` flags and training mode."""
        self._swap_wrappers(self._attached_wrappers)
        if self.peft is not None and self.peft is not self._model:
            self.peft.unload()
        self._undo()

    def _attach(self, name: str, adapter: AdapterFolder) -> None:
        config = copy.deepcopy(adapter.config)
        if config.target_parameters:
            # A pass moves the targeted parameters to their module's end, and PEFT names their factors by that order.
            for module, keys in self._parameter_orders:
                reorder_parameters(module, keys)
        try:
            if self.peft is None:
                base: Any = self.base
                self.peft = get_peft_model(base, config, adapter_name=name, **_PEFT_OPTIONS)  # type: ignore
            else:
                self.peft.add_adapter(name, config, **_PEFT_OPTIONS)
        except ValueError as error:
            raise ArtifactError(str(adapter.path), f"cannot be attached: {error}") from None
        finally:
            self._wrappers = _find_wrappers(self.base)

    def _detach(self, name: str) -> None:
        assert self.peft is not None
        others = [other for other in self.peft.peft_config if other != name]
        if not others:
            self._swap_wrappers({})
            self.peft.unload()
            self.peft = None
            self._active = None
            return
        self.peft.set_adapter(others[0], inference_mode=True)
        self.peft.delete_adapter(name)
        self._activate(None)

    def _select(self, handle: str | None) -> None:
        """Use `handle` for the whole batch; None disables adapters."""
        if handle != self._active:
            self._activate(handle)

    def _activate(self, handle: str | None) -> None:
        self._swap_wrappers({} if handle is None else self._targets[self._names[handle]].wrappers)
        if self.peft is None:
            return
        tuner: Any = self.peft.base_model
        if handle is None:
            tuner.disable_adapter_layers()
        else:
            if self._active is None or self._wrappers:
                tuner.enable_adapter_layers()
            tuner.set_adapter(self._names[handle], inference_mode=True)
        self._active = handle

    def _swap_wrappers(self, wrappers: dict[str, Any]) -> None:
        """Make `wrappers` the only ones in the model."""
        bare = {name: wrapper.get_base_layer() for name, wrapper in self._wrappers.items()}
        for name, module in (bare | wrappers).items():
            self.base.set_submodule(name, module)
        self._wrappers = wrappers


def _find_wrappers(base: nn.Module) -> dict[str, Any]:
    modules = base.named_modules()
    return {name: module for name, module in modules if isinstance(module, ParamWrapper) and ".base_layer" not in name}


def _snapshot_state(model: nn.Module, peft: PeftModel | None) -> Callable[[], None]:
    """Return a function that restores the current state of `model`."""
    training = model.training
    active = list(peft.active_adapters) if peft else []
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]

    def undo() -> None:
        if peft is not None:
            tuner: Any = peft.base_model
            tuner.enable_adapter_layers()
            tuner.set_adapter(active)
        for parameter in model.parameters():
            parameter.requires_grad_(False)
        for parameter in trainable:
            parameter.requires_grad_(True)
        model.train(training)

    return undo

"""Base class of the adapters built on `peft`: attaching by a PEFT config, and saving in PEFT's format.

Stock `peft` reads the saved files, `adapter_config.json` and `adapter_model.safetensors`.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lmray.components.adapters.base import ALL_LINEAR, Adapter
from lmray.errors import ConfigError
from lmray.store.storage.files import write_json

if TYPE_CHECKING:
    import torch
    from peft import PeftConfig

    from lmray.components.adapters._targets import TargetResolver
    from lmray.models.types import HFModel

CONFIG = "adapter_config.json"
WEIGHTS = "adapter_model.safetensors"
ADAPTER_NAME = "default"
"""PEFT's name for a model's only adapter."""


class PeftAdapter(Adapter):
    """An adapter defined by a PEFT config."""

    @abstractmethod
    def config(self) -> PeftConfig:
        raise NotImplementedError

    def config_for(self, model: Any) -> PeftConfig:
        """The PEFT config for `model`, with targets in its language model and its trained parts only."""
        from lmray.components.adapters._targets import TargetResolver
        from lmray.models.kinds import get_model_kind

        config = self.config()
        if not get_model_kind(model.config).generates:
            config.task_type = None
        self._resolve_targets(config, TargetResolver(model, self._trained_parts, self._target_rule))
        return config

    def _resolve_targets(self, config: PeftConfig, resolver: TargetResolver) -> None:
        if matrices := resolver.list_bare_matrices(config):
            part = resolver.parts.find_part(min(matrices))
            found = f"the {part} has no linear layer, which `{self.name}` needs"
            raise ConfigError(f"model.vision.freeze_{part}", found, hint="`adapter: lora` and `full` can train it")
        resolver.resolve_modules(config)

    def attach(self, model: torch.nn.Module, *, seed: int) -> torch.nn.Module:
        import torch
        from peft import get_peft_model

        from lmray.models.precision import allow_mixed_norms, upcast_to_float32

        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            try:
                config: Any = self.config_for(model)
                targets = getattr(config, "target_modules", None)
                is_resolved = targets != getattr(self.config(), "target_modules", None)
                adapted = get_peft_model(model, config)  # type: ignore[arg-type]
            except ValueError as error:
                is_all_linear = getattr(self, "target_modules", None) == ALL_LINEAR
                hint = "name the layers, such as `[q_proj, v_proj]`" if is_all_linear else "`all-linear` needs no names"
                raise ConfigError("adapter.target_modules", str(error), hint=hint) from None
        if is_resolved:  # PEFT shortens them to suffixes, which it would take for experts when it loads the adapter
            get_attached_config(adapted).target_modules = targets  # type: ignore[attr-defined]
        upcast_to_float32(self.trainable_parameters(adapted).values())
        allow_mixed_norms(adapted)
        return adapted

    def find_warnings(self, adapted: torch.nn.Module) -> list[str]:
        from lmray.components.adapters._unmatched import describe_unmatched

        return list(describe_unmatched(self, adapted))

    def save(self, model: torch.nn.Module, folder: Path, *, state: Mapping[str, torch.Tensor] | None = None) -> None:
        from lmray.models.tensors import save_tensors

        folder.mkdir(parents=True, exist_ok=True)
        write_json(folder / CONFIG, _to_json(self.saved_config(model)))
        save_tensors(_unshare(self.to_saved_state(model, self._state(model, state))), folder / WEIGHTS)

    def load(self, model: torch.nn.Module, folder: Path) -> None:
        from lmray.models.tensors import check_same_shapes

        path = folder / WEIGHTS
        saved = self._read_weights(model, path)
        check_same_shapes(path, saved, self.to_saved_state(model, self._state(model)))
        self._set_state(model, self.from_saved_state(model, saved))

    def _read_weights(self, model: torch.nn.Module, path: Path) -> dict[str, torch.Tensor]:
        from safetensors.torch import load_file

        return load_file(path)

    def config_json(self, model: HFModel | None = None) -> dict[str, Any]:
        """`config`, or the config for `model`, as written to `adapter_config.json`."""
        chosen = self.config() if model is None else self.config_for(model)
        config: Any = _to_json(chosen.to_dict() | {"inference_mode": True})
        return config

    def saved_config(self, model: torch.nn.Module) -> dict[str, Any]:
        """The content of `adapter_config.json`."""
        return get_attached_config(model).to_dict() | {"inference_mode": True}

    def to_saved_state(self, model: torch.nn.Module, state: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """The weights to save, under PEFT's names, relative to the base weights from before `attach`."""
        return state

    def from_saved_state(self, model: torch.nn.Module, state: Mapping[str, torch.Tensor]) -> Mapping[str, torch.Tensor]:
        """The inverse of `to_saved_state`."""
        return state

    def _state(
        self, model: torch.nn.Module, state: Mapping[str, torch.Tensor] | None = None
    ) -> dict[str, torch.Tensor]:
        from peft import get_peft_model_state_dict

        return get_peft_model_state_dict(model, None if state is None else dict(state), save_embedding_layers=False)

    def _set_state(self, model: torch.nn.Module, state: Mapping[str, torch.Tensor]) -> None:
        from peft import set_peft_model_state_dict

        set_peft_model_state_dict(model, dict(state))


def get_attached_config(model: Any) -> PeftConfig:
    return model.peft_config[ADAPTER_NAME]


def _unshare(tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Clones tensors that share memory, such as tied embeddings: PEFT's format stores each under its own name."""
    seen: set[int] = set()
    unshared = {}
    for name, tensor in tensors.items():
        unshared[name] = tensor.clone() if tensor.data_ptr() in seen else tensor
        seen.add(tensor.data_ptr())
    return unshared


def _to_json(value):
    """Converts sets, enums and paths to JSON types, so that equal configs give equal files."""
    if isinstance(value, dict):
        return {key: _to_json(item) for key, item in value.items()}
    if isinstance(value, (set, frozenset)):
        return sorted(map(str, value))
    if isinstance(value, (list, tuple)):
        return [_to_json(item) for item in value]
    return value if value is None or isinstance(value, (str, int, float, bool)) else getattr(value, "value", str(value))

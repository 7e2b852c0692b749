"""Base class of the adapters that train the model's own weights and save a full model.

The saved folder holds `config.json`, `generation_config.json` and `model.safetensors` (sharded if large), as
`from_pretrained` reads them, in the dtype that the model was loaded in.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from lmray.components.adapters.base import Adapter
from lmray.errors import ArtifactError, CheckpointError, ConfigError
from lmray.models.pooling.spec import get_pooling_task

if TYPE_CHECKING:
    import torch

    from lmray.models.types import HFModel


class FullModelAdapter(Adapter):
    """An adapter that trains the model's own weights."""

    artifact_kind: ClassVar[Literal["adapter", "model"]] = "model"

    master_weights: Literal["auto", "never"] = "auto"
    """Mixed precision. `auto`: a bfloat16 model keeps float32 master weights and computes in bfloat16, so that small
    updates are not rounded away (Micikevicius et al., arXiv 1710.03740). `never`: train in the model's dtype, in half
    the memory."""

    def _list_allowed(self, model: torch.nn.Module) -> list[torch.nn.Parameter]:
        """The weights of the language model and of the other trained parts."""
        from lmray.components.adapters._targets import TargetResolver

        resolver = TargetResolver(model, self._trained_parts, self._target_rule)
        return [parameter for name, parameter in model.named_parameters() if resolver.is_allowed(name)]

    def _unfreeze(self, model: torch.nn.Module, parameters: list[torch.nn.Parameter]) -> torch.nn.Module:
        from lmray.models.precision import allow_mixed_norms, upcast_to_float32

        if self.master_weights == "auto":
            upcast_to_float32(parameters)
            allow_mixed_norms(model)
        for parameter in parameters:
            parameter.requires_grad_(True)
        return model

    def save(self, model: HFModel, folder: Path, *, state: Mapping[str, torch.Tensor] | None = None) -> None:
        from lmray.models.loading.weight_files import ModelWriter
        from lmray.models.precision import get_compute_dtype

        tensors = {**model.state_dict(), **(state or {})}
        folder.mkdir(parents=True, exist_ok=True)
        ModelWriter(model, get_compute_dtype(model)).write(folder, lambda name, _: tensors[name])

    def load(self, model: HFModel, folder: Path) -> None:
        from lmray.models.loading.load import load_model
        from lmray.models.tensors import check_same_shapes

        try:
            saved = load_model(folder, "float32", pooling=get_pooling_task(model.config)).state_dict()
        except ArtifactError as error:
            raise CheckpointError(error.where, error.found) from None
        state = model.state_dict()
        check_same_shapes(folder, saved, state)
        for name, tensor in state.items():
            tensor.copy_(saved[name])


def find_decoder_layer_list(model: Any) -> torch.nn.ModuleList:
    """The decoder layers, from input to output. Raises ConfigError if they are not in one `ModuleList`."""
    import torch

    from lmray.models.layers import get_language_model

    count = model.config.get_text_config(decoder=True).num_hidden_layers
    modules = get_language_model(model).modules()
    lists = [module for module in modules if isinstance(module, torch.nn.ModuleList) and len(module) == count]
    if not lists:
        raise ConfigError("adapter.name", f"{type(model).__name__} does not have its {count} layers in one list")
    return lists[0]

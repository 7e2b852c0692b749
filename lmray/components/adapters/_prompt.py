"""Base class of the prompt-learning adapters, which prepend trained virtual tokens to every sequence."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated

from pydantic import Field

from lmray.components.adapters._peft import ADAPTER_NAME, PeftAdapter
from lmray.errors import ConfigError

if TYPE_CHECKING:
    import torch
    from peft import PeftConfig

    from lmray.models.types import HFModel

SAVED_TENSOR_NAME = "prompt_embeddings"
"""PEFT's tensor name on disk."""


class PromptAdapter(PeftAdapter):
    """Trained virtual tokens before every sequence. The model's weights do not change, so it cannot be merged."""

    num_virtual_tokens: Annotated[int, Field(ge=1)] = 20
    """Number of virtual tokens prepended to every sequence."""

    @property
    def virtual_tokens(self) -> int:
        return self.num_virtual_tokens

    def with_parts(self, parts: Sequence[str]) -> PromptAdapter:
        if parts:
            found = f"`{self.name}` trains only virtual tokens, not the {parts[0]}"
            raise ConfigError(
                f"model.vision.freeze_{parts[0]}", found, allowed="true", hint="`adapter: lora` trains it"
            )
        return self

    def config_for(self, model: HFModel) -> PeftConfig:
        """Raises ConfigError if `model` cannot take the virtual tokens."""
        from peft import PeftType

        config = self.config()
        text_config = model.config.get_text_config()
        is_prefix = config.peft_type == PeftType.PREFIX_TUNING
        found = None
        if is_prefix and "linear_attention" in (getattr(text_config, "layer_types", None) or ()):
            found = "its recurrent layers have no keys and values"
        if not is_prefix and getattr(text_config, "hidden_size_per_layer_input", None):
            found = "its per-layer embeddings need token ids, which virtual tokens lack"
        if found:
            found = f"`{self.name}` does not support `{model.config.model_type}`: {found}"
            raise ConfigError("adapter.name", found, hint="`adapter: lora`")
        return config

    def attach(self, model: torch.nn.Module, *, seed: int) -> torch.nn.Module:
        # Sequences are never packed, so the model's default positions are correct.
        warnings.filterwarnings("ignore", message="Position ids are not supported")
        return super().attach(model, seed=seed)

    def _state(
        self, model: torch.nn.Module, state: Mapping[str, torch.Tensor] | None = None
    ) -> dict[str, torch.Tensor]:
        given = model.state_dict() if state is None else state
        return {SAVED_TENSOR_NAME: given[f"prompt_encoder.{ADAPTER_NAME}.embedding.weight"]}

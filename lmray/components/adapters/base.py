"""The adapter interface: selects the trainable weights, saves and loads them, and hooks into the training loop."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from pydantic import PrivateAttr

from lmray.config import ComponentConfig
from lmray.errors import ConfigError

if TYPE_CHECKING:
    import torch

ALL_LINEAR = "all-linear"
TargetRule = Literal["default", "linear", "peft"]
"""How targets are resolved. `linear`: `all-linear` leaves routed experts out. `peft`: as PEFT matches names, in a
vision tower too. No job chooses `peft`: only the stored plan of a run that resumes can ask for it."""


class Adapter(ComponentConfig):
    """Base class of `lmray/components/adapters/*.py`."""

    artifact_kind: ClassVar[Literal["adapter", "model"]] = "adapter"
    """Format of a saved folder: a PEFT adapter for the base model, or a full Hugging Face model."""

    _trained_parts: tuple[str, ...] = PrivateAttr(default=())
    _target_rule: TargetRule = PrivateAttr(default="default")

    @abstractmethod
    def attach(self, model: torch.nn.Module, *, seed: int) -> torch.nn.Module:
        """Prepares the frozen `model` for training: trainable weights get `requires_grad`, and new weights are
        initialized from `seed`. Must also work on the meta device, where the planner counts parameters."""
        raise NotImplementedError

    @abstractmethod
    def save(self, model: torch.nn.Module, folder: Path, *, state: Mapping[str, torch.Tensor] | None = None) -> None:
        """Saves the result into `folder`. `state`: the full `state_dict` on the CPU, if the model is sharded."""
        raise NotImplementedError

    @abstractmethod
    def load(self, model: torch.nn.Module, folder: Path) -> None:
        """Loads the trainable weights from `folder`. Raises CheckpointError if names or shapes differ."""
        raise NotImplementedError

    def find_warnings(self, adapted: torch.nn.Module) -> list[str]:
        """Warnings of settings that had no effect on `adapted`, the result of `attach`."""
        return []

    def for_steps(self, steps: int) -> Adapter:
        """This adapter for a run of `steps` optimizer steps. Raises ConfigError if it needs more."""
        return self

    def with_tokens(self, ids: Sequence[int]) -> Adapter:
        """This adapter, also training both embeddings of the tokens `ids`. Raises ConfigError if it cannot."""
        if ids:
            found = f"`{self.name}` does not train embedding rows, which new tokens need"
            raise ConfigError("adapter.name", found, allowed="lora, full, lisa")
        return self

    def with_head(self) -> Adapter:
        """This adapter, also fully training the output head. Raises ConfigError if it cannot."""
        found = f"`{self.name}` cannot train a new output head"
        raise ConfigError("adapter.name", found, allowed="lora, partial, full")

    def with_parts(self, parts: Sequence[str]) -> Adapter:
        """This adapter, also training `parts` (`tower`, `projector`) of a multimodal model, and not only its language
        model. Raises ConfigError if it cannot."""
        changed = self.model_copy()
        changed._trained_parts = tuple(parts)
        return changed

    def with_target_rule(self, rule: TargetRule) -> Adapter:
        changed = self.model_copy()
        changed._target_rule = rule
        return changed

    @property
    def target_rule(self) -> TargetRule:
        return self._target_rule

    @property
    def frozen_experts_reason(self) -> str | None:
        """The reason it leaves routed experts frozen although its settings cover all layers, if it does."""
        return None

    @property
    def virtual_tokens(self) -> int:
        """Number of virtual tokens prepended to each sequence. They rule out packing and the native engine."""
        return 0

    @property
    def is_pure_lora(self) -> bool:
        """Whether it only adds low-rank updates, initially zero, to the base weights."""
        return False

    @property
    def needs_unsharded_weights(self) -> bool:
        """Whether trainable weights must not be sharded, because they are inspected or changed between steps."""
        return False

    @property
    def init_reads_base(self) -> bool:
        """Whether initialization reads the base weights, so that they must be loaded before `attach`."""
        return False

    @property
    def init_reads_quantization_error(self) -> bool:
        """Whether initialization needs an NF4 model, and its original weights readable tensor by tensor."""
        return False

    @property
    def init_modifies_base(self) -> bool:
        """Whether initialization moves part of the base weights into the adapter (PiSSA, OLoRA)."""
        return False

    @property
    def changes_base(self) -> bool:
        """Whether disabling the adapter fails to restore the base model."""
        return self.artifact_kind == "model"

    def trainable_parameters(self, model: torch.nn.Module) -> dict[str, torch.nn.Parameter]:
        """Every parameter trained at some step, by name. With `resume_state`, a checkpoint's entire model state."""
        return {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}

    def parameter_groups(self, model: torch.nn.Module) -> list[dict[str, Any]]:
        """The optimizer's parameter groups. A group's `lr_scale` multiplies its learning rate."""
        return [{"params": list(self.trainable_parameters(model).values())}]

    def regularization_loss(self, model: torch.nn.Module) -> torch.Tensor | None:
        """Regularizer added once per step to the method's per-token loss. Reported losses exclude it."""
        return None

    def after_step(self, model: torch.nn.Module, step: int) -> None:
        """Called after optimizer step `step` (from 1), with gradients. Freezing a weight frees its optimizer state."""

    def apply_masks(self, model: torch.nn.Module) -> None:
        """Zeroes the pruned weights again, after a schedule-free optimizer has replaced them with their average."""

    def resume_state(self, model: torch.nn.Module) -> dict[str, torch.Tensor]:
        """State that a resumed run needs besides the trainable weights."""
        return {}

    def resume(self, model: torch.nn.Module, state: Mapping[str, torch.Tensor], *, step: int) -> None:
        """Restores `resume_state` as saved after `step`. The weights are already loaded."""

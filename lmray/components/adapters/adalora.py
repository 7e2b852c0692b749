"""AdaLoRA: the update is P diag(E) Q, and the least important singular values are pruned during training.

Zhang et al., arXiv 2303.10512, via `peft`: the rank budget decays on a cubic schedule (equation 12) from `init_r` per
layer to `target_r` on average; importance is the smoothed sensitivity times its smoothed uncertainty (equations 8 to
11); a regularizer keeps P and Q orthogonal (equation 4).
Differs from the paper in: the regularizer is the mean of the norms, not the sum of squared norms, as in `peft`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field, PrivateAttr, model_validator

from lmray.components.adapters._peft import ADAPTER_NAME, CONFIG, WEIGHTS, PeftAdapter, get_attached_config
from lmray.components.adapters.base import ALL_LINEAR
from lmray.errors import ConfigError

if TYPE_CHECKING:
    import torch
    from peft import AdaLoraConfig, PeftModel

EmaCoefficient = Annotated[float, Field(gt=0.0, lt=1.0)]
ALLOCATOR_STATE = ("ipt", "exp_avg_ipt", "exp_avg_unc")
"""Per-weight state of PEFT's rank allocator."""


class Adalora(PeftAdapter):
    """LoRA with adaptive rank allocation across layers."""

    init_r: Annotated[int, Field(ge=2)] = 12
    """Initial rank of every layer."""
    target_r: Annotated[int, Field(ge=1)] = 8
    """Final rank, averaged over the layers."""
    lora_alpha: Annotated[float, Field(gt=0.0)] = 16
    """LoRA scaling factor."""
    lora_dropout: Annotated[float, Field(ge=0.0, lt=1.0)] = 0.0
    """Dropout probability on the adapter's input."""
    target_modules: str | tuple[str, ...] = "all-linear"
    """Names of the linear layers to adapt; `all-linear` means all but the output head and routers."""
    tinit: Annotated[int, Field(ge=0)] = 0
    """Warmup steps before rank pruning starts."""
    tfinal: Annotated[int, Field(ge=0)] = 0
    """Final steps, after rank pruning ends."""
    deltaT: Annotated[int, Field(ge=1)] = 1  # PEFT's name
    """Steps between two rank allocations."""
    beta1: EmaCoefficient = 0.85
    """EMA coefficient of the sensitivity."""
    beta2: EmaCoefficient = 0.85
    """EMA coefficient of the uncertainty."""
    orth_reg_weight: Annotated[float, Field(ge=0.0)] = 0.5
    """Weight of the orthogonality regularizer, which is added to the per-token loss. 0: off."""
    _steps: int = PrivateAttr(1)

    @model_validator(mode="after")
    def _check_ranks(self):
        if self.target_r >= self.init_r:
            raise ValueError(f"`target_r` is {self.target_r}; hint: make it less than `init_r`, which is {self.init_r}")
        return self

    def for_steps(self, steps: int) -> Adalora:
        if self.tinit + self.tfinal >= steps:
            found = f"`tinit` {self.tinit} and `tfinal` {self.tfinal} leave none of {steps} steps for pruning"
            raise ConfigError("adapter.tinit", found, allowed=f"together less than {steps}")
        adapter = self.model_copy()
        adapter._steps = steps
        return adapter

    def config(self) -> AdaLoraConfig:
        from peft import AdaLoraConfig

        targets = self.target_modules if isinstance(self.target_modules, str) else list(self.target_modules)
        return AdaLoraConfig(
            init_r=self.init_r,
            target_r=self.target_r,
            lora_alpha=self.lora_alpha,  # type: ignore[arg-type]
            lora_dropout=self.lora_dropout,
            target_modules=targets,
            tinit=self.tinit,
            tfinal=self.tfinal,
            deltaT=self.deltaT,
            beta1=self.beta1,
            beta2=self.beta2,
            total_step=self._steps,
            task_type="CAUSAL_LM",
        )

    @property
    def frozen_experts_reason(self) -> str | None:
        return "`peft` has no AdaLoRA for stacked experts" if self.target_modules == ALL_LINEAR else None

    @property
    def needs_unsharded_weights(self) -> bool:
        return True

    def regularization_loss(self, model: torch.nn.Module) -> torch.Tensor | None:
        import torch

        if not self.orth_reg_weight:
            return None
        norms = []
        for name, weight in self.trainable_parameters(model).items():
            if "lora_A" in name or "lora_B" in name:
                gram = weight @ weight.T if "lora_A" in name else weight.T @ weight
                norms.append(torch.linalg.matrix_norm(gram - torch.eye(len(gram), device=gram.device)))
        return self.orth_reg_weight * torch.stack(norms).mean()

    def after_step(self, model: Any, step: int) -> None:
        import torch

        config: Any = get_attached_config(model)
        last_allocation = config.total_step - config.tfinal
        weights = self.trainable_parameters(model)
        singular_values = {name: weight for name, weight in weights.items() if "lora_E" in name}
        if step < last_allocation:
            if all(weight.grad is None for weight in singular_values.values()):
                return  # a step without rows says nothing about the importance of a rank
            for weight in weights.values():
                if weight.grad is None:  # its layer did not run, like a vision tower in a step without images
                    weight.grad = torch.zeros_like(weight)
        elif not config.rank_pattern and not model.base_model.rankallocator.ipt:
            return  # no step has measured any importance, so all ranks stay
        model.base_model.update_and_allocate(step)

    def apply_masks(self, model: Any) -> None:
        config: Any = get_attached_config(model)
        if config.rank_pattern:
            model.base_model.rankallocator.mask_using_rank_pattern(model.get_base_model(), config.rank_pattern)

    def resume_state(self, model: PeftModel) -> dict[str, torch.Tensor]:
        import torch

        allocator = model.base_model.rankallocator
        history = {
            f"{part}/{name}": tensor for part in ALLOCATOR_STATE for name, tensor in getattr(allocator, part).items()
        }
        pattern = get_attached_config(model).rank_pattern or {}  # type: ignore[attr-defined]
        return history | {f"rank_pattern/{name}": torch.tensor(mask) for name, mask in pattern.items()}

    def resume(self, model: PeftModel, state: Mapping[str, torch.Tensor], *, step: int) -> None:
        pattern = {}
        for key, tensor in state.items():
            part, _, name = key.partition("/")
            if part == "rank_pattern":
                pattern[name] = tensor.tolist()
            else:
                getattr(model.base_model.rankallocator, part)[name] = tensor.to(model.device)
        get_attached_config(model).rank_pattern = pattern or None  # type: ignore[attr-defined]

    def saved_config(self, model: torch.nn.Module) -> dict[str, Any]:
        return super().saved_config(model) | {"rank_pattern": _get_rank_pattern(model) or None}

    def to_saved_state(self, model: torch.nn.Module, state: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """The `state` with only the unpruned ranks, as `peft` saves them."""
        return _drop_pruned_ranks(state, _get_rank_pattern(model))

    def load(self, model: torch.nn.Module, folder: Path) -> None:
        """Pruned ranks are restored as zeros."""
        import torch
        from safetensors.torch import load_file

        from lmray.models.tensors import check_same_shapes

        pattern = json.loads((folder / CONFIG).read_text(encoding="utf-8"))["rank_pattern"] or {}
        full = self._state(model)
        saved = load_file(folder / WEIGHTS)
        check_same_shapes(folder / WEIGHTS, saved, _drop_pruned_ranks(full, pattern))
        for name, tensor in saved.items():
            if tensor.shape != full[name].shape:
                mask = torch.tensor(_get_mask(name, pattern))
                padded = torch.zeros_like(full[name], device="cpu")
                padded[_index_ranks(name, mask)] = tensor
                saved[name] = padded
        self._set_state(model, saved)
        get_attached_config(model).rank_pattern = pattern or None  # type: ignore[attr-defined]

    def _state(
        self, model: torch.nn.Module, state: Mapping[str, torch.Tensor] | None = None
    ) -> dict[str, torch.Tensor]:
        with _keep_all_ranks(model):
            return super()._state(model, state)

    def _set_state(self, model: torch.nn.Module, state: Mapping[str, torch.Tensor]) -> None:
        with _keep_all_ranks(model):
            super()._set_state(model, state)


@contextmanager
def _keep_all_ranks(model: torch.nn.Module) -> Iterator[None]:
    """Stops PEFT from dropping pruned ranks within the block."""
    config: Any = get_attached_config(model)
    pattern = config.rank_pattern
    config.rank_pattern = None
    try:
        yield
    finally:
        config.rank_pattern = pattern


def _get_rank_pattern(model: torch.nn.Module) -> dict[str, list[bool]]:
    """Each layer's mask of unpruned ranks, keyed by the saved name of its singular values."""
    config: Any = get_attached_config(model)
    return {name.removesuffix(f".{ADAPTER_NAME}"): mask for name, mask in (config.rank_pattern or {}).items()}


def _get_mask(name: str, pattern: Mapping[str, list[bool]]) -> list[bool] | None:
    return pattern.get(f"{name.removeprefix('base_model.model.').rpartition('.')[0]}.lora_E")


def _index_ranks(name: str, mask: torch.Tensor) -> tuple[slice, torch.Tensor] | torch.Tensor:
    """Index that selects the ranks in `mask`: columns of B, rows of A and E."""
    return (slice(None), mask) if name.endswith("lora_B") else mask


def _drop_pruned_ranks(state: Mapping[str, torch.Tensor], pattern: Mapping[str, list[bool]]) -> dict[str, torch.Tensor]:
    import torch

    masks = {name: _get_mask(name, pattern) for name in state}
    return {
        name: tensor if (mask := masks[name]) is None else tensor[_index_ranks(name, torch.tensor(mask))]
        for name, tensor in state.items()
    }

"""The optimizer interface: builds an optimizer from parameter groups and reports the size of its state.

The trainer sets the learning rate at every step. Jobs are parsed without torch, so this module does not import it;
saving and loading are in `lmray.components.optim._state`.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from math import prod
from typing import TYPE_CHECKING, Any, ClassVar

from lmray.common.libraries import is_installed
from lmray.config import ComponentConfig
from lmray.errors import ConfigError

if TYPE_CHECKING:
    from torch.optim import Optimizer

Shapes = Sequence[tuple[int, ...]]
"""Shapes of the trainable parameters."""
ParamGroups = Sequence[Mapping[str, Any]]
"""Parameter groups, as in `torch.optim`: `params` and their options."""


class OptimizerConfig(ComponentConfig):
    """Base class of `lmray/components/optim/*.py`."""

    packages: ClassVar[tuple[str, ...]] = ()
    """Optional packages that it needs; the `optimizers` extra installs them."""
    needs_gpu: ClassVar[str] = ""
    """The reason it runs only on GPUs; empty if it also runs on CPUs."""
    elementwise: ClassVar[bool] = False
    """Whether its update is elementwise, so that each rank can update its own shard."""
    is_schedule_free: ClassVar[bool] = False
    """Whether it needs no schedule, and an average of the iterates is evaluated and saved."""

    @property
    def optimizer_kwargs(self) -> dict[str, Any]:
        """Further arguments of the optimizer's constructor."""
        return {}

    def check(self, shapes: Shapes, *, device: str) -> None:
        """Raises ConfigError if it cannot train parameters of `shapes` on `device` (`cpu`, `cuda`)."""
        if self.needs_gpu and device == "cpu":
            hint = "set `resources.gpus_per_worker: 1`, or use `adamw_torch`"
            raise ConfigError("train.optim", f"`{self.name}` runs on GPUs only: {self.needs_gpu}", hint=hint)
        for package in self.packages:
            if not is_installed(package):
                hint = 'pip install "lmray[optimizers]", here and on the workers'
                raise ConfigError("train.optim", f"`{self.name}` needs the package `{package}`", hint=hint)

    @abstractmethod
    def make_optimizer(self, groups: ParamGroups, *, learning_rate: float, weight_decay: float) -> Optimizer:
        """Builds the optimizer. Weight decay applies to matrices only; see `split_weight_decay`."""
        raise NotImplementedError

    @abstractmethod
    def state_bytes(self, shapes: Shapes) -> int:
        """Size of the optimizer state for float32 parameters of `shapes`, excluding gradients."""
        raise NotImplementedError


def split_weight_decay(groups: ParamGroups, weight_decay: float) -> list[dict[str, Any]]:
    """Splits `groups` so that matrices get `weight_decay`, and biases and norms get none."""
    split = [
        {**group, "params": [p for p in group["params"] if (p.dim() > 1) == decays], "weight_decay": decay}
        for group in groups
        for decays, decay in ((True, weight_decay), (False, 0.0))
    ]
    return [group for group in split if group["params"]]


def count_elements(shapes: Shapes) -> int:
    return sum(map(prod, shapes))


def use_averaged_weights(optimizer: Optimizer, average: bool) -> None:
    """Switches a schedule-free optimizer's weights to the average or back; a no-op for other optimizers."""
    if (switch := getattr(optimizer, "eval" if average else "train", None)) is not None:
        switch()

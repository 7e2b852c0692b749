"""Optimizer state as named tensors, indexed by parameter order, which depends only on the job.

`INDEX.KEY` is a parameter's state (`3.exp_avg`); `group.INDEX.KEY` is a counter of a parameter group.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from lmray.errors import CheckpointError

SET_BY_JOB = frozenset({"lr", "initial_lr", "lr_scale", "weight_decay"})


def optimizer_tensors(optimizer: torch.optim.Optimizer) -> dict[str, torch.Tensor]:
    """The state of `optimizer`. The tensors are not copied."""
    content = optimizer.state_dict()
    named = {
        f"{index}.{key}": torch.as_tensor(value)
        for index, entry in content["state"].items()
        for key, value in entry.items()
    }
    for index, group in enumerate(content["param_groups"]):
        named |= {f"group.{index}.{key}": torch.tensor(value) for key, value in _counts(group, optimizer).items()}
    return named


def set_optimizer_tensors(optimizer: torch.optim.Optimizer, named: Mapping[str, torch.Tensor], where: str) -> None:
    """Restores the result of `optimizer_tensors`. Raises CheckpointError at `where` if it is for other parameters."""
    groups: list[dict[str, Any]] = optimizer.state_dict()["param_groups"]
    count = sum(len(group["params"]) for group in groups)
    state: dict[int, dict[str, torch.Tensor]] = {}
    for name, tensor in named.items():
        prefix, _, key = name.rpartition(".")
        owner, _, index = prefix.rpartition(".")
        if int(index) >= (len(groups) if owner else count):
            raise CheckpointError(where, f"holds the state of other parameters, first at {name}")
        if owner:
            groups[int(index)][key] = tensor.item()
        else:
            state.setdefault(int(index), {})[key] = tensor
    optimizer.load_state_dict({"state": state, "param_groups": groups})


def _counts(group: Mapping[str, Any], optimizer: torch.optim.Optimizer) -> dict[str, float]:
    """The group's numeric entries that differ from the optimizer's defaults."""
    numbers = {key: value for key, value in group.items() if isinstance(value, (int, float)) and key not in SET_BY_JOB}
    return {key: value for key, value in numbers.items() if value != optimizer.defaults.get(key)}

"""Saves and loads an optimizer's `state_dict`: tensors in `optimizer.safetensors`, the rest in `optimizer.json`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from lmray.errors import CheckpointError
from lmray.models.tensors import load_tree, save_tree


def save_optimizer(optimizer: torch.optim.Optimizer, folder: Path) -> None:
    """Raises CheckpointError for state that is neither tensors nor JSON."""
    save_optimizer_state(optimizer.state_dict(), folder)


def save_optimizer_state(state_dict: dict[str, Any], folder: Path) -> None:
    save_tree(state_dict, folder / "optimizer")


def load_optimizer(
    optimizer: torch.optim.Optimizer, folder: Path, reshard: Callable[[int, Any], Any] | None = None
) -> None:
    """Loads the state in `folder`. `reshard` maps a parameter's index and a state value to this rank's shard of it.
    Raises CheckpointError if the state belongs to another optimizer."""
    state = load_tree(folder / "optimizer")
    if reshard is not None:
        state["state"] = {
            index: {key: reshard(index, value) for key, value in param_state.items()}
            for index, param_state in state["state"].items()
        }
    expected, saved = (
        [(set(group), len(group["params"])) for group in groups]
        for groups in (optimizer.param_groups, state["param_groups"])
    )
    if expected != saved:
        raise CheckpointError(str(folder), "holds the state of another optimizer, or of other parameters")
    optimizer.load_state_dict(state)

"""Attributes that replace those of a model's modules during a training step, and leave it stock otherwise."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from types import ModuleType
from typing import Any

import torch

_MISSING = object()


@dataclass(frozen=True)
class Patches:
    """Values by owner and name. An owner is one of the model's modules, or the Python module of its architecture."""

    attributes: Mapping[tuple[Any, str], Any]

    def select(self, layer: torch.nn.Module) -> Patches:
        """The patches that a forward pass of `layer` needs."""
        inside = set(layer.modules())
        items = self.attributes.items()
        return Patches({key: value for key, value in items if key[0] in inside or isinstance(key[0], ModuleType)})

    @contextmanager
    def activate(self) -> Iterator[None]:
        before = {(owner, name): vars(owner).get(name, _MISSING) for owner, name in self.attributes}
        _assign(self.attributes)
        try:
            yield
        finally:
            _assign(before)


def _assign(attributes: Mapping[tuple[Any, str], Any]) -> None:
    for (owner, name), value in attributes.items():
        if value is _MISSING:
            del vars(owner)[name]
        else:
            vars(owner)[name] = value

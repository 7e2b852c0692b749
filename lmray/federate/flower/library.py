"""Imports the optional package `flwr`."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from lmray.errors import ConfigError


def import_flower(module: str) -> Any:
    """Imports `flwr.MODULE`. Raises ConfigError if `flwr` is not installed."""
    try:
        return import_module(f"flwr.{module}")
    except ModuleNotFoundError as error:
        if error.name != "flwr":
            raise
        hint = 'in a separate environment: pip install "lmray[federated]"'
        raise ConfigError("the package `flwr`", "is not installed", hint=hint) from None

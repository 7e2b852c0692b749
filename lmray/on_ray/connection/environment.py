"""The environment of a connection to a cluster: the user's token, this package, and Ray's variables."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lmray.errors import ConfigError


def joins_existing_cluster() -> bool:
    """Whether the jobs of this process run on a Ray that it has joined or will join, whose machines may differ from
    this one."""
    is_connected = "ray" in sys.modules and sys.modules["ray"].is_initialized()
    return is_connected or os.environ.get("RAY_ADDRESS", "") not in ("", "local")


def read_user_token() -> str | None:
    """`$RAY_AUTH_TOKEN`, else the file `$RAY_AUTH_TOKEN_PATH` (ConfigError if unreadable), else `~/.ray/auth_token`."""
    if token := os.environ.get("RAY_AUTH_TOKEN"):
        return token
    configured = os.environ.get("RAY_AUTH_TOKEN_PATH")
    path = Path(configured) if configured else Path.home() / ".ray" / "auth_token"
    try:
        return path.read_text(encoding="utf-8").strip() or None
    except OSError as error:
        if not configured:
            return None
        raise ConfigError(f"RAY_AUTH_TOKEN_PATH `{configured}`", f"cannot be read: {error.strerror}") from None


def make_package_environment() -> dict[str, Any]:
    """The runtime environment that uploads this package, from the folder it was imported from."""
    return {"py_modules": [str(Path(__file__).parents[2])], "excludes": ["__pycache__"]}


@contextmanager
def restore_variables(*names: str) -> Iterator[None]:
    previous = {name: os.environ[name] for name in names if name in os.environ}
    try:
        yield
    finally:
        for name in names:
            os.environ.pop(name, None)
        os.environ.update(previous)

"""Home folders for processes that may start Ray."""

from __future__ import annotations

from pathlib import Path

BOOTSTRAP = "ray_bootstrap_config.yaml"


def make_home(folder: Path) -> str:
    """Creates a folder to use as HOME. Without the bootstrap file there, a Ray head queries the clouds' metadata
    addresses, even with usage statistics off."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / BOOTSTRAP).write_text("{}\n", encoding="utf-8")
    return str(folder)

"""Home folders for processes that may start Ray."""

from __future__ import annotations

from pathlib import Path

BOOTSTRAP = "ray_bootstrap_config.yaml"


def make_home(folder: Path) -> str:
    """A value for HOME. A Ray head that does not find this file there queries the clouds' metadata addresses, even
    with usage statistics off."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / BOOTSTRAP).write_text("{}\n", encoding="utf-8")
    return str(folder)

"""A working directory for plug-ins, with the examples of the docs in it, and the package `acme`."""

from __future__ import annotations

import re
import shutil
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from lmray.config import plugins
from lmray.store.metrics import names

PACKAGE = Path(__file__).parent / "package"
PAGE = Path(__file__).parents[2] / "docs" / "extending.md"


def write_page_modules(text: str, folder: Path) -> dict[str, str]:
    """Writes the Python blocks of a page that begin with `# NAME.py`, and returns them by file name."""
    blocks = {name: code for code, name in re.findall(r"(?ms)^```python\n(# (\w+\.py)\n.*?)^```", text)}
    for name, code in blocks.items():
        (folder / name).write_text(code, encoding="utf-8")
    return blocks


def forget_plugins(folder: Path) -> None:
    """Leaves this process as a new one is: without the modules from `folder`, and without loaded plug-ins."""
    for name, module in [*sys.modules.items()]:
        spec = vars(module).get("__spec__") if type(module) is type(sys) else None
        if str(folder) in repr(spec):
            del sys.modules[name]
    for registry in (plugins._PLUGINS, plugins._CLASSES, names._PLUGIN_METRICS):
        registry.clear()
    plugins._warn_once.cache_clear()


@pytest.fixture
def workdir(tmp_path, monkeypatch) -> Iterator[Path]:
    """The working directory, which is not on `sys.path`."""
    folder = tmp_path / "work"
    folder.mkdir()
    write_page_modules(PAGE.read_text(encoding="utf-8"), folder)
    monkeypatch.chdir(folder)
    monkeypatch.setattr(sys, "path", [str(Path(PAGE.parents[1], entry)) for entry in sys.path])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # an edit within the same second would go unnoticed
    yield folder
    forget_plugins(tmp_path)


@pytest.fixture
def site(workdir, tmp_path) -> Path:
    """A folder on `sys.path` with the package as pip would install it, which takes pip seconds."""
    folder, project = tmp_path / "site", tomllib.loads((PACKAGE / "pyproject.toml").read_text(encoding="utf-8"))
    shutil.copytree(PACKAGE / "acme", folder / "acme")
    write_distribution(folder, "acme-plugins", project["project"]["entry-points"])
    sys.path.append(str(folder))
    return folder


def write_distribution(folder: Path, name: str, groups: dict[str, dict[str, str]]) -> None:
    info = folder / f"{name.replace('-', '_')}-1.2.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.2\n", encoding="utf-8")
    lines = (f"[{group}]\n{key} = {value}\n" for group, entries in groups.items() for key, value in entries.items())
    (info / "entry_points.txt").write_text("".join(lines), encoding="utf-8")

"""The tests of the suite that are marked `gpu`."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from place import NotHereError, Place

ROOT = Path(__file__).resolve().parents[3]
PLUGINS = ("pytest", "pytest_timeout", "xdist", "hypothesis")
"""Packages that the suite's settings and `conftest.py` need."""


def check(place: Place) -> tuple[str, dict[str, Any]]:
    files = [str(path) for path in sorted((ROOT / "tests").rglob("test_*.py")) if is_marked(path)]
    if missing := [name for name in PLUGINS if not find_spec(name)]:
        raise NotHereError(f"{', '.join(missing)} not installed")
    if not place.on_gpu:
        raise NotHereError(f"tests in {len(files)} file(s) need a GPU")
    command = [sys.executable, "-m", "pytest", "-m", "gpu", "-p", "no:cacheprovider", *files]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    print(done.stdout)
    last = re.sub(r"^=+ | =+$", "", done.stdout.strip().splitlines()[-1])
    assert done.returncode == 0, last
    return last, {}


def is_marked(path: Path) -> bool:
    return (
        re.search(r"^\s*@?pytest\.mark\.gpu\b|^pytestmark = .*mark\.gpu", path.read_text(encoding="utf-8"), re.M)
        is not None
    )

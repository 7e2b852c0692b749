"""Lists all of lmray's dependencies that this Python lacks, for those who collect wheels by hand."""

from __future__ import annotations

import tomllib
from importlib.metadata import PackageNotFoundError, requires
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[2] / "pyproject.toml"


def missing(project: Path = PROJECT) -> list[str]:
    """Missing direct and transitive dependencies, named as for `pip install`. Also empty if `packaging` is missing."""
    try:
        from packaging.requirements import Requirement  # noqa: PLC0415 (may be missing too)
    except ImportError:
        return []
    waiting = [*tomllib.loads(project.read_text(encoding="utf-8"))["project"]["dependencies"]]
    seen: set[str] = set()
    absent: set[str] = set()
    while waiting:
        one = Requirement(waiting.pop())
        key = f"{one.name}[{','.join(sorted(one.extras))}]".lower()
        if key in seen:
            continue
        seen.add(key)
        try:
            needs = [Requirement(line) for line in requires(one.name) or []]
        except PackageNotFoundError:
            absent.add(one.name)
            continue
        for need in needs:
            if need.marker is None or any(need.marker.evaluate({"extra": extra}) for extra in ("", *one.extras)):
                need.marker = None
                waiting.append(str(need))
    return sorted(absent, key=str.lower)

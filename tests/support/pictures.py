"""Disables plotting in tests, where it takes as long as the rest of a tiny run."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure

from lmray.store.metrics import plots

PNG = b"\x89PNG\r\n\x1a\n"


class BlankFigure:
    """A stub for a figure and its axes: accepts any call, and saves only the PNG signature."""

    def __getattr__(self, name: str) -> Any:
        return self

    def __call__(self, *_: Any, **__: Any) -> Any:
        return self

    def savefig(self, file: Any, **_: Any) -> None:
        file.write(PNG) if hasattr(file, "write") else Path(file).write_bytes(PNG)


def blank_figure(size: tuple[float, float]) -> tuple[Any, Any]:
    """Replaces `plots._make_figure`."""
    return BlankFigure(), BlankFigure()


def disable_plots(set_attribute: Callable[[Any, str, Any], object] = setattr) -> None:
    """Disables plotting in this process. `set_attribute` can be `monkeypatch.setattr`, to undo it later."""
    set_attribute(plots, "_make_figure", blank_figure)
    set_attribute(Figure, "savefig", BlankFigure.savefig)

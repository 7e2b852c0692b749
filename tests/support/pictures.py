"""Disables plotting in tests, where it takes as long as the rest of a tiny run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from matplotlib.figure import Figure

from lmray.store.metrics import plots

PNG = b"\x89PNG\r\n\x1a\n"


class BlankFigure:
    """A stub for a figure and its axes: accepts any call, and saves an empty picture."""

    def __getattr__(self, name: str) -> Any:
        return self

    def __call__(self, *_: Any, **__: Any) -> Any:
        return self

    def __iter__(self) -> Iterator[Any]:
        return iter(())

    def savefig(self, file: Any, *, format: str = "png", **_: Any) -> None:
        file.write(b"<svg></svg>" if format == "svg" else PNG)


def blank_figure(size: tuple[float, float]) -> tuple[Any, Any]:
    """Replaces `plots._make_figure`."""
    return BlankFigure(), BlankFigure()


def disable_plots(set_attribute: Callable[[Any, str, Any], object] = setattr) -> None:
    """Disables plotting in this process. `set_attribute` can be `monkeypatch.setattr`, to undo it later."""
    set_attribute(plots, "_make_figure", blank_figure)
    set_attribute(Figure, "savefig", BlankFigure.savefig)

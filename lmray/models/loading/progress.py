"""Tells how far the libraries are that read, merge and write models, which takes minutes for large ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sized
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

from peft.tuners.tuners_utils import BaseTunerLayer
from transformers.utils import logging

from lmray.metrics.polling import looking
from lmray.metrics.progress_state import Progress

LOOK_S = 0.5
MIB = 2**20


@contextmanager
def reading(progress: Progress) -> Iterator[None]:
    """For a block in which `transformers` loads a model: `progress` is told what its own bars would show."""

    def make_bar(make: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if args and isinstance(args[0], Sized):
            args = (_counted(args[0], progress), *args[1:])
        return make(*args, **kwargs)

    before = logging.set_tqdm_hook(make_bar)
    try:
        yield
    finally:
        logging.set_tqdm_hook(before)


def _counted(weights: Any, progress: Progress) -> Iterator[Any]:
    for done, one in enumerate(weights):
        progress("reading weights", done, len(weights))
        yield one
    progress("reading weights", len(weights), len(weights))


def merging(attached: Any, progress: Progress) -> AbstractContextManager[None]:
    """For a block in which `peft` merges the adapter of `attached` into its layers, one after the other."""
    layers = [module for module in attached.modules() if isinstance(module, BaseTunerLayer)]

    def look() -> None:
        progress("merging layers", sum(one.merged for one in layers), len(layers))

    return looking(look, every_s=LOOK_S, name="lmray-merging")


@contextmanager
def writing(folder: Path, num_bytes: int, progress: Progress) -> Iterator[None]:
    """For a block in which about `num_bytes` are written below `folder`."""
    total = -(-num_bytes // MIB)

    def look() -> None:
        try:
            written = sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())
        except OSError:  # a file was given its name meanwhile
            return
        progress("writing MiB", min(written // MIB, total), total)

    with looking(look, every_s=LOOK_S, name="lmray-writing"):
        yield
    progress("writing MiB", total, total)

"""Progress reporting while libraries load, merge and save models, which takes minutes for large ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sized
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from transformers import logging

from lmray.models.peft_internals import BaseTunerLayer
from lmray.store.metrics.polling import polling
from lmray.store.metrics.progress_state import ProgressCallback

if TYPE_CHECKING:
    import torch

POLL_INTERVAL_S = 0.5
MIB = 2**20


@contextmanager
def track_loading(progress: ProgressCallback) -> Iterator[None]:
    """Forwards the progress bars of `transformers` model loading to `progress` within the block."""

    def make_bar(make: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if args and isinstance(args[0], Sized):
            args = (_count_weights(args[0], progress), *args[1:])
        return make(*args, **kwargs)

    previous_hook = logging.set_tqdm_hook(make_bar)
    try:
        yield
    finally:
        logging.set_tqdm_hook(previous_hook)


def _count_weights(weights: Any, progress: ProgressCallback) -> Iterator[Any]:
    for done, weight in enumerate(weights):
        progress("reading weights", done, len(weights))
        yield weight
    progress("reading weights", len(weights), len(weights))


def track_merging(attached: torch.nn.Module, progress: ProgressCallback) -> AbstractContextManager[None]:
    """Reports the number of layers that `peft` has merged, within the block."""
    layers = [module for module in attached.modules() if isinstance(module, BaseTunerLayer)]

    def poll() -> None:
        progress("merging layers", sum(layer.merged for layer in layers), len(layers))

    return _poll_progress(poll, name="lmray-merging")


@contextmanager
def track_writing(folder: Path, num_bytes: int, progress: ProgressCallback) -> Iterator[None]:
    """Reports the growth of `folder` towards about `num_bytes`, within the block."""
    total = -(-num_bytes // MIB)

    def poll() -> None:
        try:
            written = sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())
        except OSError:  # a file was renamed meanwhile
            return
        progress("writing MiB", min(written // MIB, total), total)

    with _poll_progress(poll, name="lmray-writing"):
        yield
    progress("writing MiB", total, total)


@contextmanager
def _poll_progress(poll: Callable[[], None], *, name: str) -> Iterator[None]:
    """`polling` that raises the thread's error after the block: a progress callback raises to stop the work."""
    errors = list[Exception]()

    def poll_until_error() -> None:
        if errors:
            return
        try:
            poll()
        except Exception as error:
            errors.append(error)

    with polling(poll_until_error, interval_s=POLL_INTERVAL_S, name=name):
        yield
    if errors:
        raise errors[0]

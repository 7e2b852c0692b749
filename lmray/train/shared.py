"""What the trials of a sweep share within one worker process: the loaded base model, and pruning's calibration."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from copy import deepcopy
from typing import Any, TypeVar

T = TypeVar("T")
_SHARED = ContextVar[dict[str, tuple[str, Any]] | None]("shared", default=None)


@contextmanager
def sharing(cache: dict[str, tuple[str, Any]]) -> Iterator[None]:
    """Runs within the block keep their reusable results in `cache`, one of each kind."""
    token = _SHARED.set(cache)
    try:
        yield
    finally:
        _SHARED.reset(token)


def get_or_make(kind: str, key: str | None, make: Callable[[], T]) -> T:
    """The shared result for `key`. A result of another key is freed first; one without a key is not kept."""
    if (cache := _SHARED.get()) is None:
        return make()
    if key is None or cache.get(kind, (None,))[0] != key:
        cache.pop(kind, None)
        if key is None:
            return make()
        cache[kind] = key, make()
    return cache[kind][1]


def get_or_load_model(key: str | None, load: Callable[[], Any]) -> Any:
    """A model with its own modules, and the weights of the shared one, which the caller must not change."""
    model = get_or_make("model", key, load)
    if key is None or _SHARED.get() is None:
        return model
    frozen: list[Any] = [*model.parameters(), *(getattr(module, "quant_state", None) for module in model.modules())]
    return deepcopy(model, {id(item): item for item in frozen if item is not None})


def release_model() -> None:
    """Ends the sharing of the model, so that its weights may be changed or freed."""
    (_SHARED.get() or {}).pop("model", None)

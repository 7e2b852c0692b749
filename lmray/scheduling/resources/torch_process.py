"""Keeps torch out of a long-lived process, such as a gateway. Code that needs torch runs in a short-lived child."""

from __future__ import annotations

import logging
import operator
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from lmray.scheduling.resources.child import Child, open_child
from lmray.store.storage import cache_use


def hide_torch_from_transformers() -> None:
    """Imports `transformers` as if torch were not installed, since its image processors import torch if they can.

    This process can then use tokenizers and processors, but no models. Does nothing if torch or transformers is
    imported already.
    """
    if "torch" in sys.modules or "transformers" in sys.modules:
        return

    logger = logging.getLogger("transformers")
    logger.disabled = True  # it would advise to install PyTorch
    sys.modules["torch"] = None  # type: ignore[assignment]  # Python then finds no such module
    try:
        import transformers

        transformers.is_torch_available()  # transformers caches the answer
    finally:
        del sys.modules["torch"]
        logger.disabled = False


@contextmanager
def open_torch_process() -> Iterator[Callable[..., Any]]:
    """Yields `call(function, *arguments)`, which returns or raises as `function` does in the child. It raises
    RemoteError if the child dies. A process that has torch already makes the calls itself."""
    if "torch" in sys.modules:
        yield operator.call
        return

    with open_child("the process that prepares the model") as child:
        yield partial(_call, child)


def _call(child: Child, function: Callable[..., Any], *arguments: object) -> Any:
    value, cache_entries = child.call(_call_and_list_entries, function, arguments)
    for entry in cache_entries:  # `lmray gc` could remove them once the child has ended
        cache_use.mark_in_use(entry)
    return value


def _call_and_list_entries(function: Callable[..., Any], arguments: Sequence[object]) -> tuple[Any, Sequence[Path]]:
    return function(*arguments), cache_use.list_own_entries()

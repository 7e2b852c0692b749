"""Keeps torch out of a long-lived process, such as a gateway. Code that needs torch runs in a short-lived child."""

from __future__ import annotations

import ctypes
import gc
import logging
import operator
import os
import signal
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import Any

from lmray.errors import LmrayError, RemoteError
from lmray.store.storage import cache_use

_BOOTSTRAP_CODE = (
    "import sys; from multiprocessing.connection import Connection; link = Connection(int(sys.argv[1])); "
    "sys.path[:] = link.recv(); from lmray.scheduling.resources.torch_process import answer_calls; answer_calls(link)"
)
_WHERE = "the process that prepares the model"
_PR_SET_PDEATHSIG = 1  # from Linux's prctl.h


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

    link, child_end = Pipe()
    with child_end:  # closes the parent's copy, or the pipe would stay open after the child's exit
        command = [sys.executable, "-c", _BOOTSTRAP_CODE, str(child_end.fileno())]
        child = subprocess.Popen(command, pass_fds=[child_end.fileno()])
    try:
        link.send(sys.path)
        yield partial(_call, link, child)
    finally:
        link.close()
        child.kill()
        child.wait()


def _call(link: Connection, child: subprocess.Popen[bytes], function: Callable[..., Any], *arguments: object) -> Any:
    try:
        link.send((function, arguments))
        value, error, cache_entries = link.recv()
    except (EOFError, OSError):
        hint = "the log has its output; the kernel kills a process that runs out of memory, with status -9"
        raise RemoteError(_WHERE, f"ended with status {child.wait()}", hint=hint) from None

    for entry in cache_entries:  # `lmray gc` could remove them once the child has ended
        cache_use.mark_in_use(entry)
    if error is not None:
        raise error
    return value


def answer_calls(link: Connection) -> None:
    """Runs in the child: makes each call that arrives through `link`, and sends back the result or the error."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    os.set_inheritable(link.fileno(), False)
    gc.set_threshold(100_000)  # most of its time goes to imports, which leave no garbage

    with suppress(EOFError):
        while True:
            function, arguments = link.recv()
            try:
                link.send((function(*arguments), None, cache_use.list_own_entries()))
            except LmrayError as error:
                link.send((None, error, ()))
            except Exception as error:  # unpickling this error could import torch in the parent
                traceback.print_exc()
                link.send((None, RemoteError(_WHERE, f"raised {type(error).__name__}: {error}"), ()))

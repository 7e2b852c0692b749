"""Logging: lmray's messages go to loggers below `lmray`, and from there to stderr until a program routes them.

A program routes them by adding a handler to `logging.getLogger("lmray")`, or by `logging.basicConfig()`.
"""

from __future__ import annotations

import logging
import sys
from contextlib import suppress
from typing import TextIO

from lmray.common.redaction import redact_urls

ROOT = "lmray"


class _DefaultHandler(logging.Handler):
    """Writes plain lines to the current `sys.stderr`, unless the program has a handler of its own for them."""

    def emit(self, record: logging.LogRecord) -> None:
        if is_routed():
            return
        try:
            prefix = "warning: " if record.levelno == logging.WARNING else ""
            print_line(prefix + self.format(record), sys.stderr)
        except Exception:
            self.handleError(record)


def print_line(text: str, stream: TextIO) -> None:
    """Prints `text` together with its line end. A plain `print` writes the two apart, and the line of another thread,
    such as the progress, can come between them."""
    print(f"{text}\n", end="", file=stream, flush=True)


def is_routed() -> bool:
    """Whether the program has a handler of its own for lmray's messages."""
    logger = logging.getLogger(ROOT)
    inherited = logging.getLogger().handlers if logger.propagate else []
    return len(logger.handlers) > 1 or any(getattr(one, "stream", None) is sys.stderr for one in inherited)


def get_logger(name: str) -> logging.Logger:
    """The logger of the module `name`. Its messages reach every handler without the credentials of URLs."""
    logger = logging.getLogger(name)
    logger.addFilter(_redact_message)
    return logger


def _redact_message(record: logging.LogRecord) -> bool:
    with suppress(TypeError, ValueError, KeyError):  # the handler reports arguments that do not fit their format
        message = record.getMessage()
        redacted = redact_urls(message)
        if redacted != message:
            record.msg = redacted
            record.args = ()
    return True


logging.getLogger(ROOT).addHandler(_DefaultHandler())
if logging.getLogger(ROOT).level == logging.NOTSET:
    logging.getLogger(ROOT).setLevel(logging.INFO)

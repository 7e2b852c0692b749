"""Output of commands: a table or one JSON object on stdout, messages and errors on stderr, always in UTF-8."""

from __future__ import annotations

import atexit
import gc
import io
import json
import os
import sys
import traceback
import warnings
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, redirect_stdout
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from lmray.common.logs import print_line
from lmray.common.redaction import redact_urls
from lmray.errors import ConfigError, LmrayError
from lmray.evaluate.metric_table import format_table as format_table

TrustRemoteCode = Annotated[
    bool,
    typer.Option("--trust-remote-code", help="Let the model's own Python code run. Only if you trust its authors."),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print the result as one JSON object on stdout.")]
Address = Annotated[
    str | None,
    typer.Option(
        help="Address of the cluster's dashboard, like http://HOST:8265. Default: RAY_API_SERVER_ADDRESS, then "
        "RAY_ADDRESS, then the cluster of `lmray connect`, then this machine."
    ),
]
Overrides = Annotated[
    list[str] | None,
    typer.Argument(metavar="a.b=c", help="Overrides a value of the job file, like train.max_steps=20."),
]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]


@dataclass
class Client:
    """The user of a command that `--address` has sent to this cluster, who cannot be asked while it runs."""

    confirmed: str | None = None
    """The question that was answered with yes before this run."""
    question: str | None = None
    """The question at which the command ended."""
    declined: str = ""
    """What the user is told after a no to that question."""
    has_terminal: bool = False
    has_terminal_output: bool = False
    """Whether the client's stdout is a terminal. That of a command in a pipe is not, although it can ask."""


CLIENT = ContextVar[Client | None]("lmray_command_client", default=None)


def configure_process() -> None:
    """Sets up the streams and the exit of a process that runs a command."""
    configure_streams()
    atexit.register(_skip_final_gc)


def _skip_final_gc() -> None:
    """Skips the final garbage collection, which takes a second. Triton needs it: without it, its bindings print thirty
    lines about leaked types."""
    if "triton" in sys.modules:
        gc.unfreeze()  # a job's imports were frozen
    else:
        gc.freeze()


def configure_streams() -> None:
    """Switches the standard streams to UTF-8 regardless of the locale, and hides libraries' FutureWarnings."""
    if not _is_debugging():
        warnings.simplefilter("ignore", FutureWarning)
    for stream in (sys.stdin, sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors="replace")


def print_stderr(text: str) -> None:
    print_line(text, sys.stderr)


def confirm_removal(question: str, *, yes: bool) -> None:
    """Asks for confirmation unless `yes`, and exits if it is declined. Raises ConfigError without a terminal."""
    if yes:
        return
    confirm(question, declined="nothing was removed")


def can_ask() -> bool:
    """Whether a person would see a question and could answer it, here or at the client."""
    client = CLIENT.get()
    if client is not None:
        return client.has_terminal
    has_terminal = all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))
    return has_terminal and not _is_in_background()


def has_terminal_output() -> bool:
    """Whether a person reads stdout, here or at the client, and no script."""
    client = CLIENT.get()
    if client is not None:
        return client.has_terminal_output
    return sys.stdout is not None and sys.stdout.isatty()


def _is_in_background() -> bool:
    """As after `&`, or under `timeout` in a script. The system suspends such a process when it reads the terminal."""
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) != os.getpgrp()
    except (AttributeError, OSError):  # Windows, or a terminal that does not control this process
        return False


def confirm(question: str, *, declined: str) -> None:
    """Asks `question`; after a no, prints `declined` and exits. Raises ConfigError without a terminal."""
    client = CLIENT.get()
    if client is not None:
        if client.confirmed == question:
            return
        client.question = question
        client.declined = declined
        raise typer.Exit(1)
    if not sys.stdin.isatty():
        raise ConfigError("--yes", "is required without a terminal to confirm on", hint="add `--yes` to remove it")
    with redirect_stdout(sys.stderr):  # the prompt's last character would go to stdout, before the result
        is_confirmed = typer.confirm(question, err=True)
    if not is_confirmed:
        print_stderr(declined)
        raise typer.Exit(1)


def emit(value: dict[str, Any], text: str, *, as_json: bool) -> None:
    """Prints a command's result to stdout: `value` as one line of JSON, or `text`."""
    print(json.dumps(value, ensure_ascii=False, default=str) if as_json else text, flush=True)


def emit_error(message: str) -> None:
    """Prints the result of a command with `--json` that has failed."""
    emit({"status": "failed", "run": "", "error": message}, "", as_json=True)


def clean_stdout(enabled: bool) -> AbstractContextManager[object]:
    """If `enabled`, redirects stdout to stderr within the block, so that libraries cannot corrupt the result."""
    return redirect_stdout(sys.stderr) if enabled else nullcontext()


def format_yaml(value: object) -> str:
    """`value`, made of JSON types, as YAML in the style of a job file."""
    from lmray.config.writer import to_yaml

    return to_yaml(value, width=110).rstrip()


@contextmanager
def exit_on_error(argv: Sequence[str] | None) -> Iterator[None]:
    """Prints an error from the block as `error: ...`, without a traceback, and exits with its exit code."""
    try:
        yield
    except LmrayError as error:
        _exit_with_error(str(error), error.exit_code, argv)
    except (KeyboardInterrupt, SystemExit):
        raise
    except BaseException as error:
        error_type = type(error).__name__
        hint = "" if _is_debugging() else "\n  hint: LMRAY_DEBUG=1 shows the traceback; this may be a bug in lmray"
        _exit_with_error(f"unexpected {error_type}: {_get_last_line(error)}{hint}", 1, argv)


def _exit_with_error(message: str, exit_code: int, argv: Sequence[str] | None) -> None:
    if _is_debugging():
        traceback.print_exc()
    print_stderr(f"error: {message}")
    if "--json" in (sys.argv[1:] if argv is None else argv):
        emit_error(message)
    raise SystemExit(exit_code)


def _is_debugging() -> bool:
    return bool(os.environ.get("LMRAY_DEBUG"))


def _get_last_line(error: BaseException) -> str:
    """The last line of an error's message: Ray prepends a traceback."""
    lines = [line for line in redact_urls(str(error)).splitlines() if line.strip()]
    return (lines[-1] if lines else "no message")[:500]

"""The cluster's side of `--address`: `python -m lmray.cli.on_cluster ID ARGUMENT...` runs a command, and writes its
reply into the job's log. `lmray.on_ray.jobs.command` reads it there."""

from __future__ import annotations

import io
import json
import os
import shutil
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import Any

from lmray.cli import run_app
from lmray.cli.output import CLIENT, Client, configure_process, exit_on_error, print_stderr
from lmray.cli.remote import CONFIRMED_VARIABLE, OUTPUTS_VARIABLE, TERMINAL_OUTPUT_VARIABLE, TERMINAL_VARIABLE
from lmray.common.libraries import set_default_variables
from lmray.errors import LmrayError, encode_error
from lmray.launcher.command_line import DESTINATION_VARIABLE, RAISES_VARIABLE

Reply = dict[str, Any]


def answer(arguments: Sequence[str], send: Callable[[Reply], None] = lambda reply: None) -> Reply:
    """Runs the command, and passes its reply to `send`. The reply has its exit code, its stdout, a parcel of the files
    that the client expects, and the error or the question at which it ended, if any."""
    if DESTINATION_VARIABLE in os.environ:
        return _answer_with_parcel(arguments, send)

    reply = _run(arguments)
    send(reply)
    return reply


def _answer_with_parcel(arguments: Sequence[str], send: Callable[[Reply], None]) -> Reply:
    """After `send`, it keeps the command's files until the client stops it; see `lmray.on_ray.jobs.download`."""
    from lmray.api.runner.downloads import DOWNLOAD, Download
    from lmray.on_ray.jobs.download import open_outbox

    with open_outbox() as outbox:
        token = DOWNLOAD.set(Download(outbox.files, os.environ[DESTINATION_VARIABLE]))
        try:
            reply = _run(arguments)
        finally:
            DOWNLOAD.reset(token)

        outputs = _list_outputs()
        for path in outputs:
            shutil.move(path, outbox.files / path.name)
        try:
            if outputs or not reply["exit_code"]:
                # Pages are redacted. A run's other files may hold credentials, and must stay out of the log.
                reply["parcel"] = outbox.seal(may_inline=bool(outputs))
        except LmrayError as error:
            if RAISES_VARIABLE not in os.environ:
                print_stderr(f"error: {error}")
            reply |= {"exit_code": error.exit_code, "stdout": "", "error": encode_error(error)}

        with suppress(KeyboardInterrupt):
            send(reply)
            time.sleep(reply.get("parcel", {}).get("wait_s", 0))
    return reply


def _list_outputs() -> list[Path]:
    names = json.loads(os.environ.get(OUTPUTS_VARIABLE, "[]"))
    return [Path(name) for name in names if Path(name).is_file()]


def _run(arguments: Sequence[str]) -> Reply:
    client = Client(confirmed=os.environ.get(CONFIRMED_VARIABLE), has_terminal=TERMINAL_VARIABLE in os.environ)
    client.has_terminal_output = TERMINAL_OUTPUT_VARIABLE in os.environ
    stdout = io.StringIO()
    exit_code = 0
    encoded_error = None
    token = CLIENT.set(client)
    try:
        with redirect_stdout(stdout), exit_on_error(arguments):
            try:
                run_app(arguments)
            except LmrayError as error:
                if RAISES_VARIABLE not in os.environ:
                    raise
                encoded_error = encode_error(error)
                exit_code = error.exit_code
    except SystemExit as end:
        exit_code = end.code or 0
    finally:
        CLIENT.reset(token)

    return {
        "exit_code": exit_code,
        "stdout": stdout.getvalue(),
        "error": encoded_error,
        "question": client.question,
        "declined": client.declined,
    }


def main(id: str, *arguments: str) -> None:
    set_default_variables()
    configure_process()
    print(id, flush=True)
    if DESTINATION_VARIABLE in os.environ:
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that a stop removes the files

    def send(reply: Reply) -> None:
        sys.stderr.flush()
        print(id, json.dumps(reply), flush=True)

    answer(arguments, send)


if __name__ == "__main__":
    main(*sys.argv[1:])

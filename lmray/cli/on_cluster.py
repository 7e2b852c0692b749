"""The cluster's side of `--address`: `python -m lmray.cli.on_cluster ID ARGUMENT...` runs a command, and writes its
reply into the job's log. `lmray.on_ray.jobs.command` reads it there."""

from __future__ import annotations

import base64
import io
import json
import os
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

from lmray.cli import main as run_command
from lmray.cli.output import CLIENT, Client, configure_streams
from lmray.cli.remote import CONFIRMED_VARIABLE, OUTPUTS_VARIABLE, TERMINAL_VARIABLE


def answer(arguments: Sequence[str]) -> dict[str, Any]:
    """Runs the command. The reply has its exit code, its stdout, the files that the client expects, and the question
    at which it ended, if any."""
    client = Client(confirmed=os.environ.get(CONFIRMED_VARIABLE), has_terminal=TERMINAL_VARIABLE in os.environ)
    stdout = io.StringIO()
    exit_code = 0
    token = CLIENT.set(client)
    try:
        with redirect_stdout(stdout):
            run_command(arguments)
    except SystemExit as end:
        exit_code = end.code or 0
    finally:
        CLIENT.reset(token)

    files = {}
    for name in json.loads(os.environ.get(OUTPUTS_VARIABLE, "[]")):
        if Path(name).is_file():
            files[name] = base64.b64encode(Path(name).read_bytes()).decode()
            Path(name).unlink()
    return {
        "exit_code": exit_code,
        "stdout": stdout.getvalue(),
        "files": files,
        "question": client.question,
        "declined": client.declined,
    }


def main(id: str, *arguments: str) -> None:
    configure_streams()
    print(id, flush=True)
    reply = answer(arguments)
    sys.stderr.flush()
    print(id, json.dumps(reply), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""The fork server; see `tests/support/forks.py`. Its argument is the descriptor of a listening socket.

For each client it forks a monitor, and the monitor forks the process that runs the client's program. All of them end
when stdin is closed, so that none outlives the tests.
"""

from __future__ import annotations

import fcntl
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import sys
import tempfile
import threading
from contextlib import suppress
from dataclasses import dataclass
from types import ModuleType

import huggingface_hub.constants
import numpy as np
import torch

# Ray is not among them: it reads many variables on import, and they differ from worker to worker.
PRELOADED = (
    "lmray.train.program",
    "lmray.components.adapters.lora",
    "peft",
    "transformers.models.llama.modeling_llama",
)
MAX_DESCRIPTORS = 200


@dataclass(frozen=True)
class Request:
    """The state of a client's process."""

    program: str
    argv: list[str]
    path: list[str]
    variables: dict[str, str]
    folder: str
    parent: int
    descriptors: list[int]


def find_home_paths() -> list[tuple[ModuleType, str]]:
    """The constants that modules have derived from the server's HOME on import."""
    modules = [module for module in sys.modules.values() if isinstance(module, ModuleType)]
    home = os.environ["HOME"]
    return [
        (module, name)
        for module in modules
        for name, value in vars(module).items()
        if type(value) is str and value.startswith(home)
    ]


def accept_client(listener: socket.socket) -> socket.socket:
    """Returns once for each client, in a new process."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel then reaps the monitors
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        client, _ = listener.accept()
        if os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            listener.close()
            return client
        client.close()
    os._exit(0)


def fork_monitored(client: socket.socket) -> None:
    """Returns in a new process. This process tells the client how that one exits, and kills it if the client dies."""
    pid = os.fork()
    if pid == 0:
        os.setsid()  # Ray kills the process group of a worker that has exited
        client.sendall(b"%d\n" % os.getpid())
        client.close()
        return

    def kill_if_abandoned() -> None:
        select.select([client, sys.stdin], [], [])
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)

    threading.Thread(target=kill_if_abandoned).start()
    _, status = os.waitpid(pid, 0)
    with suppress(OSError):
        client.sendall(b"%d\n" % os.waitstatus_to_exitcode(status))
    os._exit(0)


def adopt_descriptors(received: list[int], numbers: list[int]) -> None:
    """Gives the client's descriptors the numbers that they have in the client."""
    # A received descriptor may have the number that another one needs, so all move out of the way first.
    moved = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, max(numbers) + 1) for descriptor in received]
    for descriptor in received:
        os.close(descriptor)
    for descriptor, number in zip(moved, numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)

    # The old streams remember whether the server's files could seek.
    sys.stdin = sys.__stdin__ = os.fdopen(0, closefd=False)
    sys.stdout = sys.__stdout__ = os.fdopen(1, "w", buffering=1, closefd=False)
    sys.stderr = sys.__stderr__ = os.fdopen(2, "w", buffering=1, errors="backslashreplace", closefd=False)


def adopt_environment(request: Request, home_paths: list[tuple[ModuleType, str]]) -> None:
    """Takes over the client's variables, folder and parent, also where a library has read the server's."""
    server_home = os.environ["HOME"]
    os.environ.clear()
    os.environ.update(request.variables)
    os.chdir(request.folder)
    os.getppid = lambda: request.parent  # a driver exits if its parent is not the supervisor

    for module, name in home_paths:
        setattr(module, name, getattr(module, name).replace(server_home, os.path.expanduser("~"), 1))
    importlib.reload(huggingface_hub.constants)
    tempfile.tempdir = None

    # Ranks that forget to seed must not agree merely because they have one ancestor.
    np.random.seed()
    torch.default_generator.seed()


def run_program(request: Request) -> None:
    sys.argv[:] = request.argv
    if request.argv[0] == "-c":
        sys.path[:] = ["", *request.path]
        exec(request.program, {"__name__": "__main__"})
    elif request.argv[0] == "-m":
        sys.path[:] = [request.folder, *request.path]
        # The command takes an imported torch for a user's program, and would then run the job without a supervisor.
        importlib.import_module("lmray.cli.run")._can_supervise = lambda: True
        runpy.run_module(request.program, run_name="__main__", alter_sys=True)
    else:
        sys.path[:] = [os.path.dirname(request.program), *request.path]
        runpy.run_path(request.program, run_name="__main__")


def main() -> None:
    gc.disable()
    for name in PRELOADED:
        importlib.import_module(name)
    assert "ray" not in sys.modules
    home_paths = find_home_paths()
    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    print("ready", flush=True)

    client = accept_client(socket.socket(fileno=int(sys.argv[1])))
    _, received, _, _ = socket.recv_fds(client, 1, MAX_DESCRIPTORS)
    with client.makefile("rb") as file:
        request = Request(**json.loads(file.readline()))

    fork_monitored(client)
    adopt_descriptors(received, request.descriptors)
    adopt_environment(request, home_paths)
    run_program(request)


if __name__ == "__main__":
    main()

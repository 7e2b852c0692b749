"""The client of the fork server; see `tests/support/forks.py`. Python imports this file at every start if its folder is
in PYTHONPATH."""

import json
import os
import signal
import socket
import sys
from contextlib import suppress


def find_program() -> str:
    """The module after `-m`, the code after `-c`, or the script."""
    return sys.orig_argv[-len(sys.argv)]


def may_fork() -> bool:
    """Whether this process is the command `lmray`, a child of lmray's supervisor, or a Ray worker."""
    if sys.argv[0] == "-m":
        return find_program() == "lmray"
    if sys.argv[0] == "-c":
        return "from lmray.launcher.supervised import main" in find_program()
    return sys.argv[0].endswith("/workers/default_worker.py")


def list_descriptors() -> list[int]:
    """The file descriptors that this process has inherited."""
    descriptors = []
    for number in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # the descriptor of the listing itself is closed by now
            if os.get_inheritable(number):
                descriptors.append(number)
    return descriptors


def run_in_fork(address: str) -> int:
    """Has the server run this process's program. Returns its exit status, or minus the signal that ended it."""
    descriptors = list_descriptors()
    request = {
        "program": find_program(),
        "argv": sys.argv,
        "path": sys.path,
        "variables": dict(os.environ),
        "folder": os.getcwd(),
        "parent": os.getppid(),
        "descriptors": descriptors,
    }
    with socket.socket(socket.AF_UNIX) as server, server.makefile("rb") as replies:
        server.connect(address)
        socket.send_fds(server, [b"\0"], descriptors)
        server.sendall(json.dumps(request).encode() + b"\n")

        pid = int(replies.readline())
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda number, frame: forward_signal(pid, number))
        return int(replies.readline() or -signal.SIGKILL)


def forward_signal(pid: int, number: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def exit_with(code: int) -> None:
    if code < 0:
        with suppress(OSError):  # SIGKILL has no handler
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


ADDRESS = os.environ.get("TESTS_FORK_SERVER", "")
if os.path.exists(ADDRESS) and may_fork():
    exit_with(run_in_fork(ADDRESS))

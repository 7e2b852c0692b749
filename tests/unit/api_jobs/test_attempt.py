"""The child that an attempt runs its job in, played by a shell script."""

from __future__ import annotations

import subprocess
import sys
from contextlib import suppress

import psutil
import pytest

from lmray.api_jobs.attempt import Attempt
from lmray.errors import RemoteError
from lmray.testing.waiting import wait_until


def write_script(path, text: str) -> str:
    path.write_text(f"#!/bin/sh\n{text}\n", encoding="ascii")
    path.chmod(0o700)
    return str(path)


def test_result_log_stop_and_death_of_the_child(tmp_path, monkeypatch):
    lines = []

    def run(text: str):
        monkeypatch.setattr(sys, "executable", write_script(tmp_path / "python", text))
        return object.__new__(Attempt).run_job({"name": "n"}, on_line=lines.append)

    assert run("""echo waits >&2; echo noise; echo '{"status": "failed"}'""") == {"status": "failed"}
    assert lines == ["waits"]
    with pytest.raises(KeyboardInterrupt):
        run("""echo '{"status": "stopped"}'""")
    with pytest.raises(RemoteError, match="status 9 and no result"):
        run("exit 9")


def test_child_dies_with_the_attempt(tmp_path):
    script = write_script(tmp_path / "python", "echo pid $$ >&2; exec tail -f /dev/null")
    code = (
        "import sys; from lmray.api_jobs.attempt import Attempt; sys.executable = sys.argv[1]; Attempt.run_job(0, {})"
    )
    with subprocess.Popen([sys.executable, "-c", code, script], stderr=subprocess.PIPE, text=True) as attempt:
        child = psutil.Process(int(next(line for line in attempt.stderr if line.startswith("pid "))[4:]))
        attempt.kill()
    with suppress(psutil.NoSuchProcess):
        wait_until(lambda: child.status() == psutil.STATUS_ZOMBIE, "the child's end", timeout_s=30)

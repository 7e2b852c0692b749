"""The supervisor and its child: signals, deaths and failures, in lightweight processes."""

from __future__ import annotations

import gc
import operator
import os
import subprocess
import sys

import pytest

from lmray.config import read_document
from lmray.errors import ConfigError, RemoteError
from lmray.launcher.spawn import call_in_subprocess

pytestmark = pytest.mark.integration

SUPERVISOR = """
import sys
from lmray.launcher.supervisor import Call, supervise

exit_info = supervise(Call(exec, (sys.argv[1], {})))
error = exit_info.make_error() if exit_info.died else exit_info.outcome.error
print(exit_info.code, exit_info.num_signals, "" if error is None else str(error) or repr(error))
"""
CHILD = """
import os, signal, threading
from lmray.launcher.state import Saved, Started
from lmray.launcher.supervised import SupervisedProcess
from lmray.errors import DataError

def until(condition):
    while not condition():
        threading.Event().wait(0.01)

def tell_parent(number):
    os.kill(os.getppid(), number)

child = SupervisedProcess.get()
attempt = child.attempt
{before}
with child.restart_on_error(Started("x", "/nowhere", 2)):
    print(attempt, flush=True)
    child.saves_on_stop = True
    {steps}
"""


def run_supervised(steps: str, before: str = "pass") -> tuple[list[str], str]:
    """The stdout lines and stderr of a supervisor and its children, which run `steps`."""
    command = [sys.executable, "-c", SUPERVISOR, CHILD.format(steps=steps, before=before)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.stdout.splitlines(), done.stderr


def test_dead_child_restarts_up_to_max_failures():
    out, errors = run_supervised("if attempt < 2: os.kill(os.getpid(), signal.SIGSEGV)")
    assert out == ["0", "1", "2", "0 0 "]
    assert errors.count("the run's process ended by SIGSEGV; restarting") == 2
    out, errors = run_supervised("os.kill(os.getpid(), signal.SIGKILL)")
    assert out[:4] == ["0", "1", "2", "-9 0 run x: its process ended by SIGKILL, 3 time(s)"]
    assert "out of memory" in out[4] and "`resources.max_failures` allows more" in out[4]


def test_exit_without_an_outcome_counts_as_death():
    """As when `faulthandler` kills a hung process."""
    out, errors = run_supervised("if not attempt: os._exit(1)")
    assert out == ["0", "1", "0 0 "] and "ended by status 1; restarting" in errors


def test_progress_resets_the_failure_count():
    done = "if attempt in (2, 4): child.send(Saved())"
    out, _ = run_supervised(f"{done}\n    os.kill(os.getpid(), signal.SIGKILL)")
    assert out[:7] == ["0", "1", "2", "3", "4", "5", "6"] and "ended by SIGKILL, 3 time(s)" in out[7]


def test_child_that_dies_before_starting_is_not_restarted():
    out, _ = run_supervised("pass", before="os.kill(os.getpid(), signal.SIGKILL)")
    assert out[0] == "-9 0 the job's process: ended by SIGKILL before the work began"


def test_retryable_error_restarts_and_wrong_input_does_not():
    out, errors = run_supervised("if not attempt: raise OSError('away')")
    assert out == ["0", "1", "0 0 "]
    assert "warning: OSError: away\nTraceback" in errors
    assert "restarting" in errors
    out, errors = run_supervised("raise DataError('rows.jsonl:3', 'bad row')")
    assert out == ["0", "0 0 rows.jsonl:3: bad row"]
    out, errors = run_supervised("raise OSError('away')")
    assert out == ["0", "1", "2", "0 0 away"]


def test_first_signal_requests_a_stop_and_the_second_kills():
    asks = "tell_parent(signal.SIGTERM); until(lambda: child.stop_requested)"
    out, errors = run_supervised(asks)
    assert out == ["0", "0 1 "] and "stopping: saving" in errors
    out, _ = run_supervised(f"{asks}; tell_parent(signal.SIGINT); until(lambda: False)")
    assert out[1].startswith("-9 2 ")


def test_signal_before_start_interrupts_the_child_once():
    """A terminal sends it to both processes, and the parent forwards it too."""
    here = "os.kill(os.getpid(), signal.SIGINT)"
    again = f"try: until(lambda: False)\nfinally: {here}; print('tidied', flush=True)"
    out, errors = run_supervised("pass", before=f"tell_parent(signal.SIGINT)\n{again}")
    assert out[0] == "tidied" and out[1].endswith(" 1 KeyboardInterrupt()") and not errors


def test_late_signal_is_ignored():
    late = "import atexit; atexit.register(os.kill, os.getpid(), signal.SIGTERM)"
    assert run_supervised(late)[0] == ["0", "0 0 "]


def test_child_dies_with_its_parent():
    out, _ = run_supervised("tell_parent(signal.SIGKILL); until(lambda: False)")  # returns once its stdout is closed
    assert out == ["0"]


def test_subprocess_returns_and_raises_like_its_function():
    assert call_in_subprocess(os.getpid) != os.getpid()
    assert call_in_subprocess(os.getenv, "ASKED", ASKED="yes") == "yes"
    assert call_in_subprocess(gc.isenabled)
    with pytest.raises(ConfigError) as caught:
        call_in_subprocess(read_document, "nothing.yaml")
    with pytest.raises(ConfigError) as here:
        read_document("nothing.yaml")
    assert (str(caught.value), caught.value.problems) == (str(here.value), here.value.problems)
    with pytest.raises(ZeroDivisionError):
        call_in_subprocess(operator.truediv, 1, 0)
    with pytest.raises(RemoteError, match="ended by status 75"):
        call_in_subprocess(os._exit, 75)


NAMED = """
import os, signal, sys, threading
from lmray.launcher.signals import collect_signals
from lmray.launcher.spawn import call_in_named_subprocess
sys.path.insert(0, {folder!r})
from named import work

def run(name):
    try:
        print(name, call_in_named_subprocess(name, work, name), flush=True)
    except KeyboardInterrupt:
        os.write(1, f"{{name}} interrupted\\n".encode())  # one write: both threads get here at once

with collect_signals() as signals:
    threads = [threading.Thread(target=run, args=(name,)) for name in ("a", "b")]
    for thread in threads:
        thread.start()
    for thread in threads:
        while thread.is_alive():
            thread.join(0.1)
print(len(signals))
"""
WORK = """
import os, signal, sys, threading
from pathlib import Path

def work(name):
    print("one\\ntwo")
    os.system("echo of a child >&2")
    sys.stdout.flush()
    Path(__file__).with_name(name).touch()
    while not Path(__file__).with_name("a").exists() or not Path(__file__).with_name("b").exists():
        threading.Event().wait(0.01)
    if name == "a":
        os.kill(os.getppid(), signal.SIGTERM)
    threading.Event().wait()
"""


def test_named_processes_prefix_their_output_and_all_stop(tmp_path):
    """From threads, which cannot handle signals."""
    (tmp_path / "named.py").write_text(WORK, encoding="utf-8")
    code = NAMED.format(folder=str(tmp_path))
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert sorted(done.stdout.splitlines()) == ["1", "a interrupted", "b interrupted"], done.stderr
    lines = sorted(done.stderr.splitlines())
    assert lines == [f"{name}: {text}" for name in ("a", "b") for text in ("of a child", "one", "two")]

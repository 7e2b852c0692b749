"""A parent and its child: signals, deaths and failures, in processes that import next to nothing."""

from __future__ import annotations

import gc
import operator
import os
import subprocess
import sys

import pytest

from lmray.config import read_document
from lmray.errors import ConfigError, RemoteError
from lmray.launcher.spawn import in_new_process

FORKED = """
import os, signal, threading
from lmray.launcher.fork import fork_supervised
from lmray.launcher.supervisor import Began
from lmray.errors import DataError

def until(condition):
    while not condition():
        threading.Event().wait(0.01)

def tell_parent(number):
    os.kill(os.getppid(), number)

def on_exit(exit_info):
    print(exit_info.code, exit_info.num_signals, exit_info.error() if exit_info.died else "")
    raise SystemExit

with fork_supervised(on_exit) as child:
    attempt = child.attempt
    {before}
    with child.restart_on_error(Began("x", "/nowhere", 2)):
        print(attempt, flush=True)
        child.saves = True
        {steps}
"""


def family(steps: str, before: str = "pass") -> tuple[list[str], str]:
    """What a parent and its children print whose work is `steps`, once all of them have ended."""
    code = FORKED.format(steps=steps, before=before)
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    return done.stdout.splitlines(), done.stderr


def test_a_child_that_dies_is_followed_by_another_as_often_as_its_job_allows():
    out, errors = family("if attempt < 2: os.kill(os.getpid(), signal.SIGSEGV)")
    assert out == ["0", "1", "2", "0 0 "]
    assert errors.count("the run's process ended by SIGSEGV; another goes on from what is saved") == 2
    out, errors = family("os.kill(os.getpid(), signal.SIGKILL)")
    assert out[:4] == ["0", "1", "2", "-9 0 run x: its process ended by SIGKILL, 3 time(s)"]
    assert "memory runs out" in out[4] and "`resources.max_failures` allows more" in out[4]


def test_a_child_that_ends_without_a_word_has_died():
    """As `faulthandler` ends one that hangs and lets nothing else run."""
    out, errors = family("if not attempt: os._exit(1)")
    assert out == ["0", "1", "0 0 "] and "ended by status 1; another goes on" in errors


def test_deaths_are_counted_anew_once_the_work_gets_on():
    done = "if attempt in (2, 4): child.tell(Began('x', '/nowhere', 2))"
    out, _ = family(f"{done}\n        os.kill(os.getpid(), signal.SIGKILL)")
    assert out[:7] == ["0", "1", "2", "3", "4", "5", "6"] and "ended by SIGKILL, 3 time(s)" in out[7]


def test_a_child_that_dies_before_its_work_began_is_not_followed():
    out, _ = family("pass", before="os.kill(os.getpid(), signal.SIGKILL)")
    assert out[0] == "-9 0 the job's process: ended by SIGKILL before the work began"


def test_a_failure_that_may_pass_is_tried_again_and_wrong_input_is_not():
    out, errors = family("if not attempt: raise OSError('away')")
    assert out == ["0", "1", "0 0 "] and "warning: OSError: away\nanother goes on" in errors
    out, errors = family("raise DataError('rows.jsonl:3', 'bad row')")
    assert out == ["0", "1 0 "] and "bad row" in errors
    out, errors = family("raise OSError('away')")
    assert out == ["0", "1", "2", "1 0 "] and "OSError: away" in errors


def test_the_first_signal_asks_a_child_to_stop_and_the_second_ends_it():
    asks = "tell_parent(signal.SIGTERM); until(lambda: child.asked)"
    out, errors = family(asks)
    assert out == ["0", "0 1 "] and "stopping: the last finished step is saved" in errors
    out, _ = family(f"{asks}; tell_parent(signal.SIGINT); until(lambda: False)")
    assert out[1].startswith("-9 2 ")


def test_before_its_work_began_a_signal_interrupts_a_child_once():
    """A terminal sends it to both, and the parent passes it on."""
    here = "os.kill(os.getpid(), signal.SIGINT)"
    again = f"try: until(lambda: False)\n    finally: {here}; print('tidied', flush=True)"
    out, errors = family("pass", before=f"tell_parent(signal.SIGINT)\n    {again}")
    assert out[0] == "tidied" and out[1].startswith("-2 1 ") and errors.splitlines().count("KeyboardInterrupt") == 1


def test_a_signal_that_comes_late_changes_nothing():
    late = "import atexit; atexit.register(os.kill, os.getpid(), signal.SIGTERM)"
    assert family(late)[0] == ["0", "0 0 "]


def test_a_child_ends_with_its_parent():
    out, _ = family("tell_parent(signal.SIGKILL); until(lambda: False)")  # returns once nobody has its stdout open
    assert out == ["0"]


def test_a_new_process_gives_and_raises_what_its_function_does():
    assert in_new_process(os.getpid) != os.getpid()
    assert in_new_process(os.getenv, "ASKED", ASKED="yes") == "yes"
    assert in_new_process(gc.isenabled)
    with pytest.raises(ConfigError) as caught:
        in_new_process(read_document, "nothing.yaml")
    with pytest.raises(ConfigError) as here:
        read_document("nothing.yaml")
    assert (str(caught.value), caught.value.problems) == (str(here.value), here.value.problems)
    with pytest.raises(ZeroDivisionError):
        in_new_process(operator.truediv, 1, 0)
    with pytest.raises(RemoteError, match="ended by status 75"):
        in_new_process(os._exit, 75)


NAMED = """
import os, signal, sys, threading
from lmray.launcher.supervisor import signals_given
from lmray.launcher.spawn import in_named_process
sys.path.insert(0, {folder!r})
from named import work

def run(name):
    try:
        print(name, in_named_process(name, work, name), flush=True)
    except KeyboardInterrupt:
        print(name, "interrupted", flush=True)

with signals_given() as signals:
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


def test_named_processes_speak_by_name_and_are_all_asked_to_stop(tmp_path):
    """From threads, of which none may handle signals."""
    (tmp_path / "named.py").write_text(WORK, encoding="utf-8")
    code = NAMED.format(folder=str(tmp_path))
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert sorted(done.stdout.splitlines()) == ["1", "a interrupted", "b interrupted"], done.stderr
    said = sorted(done.stderr.splitlines())
    assert said == [f"{name}: {text}" for name in ("a", "b") for text in ("of a child", "one", "two")]

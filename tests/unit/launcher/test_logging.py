"""A child process's messages reach the handlers of the calling program's `lmray` logger, and not stderr."""

from __future__ import annotations

import logging
import subprocess
import sys
from logging.handlers import BufferingHandler

import pytest

from lmray.launcher.run_warnings import collect_warnings
from lmray.launcher.spawn import call_in_driver, call_in_named_subprocess, call_in_subprocess

COMMAND = """
import logging
from logging.handlers import BufferingHandler
from lmray.cli.run import make_driver
from lmray.launcher.supervisor import supervise

logging.getLogger("lmray").addHandler(handler := BufferingHandler(100))
supervise(make_driver(logging.getLogger("lmray.example").warning, ("disk %d%% full", 90), as_json=False))
print([(record.name, record.levelname, record.getMessage()) for record in handler.buffer])
"""
WARN = logging.getLogger("lmray.example").warning
EXPECTED = [("lmray.example", "WARNING", "disk 90% full")]


@pytest.fixture
def read_records():
    handler, logger = BufferingHandler(100), logging.getLogger("lmray")
    logger.addHandler(handler)
    yield lambda: [(record.name, record.levelname, record.getMessage()) for record in handler.buffer]
    logger.removeHandler(handler)


def test_spawned_child_logs_through_the_parent(read_records, capfd):
    call_in_subprocess(WARN, "disk %d%% full", 90)
    assert read_records() == EXPECTED and capfd.readouterr().err == ""


def test_unrouted_message_reaches_stderr_once(capfd):
    call_in_subprocess(WARN, "disk %d%% full", 90)
    assert capfd.readouterr().err == "warning: disk 90% full\n"


def test_named_child_logs_messages_and_output_with_its_name(read_records, capfd):
    call_in_named_subprocess("step", WARN, "slow")
    call_in_named_subprocess("step", print, "50% done")
    assert [record[1:] for record in read_records()] == [("WARNING", "step: slow"), ("INFO", "step: 50% done")]
    assert capfd.readouterr().err == ""


def test_driver_of_a_command_logs_through_the_parent():
    process = subprocess.run([sys.executable, "-c", COMMAND], capture_output=True, text=True, check=False)
    assert (process.stdout.strip(), process.stderr) == (str(EXPECTED), "")


def test_a_driver_does_not_repeat_a_warning_of_the_jobs_preparation(read_records):
    with collect_warnings():
        WARN("disk %d%% full", 90)
        call_in_driver(WARN, "disk %d%% full", 90)
    assert read_records() == EXPECTED

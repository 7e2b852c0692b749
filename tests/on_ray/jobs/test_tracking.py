"""What a submission's supervisor records for a later resume."""

from __future__ import annotations

import subprocess
import sys
from datetime import datetime

import pytest

from lmray.on_ray.jobs.tracking import read_submission_time, select_runtime_env

SUPERVISOR = """
import contextlib, subprocess, sys, threading
from lmray.launcher.signals import enable_stop_signals
from lmray.on_ray.jobs.queue import Submission
from lmray.on_ray.jobs.tracking import track_submission

current = Submission("x", {"lmray.had_turn": "1"})
with contextlib.suppress(KeyboardInterrupt), track_submission(current, restart=False) as tracker:
    enable_stop_signals()
    print(flush=True)
    for _ in range(1200):  # as in a supervisor, no wait is endless: a signal may come just before it
        threading.Event().wait(0.05)
print(tracker.record.state, tracker.record.had_turn)
"""


@pytest.mark.parametrize("state", ["stopped", "lost"])
def test_only_the_signal_of_rays_actor_is_a_users_stop(state):
    """This process starts the session, as that actor does."""
    with subprocess.Popen(
        [sys.executable, "-c", SUPERVISOR], stdout=subprocess.PIPE, start_new_session=True
    ) as process:
        process.stdout.readline()
        if state == "stopped":
            process.terminate()
        else:
            subprocess.run(["sh", "-c", f"kill {process.pid}"], check=True)
        assert process.stdout.read().decode().split() == [state, "True"]


def test_the_time_of_submission_is_that_of_rays_first_line(tmp_path):
    (log := tmp_path / "log").write_text("2026-01-02 03:04:05,678\tINFO job_manager.py:1 -- Runtime env is setting up.")
    assert read_submission_time(log) == datetime(2026, 1, 2, 3, 4, 5, 678000).timestamp()
    log.write_text("Running entrypoint")
    assert read_submission_time(log) == read_submission_time(None) == 0


def test_a_runtime_environment_is_kept_without_secrets():
    variables = {"DEBUG": "1", "HF_TOKEN": "hunter2", "INDEX": "https://me:hunter2@host", "TOKEN_PATH": "/etc/token"}
    given = {
        "working_dir": "gcs://a.zip",
        "pip": ["own"],
        "uv": ["https://me:hunter2@host/a.whl"],
        "env_vars": variables,
    }
    kept = {"DEBUG": "1", "HF_TOKEN": None, "INDEX": None, "TOKEN_PATH": "/etc/token"}
    assert select_runtime_env(given) == {"pip": ["own"], "uv": None, "env_vars": kept}


def test_only_what_is_known_to_be_harmless_is_kept():
    names = ("PGPASSWORD", "DB_PASS", "AZURE_STORAGE_CONNECTION_STRING", "OTEL_EXPORTER_OTLP_HEADERS", "ACME_LOGIN")
    settings = {"NCCL_DEBUG": "INFO", "PYTHONPATH": "/opt/own"}
    given = {
        "pip": {"packages": ["https://hunter2@host/own.whl"]},
        "uv": ["https://${TOKEN}@host/own.whl", "git+ssh://git@host/own"],
        "conda": {"variables": {"DB_PASS": "hunter2"}},
        "env_vars": dict.fromkeys(names, "hunter2") | settings,
    }
    kept = {"pip": None, "uv": given["uv"], "conda": None, "env_vars": dict.fromkeys(names) | settings}
    assert select_runtime_env(given) == kept


def test_other_fields_are_kept_or_marked_as_lost():
    given = {"image_uri": "own", "py_executable": "uv run", "py_modules": ["gcs://a.zip", "s3://b/c.zip"], "config": {}}
    kept = {"image_uri": "own", "py_executable": None, "py_modules": ["s3://b/c.zip"], "env_vars": {}}
    assert select_runtime_env(given) == kept
    assert select_runtime_env({"py_executable": "/opt/python"})["py_executable"] == "/opt/python"

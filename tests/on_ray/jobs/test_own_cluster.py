"""A submitted job stays on its own cluster, although Ray has given it the address of another."""

from __future__ import annotations

import os
import shlex

import pytest

from lmray.on_ray.connection import own_cluster
from lmray.on_ray.connection.environment import make_package_environment
from lmray.on_ray.connection.own_cluster import DASHBOARD_VARIABLE, JOB_VARIABLE, pin_own_cluster
from lmray.on_ray.jobs.client import connect, start_job
from lmray.on_ray.jobs.submission import Run

OWN = "10.0.0.1:6379"
OTHER = "10.0.0.2:6379"
DASHBOARD = "http://other:8265"


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Makes this process the child of an entrypoint that got `address`, on a machine with a second raylet."""

    def add(pid, parent, words, variables):
        folder = tmp_path / str(pid)
        folder.mkdir()
        (folder / "stat").write_text(f"{pid} (a) b) S {parent} 1")
        (folder / "cmdline").write_text("\0".join(words))
        (folder / "environ").write_text("\0".join(f"{name}={value}" for name, value in variables.items()))

    def start(address, *, has_raylet=True):
        variables = {JOB_VARIABLE: "{}", "RAY_ADDRESS": address, DASHBOARD_VARIABLE: DASHBOARD}
        pid = os.getpid()
        add(pid + 4, 0, ["/ray/raylet", f"--gcs-address={OTHER}"], {})
        add(pid + 3, 0, ["/ray/raylet", f"--gcs-address={OWN}"], {DASHBOARD_VARIABLE: DASHBOARD})
        add(pid + 2, pid + 3 if has_raylet else 0, ["ray::JobSupervisor"], {})
        add(pid + 1, pid + 2, ["sh"], variables)
        add(pid, pid + 1, ["python"], {JOB_VARIABLE: "{}"})
        for name, value in variables.items():
            monkeypatch.setenv(name, value)

    monkeypatch.setattr(own_cluster, "PROC", tmp_path)
    return start


@pytest.mark.parametrize(
    ("given", "expected"), [(OTHER, OWN), ("10.0.0.1:7000", OWN), ("local", "local"), ("far:6379", "far:6379")]
)
def test_only_a_guess_of_ray_is_replaced(start, given, expected):
    start(given)
    pin_own_cluster()
    assert os.environ["RAY_ADDRESS"] == expected
    assert DASHBOARD_VARIABLE not in os.environ


def test_what_the_jobs_program_has_set_stays(start, monkeypatch):
    start(OWN)
    monkeypatch.setenv("RAY_ADDRESS", OTHER)
    monkeypatch.setenv(DASHBOARD_VARIABLE, "http://chosen:8265")
    pin_own_cluster()
    assert os.environ["RAY_ADDRESS"] == OTHER
    assert os.environ[DASHBOARD_VARIABLE] == "http://chosen:8265"


def test_nothing_changes_in_a_container(start):
    start(OTHER, has_raylet=False)
    pin_own_cluster()
    assert os.environ["RAY_ADDRESS"] == OTHER


@pytest.mark.slow
@pytest.mark.usefixtures("no_token_of_other_tests")
def test_a_real_job_finds_its_raylet(head, token):
    client = connect(head.url)
    program = "import os, lmray.on_ray; print('uses', os.environ['RAY_ADDRESS'])"
    entrypoint = f'exec env RAY_ADDRESS="${{RAY_ADDRESS%:*}}:1" python -c {shlex.quote(program)}'
    start_job(client, entrypoint=entrypoint, submission_id="own", runtime_env=make_package_environment())

    run = Run("own", client)
    assert run.wait() == "succeeded"
    assert run.logs().rpartition(":")[2].strip() == head.address.rpartition(":")[2]

"""The processes that lmray starts wait passively in OpenMP and send no telemetry, unless the user has chosen so."""

from __future__ import annotations

import os

import pytest

from lmray.launcher.spawn import call_in_subprocess
from tests.architecture.source import python

POLICY = "OMP_WAIT_POLICY"
STARTS = {
    "command": "from lmray.cli import main\nwith contextlib.suppress(SystemExit): main(['--version'])",
    "Ray worker": "import lmray.on_ray",
}


@pytest.fixture(params=[None, "ACTIVE"])
def expected(request, monkeypatch) -> str:
    monkeypatch.delenv(POLICY, raising=False)
    if request.param:
        monkeypatch.setenv(POLICY, request.param)
    return request.param or "PASSIVE"


@pytest.mark.parametrize("start", STARTS)
def test_the_policy_is_set_before_torch_is_imported(start, expected):
    done = python(f"import contextlib, os, sys\n{STARTS[start]}\nprint(os.environ['{POLICY}'], 'torch' in sys.modules)")
    assert done.stdout.split()[-2:] == [expected, "False"], done.stderr


def test_a_child_of_a_users_program_has_it_too(expected):
    assert call_in_subprocess(os.getenv, POLICY) == expected


ASK_MLFLOW = """
import os
os.environ.clear()  # MLflow keeps quiet by itself under pytest and in CI
os.environ["HOME"] = {home!r}
import lmray.on_ray
from mlflow.telemetry import get_telemetry_client
print(get_telemetry_client())
"""


@pytest.mark.slow  # MLflow takes seconds to import
def test_mlflow_has_no_telemetry_client(tmp_path):
    """A client contacts its host with the first event, and an import is none."""
    done = python(ASK_MLFLOW.format(home=str(tmp_path)))
    assert done.stdout.split() == ["None"], done.stderr

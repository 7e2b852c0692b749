"""The module names that queued jobs hold, and by which the jobs' processes are found."""

from __future__ import annotations

import json
import subprocess
import sys
from unittest.mock import Mock

import pytest

from lmray.api_jobs.draft import draft_job
from lmray.api_jobs.validate import validate
from lmray.on_ray.jobs.local_stop import PROGRAMS
from lmray.on_ray.preflight import find_cluster_machines
from lmray.teams import batch_record
from lmray.teams.fine_tuning import jobs, record


def test_jobs_are_submitted_under_the_released_names():
    """Installed copies of `lmray.service` stop the processes with these names, and no others."""
    assert record.PROGRAM == f"{PROGRAMS}fine_tune" == "lmray.api_jobs.fine_tune"
    assert batch_record.PROGRAM == f"{PROGRAMS}batch" == "lmray.api_jobs.batch"
    assert jobs.CHECK_PROGRAM == "lmray.api_jobs.validate"


@pytest.mark.parametrize(("cluster", "expected"), [(False, None), (True, find_cluster_machines)])
def test_the_released_functions_take_cluster_as_a_bool(cluster, expected, monkeypatch):
    monkeypatch.setattr("lmray.teams.programs.validate.validate", lambda *arguments: arguments)
    monkeypatch.setattr("lmray.teams.programs.draft.draft_job", lambda *arguments, **keywords: keywords)
    job = Mock()

    assert validate(job, "store", "studio", cluster, timeout_s=5.0) == (job, "store", "studio", expected, 5.0)
    assert draft_job(job, {}, storage="store", cluster=cluster) == {"storage": "store", "cluster": expected}


@pytest.mark.integration
@pytest.mark.parametrize(("module", "id"), [("fine_tune", "ftjob-1"), ("batch", "batch_1")])
def test_a_queued_command_looks_for_its_record(module, id, tmp_path):
    arguments = [str(tmp_path), "studio", "support", id, "1"]
    command = [sys.executable, "-W", "error::DeprecationWarning:__main__", "-m", f"lmray.api_jobs.{module}", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    outcome = json.loads(done.stdout)
    assert done.returncode == 1 and outcome["status"] == "failed"
    assert id in outcome["error"]


@pytest.mark.integration
def test_a_supervisor_loads_neither_torch_nor_ray():
    code = "import sys, lmray.api_jobs.fine_tune; print(*sorted({'torch', 'ray'} & set(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == []

"""The module names that queued jobs hold, and by which the jobs' processes are found."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from lmray.cli.team_jobs import batch, fine_tune
from lmray.on_ray.jobs.local_stop import PROGRAMS
from lmray.teams import batch_record
from lmray.teams.fine_tuning import record


def test_jobs_are_submitted_under_the_names_that_a_local_ray_stops():
    assert record.PROGRAM == f"{PROGRAMS}fine_tune" == fine_tune.__name__
    assert batch_record.PROGRAM == f"{PROGRAMS}batch" == batch.__name__


@pytest.mark.integration
@pytest.mark.parametrize(("module", "id"), [("fine_tune", "ftjob-1"), ("batch", "batch_1")])
def test_a_queued_command_looks_for_its_record(module, id, tmp_path):
    arguments = [str(tmp_path), "studio", "support", id, "1"]
    command = [sys.executable, "-m", f"lmray.cli.team_jobs.{module}", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    outcome = json.loads(done.stdout)
    assert done.returncode == 1 and outcome["status"] == "failed"
    assert id in outcome["error"]


@pytest.mark.integration
def test_a_supervisor_loads_neither_torch_nor_ray():
    code = "import sys, lmray.cli.team_jobs.fine_tune; print(*sorted({'torch', 'ray'} & set(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == []

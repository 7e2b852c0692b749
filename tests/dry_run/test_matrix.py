"""Pairwise, what a plan accepts for a T4, an A10G and an H100, from loading to the evaluation of the saved result.

`matrix.py` has the cases, and `checks.py` what each must show.
"""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.dry_run.checks import list_faults
from tests.dry_run.matrix import CASES, Case, iterate_refused_cases
from tests.dry_run.test_dry_run import ROOT, make_environment

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def run_case(tmp_path_factory):
    """Gives the report of a case. One process serves all, so that PyTorch is imported once."""
    log = tmp_path_factory.mktemp("matrix") / "stderr.txt"
    command = [sys.executable, "-m", "tests.dry_run.run_matrix"]
    with log.open("w") as stderr:
        process = subprocess.Popen(
            command,
            cwd=ROOT,
            env=make_environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
        )

    def run(case: Case) -> dict:
        print(case.name, file=process.stdin, flush=True)
        for line in process.stdout:
            report = json.loads(line)
            if report["case"] == case.name:  # and not that of a test that has timed out
                return report
        pytest.fail(log.read_text()[-4000:])

    with process:
        yield run


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_an_accepted_job_runs_to_its_end_as_planned(run_case, case):
    faults = list_faults(case, run_case(case))
    assert not faults, "\n".join(faults)


def test_the_jobs_that_the_matrix_leaves_out_are_refused(run_case):
    """Once lmray accepts one, the matrix must cover it."""
    accepted = [f"{case.name}: {why}" for why, case in iterate_refused_cases() if "refused" not in run_case(case)]
    assert accepted == []

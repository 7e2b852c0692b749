"""The one real run on Ray that `make test` has. `test_workflow.py` goes on from there to an endpoint."""

from __future__ import annotations

import pytest

from lmray.job import load
from lmray.testing.jobs import curve, run_here
from tests.e2e.conftest import one_json


@pytest.mark.quick
@pytest.mark.usefixtures("forks")
def test_command_trains_on_ray_and_registers_the_adapter(shell, train_file, tmp_path):
    shell.env["RAY_ADDRESS"] = "local"  # one worker uses Ray only if an address is set
    done = shell.lmray("run", "train.yaml", "--json")
    assert done.returncode == 0, done.stderr
    result = one_json(done.stdout)
    assert result["status"] == "succeeded"
    assert result["artifact"].startswith("colours@")
    assert (tmp_path / "store" / "runs" / "tiny" / "ray-train").is_dir(), "the job did not run on Ray Train"

    reference = load(train_file, f"storage={tmp_path / 'reference'}")
    run_here(reference, tmp_path / "scratch")
    assert len(curve(reference)) == 6
    assert curve(load(train_file)) == pytest.approx(curve(reference), abs=1e-6)

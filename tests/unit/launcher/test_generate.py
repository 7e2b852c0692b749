"""Local batch inference: a killed process loses no finished shard."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest
import yaml

from lmray.config import dump
from lmray.generate.plan import make_plan, output_folder, prepare_generation
from lmray.generate.program import generate, generate_in_process
from lmray.testing.jobs import tiny_generate_job
from tests.unit.launcher.drivers import inject_into_driver

IN_DRIVER = """
import os, signal, sys

def disturbed():
    from lmray.launcher.supervised import SupervisedProcess
    from lmray.generate.worker import GenerateWorker
    real = GenerateWorker.generate_shard

    def generate_shard(worker, index):
        if index == 2 and SupervisedProcess.current.attempt == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        assert index != 0 or SupervisedProcess.current.attempt == 0
        return real(worker, index)

    GenerateWorker.generate_shard = generate_shard

disturbed()
"""
COMMAND = (
    inject_into_driver(IN_DRIVER)
    + """
import sys
from lmray.cli import main
try:
    main()
finally:
    assert "ray" not in sys.modules
"""
)


@pytest.mark.slow  # test_train covers a kill, tests/unit/generate the shards
def test_killed_command_generates_each_shard_once(tiny_model, tiny_data, tmp_path):
    reference, killed = (tiny_generate_job(tiny_model, tiny_data, tmp_path / name) for name in ("whole", "alone"))
    generate(reference, make_plan(reference, prepare_generation(reference)), generate_in_process)
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(dump(killed)), encoding="utf-8")
    command = [sys.executable, "-c", COMMAND, "run", str(tmp_path / "job.yaml"), "--json"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["status"] == "succeeded" and "rows 24/24" in done.stderr
    assert "ended by SIGKILL; restarting" in done.stderr
    parts = [
        {path.name: path.read_bytes() for path in sorted(output_folder(job).glob("part-*"))}
        for job in (reference, killed)
    ]
    assert parts[0] == parts[1] and len(parts[0]) == 6

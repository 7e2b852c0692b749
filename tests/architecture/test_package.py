"""What `pip install` brings: the package, the job files that its pages name, and the benchmark of an endpoint."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.architecture.source import ROOT, files, name_of
from tests.client import unpack_wheel


@pytest.fixture(scope="module")
def wheel(tmp_path_factory) -> Path:
    """The wheel that pip makes of this tree, unpacked."""
    pytest.importorskip("hatchling", reason="needs hatchling, the build backend, which the extra `dev` brings")
    folder = tmp_path_factory.mktemp("wheel")
    unpack_wheel(ROOT, folder / "unpacked")
    return folder / "unpacked"


def test_a_wheel_holds_the_package_and_the_job_files(wheel):
    found = {path.relative_to(wheel).as_posix() for path in wheel.rglob("*") if path.is_file()}
    names = [name_of(path) for path in files()]
    expected = {name for name in names if name.startswith("lmray/")}
    expected |= {f"lmray/{name}" for name in names if name.startswith("configs/")}
    benchmark = ("benchmarks/endpoint.py", "benchmarks/machine.py", "benchmarks/gateway/")
    expected |= {f"lmray/{name}" for name in names if name.startswith(benchmark)}
    assert {name for name in found if ".dist-info/" not in name} == expected


def test_a_source_archive_holds_the_files_of_the_wheel():
    """`python -m build` and `uv build` make the wheel from that archive."""
    sdist = pytest.importorskip("hatchling.builders.sdist", reason="needs hatchling, which the extra `dev` brings")
    found = {file.distribution_path for file in sdist.SdistBuilder(str(ROOT)).recurse_included_files()}
    expected = {name for name in map(name_of, files()) if name.startswith(("lmray/", "configs/", "benchmarks/"))}
    assert expected - found == set()


def test_an_installed_lmray_finds_its_job_files_from_any_folder(wheel, tmp_path):
    """As `lmray show` does, from an empty folder; of this environment all but lmray itself."""
    environment = {**os.environ, "PYTHONPATH": str(wheel)}
    command = [sys.executable, "-m", "lmray", "show", "configs/train/atp.yaml"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert str(wheel / "lmray" / "configs" / "train" / "atp.yaml") in done.stderr
    assert "artifact: function-calls-smaller" in done.stdout


def test_an_installed_lmray_runs_the_benchmark_that_sizes_an_endpoint(wheel, tmp_path):
    environment = {**os.environ, "PYTHONPATH": str(wheel)}
    command = [sys.executable, "-m", "lmray", "bench", "endpoint", "--parts", "store"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "sync_ms" in done.stdout

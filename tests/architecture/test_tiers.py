"""`make test` leaves out what costs too much, and CI runs all that it leaves out."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections import Counter

import pytest

from tests.architecture.source import ROOT, assert_none
from tests.costs import MAX_QUICK_S, Measurements, find_costly, get_file, read_costs

CASES = f"""
import subprocess, sys, pytest

def spend():
    program = "import time\\nwhile time.process_time() < {1.2 * MAX_QUICK_S}: pass"
    subprocess.run([sys.executable, "-c", program], check=True)

@pytest.fixture(scope="module")
def shared():
    spend()

def test_cheap(): pass

def test_costly():
    spend()

def test_alone_with_a_costly_fixture(shared): pass

@pytest.mark.quick
def test_marked():
    spend()
"""


def test_costs_are_of_files_that_exist():
    files = {get_file(key) for key in read_costs()}
    assert_none((file for file in files if not (ROOT / file).is_file()), "hint: rename them in tests/costs.json")


@pytest.mark.parametrize(("num_cheap", "costly"), [(10, ["a.py::costly"]), (2, ["a.py"])])
def test_a_fixture_stays_only_if_enough_quick_tests_share_it(num_cheap, costly):
    tests = {"a.py::costly": 9.0} | {f"a.py::cheap_{at}": 0.0 for at in range(num_cheap)}
    fixtures = Counter(model=2.5 * MAX_QUICK_S)  # three tests could bear it, but the costly test leaves
    measured = Measurements({"a.py": 0.1}, tests, fixtures, {node_id: ["model"] for node_id in tests})
    assert list(find_costly(measured)) == costly


@pytest.mark.integration
def test_recorded_tests_change_their_tier_and_every_test_keeps_one(tmp_path):
    unit = tmp_path / "tests" / "unit"
    unit.mkdir(parents=True)
    for name in ("pyproject.toml", "tests/conftest.py", "tests/groups.py", "tests/costs.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "tests" / "fixtures.py").touch()
    (tmp_path / "tests" / "costs.json").write_text('{"tests/unit/test_a.py::test_cheap": 9, "tests/other.py": 9}')
    (unit / "test_a.py").write_text(CASES)
    (unit / "test_b.py").write_text("import pytest\n@pytest.mark.integration\ndef test_by_hand(): pass\n")

    def run(*arguments):
        command = [sys.executable, "-m", "pytest", "-p", "timeout", "--quiet", *arguments]
        variables = os.environ | {"PYTHONPATH": "", "PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return {line.partition("::test_")[2] for line in done.stdout.splitlines() if line.startswith("tests/")}

    quick = ("--quick", "-m", "not integration")
    run(*quick, "--store-costs")
    assert "tests/other.py" in read_costs(tmp_path / "tests" / "costs.json")
    for name in ("a", "b"):
        with (unit / f"test_{name}.py").open("a") as file:
            file.write(f"def test_new_{name}(): pass\n")

    moved = {"costly", "alone_with_a_costly_fixture", "new_b"}
    assert run(*quick, "--collect-only") == {"cheap", "marked", "new_a"}
    assert run("-m", "integration", "--collect-only") == {"by_hand", *moved}
    assert run(*quick, "--ignore-costs", "--collect-only") == {"cheap", "marked", "new_a", *moved}


@pytest.mark.parametrize("failing", ["nothing", "lint", "test"])
def test_ci_runs_lint_and_both_tiers_and_fails_with_any(failing, tmp_path):
    make = f'echo "made $*"; for target; do [ "$target" != {failing} ] || exit 2; done'
    for name, script in {"make": make, "chromium": "", "llama-server": ""}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    variables = os.environ | {"PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}", "CI": "true"}

    done = subprocess.run([ROOT / ".ci" / "run"], env=variables, capture_output=True, text=True, check=False)

    assert {"lint", "test", "test-integration"} <= set(done.stdout.split())
    assert (done.returncode == 0) == (failing == "nothing")
    assert ("test-shard" in done.stdout) == (failing == "nothing")

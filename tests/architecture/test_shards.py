"""Every slow test is run by somebody: by a shard of CI, or by the nightly workflow."""

from __future__ import annotations

import math
import os
import re
import subprocess
import sys
import time

import pytest
import yaml

from tests import shards
from tests.architecture.source import ROOT, assert_none
from tests.deadline import allow_seconds
from tests.durations import estimate_durations, read_durations
from tests.groups import GROUPS

TESTS = """
import os, pathlib, pytest

def is_first_time(name):
    mark = pathlib.Path(name)
    existed = mark.exists()
    mark.touch()
    return not existed

def test_flaky():
    assert not is_first_time("flaky")

def test_crashes_once():
    if is_first_time("crash"):
        os._exit(1)

def test_fails_in_teardown(request):
    request.addfinalizer(lambda: 1 / 0)

def test_skips():
    pytest.skip()

def test_too_long():
    pathlib.Path("started").touch()

@pytest.mark.timeout(100_000)
def test_passes_within_the_deadline(request):
    assert request.node.get_closest_marker("timeout").args[0] < 10_000
"""
HANGS = """
import threading, pytest
from tests import deadline

deadline.SET_UP_S = deadline.TEARDOWN_S = 0

@pytest.mark.timeout(0.1)
def test_hangs_again_in_teardown(request):
    request.addfinalizer(threading.Event().wait)
    threading.Event().wait()

@pytest.mark.timeout(1)
def test_gets_the_time_of_a_slow_machine(request):
    assert request.node.get_closest_marker("timeout").args[0] > 100
"""


def test_test_full_runs_every_group_once():
    planned = subprocess.run(["make", "--dry-run", "test-full"], cwd=ROOT, capture_output=True, text=True, check=True)
    # Flower's environment lacks what the tests' conftest.py imports, so its target names the folder.
    found = re.findall(r"--slow-group=([\w-]+)", planned.stdout) + re.findall(r"(flower)\S* -m pytest", planned.stdout)
    assert sorted(found) == sorted(GROUPS)
    assert_none(path for paths in GROUPS.values() for path in paths if not (ROOT / "tests" / path).exists())


def test_the_workflow_runs_on_pull_requests_and_every_group_at_night():
    workflow = yaml.safe_load((ROOT / ".github" / "workflows" / "ci.yml").read_text(encoding="utf-8"))
    assert "pull_request" in workflow[True], "YAML reads the key `on` as true"
    nightly = workflow["jobs"]["slow"]["strategy"]["matrix"]["group"]
    assert sorted(nightly) == sorted([*GROUPS, "oldest", "newest"])


def test_durations_are_of_files_that_exist():
    paths = {node_id.partition("::")[0] for node_id in read_durations()}
    assert_none((path for path in paths if not (ROOT / path).is_file()), "hint: rename them in tests/durations.json")


def test_shards_take_turns_every_twenty_commits():
    assert [shards.choose_shard(commits, 3) for commits in (0, 19, 20, 40, 59, 60)] == [0, 0, 1, 2, 2, 0]


def test_every_test_is_in_one_shard_of_about_ten_minutes():
    durations = {f"a.py::{at}": seconds for at, seconds in enumerate([2000, 300, 350, 200, 200, 190, 100])}
    split = shards.split_into_shards(durations)
    assert [node_id for shard in split for node_id in shard] == list(durations)
    assert [sum(shard.values()) for shard in split] == [2000, 650, 590, 100]


def test_a_test_that_was_never_measured_gets_the_default():
    measured, seconds = next(iter(read_durations().items()))
    assert estimate_durations([measured, "new.py::test"], 7) == {measured: seconds, "new.py::test": 7}


def test_the_cheapest_files_of_a_change_fill_fifteen_minutes():
    durations = {
        "endpoint.py::starts_it": 2000,
        "endpoint.py::looks_cheap": 1,
        "long.py::first": 500,
        "long.py::second": 350,
        "unrelated.py::test": 1,
        "short.py::test": 100,
    }
    chosen = shards.choose_cheapest(durations, ["endpoint.py", "long.py", "short.py"], shards.CHANGED_S)
    assert list(chosen) == ["short.py::test", "long.py::first"]


def test_a_path_that_belongs_to_every_test_does_not_crowd_out_the_others():
    own = {"tests/distributed/test_fsdp2.py::test": 700}
    cheapest = {"tests/unit/common/test_logs.py::test": 150}
    durations = own | cheapest | {"tests/unit/common/test_units.py::test": 160}
    assert shards.choose_for_paths(durations, ["lmray/components/sharding/fsdp2.py"]) == own
    assert (
        shards.choose_for_paths(durations, ["lmray/components/sharding/fsdp2.py", "pyproject.toml"]) == own | cheapest
    )


def make_launch(folder, *options, source=TESTS):
    """Runs `source` in `folder`, with no plug-in that they do not need."""
    (folder / "test_cases.py").write_text(source)
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    def launch(group, arguments):
        command = [sys.executable, "-m", "pytest", "-p", "timeout", "-p", "xdist", "-o", "timeout=60", *options]
        subprocess.run([*command, *arguments], cwd=folder, env=environment, capture_output=True, check=False)

    return launch


@pytest.mark.integration
def test_a_later_case_with_the_same_id_hides_no_failure(tmp_path):
    launch = make_launch(tmp_path, "--keep-duplicates", "test_cases.py", "test_cases.py")
    outcomes = shards.run_group("unit", {"test_cases.py::test_flaky": 1.0}, math.inf, launch)
    assert list(outcomes.values()) == ["failed"]


@pytest.mark.integration
def test_a_shard_repeats_failures_alone_and_leaves_what_might_not_end(tmp_path, capsys):
    launch = make_launch(tmp_path)
    durations = {f"test_cases.py::test_{name}": 1.0 for name in re.findall(r"def test_(\w+)", TESTS)}
    durations["test_cases.py::test_too_long"] = 5000.0

    outcomes = shards.run_shard(durations, time.time() + 10_000, launch)

    assert {node_id.partition("::test_")[2]: outcome for node_id, outcome in outcomes.items()} == {
        "flaky": "flaky",
        "crashes_once": "flaky",
        "fails_in_teardown": "failed",
        "skips": "skipped",
        "too_long": "left",
        "passes_within_the_deadline": "passed",
    }
    assert not (tmp_path / "started").exists()
    assert not shards.report(outcomes)
    printed = capsys.readouterr().out
    assert "FLAKY test_cases.py::test_flaky" in printed and "1 left" in printed


@pytest.mark.integration
def test_a_shard_goes_on_after_a_test_that_hangs_beyond_its_timeout(tmp_path):
    names = [f"test_cases.py::{name}" for name in re.findall(r"def (test_\w+)", HANGS)]
    durations = dict(zip(names, (0.01, 100.0), strict=True))
    outcomes = shards.run_group("unit", durations, math.inf, make_launch(tmp_path, source=HANGS))
    assert list(outcomes.values()) == ["failed", "passed"]


def test_flaky_and_left_tests_do_not_fail_a_shard():
    assert shards.report({"a": "passed", "b": "flaky", "c": "left", "d": "skipped"})


def test_a_group_that_cannot_start_fails_the_shard():
    outcomes = shards.run_shard({"tests/cluster/test_a.py::test": 1.0}, math.inf, lambda group, arguments: None)
    assert not shards.report(outcomes)


def test_nothing_is_launched_close_to_the_deadline():
    launched = []
    deadline = time.time() + allow_seconds(100) - 1
    outcomes = shards.run_shard({"tests/unit/test_a.py::test": 100}, deadline, lambda *words: launched.append(words))
    assert list(outcomes.values()) == ["left"] and not launched

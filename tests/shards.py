"""Runs CI's share of the slow tests: `make test-shard [SHARD=N]`.

About 15 minutes of them belong to the last day's commits, and a shard of about 10 minutes is taken in rotation.
A test that fails is run once more, alone. If it passes then, it is reported as flaky and does not fail the run.
"""

from __future__ import annotations

import argparse
import math
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Collection
from pathlib import Path

import pytest

from tests.changes import ROOT, find_test_files, list_last_days_paths, run_git
from tests.deadline import WorkOrder, allow_seconds
from tests.durations import DEFAULT_SLOW_S, estimate_durations, group_by_file
from tests.groups import GROUPS, NIGHTLY_ONLY, find_group

CHANGED_S = 15 * 60
SHARD_S = 10 * 60
COMMITS_PER_SHARD = 20
"""Enough that the fix for a failed shard usually meets that shard again."""

Launch = Callable[[str, list[str]], None]
"""Runs pytest on a group, with more arguments."""


def collect_slow_tests(arguments: list[str]) -> list[str]:
    """The ids of the slow tests among those that pytest's `arguments` select."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", "-m", "slow and not gpu", *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        sys.exit(f"{done.stdout[-4000:]}{done.stderr[-4000:]}The slow tests cannot be collected.")

    listing = done.stdout.partition("= warnings summary =")[0]  # which names tests too
    return [line for line in listing.splitlines() if line.startswith("tests/")]


def split_into_shards(durations: dict[str, float]) -> list[dict[str, float]]:
    """A shard's tests are neighbors, so that they share their fixtures."""
    shards: list[dict[str, float]] = []
    for node_id, seconds in durations.items():
        # A test joins the last shard if that brings the shard closer to its length.
        if not shards or sum(shards[-1].values()) + seconds / 2 > SHARD_S:
            shards.append({})
        shards[-1][node_id] = seconds
    return shards


def choose_shard(num_commits: int, num_shards: int) -> int:
    return num_commits // COMMITS_PER_SHARD % num_shards


def count_commits() -> int:
    if run_git("rev-parse", "--is-shallow-repository") == "true":
        sys.exit("shard: a shallow clone would always get the same shard; hint: git fetch --unshallow")
    return int(run_git("rev-list", "--count", "HEAD"))


def choose_for_paths(durations: dict[str, float], paths: list[str]) -> dict[str, float]:
    """A path that belongs to every test gets the time that is left, or it would crowd out the other paths' tests."""
    chosen = choose_cheapest(durations, find_test_files(paths, specific_only=True), CHANGED_S)
    others = {node_id: seconds for node_id, seconds in durations.items() if node_id not in chosen}
    return chosen | choose_cheapest(others, find_test_files(paths), CHANGED_S - sum(chosen.values()))


def choose_cheapest(durations: dict[str, float], files: Collection[str], budget_s: float) -> dict[str, float]:
    """The tests of `files` that fit into `budget_s`.

    Whole files are ranked, because a file's first test pays for the shared fixtures, and the others only look cheap.
    """
    candidates = [tests for path, tests in group_by_file(durations).items() if path in files]
    candidates.sort(key=lambda tests: sum(tests.values()))

    chosen: dict[str, float] = {}
    remaining_s = budget_s
    for tests in candidates:
        for node_id, seconds in tests.items():
            if seconds > remaining_s:
                break
            chosen[node_id] = seconds
            remaining_s -= seconds
    return chosen


def describe(durations: dict[str, float]) -> str:
    return f"{len(durations)} tests, {sum(durations.values()) / 60:.0f} min"


def launch_make(group: str, arguments: list[str]) -> None:
    """Goes through the group's target, which installs what the group needs."""
    subprocess.run(["make", "--no-print-directory", f"test-{group}", f"ARGS={' '.join(arguments)}"], cwd=ROOT)


def run_group(group: str, durations: dict[str, float], deadline: float, launch: Launch) -> dict[str, str]:
    """The outcome of each test. If one takes its process down, the others go on in a new one."""
    outcomes: dict[str, str] = {}
    while pending := {node_id: seconds for node_id, seconds in durations.items() if node_id not in outcomes}:
        if time.time() + allow_seconds(min(pending.values())) > deadline:
            return outcomes | dict.fromkeys(pending, "left")

        with tempfile.TemporaryDirectory() as folder:
            order = WorkOrder(pending, deadline, f"{folder}/outcomes.jsonl")
            order.write(Path(folder, "order.json"))
            # One process: the durations add up, and no test competes with another for the cores.
            launch(group, ["-p", "tests.deadline", f"--work-order={folder}/order.json", "--numprocesses=0"])
            reported = order.read_outcomes()

        if not reported:
            return outcomes | dict.fromkeys(pending, "not started")
        outcomes |= reported
    return outcomes


def run_shard(durations: dict[str, float], deadline: float, launch: Launch = launch_make) -> dict[str, str]:
    """The outcome of each test: `passed`, `skipped`, `flaky`, `failed`, `not started` or `left` for lack of time."""
    outcomes: dict[str, str] = {}
    failed: list[str] = []
    for group in GROUPS:
        members = {node_id: seconds for node_id, seconds in durations.items() if find_group(node_id) == group}
        reserved_s = sum(allow_seconds(durations[node_id]) for node_id in failed)
        outcomes |= run_group(group, members, deadline - reserved_s, launch)
        failed = [node_id for node_id, outcome in outcomes.items() if outcome == "failed"]

    for node_id in failed:
        print(f"shard: once more, alone: {node_id}", flush=True)
        second = run_group(find_group(node_id), {node_id: durations[node_id]}, deadline, launch)
        if second[node_id] == "passed":
            outcomes[node_id] = "flaky"
    return outcomes


def report(outcomes: dict[str, str]) -> bool:
    """Prints what did not simply pass, and the totals. Returns whether the shard passed."""
    for node_id, outcome in outcomes.items():
        if outcome in ("flaky", "failed", "not started"):
            print(f"{outcome.upper()} {node_id}")

    counts = Counter(outcomes.values())
    num_failed = counts["failed"] + counts["not started"]
    print(f"shard: {counts['flaky']} flaky, {counts['left']} left for lack of time")
    print(f"shard: {counts['passed'] + counts['flaky']} passed, {num_failed} failed, {counts['skipped']} skipped")
    return num_failed == 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--shard", type=int, help="run only this shard of the rotation, counted from 0")
    parser.add_argument("--deadline", type=float, default=math.inf, help="the Unix time by which all tests have ended")
    args = parser.parse_args()

    print(f"shard: in no shard, and run only at night: {', '.join(NIGHTLY_ONLY)}", flush=True)
    node_ids = collect_slow_tests([f"--slow-group={group}" for group in GROUPS if group not in NIGHTLY_ONLY])
    durations = estimate_durations(node_ids, DEFAULT_SLOW_S)
    shards = split_into_shards(durations)

    index = args.shard
    if index is None:
        index = choose_shard(count_commits(), len(shards))
    elif index not in range(len(shards)):
        parser.error(f"there is no shard {index}, only 0 to {len(shards) - 1}")
    chosen = shards[index]
    print(f"shard: {index} of 0 to {len(shards) - 1}: {describe(chosen)}", flush=True)

    if args.shard is None:
        others = {node_id: seconds for node_id, seconds in durations.items() if node_id not in chosen}
        changed = choose_for_paths(others, list_last_days_paths())
        print(f"shard: for the last day's commits: {describe(changed)}", flush=True)
        chosen = chosen | changed

    outcomes = run_shard(chosen, args.deadline)
    print(f"shard: `make test-shard` repeats this commit's tests, and `make test-shard SHARD={index}` only its shard")
    sys.exit(0 if report(outcomes) else 1)


if __name__ == "__main__":
    main()

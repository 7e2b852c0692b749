"""Runs one shard of the slow tests, about half an hour of them: `make test-shard [SHARD=N]`.

A test that fails is run once more, alone. If it passes then, it is reported as flaky and does not fail the shard.
"""

from __future__ import annotations

import argparse
import json
import math
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from statistics import fmean

from tests.deadline import WorkOrder, allow_seconds
from tests.groups import GROUPS, NIGHTLY_ONLY, find_group

ROOT = Path(__file__).resolve().parents[1]
DURATIONS = ROOT / "tests" / "durations.json"
SHARD_S = 30 * 60
COMMITS_PER_SHARD = 20
"""Enough that the fix for a failed shard usually meets that shard again."""

Launch = Callable[[str, list[str]], None]
"""Runs pytest on a group, with more arguments."""


def list_sharded_groups(durations: dict[str, float]) -> list[str]:
    """A group that was never measured can neither be split evenly nor be held to a deadline."""
    measured = {find_group(node_id) for node_id in durations}
    return [group for group in GROUPS if group in measured and group not in NIGHTLY_ONLY]


def count_shards(durations: dict[str, float]) -> int:
    sharded_s = sum(seconds for node_id, seconds in durations.items() if find_group(node_id) not in NIGHTLY_ONLY)
    return max(1, round(sharded_s / SHARD_S))


def choose_shard(num_commits: int, num_shards: int) -> int:
    return num_commits // COMMITS_PER_SHARD % num_shards


def count_commits() -> int:
    def ask_git(*words: str) -> str:
        return subprocess.run(["git", *words], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()

    if ask_git("rev-parse", "--is-shallow-repository") == "true":
        sys.exit("shard: a shallow clone would always get the same shard; hint: git fetch --unshallow")
    return int(ask_git("rev-list", "--count", "HEAD"))


def collect_shard(shard: int, num_shards: int, groups: list[str]) -> list[str]:
    """The ids of a shard's tests. They are neighbors, so that they share their fixtures."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", "-m", "not gpu"]
    command += [f"--splits={num_shards}", f"--group={shard + 1}", f"--durations-path={DURATIONS}"]
    command += [f"--slow-group={group}" for group in groups]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"{done.stdout[-4000:]}{done.stderr[-4000:]}shard: the tests cannot be collected")

    listing = done.stdout.partition("= warnings summary =")[0]  # which names tests too
    return [line for line in listing.splitlines() if line.startswith("tests/")]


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
    parser.add_argument("--shard", type=int, help="from 0; by default, the number of commits chooses it")
    parser.add_argument("--deadline", type=float, default=math.inf, help="the Unix time by which all tests have ended")
    args = parser.parse_args()

    known = json.loads(DURATIONS.read_text(encoding="utf-8"))
    num_shards = count_shards(known)
    shard = args.shard
    if shard is None:
        shard = choose_shard(count_commits(), num_shards)
    elif shard not in range(num_shards):
        parser.error(f"there is no shard {shard}, only 0 to {num_shards - 1}")

    groups = list_sharded_groups(known)
    print(f"shard: in no shard, and run only at night: {', '.join(group for group in GROUPS if group not in groups)}")

    # A new test counts as an average one, as it does for pytest-split.
    average_s = fmean(known.values())
    durations = {node_id: known.get(node_id, average_s) for node_id in collect_shard(shard, num_shards, groups)}
    repeat = f"shard: to repeat it: make test-shard SHARD={shard}"
    print(f"shard: {shard} of 0 to {num_shards - 1}: {len(durations)} tests, {sum(durations.values()) / 60:.0f} min")
    print(repeat, flush=True)

    outcomes = run_shard(durations, args.deadline)
    print(repeat)
    sys.exit(0 if report(outcomes) else 1)


if __name__ == "__main__":
    main()

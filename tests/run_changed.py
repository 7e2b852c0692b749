"""Checks what differs from a base commit: `make test-changed [BASE=COMMIT]`.

Runs pyright on the changed files, then the quick and integration tests that belong to them (`tests/changes.py`), and
prints the slow tests that belong to them.
"""

from __future__ import annotations

import argparse
import shlex
import subprocess
import sys

import pytest

from tests.changes import ROOT, find_test_files, list_changed_paths, run_git
from tests.durations import DEFAULT_SLOW_S, estimate_durations, group_by_file, read_durations
from tests.groups import find_group
from tests.shards import collect_slow_tests

TYPED = ("lmray/", "jobs/")


def choose_base() -> str:
    """The main branch as it was last fetched, or the last commit in a repository without that remote."""
    return run_git("for-each-ref", "--format=%(refname:short)", "refs/remotes/origin/main") or "HEAD"


def check_types(paths: list[str]) -> bool:
    sources = [path for path in paths if path.startswith(TYPED) and path.endswith(".py") and (ROOT / path).exists()]
    if not sources:
        return True
    print("lint: pyright", flush=True)
    return subprocess.run([sys.executable, "-m", "pyright", *sources], cwd=ROOT, check=False).returncode == 0


def run_tests(files: list[str], arguments: list[str]) -> bool:
    command = [sys.executable, "-m", "pytest", "-m", "not slow and not gpu", *arguments, *files]
    return subprocess.run(command, cwd=ROOT, check=False).returncode == pytest.ExitCode.OK


def describe_slow_tests(durations: dict[str, float]) -> list[str]:
    """A command for each file, the cheapest first."""
    files = group_by_file(durations)
    lines = []
    for path in sorted(files, key=lambda path: sum(files[path].values())):
        command = f"make test-{find_group(path)} ARGS={shlex.quote(path)}"
        lines.append(f"{command}  # {len(files[path])} in about {sum(files[path].values()):.0f} s")
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Other arguments go to pytest.", allow_abbrev=False)
    parser.add_argument("--base", help="a commit or branch; by default origin/main")
    args, pytest_arguments = parser.parse_known_args()

    base = args.base or choose_base()
    paths = list_changed_paths(base)
    if not paths:
        print(f"changed: nothing differs from {base}; hint: make test-changed BASE=HEAD~1")
        return
    files = find_test_files(paths)
    print(f"changed: files that differ from {base}: {len(paths)}; their test files: {len(files)}", flush=True)

    if not check_types(paths):
        sys.exit(1)

    slow = estimate_durations(collect_slow_tests(files), DEFAULT_SLOW_S)
    recorded = group_by_file({node_id: seconds for node_id, seconds in read_durations().items() if node_id not in slow})
    total_s = sum(sum(tests.values()) for path, tests in recorded.items() if path in files)
    print(f"changed: the recorded durations of their integration tests add up to {total_s:.0f} s", flush=True)
    passed = run_tests(files, pytest_arguments)

    print(f"changed: slow tests that belong to the change, and were not run: {len(slow)}")
    for line in describe_slow_tests(slow):
        print(f"  {line}")
    if not passed:
        sys.exit("changed: tests have failed, see above")


if __name__ == "__main__":
    main()

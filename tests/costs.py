"""What tests cost, and the pytest plug-in that records it: `make record-costs`.

`costs.json` has the CPU seconds of the tests that cost too much for `make test`, and of the files in which no quick
test is left. `make test-integration` runs them. A test without an entry stays where `groups.py` puts it.
"""

from __future__ import annotations

import json
import resource
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import pytest

COSTS = Path(__file__).with_name("costs.json")
MAX_QUICK_S = 0.15
MAX_RULE_S = 5.0
"""For `tests/architecture`, where one test reads the whole repository, and names what a contributor has forgotten."""


def read_costs(path: Path = COSTS) -> dict[str, float]:
    return json.loads(path.read_text(encoding="utf-8"))


def get_file(node_id: str) -> str:
    return node_id.partition("::")[0]


def get_limit_s(node_id: str) -> float:
    return MAX_RULE_S if node_id.startswith("tests/architecture/") else MAX_QUICK_S


@dataclass
class Measurements:
    """CPU seconds, each of which is counted in one place."""

    files: dict[str, float] = field(default_factory=dict)
    """To import a file and list its tests."""
    tests: dict[str, float] = field(default_factory=dict)
    fixtures: Counter[str] = field(default_factory=Counter)
    """To set up the fixtures that tests share."""
    used_fixtures: dict[str, list[str]] = field(default_factory=dict)
    """The shared fixtures of each test."""
    marked_quick: set[str] = field(default_factory=set)


def find_costly(measured: Measurements) -> dict[str, float]:
    """Returns the tests that cost more than their limit, and whole files where that leaves no test.

    A test bears an equal share of each fixture that it uses. The shares grow as tests leave, so this repeats until no
    more tests do. Otherwise the next test of the file would pay for the fixture, and nothing would be saved.
    """
    quick = dict(measured.tests)
    costly: dict[str, float] = {}
    while True:
        num_users = Counter(name for node_id in quick for name in measured.used_fixtures[node_id])
        leaving = {}
        for node_id, own_s in quick.items():
            shared_s = sum(measured.fixtures[name] / num_users[name] for name in measured.used_fixtures[node_id])
            if own_s + shared_s > get_limit_s(node_id) and node_id not in measured.marked_quick:
                leaving[node_id] = own_s + shared_s
        if not leaving:
            break
        costly |= leaving
        quick = {node_id: own_s for node_id, own_s in quick.items() if node_id not in leaving}

    quick_files = {get_file(node_id) for node_id in quick}
    for file, import_s in measured.files.items():
        if file not in quick_files:
            own_tests = [node_id for node_id in costly if get_file(node_id) == file]
            costly[file] = import_s + sum(costly.pop(node_id) for node_id in own_tests)
    return costly


def store_costs(measured: Measurements, path: Path = COSTS) -> None:
    """Replaces the entries of the files that were measured."""
    costs = {key: seconds for key, seconds in read_costs(path).items() if get_file(key) not in measured.files}
    costs |= {key: round(seconds, 2) for key, seconds in find_costly(measured).items()}
    path.write_text(json.dumps(costs, indent=4, sort_keys=True) + "\n", encoding="utf-8")


def read_cpu_s() -> float:
    """Of this process and of its children that have ended. Other load changes it far less than a duration."""
    usages = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


class CostRecorder:
    def __init__(self, config: pytest.Config, path: Path = COSTS):
        is_partial = config.getoption("keyword") or any("::" in argument for argument in config.args)
        if is_partial or config.getoption("numprocesses", None) or config.getoption("collectonly"):
            raise pytest.UsageError("costs are recorded by running whole files in one process; hint: make record-costs")
        self.path = path
        self.measured = Measurements()
        self.file = ""
        """Of the test that is running."""

    def read_clock_s(self) -> float:
        """CPU seconds, but for those that shared fixtures have been charged with."""
        return read_cpu_s() - self.measured.fixtures.total()

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self, collector):
        start_s = self.read_clock_s()
        report = yield
        if file := collector.getparent(pytest.Module):
            earlier_s = self.measured.files.get(file.nodeid, 0.0)
            self.measured.files[file.nodeid] = earlier_s + self.read_clock_s() - start_s
        return report

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        if fixturedef.scope in ("function", "session"):  # a session's fixtures are built whichever tests leave
            return (yield)
        start_s = self.read_clock_s()
        value = yield
        spent_s = self.read_clock_s() - start_s
        self.measured.fixtures[f"{self.file}::{fixturedef.argname}"] += spent_s
        return value

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        self.file = get_file(item.nodeid)
        self.measured.used_fixtures[item.nodeid] = [f"{self.file}::{name}" for name in item.fixturenames]
        if item.get_closest_marker("quick"):
            self.measured.marked_quick.add(item.nodeid)

        start_s = self.read_clock_s()
        result = yield
        self.measured.tests[item.nodeid] = self.read_clock_s() - start_s
        return result

    def pytest_terminal_summary(self, terminalreporter, exitstatus):
        if exitstatus not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            terminalreporter.write_line("costs: not stored, because not every test has passed")
            return
        store_costs(self.measured, self.path)
        terminalreporter.write_line(f"costs: stored in {self.path}")

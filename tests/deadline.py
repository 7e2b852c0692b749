"""The pytest plug-in through which `tests/shards.py` runs tests: only those of a work order, and none past its
deadline."""

from __future__ import annotations

import faulthandler
import json
import os
import sys
import threading
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

import psutil
import pytest

SLOWDOWN = 3
"""Some machines are half as fast as the one that measured the durations, and a test's time varies besides."""
SET_UP_S = 120
"""A shard may begin amid a file, with a test whose duration does not include the fixtures that the file shares."""
TEARDOWN_S = 120
"""After a test's timeout, before its process is ended."""


@dataclass(frozen=True)
class WorkOrder:
    durations: dict[str, float]
    """The tests to run, with their usual seconds."""
    deadline: float
    """Unix time."""
    outcomes_path: str
    """Gets JSON lines of a test and `passed`, `skipped`, `failed` or `left`. A test's last line counts."""

    def write(self, path: Path) -> None:
        path.write_text(json.dumps(asdict(self)), encoding="utf-8")

    def read_outcomes(self) -> dict[str, str]:
        path = Path(self.outcomes_path)
        if not path.exists():
            return {}
        return dict(json.loads(line) for line in path.read_text(encoding="utf-8").splitlines())


def allow_seconds(duration_s: float) -> float:
    """How long a test may need that usually takes `duration_s`."""
    return SLOWDOWN * duration_s + SET_UP_S


def pytest_addoption(parser):
    parser.addoption("--work-order", type=Path, required=True, help="a file that tests/shards.py wrote")


def pytest_configure(config):
    fields = json.loads(config.getoption("--work-order").read_text(encoding="utf-8"))
    config.pluginmanager.register(Deadline(WorkOrder(**fields), config.rootpath))


class Deadline:
    def __init__(self, order: WorkOrder, root: Path):
        self.order = order
        self.files = {root / node_id.partition("::")[0] for node_id in order.durations}
        self.outcomes: dict[str, str] = {}
        self.phases: list[str] = []
        """The outcomes of the current test's set-up, call and teardown."""

    def pytest_ignore_collect(self, collection_path):
        if collection_path.is_file() and collection_path not in self.files:
            return True
        return None

    def pytest_collection_modifyitems(self, items):
        items[:] = [item for item in items if item.nodeid in self.order.durations]

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # before pytest-timeout reads its marker
    def pytest_runtest_protocol(self, item):
        # What has failed is run once more after the others, so that time is taken.
        failed = [node_id for node_id, outcome in self.outcomes.items() if outcome == "failed"]
        reserved_s = sum(allow_seconds(self.order.durations[node_id]) for node_id in failed)
        remaining_s = self.order.deadline - time.time() - reserved_s

        # Schemathesis gives all cases of a test one id, and a later case must not hide the failure of an earlier one.
        if item.nodeid in failed:
            item.add_marker(pytest.mark.skip(reason="another case of it has failed"))
            return (yield)

        if remaining_s < allow_seconds(self.order.durations[item.nodeid]):
            self._record(item.nodeid, "left")
            item.add_marker(pytest.mark.skip(reason="it might not end before the deadline"))
            return (yield)

        # A test that takes the whole process down reports nothing, and must still count as failed.
        self._record(item.nodeid, "failed")
        self.phases = []
        # Its own timeout may be too short for a slow machine.
        timeout_s = max(_get_timeout_s(item), allow_seconds(self.order.durations[item.nodeid]))
        timeout_s = min(timeout_s, remaining_s)
        item.add_marker(pytest.mark.timeout(timeout_s), append=False)

        # pytest-timeout raises once, so a test can still hang while it cleans up.
        watchdog = threading.Timer(timeout_s + TEARDOWN_S, _end_process, args=(item,))
        watchdog.start()
        try:
            result = yield
        finally:
            watchdog.cancel()
        worst = next(outcome for outcome in ("failed", "skipped", "passed") if outcome in self.phases)
        self._record(item.nodeid, worst)
        return result

    def pytest_runtest_logreport(self, report):
        self.phases.append(report.outcome)

    def _record(self, node_id: str, outcome: str) -> None:
        self.outcomes[node_id] = outcome
        with open(self.order.outcomes_path, "a", encoding="utf-8") as file:
            file.write(json.dumps([node_id, outcome]) + "\n")


def _end_process(item) -> None:
    """Prints where the test hangs, and ends this process and what it has started."""
    item.config.pluginmanager.getplugin("capturemanager").suspend_global_capture()
    print(f"\nshard: {item.nodeid} hangs", file=sys.stderr, flush=True)
    faulthandler.dump_traceback()
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            child.kill()
    os._exit(1)


def _get_timeout_s(item) -> float:
    marker = item.get_closest_marker("timeout")
    return marker.args[0] if marker else float(item.config.getini("timeout"))

"""Which tests a command selects, and in which order they run. The shared fixtures are in `fixtures.py`."""

from __future__ import annotations

import gc
from pathlib import Path

import pytest
from xdist.scheduler import LoadScopeScheduling

from tests.costs import CostRecorder, get_file, read_costs
from tests.groups import GROUPS, QUICK_PATHS, find_group, is_integration

gc.set_threshold(50_000)  # imports create millions of objects, and little garbage

RAY_FOLDERS = ("on_ray", "e2e")
"""Tests of the first share a cluster; each of the second starts its own. Under xdist, one process begins with each, and
all share the rest."""

LONG = (*RAY_FOLDERS, "distributed", "unit/train", "contracts", "unit/components/methods")
TESTS = Path(__file__).parent
COSTLY = pytest.StashKey[set[str]]()
"""The tests and files that their recorded cost makes integration tests."""


class WholeFiles(LoadScopeScheduling):
    """Runs a file's tests in one process, so that its fixtures are built once; likewise each folder that uses Ray."""

    def _split_scope(self, nodeid: str) -> str:
        return next((one for one in RAY_FOLDERS if nodeid.startswith(f"tests/{one}/")), super()._split_scope(nodeid))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    return WholeFiles(config, log)


def pytest_sessionstart(session):
    """The fixtures import torch and transformers. xdist's main process runs no test, and its workers would wait for
    those imports before they begin their own."""
    plugins = session.config.pluginmanager
    if not plugins.has_plugin("dsession"):
        plugins.import_plugin("tests.fixtures")


def pytest_collection_finish(session):
    """Every run ends with a full garbage collection, which would traverse a million imported objects each time."""
    gc.collect()
    gc.freeze()


def pytest_addoption(parser):
    parser.addoption("--slow-group", action="append", choices=GROUPS, help="run only this group (tests/groups.py)")
    parser.addoption("--full-size", action="store_true", help="the dry runs with all layers, the tutorials' own model")
    parser.addoption("--quick", action="store_true", help="do not even import the files that have no quick test")
    parser.addoption("--ignore-costs", action="store_true", help="choose tiers as if tests/costs.json were empty")
    parser.addoption("--store-costs", action="store_true", help="likewise, and measure the tests for that file")


def pytest_configure(config):
    config.stash[COSTLY] = set()
    if config.getoption("--store-costs"):
        config.pluginmanager.register(CostRecorder(config))
    elif not config.getoption("--ignore-costs"):
        config.stash[COSTLY] = set(read_costs())


def pytest_ignore_collect(collection_path, config):
    """Importing every test file takes longer than many a test, so files that cannot be selected are left out."""
    if not (collection_path.is_file() and collection_path.is_relative_to(TESTS)):
        return None
    path = collection_path.relative_to(TESTS).as_posix()
    may_be_quick = path.startswith(QUICK_PATHS) and f"tests/{path}" not in config.stash[COSTLY]
    if config.getoption("--quick") and not may_be_quick:
        return True
    groups = config.getoption("--slow-group")
    if groups and find_group(path) not in groups:
        return True
    return None


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(config, items):
    for item in items:
        if not is_quick(item, config.stash[COSTLY]):
            item.add_marker("integration")
    if groups := config.getoption("--slow-group"):
        items[:] = [item for item in items if item.get_closest_marker("slow") and find_group(item.nodeid) in groups]
    if hasattr(config, "workerinput"):  # an xdist worker
        items.sort(key=rank_by_length)


def is_quick(item, costly: set[str]) -> bool:
    if get_file(item.nodeid) in costly:  # `--quick` does not import the file, so no marker can keep a test of it
        return False
    if item.get_closest_marker("quick"):
        return True
    parameters = item.name.partition("[")[2].removesuffix("]").split("-")  # which may name a fixture
    return item.nodeid not in costly and not is_integration(item.nodeid, [*item.fixturenames, *parameters])


def rank_by_length(item) -> int:
    """Long folders first, so that no process is left with one at the end."""
    return next((at for at, one in enumerate(LONG) if item.nodeid.startswith(f"tests/{one}")), len(LONG))

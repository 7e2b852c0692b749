"""The time of a save: planned at first, and then measured."""

from __future__ import annotations

import pytest

from lmray.store.metrics.events import EventLog
from lmray.store.metrics.save_cost import ASSUMED_BYTES_PER_S, COMMITS, estimate_save_cost_s, record_commit
from lmray.store.runs.layout import list_foreign_files
from lmray.store.storage.files import write_json


def write_plan(folder):
    sizes = {"checkpoint": int(400 * ASSUMED_BYTES_PER_S), "best": int(90 * ASSUMED_BYTES_PER_S)}
    write_json(folder / "plan.json", {"model": {"disk_bytes": sizes}})


def test_the_planned_size_counts_until_a_commit_is_measured(tmp_path):
    assert estimate_save_cost_s(tmp_path) == 0
    write_plan(tmp_path)
    assert estimate_save_cost_s(tmp_path) == 490
    record_commit(tmp_path, 48.2, world_size=8)
    assert estimate_save_cost_s(tmp_path) == 49
    assert list_foreign_files([path.name for path in tmp_path.iterdir()]) == []


def test_one_outage_is_ignored_and_a_store_that_stays_slow_is_not(tmp_path):
    costs = []
    for seconds in (10, 20, 900, 10, 300, 300):
        record_commit(tmp_path, seconds, world_size=1)
        costs.append(estimate_save_cost_s(tmp_path))
    assert costs == [10, 20, 20, 20, 300, 300]


@pytest.mark.parametrize(("world_size", "cost_s"), [(2, 40), (8, 10), (16, 10)])
def test_fewer_workers_are_expected_to_save_more_slowly(tmp_path, world_size, cost_s):
    record_commit(tmp_path, 10, world_size=8)
    EventLog(tmp_path / "events.jsonl").begin_attempt(0, world_size=world_size)
    assert estimate_save_cost_s(tmp_path) == cost_s


@pytest.mark.parametrize("content", ["", "[{", '[{"seconds": null}]', "7"])
def test_a_damaged_file_counts_as_no_measurement(tmp_path, content):
    write_plan(tmp_path)
    (tmp_path / COMMITS).write_text(content)
    assert estimate_save_cost_s(tmp_path) == 490


def test_a_store_that_is_down_fails_no_commit(tmp_path):
    record_commit(tmp_path / "unmounted", 1, world_size=1)
    assert not list(tmp_path.iterdir())

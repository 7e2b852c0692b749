"""How many trials an `auto` sweep finds room for. Ray's tables are fakes."""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

import pytest

from lmray.on_ray.tune import driver, room
from lmray.scheduling.endpoints import Replica
from lmray.scheduling.preemption import Lease
from lmray.scheduling.queue import Cluster, NodeSpec, ResourceRequest
from tests.unit.sweep.conftest import make  # noqa: F401  fixture

# ruff: noqa: F811
NODE = NodeSpec(cpus=4, gpus=4)
TRIAL = ResourceRequest(workers=1, max_workers=1, cpus=1, gpus=1)


@pytest.fixture
def count_trials(monkeypatch):
    """Counts on the nodes `a` and `b`. Each letter of `trials` is a trial's node; the first trial is not borrowed."""
    monkeypatch.setattr(room, "ray", mock.Mock(**{"get_runtime_context.return_value.get_job_id.return_value": "own"}))
    monkeypatch.setattr(room, "get_job_api", lambda: None)
    monkeypatch.setattr(room, "read_cluster", lambda: Cluster((NODE, NODE)))
    monkeypatch.setattr(room.lease_board, "read_pending_replicas", list)
    sweep = room.Room(TRIAL, 20, mock.Mock())

    def count(trials: str, *, waiting_gpus: int = 0, exiting: str = "") -> int:
        held = trials + exiting
        placed = {"state": "CREATED", "bundles": {0: {"CPU": 1, "GPU": 1}}}
        groups = {f"{index}-own": placed | {"bundles_to_node_id": {0: node}} for index, node in enumerate(held)}
        if waiting_gpus:
            groups["job"] = {"state": "PENDING", "bundles": {0: {"CPU": 1, "GPU": waiting_gpus}}}
        free = {node: NodeSpec(cpus=4 - held.count(node), gpus=4 - held.count(node)) for node in "ab"}
        leases = [Lease("trial", "sweep", "trial", (Replica(TRIAL, node),)) for node in trials[1:]]
        monkeypatch.setattr(room, "placement_group_table", lambda: groups)
        monkeypatch.setattr(room, "read_free_nodes", lambda: free)
        monkeypatch.setattr(room.lease_board, "read_leases", lambda: leases)
        sweep.refresh(20, [])
        return sweep.num_trials

    return count


def test_no_trial_is_replaced_while_spread_trials_block_a_job(count_trials):
    assert count_trials("aabb", waiting_gpus=4) == 1
    assert count_trials("aab", waiting_gpus=4, exiting="b") == 1
    assert count_trials("aa") == 8


def test_job_that_does_not_wait_for_borrowed_trials_drains_no_sweep(count_trials):
    assert count_trials("aabb", waiting_gpus=5) == 8
    assert count_trials("aabb", waiting_gpus=2) == 6


def test_sweep_says_that_a_small_head_limits_its_trials(make, monkeypatch):
    monkeypatch.setattr(driver, "logger", logger := mock.Mock())
    job = make(job={"resources": {"workers": 2, "gpus_per_worker": 1}, "sharding": "ddp"}, max_concurrent_trials="auto")
    for head_gib, expected in ((64, 3), (12, 2)):
        head = replace(NODE, memory_bytes=head_gib * 2**30, is_head=True)
        assert driver._limit_concurrency(job, (), Cluster((head,))) == expected
    [call] = logger.info.call_args_list
    assert "2 trial(s)" in call.args[0] and "3 GiB" in call.args[0]

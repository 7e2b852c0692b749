"""What a driver counts as its job's GPUs. No Ray runs; tests/cluster/test_held_gpus.py has the real one."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import ray

from lmray.launcher.state import GpusCounted
from lmray.on_ray import placement, private
from lmray.on_ray.dashboard.markers import find_driver_markers
from lmray.on_ray.dashboard.worker_logs import WORKERS_FILE, WORKERS_VARIABLE
from lmray.on_ray.leasing import held_gpus
from lmray.on_ray.leasing.held_gpus import count_as_borrowed, count_held_gpus


def make_group(num_workers, *, state="CREATED", name=""):
    bundles = {index: {"GPU": 1.0} for index in range(num_workers)}
    return {"name": name, "state": state, "bundles": bundles, "bundles_to_node_id": dict.fromkeys(bundles, "n")}


@pytest.fixture
def groups(monkeypatch):
    """Ray's placement groups. The id of a group ends with the id of its Ray job, which is `own` for this driver."""
    table = {}
    monkeypatch.setattr(ray, "get_runtime_context", lambda: SimpleNamespace(get_job_id=lambda: "own"))
    monkeypatch.setattr(placement, "placement_group_table", table.copy)
    monkeypatch.setattr(held_gpus, "placement_group_table", table.copy)
    monkeypatch.setattr(private, "list_own_actors", lambda: [({"GPU": 0.5}, "n"), ({"CPU": 1}, "n")])
    monkeypatch.setattr(private, "list_keys", lambda *_: [])
    return table


def test_only_placed_workers_count_and_a_job_that_has_backfilled_has_borrowed_all(groups, monkeypatch, tmp_path):
    groups |= {"a-own": make_group(2), "b-own": make_group(4, state="PENDING"), "c-other": make_group(8)}
    monkeypatch.setenv(WORKERS_VARIABLE, str(tmp_path / WORKERS_FILE.format("job")))
    assert count_held_gpus() == GpusCounted(2.5, 0)
    with count_as_borrowed(lambda: 1):
        assert count_held_gpus() == GpusCounted(2.5, 1)

    find_driver_markers().set_passed(["big"])
    assert count_held_gpus() == GpusCounted(2.5, 2.5)


def test_an_endpoint_holds_its_placed_replicas_and_not_those_of_other_endpoints(groups, monkeypatch):
    def make_application(*replicas):
        engine = {"replicas": replicas, "required_resources": {"GPU": 1.0}, "deployment_config": {}}
        return {"route_prefix": None, "deployments": {"engine": engine}}

    groups |= {"a-own": make_group(4, name="spanning"), "b-own": make_group(8, name="foreign")}
    chat = make_application({"actor_name": "placed", "node_id": "n"}, {"actor_name": "spanning"}, {"actor_name": None})
    details = {"applications": {"chat:model": chat, "code:model": make_application({"actor_name": "foreign"})}}
    monkeypatch.setattr(private, "read_serve_details", lambda: details)
    assert count_held_gpus("chat") == GpusCounted(5, 0)

"""GPUs by use: what one driver counts, and what Prometheus and a console get of that."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
import ray

from lmray.on_ray import metrics
from lmray.on_ray.dashboard.gpu_use import GPU_USE_FILE, GpuUse, fetch_gpu_use, split_gpus
from lmray.on_ray.dashboard.queue_state import GROUPS_PATH, SERVE_PATH
from lmray.on_ray.metrics import GpuGauges, RefreshedGauges
from tests.on_ray.test_metrics import recorded  # noqa: F401


class FakeDashboard:
    """An endpoint with two replicas of two GPUs, and a third replica that waits for a node."""

    def __init__(self, folder):
        self.file = folder / GPU_USE_FILE
        replicas = [{"state": "RUNNING", "node_id": node, "start_time_s": 0} for node in ("a", "a", None)]
        deployment = {
            "deployment_config": {"autoscaling_config": {"min_replicas": 1}},
            "required_resources": {"GPU": 2},
            "target_num_replicas": 3,
            "replicas": replicas,
        }
        application = {"status": "RUNNING", "route_prefix": "/", "deployments": {"model": deployment}}
        self.responses = {
            SERVE_PATH: {"applications": {"chat": application}},
            GROUPS_PATH: {"data": {"result": {"result": []}}},
        }

    def __call__(self, path):
        if GPU_USE_FILE in path and self.file.exists():
            return self.file.read_text()
        return self.responses.get(path)


@pytest.fixture
def dashboard(tmp_path, monkeypatch):
    """Of 16 GPUs, 15 are in use."""
    leases = [SimpleNamespace(kind=kind, gpus=gpus) for kind, gpus in (("trial", 1), ("extra_workers", 2), ("job", 4))]
    monkeypatch.setattr(metrics, "read_leases", lambda: leases)
    monkeypatch.setattr(metrics, "_find_log_folder", lambda: tmp_path)
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray, "cluster_resources", lambda: {"GPU": 16})
    monkeypatch.setattr(ray, "available_resources", lambda: {"GPU": 1})
    return FakeDashboard(tmp_path)


def test_one_driver_counts_for_prometheus_and_the_console_until_another_takes_over(dashboard, recorded):  # noqa: F811
    counts = {("serving",): 4, ("training",): 8, ("borrowed",): 3}
    first = GpuGauges(dashboard)
    second = GpuGauges(dashboard)
    first.report()
    assert recorded.pop("lmray_gpus") == counts
    assert fetch_gpu_use(dashboard, "head", total=16, used=None) == GpuUse(4, 8, 3, 1)
    second.report()
    assert "lmray_gpus" not in recorded

    first.close()
    first.report()
    assert fetch_gpu_use(dashboard, "head", total=16, used=4) == GpuUse(4, 0, 0, 12)
    second.report()
    assert recorded["lmray_gpus"] == counts
    second.close()


def test_endpoints_that_cannot_be_listed_do_not_count_as_training(dashboard, recorded):  # noqa: F811
    gauges = GpuGauges(dashboard)
    gauges.report()
    dashboard.responses.clear()
    recorded.clear()
    gauges.report()
    RefreshedGauges.refresh_all()
    assert "lmray_gpus" not in recorded
    assert fetch_gpu_use(dashboard, "head", total=16, used=15) is None


def test_the_counts_of_a_killed_driver_expire(dashboard):
    dashboard.file.write_text(json.dumps({"serving": 0, "training": 1, "borrowed": 15, "idle": 0, "written_s": 0}))
    assert fetch_gpu_use(dashboard, "head", total=16, used=6) == GpuUse(4, 2, None, 10)


def test_counts_of_different_moments_still_add_up():
    assert split_gpus(total=8, used=5, serving=4, borrowed=3) == GpuUse(4, 0, 1, 3)
    assert split_gpus(total=8, used=16, serving=12, borrowed=3) == GpuUse(8, 0, 0, 0)

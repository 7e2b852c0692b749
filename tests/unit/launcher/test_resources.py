"""A worker's share of this machine."""

from __future__ import annotations

import pytest

from lmray.errors import CapacityError
from lmray.launcher import resources
from lmray.launcher.resources import make_gpu_variables, resolve_resources
from lmray.scheduling.resources.hardware import Machine
from lmray.scheduling.resources.spec import Resources
from lmray.testing.jobs import tiny_job


@pytest.mark.parametrize(("limit", "cores"), [("max 100000", 8), ("300000 100000", 3), ("50000 100000", 1), (None, 8)])
def test_worker_uses_the_containers_cpu_quota(tiny_model, tiny_data, tmp_path, monkeypatch, limit, cores):
    if limit is not None:
        (tmp_path / "cpu.max").write_text(limit)
    monkeypatch.setattr(resources, "CPU_QUOTA_FILE", tmp_path / "cpu.max")
    monkeypatch.setattr("lmray.scheduling.resources.hardware.get_local_machine", lambda: Machine("here", 8, 0, 2**36))
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store")
    assert resolve_resources(job).resources.cpus_per_worker == cores
    with pytest.raises(CapacityError, match="do not fit"):
        resolve_resources(job.changed({"resources.cpus_per_worker": 9}))


@pytest.mark.parametrize(
    ("gpus", "spans_gpus", "visible", "expected"),
    [
        (2, True, None, "0,1"),
        (2, True, "5,3,7", "5,3"),
        (0.5, True, None, "0"),
        (2, False, None, None),
        (0, True, "1", ""),
    ],
)
def test_an_engine_that_takes_all_gpus_sees_only_the_workers(monkeypatch, gpus, spans_gpus, visible, expected):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    if visible:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    variables = make_gpu_variables(Resources(gpus_per_worker=gpus), spans_gpus=spans_gpus)
    assert variables.get("CUDA_VISIBLE_DEVICES") == expected

"""`lmray check` and `lmray new train` read the properties of a GPU, and compute nothing on it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from lmray.models import precision
from lmray.on_ray.capacity import node_probe
from lmray.preflight import check_training
from lmray.testing.jobs import tiny_job


@pytest.fixture
def gpu(monkeypatch):
    """The properties of this machine's one GPU, which belongs to another job."""
    properties = SimpleNamespace(name="NVIDIA L4", major=8, total_memory=22 * 2**30)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda index: properties)
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda including_emulation: True)
    monkeypatch.setattr(precision, "measure_flops", lambda *_: pytest.fail("a speed was measured"))
    return properties


@pytest.mark.parametrize(
    ("name", "source"), [("NVIDIA L4", "121 TFLOP/s in the datasheet"), ("NVIDIA L4 MIG", "assumed 100 TFLOP/s")]
)
def test_check_looks_up_the_speed_and_says_so(gpu, name, source, tiny_model, tiny_data, tmp_path):
    gpu.name = name
    job = tiny_job(tiny_model, tiny_data, tmp_path, model__dtype="auto", resources={"gpus_per_worker": 1})
    text = "\n".join(check_training(job, cluster=None, examples=0).lines)
    assert source in text and "measured" not in text


def test_a_node_is_inspected_once_and_its_speed_is_kept(gpu, monkeypatch):
    kept = {}
    store = SimpleNamespace(
        WORKER_NOTICES=SimpleNamespace(is_available=lambda: True),
        read_value=lambda namespace, key: kept.get(key),
        write_value=lambda namespace, key, value: kept.update({key: value}),
    )
    monkeypatch.setattr(node_probe, "private", store)
    monkeypatch.setattr(node_probe, "_compute_key", str)
    first = node_probe.probe_node("auto", True, 1)
    assert first.flops_per_s["bfloat16"] == 121e12

    monkeypatch.setattr(node_probe, "inspect_machine", lambda *_: pytest.fail("it was inspected again"))
    assert node_probe.probe_node("auto", True, 1) == first

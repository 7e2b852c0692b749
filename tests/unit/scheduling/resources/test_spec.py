from __future__ import annotations

import pytest
from jsonschema import Draft202012Validator

from lmray.config import Config, Document, decode, dump
from lmray.errors import CapacityError, ConfigError
from lmray.job import Resources, decode_job
from lmray.scheduling.resources.capacity import check_worker_capacity, count_fitting_workers
from lmray.scheduling.resources.hardware import Machine, get_worker_memory
from lmray.scheduling.resources.spec import ONE_WORKER

GIB = 2**30
FOUR = Machine("four", 4, 0, 16 * GIB)


def resources(**tree) -> Resources:
    return decode(Resources, Document("job.yaml", tree))


def test_workers_serialize_as_written():
    for written, text in ((2, "2"), ({"min": 1, "max": 4, "resize_interval_s": 5.0}, "1 to 4")):
        asked = resources(workers=written)
        assert str(asked.workers) == text and dump(asked)["workers"] == written
        assert decode(Resources, Document("job.yaml", dump(asked))) == asked
    assert Resources().workers == ONE_WORKER and dump(Resources())["workers"] == 1
    kept = {"min": 2, "max": 2, "resize_interval_s": 5.0}
    assert dump(resources(workers=kept))["workers"] == kept, "nothing that was written is lost"


def test_only_a_range_is_elastic_and_clamps_to_capacity():
    fixed, one_to_four = resources(workers=2).workers, resources(workers={"min": 1, "max": 4}).workers
    assert not fixed.elastic and one_to_four.elastic and one_to_four.resize_interval_s == 60
    assert [fixed.clamp(room) for room in (0, 2, 9)] == [2, 2, 2]
    assert [one_to_four.clamp(room) for room in (0, 2, 9)] == [1, 2, 4]


@pytest.mark.parametrize(
    ("written", "where", "message"),
    [
        (0, "resources.workers:", "0 is not a number of workers"),
        (True, "resources.workers:", "{min: 1, max: 4}"),
        ("two", "resources.workers:", "'two' is not a number of workers"),
        (1.5, "resources.workers:", "1.5 is not a number of workers"),
        ({"min": 0, "max": 2}, "resources.workers.min:", "greater than or equal to 1"),
        ({"min": 3, "max": 2}, "resources.workers:", "`min` 3 is above `max` 2"),
        ({"min": 1}, "resources.workers.max:", "is missing"),
        ({"min": 1, "max": 2, "resize_interval_s": 0}, "resources.workers.resize_interval_s:", "greater than 0"),
        ({"min": 1, "most": 2}, "resources.workers.most:", "allowed: min, max, resize_interval_s"),
    ],
)
def test_invalid_workers_are_rejected(written, where, message):
    with pytest.raises(ConfigError) as caught:
        decode(_Job, Document("job.yaml", {"resources": {"workers": written}}))
    assert where in str(caught.value) and message in str(caught.value)


class _Job(Config):
    """A config with the section, so that errors carry its full path."""

    resources: Resources


def test_fractional_gpu_needs_a_single_worker():
    half = resources(gpus_per_worker=0.5)
    assert (
        dump(half)["gpus_per_worker"] == half.gpu_fraction == 0.5
        and type(resources(gpus_per_worker=1.0).gpus_per_worker) is int
    )
    one = Machine("node", 8, 1, 64 * GIB, 80 * GIB)
    check_worker_capacity((one,), workers=resources(workers=1).workers, cpus=1, gpus=0.5)
    assert count_fitting_workers((one,), cpus=1, gpus=0.5) == 2
    assert get_worker_memory((one,), workers=1, on_gpu=True, share=0.5) == 40 * GIB
    with pytest.raises(ConfigError, match="cannot share GPUs with each other"):
        resources(workers={"min": 1, "max": 2}, gpus_per_worker=0.5)
    with pytest.raises(ConfigError, match="a whole number, or a fraction below 1"):
        resources(gpus_per_worker=1.5)


def test_only_vllm_serves_on_a_fraction_of_a_gpu():
    tree = {"kind": "serve", "name": "s", "model": {"source": "m"}, "engine": "native"}
    with pytest.raises(ConfigError, match="whole GPUs"):
        decode_job(Document("x", tree | {"resources": {"gpus_per_worker": 0.5}}))
    job = decode_job(Document("x", tree | {"engine": "vllm", "resources": {"gpus_per_worker": 0.5}}))
    assert job.resources.gpu_fraction == 0.5


def test_json_schema_accepts_number_and_range():
    schema = Draft202012Validator(Resources.model_json_schema())
    assert schema.is_valid({"workers": 2}) and schema.is_valid({"workers": {"min": 1, "max": 4}})
    assert not schema.is_valid({"workers": "two"}) and not schema.is_valid({"workers": {"min": 1, "most": 4}})


def test_unsatisfiable_elastic_range_is_rejected_with_the_capacity():
    asked = resources(workers={"min": 3, "max": 8}).workers
    check_worker_capacity((FOUR,), workers=asked, cpus=1, gpus=0)
    with pytest.raises(CapacityError) as caught:
        check_worker_capacity((FOUR,), workers=asked, cpus=2, gpus=0)
    assert "at least 3 worker(s) with 2 core(s)" in str(caught.value) and "capacity for 2" in str(caught.value)
    assert "4 cores and 0 GPUs on 1 machine(s)" in str(caught.value)
    assert "lower `resources.workers.min` to 2" in str(caught.value)


def test_idle_gpus_are_reported():
    """As when a newcomer requests one worker with all eight GPUs of a machine."""
    assert "one of its 8 GPUs" in str(resources(gpus_per_worker=8).describe_idle_gpus(shared=False))
    assert resources(gpus_per_worker=8).describe_idle_gpus(shared=True) is None
    assert resources(workers=8, gpus_per_worker=1).describe_idle_gpus(shared=False) is None


@pytest.mark.parametrize(
    ("asked", "found"),
    [
        ({"accelerator_type": "H100", "gpus_per_worker": 0}, "gpus_per_worker: 1"),
        ({"label_selector": {"my zone": "a"}}, "`my zone` is not a label key"),
        ({"label_selector": {"zone": "a or b"}}, r"`a or b` is not a condition on label `zone`(?s:.*)in\(a,b\)"),
    ],
)
def test_invalid_node_selectors_are_rejected(asked, found):
    with pytest.raises(ConfigError, match=found):
        resources(**asked)


def test_worker_memory_must_fit_on_one_machine():
    asked = resources(workers=2, memory_per_worker_gib=0.6 * FOUR.memory_bytes / 2**30)
    with pytest.raises(CapacityError, match=r"memory_per_worker_gib: 2 worker.* capacity for 1"):
        check_worker_capacity((FOUR,), workers=asked.workers, cpus=1, gpus=0, memory_bytes=asked.memory_bytes)

from __future__ import annotations

from dataclasses import replace

import pytest

from lmray.errors import CapacityError, ConfigError, DataError
from lmray.job import Resources
from lmray.models.shape import read_shape
from lmray.scheduling.resources.hardware import Machine
from lmray.testing.jobs import run_here, tiny_job
from lmray.train.planning.duration import count_forward_flops, count_step_flops, estimate_seconds
from lmray.train.planning.plan import make_plan
from lmray.train.planning.preflight import check_resources, compute_cost, get_worker_memory, preflight, run_checks

GIB = 2**30
BIG = Machine("big", 8, 2, 64 * GIB, 80 * GIB)
SMALL = Machine("small", 4, 0, 16 * GIB)


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)


def test_flops_match_the_formula(tiny_model):
    shape = read_shape(tiny_model)
    # two layers: q and o 32x32, k and v 32x16, three of 32x64, two norms; one norm at the end
    matrices = 2 * (2 * 32 * 32 + 2 * 32 * 16 + 3 * 32 * 64 + 2 * 32) + 32
    assert shape.base - shape.embedding == matrices
    per_token = 4 * matrices + 12 * 2 * 10 * 32
    assert count_step_flops(shape, tokens=3, supervised=2, seq_length=10) == 3 * per_token + 2 * 4 * 32 * 264
    assert count_forward_flops(shape, tokens=3) == 6 * matrices
    assert estimate_seconds(100.0, 10.0) == (20.0, 40.0, 100.0)


def test_preflight_estimates(job):
    one = job(resources={"price_per_worker_hour": 3.6})
    plan = make_plan(one)
    found = preflight(one, plan, (SMALL,), flops_per_s=1e9)
    assert found.max_micro_batch and found.max_micro_batch > 4 and not found.warnings
    assert found.total_seconds[1] == pytest.approx(plan.flops.total / 1e9 / 0.5)
    assert found.cost == pytest.approx([one / 1000 for one in found.total_seconds])
    assert plan.flops.total == pytest.approx(plan.steps * plan.flops.step + plan.flops.eval)
    assert preflight(job(), plan, (SMALL,), flops_per_s=1e9).cost is None
    quarter = preflight(job(resources={"cpus_per_worker": 1}), plan, (SMALL,), flops_per_s=1e9)
    assert quarter.total_seconds[1] == pytest.approx(4 * found.total_seconds[1])
    assert "1 worker(s) with 1 core(s) and 0 GPU(s) each" in "\n".join(quarter.lines())


def test_a_step_reaches_less_of_the_matmul_rate_with_amx(job):
    def estimate(dtype: str, instructions: str) -> dict:
        one, machine = job(model__dtype=dtype), replace(SMALL, cpu_bfloat16=instructions)
        return preflight(one, make_plan(one), (machine,), flops_per_s=1e9).to_json()["preflight"]

    amx, *others = (estimate(*case) for case in [("bfloat16", "AMX"), ("bfloat16", "AVX512-BF16"), ("float32", "AMX")])
    for other in others:
        assert other["efficiency"][1] > amx["efficiency"][1] and other["total_seconds"][1] < amx["total_seconds"][1]


@pytest.mark.parametrize(("capacity", "advice"), [(2, "per_device_train_batch_size="), (0, "lower `data.max_length`")])
def test_oom_warning_suggests_a_setting_that_fits(job, capacity, advice, monkeypatch):
    monkeypatch.setattr("lmray.train.planning.job_memory.get_process_bytes", lambda: GIB)
    one = job()
    plan = make_plan(one)
    fixed = plan.memory_bytes["total"] - 4 * plan.row_bytes
    memory = int((fixed + (capacity + 0.5) * plan.row_bytes) / 0.9) if capacity else GIB
    machines = (Machine("tight", 2, 0, memory),)
    found = preflight(one, make_plan(one, machines=machines), machines, flops_per_s=1e9)
    assert found.max_micro_batch == capacity
    (warning,) = found.warnings
    assert advice in warning


def test_weights_that_exceed_memory_are_rejected(job):
    with pytest.raises(CapacityError, match="the weights alone"):
        preflight(job(), make_plan(job()), (Machine("tiny", 2, 0, 1000),), flops_per_s=1e9)


def test_worker_share_of_a_machine():
    assert get_worker_memory((BIG, SMALL), workers=2, on_gpu=False) == 16 * GIB
    assert get_worker_memory((SMALL,), workers=3, on_gpu=False) == 16 * GIB // 3
    assert get_worker_memory((BIG, SMALL), workers=1, on_gpu=True) == 80 * GIB
    assert get_worker_memory((Machine("silent", 8, 1, GIB),), workers=1, on_gpu=True) is None


@pytest.mark.parametrize(
    ("wanted", "message"),
    [
        ({"gpus_per_worker": 1, "workers": 3}, "capacity for 2"),
        ({"cpus_per_worker": 9}, "capacity for 0"),
        ({"cpus_per_worker": 4, "workers": 4}, "capacity for 3"),
    ],
)
def test_unavailable_resources_are_rejected(wanted, message):
    with pytest.raises(CapacityError, match=message):
        check_resources(Resources.model_validate({"gpus_per_worker": 0} | wanted), (BIG, SMALL))
    with pytest.raises(CapacityError, match="no GPU"):
        check_resources(Resources(gpus_per_worker=1), (SMALL,))
    check_resources(Resources(cpus_per_worker=4, gpus_per_worker=0, workers=3), (BIG, SMALL))


def test_several_problems_are_combined_and_a_single_one_is_unchanged():
    def missing():
        raise DataError("data", "gone")

    def wrong():
        raise ConfigError("model", "odd", hint="mend it")

    with pytest.raises(DataError, match="gone"):
        run_checks([missing, lambda: None])
    with pytest.raises(ConfigError) as caught:
        run_checks([missing, wrong])
    assert "data: gone" in str(caught.value) and "hint: mend it" in str(caught.value)


def test_run_with_a_price_reports_its_cost(job, tmp_path):
    resources = Resources(price_per_worker_hour=3600.0)
    assert compute_cost(resources, 2.0, workers=1) == 2.0 and compute_cost(resources, 2.0, workers=3) == 6.0
    metrics = run_here(job(resources={"price_per_worker_hour": 3600.0}), tmp_path / "scratch").metrics
    assert metrics["run.cost"] == pytest.approx(metrics["run.seconds"], rel=1e-3)


def test_unavailable_reserved_memory_is_rejected():
    check_resources(Resources(memory_per_worker_gib=BIG.memory_bytes / 2**30), (BIG,))
    with pytest.raises(CapacityError, match="memory_per_worker_gib"):
        check_resources(Resources(memory_per_worker_gib=2 * BIG.memory_bytes / 2**30), (BIG,))

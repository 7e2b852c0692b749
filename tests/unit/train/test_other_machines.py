"""Planning for machines other than the driver's, and resuming on other machines."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
import torch

from lmray.context import LocalContext
from lmray.errors import ConfigError
from lmray.models.precision import choose_common_dtype, get_compute_dtype
from lmray.scheduling.resources.hardware import Machine, describe_machines
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here, tiny_job
from lmray.train import program
from lmray.train.planning.identity import load_stored_plan
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training

GIB = 2**30
A100 = Machine("a100-1", 16, 1, 256 * GIB, 80 * GIB, gpu_bfloat16=True, libraries=("bitsandbytes",))
OLD = Machine("v100-1", 8, 1, 64 * GIB, 16 * GIB)
HEAD = Machine("head", 2, 0, 4 * GIB)
FOUR = tuple(replace(A100, name=f"a100-{number}") for number in range(1, 5))
AUTO = {"model__dtype": "auto", "sharding": "auto"}


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", **AUTO | changes)


def test_head_without_gpus_plans_for_gpu_workers(job):
    one = job(resources={"workers": 4, "gpus_per_worker": 1})
    plan = make_plan(one, machines=(HEAD, *FOUR))
    assert (plan.device, plan.dtype, plan.sharding["name"]) == ("cuda", "bfloat16", "ddp")
    assert plan.machines == ("4 with 16 cores, 256.0 GiB, 1 GPU(s) of 80.0 GiB",), "the head runs no worker"
    assert any("4 with 16 cores" in line for line in plan.summary_lines())


def test_slowest_and_smallest_machine_decide(job, monkeypatch):
    one = job(resources={"workers": 2, "gpus_per_worker": 1})
    plan = make_plan(one, machines=(A100, OLD))
    assert plan.dtype == "float32" and "the GPU of v100-1 has no native bf16" in plan.reasons["dtype"]
    small = replace(OLD, gpu_memory_bytes=2**20)
    assert make_plan(one, machines=(A100, small)).sharding["name"] == "fsdp2", "the model does not fit the smaller one"


def test_machine_with_too_few_cores_is_ignored(job):
    large = replace(OLD, gpus=0, gpu_memory_bytes=None, cpu_bfloat16="AMX")
    assert make_plan(job(resources={"cpus_per_worker": 8}), machines=(HEAD, large)).dtype == "bfloat16"
    assert make_plan(job(resources={"cpus_per_worker": 2}), machines=(HEAD, large)).dtype == "float32"


@pytest.mark.parametrize(
    ("machines", "on_gpu", "dtype", "reason"),
    [
        ((HEAD,), False, "float32", "the CPU has neither"),
        ((replace(HEAD, cpu_bfloat16="AMX"),), False, "bfloat16", "the CPU has AMX"),
        ((replace(HEAD, cpu_bfloat16="AMX"), HEAD), False, "float32", "the CPU of head has neither"),
        (
            (replace(HEAD, cpu_bfloat16="AMX"), replace(HEAD, cpu_bfloat16="AVX512-BF16")),
            False,
            "bfloat16",
            "the CPU has AMX or AVX512-BF16",
        ),
        ((A100,), True, "bfloat16", "the GPU has native bf16"),
        ((HEAD,), True, "float32", "there is no GPU to query"),
    ],
)
def test_dtype_is_fast_on_all_machines(machines, on_gpu, dtype, reason):
    found, why = choose_common_dtype("auto", machines, on_gpu=on_gpu)
    assert found == dtype and reason in why
    assert choose_common_dtype("float32", machines, on_gpu=on_gpu) == ("float32", "set by the job")


def test_libraries_are_looked_up_on_the_workers(job):
    wanted = {"model__quantization": "int8", "resources": {"gpus_per_worker": 1}}
    with pytest.raises(ConfigError, match="needs the library `bitsandbytes`"):
        make_plan(job(**wanted), machines=(A100, OLD))
    assert "int8" in make_plan(job(**wanted), machines=(A100,)).reasons["quantization"]


def test_worker_stores_and_follows_the_given_plan(job, tmp_path, monkeypatch):
    one = job(resources={"gpus_per_worker": 1}, model__attn_implementation="sdpa")  # `varlen` would fall back here
    plan = make_plan(one, machines=FOUR)
    made = []
    policy = program.make_policy
    monkeypatch.setattr(program, "make_policy", lambda *a, **k: made.append(policy(*a, **k)) or made[-1])
    program.train(one, LocalContext(run_folder(one), scratch=tmp_path / "scratch"), plan=plan)
    assert json.loads((run_folder(one) / "plan.json").read_text()) == json.loads(
        json.dumps({"format": 1, **plan.to_json()})
    )
    assert get_compute_dtype(made[0].model) == torch.bfloat16


def test_resume_on_other_hardware_retains_the_dtype_and_says_so(job, tmp_path):
    began = job(resources={"gpus_per_worker": 1})
    plan = make_plan(began, machines=FOUR)
    stopping = iter([False, False, True, True])
    context = LocalContext(run_folder(began), scratch=tmp_path / "scratch", stop=lambda: next(stopping, True))
    assert program.train(began, context, plan=plan).status == "stopped"
    on_cpus = job()
    before = load_stored_plan(on_cpus, prepare_training(on_cpus), run_folder(on_cpus))
    again = make_plan(on_cpus, machines=(HEAD,), previous=before)
    assert (again.device, again.dtype) == ("cpu", "bfloat16")
    assert "as at the start of the run" in again.reasons["dtype"] and "would use float32" in again.reasons["dtype"]
    assert any("bfloat16 as at the start of the run" in line for line in again.summary_lines())
    assert run_here(on_cpus, tmp_path / "scratch").status == "succeeded"
    kept = json.loads((run_folder(on_cpus) / "plan.json").read_text())
    assert (kept["device"], kept["dtype"]) == ("cpu", "bfloat16")


def test_float32_run_stays_float32_on_a_gpu(job, tmp_path):
    one = job()
    before = make_plan(one, machines=(HEAD,)).to_json()
    plan = make_plan(job(resources={"gpus_per_worker": 1}), machines=(A100,), previous=before)
    assert plan.dtype == "float32" and "a new run would use bfloat16" in plan.reasons["dtype"]


def test_equal_machines_are_described_together():
    assert describe_machines([OLD]) == ("v100-1 (8 cores, 64.0 GiB, 1 GPU(s) of 16.0 GiB)",)
    assert describe_machines([*FOUR, HEAD]) == (
        "4 with 16 cores, 256.0 GiB, 1 GPU(s) of 80.0 GiB",
        "head (2 cores, 4.0 GiB)",
    )

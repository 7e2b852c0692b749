"""The choice of a sharding strategy, and its effect on the plan."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from lmray.components.adapters.lora import Lora
from lmray.components.sharding.auto import Auto
from lmray.components.sharding.base import ModelNeeds
from lmray.components.sharding.ddp import Ddp
from lmray.components.sharding.deepspeed import Deepspeed
from lmray.components.sharding.fsdp2 import Fsdp2
from lmray.components.sharding.single import Single
from lmray.errors import CapacityError, ConfigError, LmrayError
from lmray.models.shape import read_shape
from lmray.scheduling.resources.hardware import get_local_machine
from lmray.testing.jobs import tiny_job
from lmray.train.planning import plan
from lmray.train.planning.memory import PlannedBatch, estimate_memory
from lmray.train.planning.plan import make_plan


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    def make(**changes):
        return tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)

    return make


@pytest.mark.parametrize(
    ("workers", "need", "name", "why"),
    [
        (1, ModelNeeds(adapter_only=False, fits=False), "single", "one worker"),
        (2, ModelNeeds(adapter_only=True, fits=True), "ddp", "only an adapter"),
        (2, ModelNeeds(adapter_only=True, fits=False), "fsdp2", "does not fit"),
        (2, ModelNeeds(adapter_only=False, fits=True), "fsdp2", "sharded over 2"),
        (4, None, "fsdp2", "sharded over 4"),
    ],
)
def test_auto_chooses_a_strategy_and_gives_the_reason(workers, need, name, why):
    sharding, reason = Auto().resolve(workers=workers, need=need)
    assert sharding.name == name and why in reason


def test_unsuitable_strategy_suggests_another():
    with pytest.raises(CapacityError, match="one worker") as caught:
        Single().resolve(workers=2)
    assert "sharding: auto" in str(caught.value)


def test_plan_names_the_strategy_and_uses_stock_kernels_with_sharded_weights(job, monkeypatch):
    both = make_plan(job(sharding="auto", resources={"workers": 2}))
    assert both.sharding["name"] == "ddp" and both.kernels == "fused" and both.rows_per_step == 8
    assert any("only an adapter" in line for line in both.lines())
    small = replace(get_local_machine(), memory_bytes=2**20)
    monkeypatch.setattr(plan, "get_local_machine", lambda: small)
    shared = make_plan(job(sharding="auto", resources={"workers": 2}))
    assert (shared.sharding["name"], shared.kernels) == ("fsdp2", "plain")
    assert "unsharded weights" in shared.reasons["kernels"]
    assert shared.run_key == both.run_key, "sharding is not in the run key"
    with pytest.raises(ConfigError, match="unsharded weights"):
        make_plan(job(sharding="fsdp2", resources={"workers": 2}, model__kernels="fused"))


@pytest.mark.parametrize("changes", [{"adapter": "adalora"}, {"train__optim": "adafactor"}])
def test_settings_that_need_full_weights_reject_sharding(job, changes):
    make_plan(job(sharding="ddp", resources={"workers": 2}, **changes))
    with pytest.raises(ConfigError, match="needs unsharded on every worker"):
        make_plan(job(sharding="fsdp2", resources={"workers": 2}, **changes))
    with pytest.raises(ConfigError, match="needs unsharded on every worker"):
        make_plan(job(sharding={"name": "deepspeed", "stage": 1}, resources={"workers": 2}, **changes))


@pytest.mark.parametrize(
    ("sharding", "divided"),
    [
        (Ddp(), ()),
        (Deepspeed(stage=1), ("optimizer",)),
        (Deepspeed(stage=2), ("optimizer", "gradients")),
        (Deepspeed(stage=3), ("optimizer", "gradients", "weights")),
        (Fsdp2(), ("optimizer", "gradients", "weights")),
    ],
    ids=["ddp", "stage 1", "stage 2", "stage 3", "fsdp2"],
)
def test_sharded_memory_is_divided_by_the_workers(tiny_model, sharding, divided):
    shape = read_shape(tiny_model, lambda model: Lora(r=4).attach(model, seed=0))
    settings = {"dtype": "float32", "device": "cpu", "process_bytes": 0, "optimizer_bytes": 1000, "workers": 4}
    rows = PlannedBatch(1, 8, 4, packed=False)
    whole, shared = (estimate_memory(shape, rows, **settings, sharding=one) for one in (None, sharding))
    for part in ("weights", "gradients", "optimizer"):
        assert shared[part] == (-(-whole[part] // 4) if part in divided else whole[part])
    assert ("gathered" in shared) == ("weights" in divided), "what is gathered of a block counts"
    assert shared["total"] == sum(size for part, size in shared.items() if part != "total")
    large = replace(shape, weights_bytes=10**9)  # so that buffers are negligible
    again = estimate_memory(large, rows, **settings, sharding=sharding, loads_unsharded=True)
    assert ("loading" in again) == ("weights" in divided)
    assert again["total"] >= large.weights_bytes


@pytest.mark.parametrize(
    ("changes", "loading", "why"),
    [
        ({}, "by part", "only its shard"),
        ({"sharding": {"name": "deepspeed", "stage": 3}}, "by part", "only its shard"),
        ({"adapter": "full"}, "by part", "only its shard"),
        ({"adapter": {"name": "lora", "init_lora_weights": "olora"}}, "whole", "initialized from the model's weights"),
        (
            {"adapter": {"name": "lora", "modules_to_save": ["lm_head"]}},
            "whole",
            "initialized from the model's weights",
        ),
        ({"sharding": "ddp"}, "whole", None),
        ({"sharding": {"name": "deepspeed", "stage": 2}}, "whole", None),
    ],
)
def test_plan_says_how_sharded_weights_are_loaded(job, changes, loading, why):
    plan = make_plan(job(**{"sharding": "fsdp2", "resources": {"workers": 2}, **changes}))
    said = [line for line in plan.lines() if line.startswith("loading")]
    assert plan.loading == loading
    assert (why is None and not said) or (why in said[0] and loading in said[0])


def test_resumed_run_has_the_same_steps(job):
    one, two = make_plan(job()), job(sharding="ddp", resources={"workers": 2})
    assert make_plan(two).rows_per_step == 2 * one.rows_per_step
    went_on = make_plan(two, previous=one.to_json())
    assert (went_on.rows_per_step, went_on.samples, went_on.steps) == (one.rows_per_step, one.samples, one.steps)
    assert went_on.sharding["name"] == "ddp"


def test_architecture_without_declared_blocks_is_rejected():
    with pytest.raises(ConfigError, match="_no_split_modules"):
        Fsdp2().parallelize(torch.nn.Linear(2, 2), lambda model: torch.optim.SGD(model.parameters()), "cpu")


@pytest.mark.parametrize(
    ("resources", "found"),
    [({"workers": {"min": 1, "max": 2}}, "resources.workers"), ({"workers": 2, "on_oom": "halve"}, "resources.on_oom")],
)
def test_strategy_that_cannot_resume_rejects_jobs_that_need_to(job, resources, found):
    disk = {"name": "deepspeed", "stage": 3, "offload_param": "nvme", "nvme_path": "/disk"}
    (warning,) = [one for one in make_plan(job(sharding=disk, resources={"workers": 2})).warnings if "nvme" in one]
    assert "a failure ends the run" in warning
    with pytest.raises(ConfigError, match=f"{found}: .* resumes from a checkpoint.*NVMe"):
        make_plan(job(sharding=disk, resources=resources))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"resources.workers": 3}, "2 does not divide the job's 3 worker"),
        ({"resources.workers": 4, "sharding.context_parallel": 4}, "4 does not divide 2 key-value heads"),
        ({"resources.workers": {"min": 1, "max": 2}}, "fixed number of workers"),
        ({"model.attn_implementation": "eager"}, "model.attn_implementation=sdpa"),
    ],
)
@pytest.mark.integration
def test_context_parallelism_is_refused_where_it_cannot_run(tiny_model, tiny_data, tmp_path, changes, message):
    sharding = {"name": "auto", "context_parallel": 2}
    job = tiny_job(tiny_model, tiny_data, tmp_path, sharding=sharding, resources={"workers": 2})
    with pytest.raises(LmrayError, match=message):
        make_plan(job.changed(changes))

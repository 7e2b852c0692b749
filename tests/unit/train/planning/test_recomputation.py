"""Where the plan lets gradient checkpointing keep attention's outputs."""

from __future__ import annotations

from dataclasses import replace

import pytest

from lmray.scheduling.resources.hardware import Machine
from lmray.testing.jobs import tiny_job
from lmray.testing.tiny import tiny_model_folder
from lmray.train.planning.plan import make_plan
from lmray.train.planning.recomputation import MAX_FILLED_FRACTION

GPUS = Machine("a100", 16, 2, 2**38, 80 * 2**30, gpu_bfloat16=True)


@pytest.fixture
def plan(tiny_model, tiny_data, tmp_path):
    def make(machine=GPUS, model=tiny_model, **changes):
        settings = {"resources": {"gpus_per_worker": 1}, "model__dtype": "auto", "train__gradient_checkpointing": True}
        return make_plan(tiny_job(model, tiny_data, tmp_path / "store", **settings | changes), machines=(machine,))

    return make


def test_outputs_are_kept_only_where_there_is_room_and_change_no_run_key(plan):
    roomy = plan()
    memory = dict(roomy.memory_bytes)
    total = memory.pop("total")
    assert roomy.keeps_attention and total == sum(memory.values()) > roomy.required_bytes
    assert any(line.startswith("recompute  layers without their attention") for line in roomy.lines())

    tight = plan(replace(GPUS, gpu_memory_bytes=int((total - 1) / MAX_FILLED_FRACTION)))
    assert not tight.keeps_attention and "80%" in tight.reasons["recomputation"]
    assert tight.memory_bytes["total"] == roomy.required_bytes and tight.run_key == roomy.run_key
    assert not plan(replace(GPUS, gpu_memory_bytes=None)).keeps_attention

    shared = replace(GPUS, gpu_memory_bytes=2 * total)
    assert plan(shared).keeps_attention and not plan(shared, resources={"gpus_per_worker": 0.5}).keeps_attention


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"train__activation_offloading": True}, "activation_offloading"),
        ({"train__torch_compile": True}, "torch_compile"),
        ({"model__attn_implementation": "flex_attention"}, "flex_attention"),
        ({"model__attn_implementation": "eager"}, "eager"),
        ({"sharding": "deepspeed", "resources": {"gpus_per_worker": 1, "workers": 2}}, "deepspeed"),
    ],
)
def test_whole_layers_are_recomputed_where_keeping_does_not_combine(plan, changes, reason):
    found = plan(replace(GPUS, libraries=("deepspeed",)), **changes)
    assert not found.keeps_attention and reason in found.reasons["recomputation"]


def test_attention_with_dropout_is_recomputed(plan, tmp_path):
    found = plan(model=tiny_model_folder(tmp_path / "dropout", attention_dropout=0.1))
    assert not found.keeps_attention and "dropout" in found.reasons["recomputation"]


@pytest.mark.parametrize("changes", [{"train__gradient_checkpointing": False}, {"resources": {}}])
def test_nothing_is_decided_without_checkpointing_or_on_a_cpu(plan, changes):
    found = plan(**changes)
    assert not found.keeps_attention and "recomputation" not in found.reasons

"""Which attention and whose kernels a plan chooses for machines with GPUs, seen from one without."""

from __future__ import annotations

from dataclasses import replace

import pytest
from transformers import LlamaConfig

from lmray.context import LocalContext
from lmray.errors import ConfigError
from lmray.models.kernels import liger
from lmray.models.kernels.packing_support import read_apart
from lmray.resources.hardware import Machine
from lmray.storage.store import run_folder
from lmray.testing.flash_attention import flash_attention_here
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train import model as models
from lmray.train import program
from lmray.train.planning.plan import make_plan

GIB = 2**30
FLASH = "flash_attention_2"
BARE = Machine("a100", 16, 1, 256 * GIB, 80 * GIB, gpu_bfloat16=True)
FULL = replace(BARE, libraries=("flash_attn", "liger_kernel"))
HEAD = Machine("head", 2, 0, 4 * GIB)
GPU = {"resources": {"gpus_per_worker": 1}, "model__dtype": "auto"}


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)


def test_a_gpu_gets_what_is_installed_there_and_the_plan_says_so(job):
    plan = make_plan(job(**GPU, data__packing=True), machines=(HEAD, FULL))
    assert (plan.attention, plan.kernels) == (FLASH, "liger")
    lines = "\n".join(plan.lines())
    assert "attention  flash_attention_2: packed examples need no mask" in lines
    assert "kernels    liger: Liger's kernels are there" in lines


def test_where_they_are_missing_the_plan_says_what_to_install(job):
    plan = make_plan(job(**GPU, data__packing=True), machines=(FULL, replace(BARE, name="other")))
    assert (plan.attention, plan.kernels) == ("sdpa", "plain")
    assert "is not installed on a100" not in plan.reasons["attention"] + plan.reasons["kernels"]
    assert "`flash-attn` is not installed on other: `pip install flash-attn" in plan.reasons["attention"]
    assert "`liger-kernel` is not installed on other: `pip install 'lmray[gpu]'`" in plan.reasons["kernels"]


@pytest.mark.parametrize(
    ("changes", "machine", "reason"),
    [
        ({"train__per_device_train_batch_size": 1}, FULL, "need neither a mask nor padding"),
        ({"method": {"name": "pretrain"}}, FULL, "need neither a mask nor padding"),
        ({"model__dtype": "float32"}, FULL, "does not compute in float32"),
        ({"model__dtype": "bfloat16"}, replace(FULL, gpu_bfloat16=False), "does not run on the GPU of a100"),
        ({"train__torch_compile": True}, FULL, "where layers are compiled"),
        ({"adapter": {"name": "prompt_tuning"}}, FULL, "without virtual tokens"),
    ],
)
def test_flash_attention_is_chosen_only_where_it_is_exact_and_faster(job, changes, machine, reason):
    plan = make_plan(job(**GPU | changes), machines=(machine,))
    assert plan.attention == "sdpa" and reason in plan.reasons["attention"]


def test_heads_that_flash_attention_does_not_take_are_named():
    shape = {"vocab_size": 99, "hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    assert read_apart(LlamaConfig(**shape, head_dim=256)).unfit_for_flash is None
    assert "at most 256 numbers" in (read_apart(LlamaConfig(**shape, head_dim=512)).unfit_for_flash or "")


@pytest.mark.parametrize(
    ("changes", "machine", "refused"),
    [
        ({"model__attn_implementation": FLASH}, HEAD, "cannot train on a CPU"),
        ({"model__kernels": "liger"}, HEAD, "`liger` does not fit: Liger's kernels run on GPUs"),
        (GPU | {"model__attn_implementation": FLASH, "model__dtype": "float32"}, FULL, "does not compute in float32"),
        (GPU | {"model__kernels": "liger"}, BARE, "`liger` does not fit: `liger-kernel` is not installed on a100"),
        (GPU | {"model__kernels": "liger", "train__torch_compile": True}, FULL, "`torch_compile` compiles"),
        (GPU | {"model__kernels": "fused"}, FULL, "`fused` does not fit: the fused functions run on CPUs"),
    ],
)
def test_what_is_named_and_cannot_run_there_is_refused(job, changes, machine, refused):
    with pytest.raises(ConfigError, match=refused):
        make_plan(job(**changes), machines=(machine,))


def test_flash_attention_by_name_may_come_from_the_hub(job):
    plan = make_plan(job(**GPU, model__attn_implementation=FLASH), machines=(BARE,))
    assert plan.attention == FLASH and "fetches its kernels from the Hub" in plan.reasons["attention"]


def test_what_was_planned_for_gpus_is_what_runs_with_the_curve_of_plain_steps(job, tmp_path, monkeypatch):
    """On a CPU, with stand-ins for both packages; measured with answers afterwards."""
    changes = {"data__packing": True, "train__gradient_checkpointing": True, "evaluate": {"tasks": ["loss", "f1"]}}
    plain = job(name="plain", model__kernels="plain", **changes)
    run_here(plain, tmp_path / "scratch")
    on_gpus, running = job(name="gpus", **changes | {"resources": {"gpus_per_worker": 1}}), []

    class Stand(liger.Liger):
        def _taken(self, base):
            def forward(module, hidden):
                running.append(module)
                return type(module).forward(module, hidden)

            self.forwards = {one: forward.__get__(one) for one in base.modules() if type(one).__name__ == "LlamaMLP"}
            return {}

    monkeypatch.setattr(models, "Liger", Stand)
    chosen = make_plan(
        on_gpus.model_copy(update={"model": on_gpus.model.model_copy(update={"dtype": "bfloat16"})}), machines=(FULL,)
    )
    assert (chosen.attention, chosen.kernels) == (FLASH, "liger")
    plan = replace(make_plan(on_gpus, machines=(FULL,)), attention=FLASH, kernels="liger")  # in float32, to compare
    with flash_attention_here() as told:
        context = LocalContext(run_folder(on_gpus), scratch=tmp_path / "scratch")
        assert program.train(on_gpus, context, plan=plan).status == "succeeded"
    assert running and told and None not in told
    assert curve(on_gpus) == pytest.approx(curve(plain), abs=1e-4)

"""The attention and kernels that a plan chooses for GPU machines, tested without a GPU."""

from __future__ import annotations

from dataclasses import replace

import pytest
from transformers import LlamaConfig

from lmray.context import LocalContext
from lmray.errors import ConfigError
from lmray.models.kernels import liger
from lmray.models.kernels.packing_support import probe_packing_support
from lmray.resources.hardware import Machine
from lmray.storage.store import run_folder
from lmray.testing.flash_attention import fake_flash_attention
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


def test_gpu_plan_uses_the_installed_kernels(job):
    plan = make_plan(job(**GPU, data__packing=True), machines=(HEAD, FULL))
    assert (plan.attention, plan.kernels) == (FLASH, "liger")
    lines = "\n".join(plan.lines())
    assert "attention  flash_attention_2: packed examples need no mask" in lines
    assert "kernels    liger: Liger's kernels are installed" in lines


def test_plan_suggests_installing_missing_kernels(job):
    plan = make_plan(job(**GPU, data__packing=True), machines=(FULL, replace(BARE, name="other")))
    assert (plan.attention, plan.kernels) == ("sdpa", "plain")
    assert "is not installed on a100" not in plan.reasons["attention"] + plan.reasons["kernels"]
    assert "`flash-attn` is not installed on other: run `pip install flash-attn" in plan.reasons["attention"]
    assert "`liger-kernel` is not installed on other: run `pip install 'lmray[gpu]'`" in plan.reasons["kernels"]


@pytest.mark.parametrize(
    ("changes", "machine", "reason"),
    [
        ({"train__per_device_train_batch_size": 1}, FULL, "need neither a mask nor padding"),
        ({"method": {"name": "pretrain"}}, FULL, "need neither a mask nor padding"),
        ({"model__dtype": "float32"}, FULL, "does not support float32"),
        ({"model__dtype": "bfloat16"}, replace(FULL, gpu_bfloat16=False), "does not run on the GPU of a100"),
        ({"train__torch_compile": True}, FULL, "`torch_compile`"),
        ({"adapter": {"name": "prompt_tuning"}}, FULL, "virtual tokens"),
    ],
)
def test_flash_attention_is_chosen_only_where_it_is_exact_and_faster(job, changes, machine, reason):
    plan = make_plan(job(**GPU | changes), machines=(machine,))
    assert plan.attention == "sdpa" and reason in plan.reasons["attention"]


def test_head_sizes_unsupported_by_flash_attention_are_reported():
    shape = {"vocab_size": 99, "hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    assert probe_packing_support(LlamaConfig(**shape, head_dim=256)).flash_unsupported_reason is None
    assert "256" in (probe_packing_support(LlamaConfig(**shape, head_dim=512)).flash_unsupported_reason or "")


@pytest.mark.parametrize(
    ("changes", "machine", "refused"),
    [
        ({"model__attn_implementation": FLASH}, HEAD, "cannot train on a CPU"),
        ({"model__kernels": "liger"}, HEAD, "`liger` is unsupported: Liger's kernels run on GPUs"),
        (GPU | {"model__attn_implementation": FLASH, "model__dtype": "float32"}, FULL, "does not support float32"),
        (GPU | {"model__kernels": "liger"}, BARE, "`liger` is unsupported: `liger-kernel` is not installed on a100"),
        (GPU | {"model__kernels": "liger", "train__torch_compile": True}, FULL, "`torch_compile` compiles"),
        (GPU | {"model__kernels": "fused"}, FULL, "`fused` is unsupported: the fused kernels run on CPUs"),
    ],
)
def test_unsupported_explicit_choice_is_rejected(job, changes, machine, refused):
    with pytest.raises(ConfigError, match=refused):
        make_plan(job(**changes), machines=(machine,))


def test_explicit_flash_attention_may_come_from_the_hub(job):
    plan = make_plan(job(**GPU, model__attn_implementation=FLASH), machines=(BARE,))
    assert plan.attention == FLASH and "fetches its kernels from the Hub" in plan.reasons["attention"]


def test_gpu_plan_runs_and_matches_the_loss_of_stock_kernels(job, tmp_path, monkeypatch):
    """Runs on a CPU with stand-ins for both packages, then evaluates with generation."""
    changes = {"data__packing": True, "train__gradient_checkpointing": True, "evaluate": {"tasks": ["loss", "f1"]}}
    plain = job(name="plain", model__kernels="plain", **changes)
    run_here(plain, tmp_path / "scratch")
    on_gpus, running = job(name="gpus", **changes | {"resources": {"gpus_per_worker": 1}}), []

    class FakeLiger(liger.LigerKernels):
        def _capture_patches(self, base):
            def forward(module, hidden):
                running.append(module)
                return type(module).forward(module, hidden)

            self.forwards = {one: forward.__get__(one) for one in base.modules() if type(one).__name__ == "LlamaMLP"}
            return {}

    monkeypatch.setattr(models, "LigerKernels", FakeLiger)
    chosen = make_plan(
        on_gpus.model_copy(update={"model": on_gpus.model.model_copy(update={"dtype": "bfloat16"})}), machines=(FULL,)
    )
    assert (chosen.attention, chosen.kernels) == (FLASH, "liger")
    assert chosen.prefix_sharing is None and FLASH in chosen.reasons["prefix_sharing"]
    sharing = job(model__dtype="bfloat16", resources={"gpus_per_worker": 1}, train__prefix_sharing="on")
    assert make_plan(sharing, machines=(FULL,)).attention == "sdpa"
    plan = replace(make_plan(on_gpus, machines=(FULL,)), attention=FLASH, kernels="liger", data=chosen.data)  # float32
    with fake_flash_attention() as calls:
        context = LocalContext(run_folder(on_gpus), scratch=tmp_path / "scratch")
        assert program.train(on_gpus, context, plan=plan).status == "succeeded"
    assert running and calls and None not in calls
    assert curve(on_gpus) == pytest.approx(curve(plain), abs=1e-4)

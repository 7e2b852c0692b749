"""The attention and kernels that a plan chooses for GPU machines, tested without a GPU."""

from __future__ import annotations

from dataclasses import replace

import pytest
from transformers import LlamaConfig

from lmray.context import LocalContext
from lmray.errors import ConfigError
from lmray.models.kernels import liger
from lmray.models.kernels.attention import FLEX, VARLEN
from lmray.models.kernels.packing_support import probe_packing_support
from lmray.scheduling.resources.hardware import Machine
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train import model as models
from lmray.train import program
from lmray.train.ending.probe import save_probe
from lmray.train.planning import kernels
from lmray.train.planning.plan import make_plan
from lmray.train.startup_checks import kernel_check
from tests.numerics.test_prefix_sharing import make_config
from tests.support.flash_attention import fake_flash_attention

GIB = 2**30
FLASH = "flash_attention_2"
BARE = Machine("a100", 16, 1, 256 * GIB, 80 * GIB, gpu_bfloat16=True)
FULL = replace(BARE, libraries=("flash_attn", "liger_kernel"))
HEAD = Machine("head", 2, 0, 4 * GIB)
GPU = {"resources": {"gpus_per_worker": 1}, "model__dtype": "auto"}


@pytest.fixture(autouse=True)
def current_pytorch(monkeypatch):
    monkeypatch.setattr(kernels, "has_varlen_attention", lambda: True)


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)


def test_gpu_plan_uses_the_installed_kernels(job):
    plan = make_plan(job(**GPU, data__packing=True), machines=(HEAD, FULL))
    assert (plan.attention, plan.kernels) == (VARLEN, "liger")
    lines = "\n".join(plan.lines())
    assert "attention  varlen: packed examples need no mask" in lines
    assert "kernels    liger: Liger's kernels are installed" in lines


def test_plan_suggests_installing_missing_kernels(job):
    plan = make_plan(job(**GPU, data__packing=True), machines=(FULL, replace(BARE, name="other")))
    assert (plan.attention, plan.kernels) == (VARLEN, "plain")
    assert "is not installed on a100" not in plan.reasons["attention"] + plan.reasons["kernels"]
    assert "`liger-kernel` is not installed on other: run `pip install 'lmray[gpu]'`" in plan.reasons["kernels"]


@pytest.mark.parametrize(
    ("changes", "machine", "reason"),
    [
        ({"train__per_device_train_batch_size": 1}, FULL, "need neither a mask nor padding"),
        ({"method": {"name": "pretrain"}}, FULL, "need neither a mask nor padding"),
        ({"model__dtype": "float32"}, FULL, "does not support float32"),
        ({"model__dtype": "bfloat16"}, replace(FULL, gpu_bfloat16=False), "does not run on the GPU of a100"),
        ({"adapter": {"name": "prompt_tuning"}}, FULL, "virtual tokens"),
    ],
)
def test_varlen_is_chosen_only_where_it_is_exact_and_faster(job, changes, machine, reason):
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


def test_explicit_flash_attention_is_never_downloaded(job):
    asked = job(**GPU, model__attn_implementation=FLASH)
    assert make_plan(asked, machines=(FULL,)).attention == FLASH
    plan = make_plan(asked, machines=(BARE,))
    assert plan.attention == VARLEN and "`flash-attn` is not installed on a100" in plan.reasons["attention"]


@pytest.mark.parametrize(("machine", "attention"), [(FULL, FLASH), (BARE, FLEX)])
def test_an_older_pytorch_builds_no_dense_mask_either(job, monkeypatch, machine, attention):
    monkeypatch.setattr(kernels, "has_varlen_attention", lambda: False)
    assert make_plan(job(**GPU, data__packing=True), machines=(machine,)).attention == attention


@pytest.mark.parametrize(
    ("family", "has_images", "attention"),
    [("gpt_oss", False, FLEX), ("gemma3", False, VARLEN), ("gemma3", True, None), ("qwen3_vl", True, VARLEN)],
)
def test_attention_follows_the_architecture(job, family, has_images, attention):
    support = probe_packing_support(make_config(family))
    if not support.isolates_by_mask:
        pytest.skip("this version of transformers cannot pack it")
    options = {"dtype": "bfloat16", "device": "cuda", "has_images": has_images}
    assert kernels.choose_attention(job(**GPU), support, (FULL,), **options)[0] == attention


def test_the_plan_counts_an_evaluation_that_needs_more_than_training(job):
    def plan_memory(**changes):
        small = {"train__per_device_train_batch_size": 1, "train__gradient_checkpointing": True}
        return make_plan(job(**GPU, **small, **changes), machines=(BARE,)).memory_bytes

    packed_validation = plan_memory()
    generating = plan_memory(evaluate={"tasks": ["f1"], "max_new_tokens": 700})
    assert 0 < packed_validation["evaluation"] < generating["evaluation"]
    assert generating["total"] == sum(size for part, size in generating.items() if part != "total")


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

    for module in (models, kernel_check):
        monkeypatch.setattr(module, "LigerKernels", FakeLiger)
    chosen = make_plan(
        on_gpus.changed({"model.dtype": "bfloat16", "model.attn_implementation": FLASH}), machines=(FULL,)
    )
    assert (chosen.attention, chosen.kernels) == (FLASH, "liger")
    assert chosen.prefix_sharing is None and FLASH in chosen.reasons["prefix_sharing"]
    sharing = job(model__dtype="bfloat16", resources={"gpus_per_worker": 1}, train__prefix_sharing="on")
    assert make_plan(sharing, machines=(FULL,)).attention == VARLEN
    plan = replace(make_plan(on_gpus, machines=(FULL,)), attention=FLASH, kernels="liger", data=chosen.data)  # float32
    training_calls = []

    def save_probe_after_training(trainer):
        training_calls.extend(calls)  # the rows of the probe are not packed
        save_probe(trainer)

    monkeypatch.setattr(program, "save_probe", save_probe_after_training)
    with fake_flash_attention() as calls:
        context = LocalContext(run_folder(on_gpus), scratch=tmp_path / "scratch")
        assert program.train(on_gpus, context, plan=plan).status == "succeeded"
    assert running and training_calls and None not in training_calls
    assert len(calls) > len(training_calls)
    assert curve(on_gpus) == pytest.approx(curve(plain), abs=1e-4)


def test_plan_counts_and_names_what_a_gpu_without_the_flash_kernel_costs(job):
    t4 = replace(BARE, name="t4", gpu_bfloat16=False, gpu_float16=True)

    def plan(dtype, machine, **changes):
        settings = GPU | {"model__dtype": dtype, "train__per_device_train_batch_size": 1}
        return make_plan(job(**settings, **changes), machines=(machine,))

    flash, repeated, upcast = plan("float16", BARE), plan("float16", t4), plan("bfloat16", t4)
    assert flash.row_bytes < repeated.row_bytes < upcast.row_bytes
    assert "memory-efficient" not in flash.reasons["attention"]
    assert "repeated keys" in repeated.reasons["attention"] and "GPU of t4" in repeated.reasons["attention"]
    assert "in float32" in upcast.reasons["attention"]
    assert "repeated keys" in plan("float32", BARE).reasons["attention"]
    assert "square" in plan("float16", t4, model__attn_implementation="eager").reasons["attention"]

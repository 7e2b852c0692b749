"""Packed examples of a hybrid model get the losses and gradients that each gets alone from stock `transformers`."""

from __future__ import annotations

import sys
from contextlib import nullcontext
from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from transformers import LlamaConfig, NemotronHConfig
from transformers.models.nemotron_h import modeling_nemotron_h

from lmray.data.batching.batch import collate
from lmray.data.tokenization.table import TokenizedExample
from lmray.models.architectures import get_architecture
from lmray.models.kernels import recurrent
from lmray.models.kernels.attention import VARLEN, has_varlen_attention, set_packed_attention
from lmray.models.kernels.lm_loss import supervised_logprobs
from lmray.models.kernels.packing_support import probe_packing_support
from lmray.models.kinds import get_model_kind
from lmray.models.layers import enable_gradient_checkpointing
from lmray.models.loading.load import load_config, make_model
from lmray.models.shape import read_shape
from lmray.scheduling.resources.hardware import Machine
from lmray.testing.families import CONFIGS, tiny_family_folder
from lmray.testing.jobs import tiny_job, tiny_rows, write_jsonl
from lmray.train.planning.memory import PlannedBatch, estimate_kept_attention_bytes
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.planning.recurrent import find_recurrent_warnings
from lmray.train.startup_checks import kernel_check
from tests.cpu_kernels import use_cpu_kernels
from tests.numerics.test_prefix_sharing import make_config

HYBRIDS = [family for family in CONFIGS if get_architecture(family).recurrence]
RANDOM = np.random.default_rng(0)
EXAMPLES = [TokenizedExample(ids, ids) for ids in (RANDOM.integers(3, 256, size=n) for n in (21, 2, 9, 70, 5))]
"""One is shorter than a convolution, and one longer than a scan's chunk and than the budget of Qwen4's indexer."""
ALONE = SimpleNamespace(device="cpu", world_size=1)


@pytest.fixture(autouse=True)
def restore_kernels():
    yield
    recurrent.set_recurrent_kernels(recurrent.RecurrentKernels())


def make_models(family: str):
    """The model as lmray loads it, and a stock one with the same weights. Their states fade slowly."""
    torch.manual_seed(0)
    model = make_model(make_config(family), "float32")
    for name, weight in model.named_parameters():
        if weight.dim() > 1:
            torch.nn.init.normal_(weight, std=0.2)
        if name.endswith("A_log"):
            torch.nn.init.constant_(weight, -3.0)
    stock = get_model_kind(model.config).auto_class.from_config(make_config(family))
    stock.load_state_dict(model.state_dict())
    return model, stock


def compute(model, batches) -> tuple[torch.Tensor, torch.Tensor]:
    model.zero_grad()
    losses = torch.cat([-supervised_logprobs(model, batch.inputs, batch.targets) for batch in batches])
    losses.mean().backward()
    gradients = [weight.grad.flatten() for weight in model.parameters() if weight.grad is not None]
    return losses.detach(), torch.cat(gradients)


def check_isolated(model, stock, packed) -> None:
    expected = compute(stock, [collate([(example,)], pad_token_id=0) for example in EXAMPLES])
    for found, alone in zip(compute(model, [packed]), expected, strict=True):
        assert (found - alone).abs().max() <= 1e-4 * alone.abs().max()


@pytest.mark.parametrize(
    "family", [pytest.param(name, marks=() if name == "qwen3_5" else pytest.mark.integration) for name in HYBRIDS]
)
def test_no_state_reaches_the_next_example_without_any_kernel(family):
    model, stock = make_models(family)
    enable_gradient_checkpointing(model.train(), nullcontext)
    packed = collate([tuple(EXAMPLES[:3]), tuple(EXAMPLES[3:])], pad_token_id=0)
    check_isolated(model, stock, packed)

    leaking = supervised_logprobs(stock, packed.inputs, packed.targets)
    assert (leaking - supervised_logprobs(model, packed.inputs, packed.targets)).abs().max() > 0.01
    assert probe_packing_support(model.config).is_isolated_with("auto")


@pytest.mark.integration
@pytest.mark.skipif(not has_varlen_attention(), reason="this PyTorch has no `varlen_attn` with windows")
@pytest.mark.parametrize("family", HYBRIDS)
def test_no_state_reaches_the_next_example_of_a_padding_free_batch(family):
    model, stock = make_models(family)
    limitation = probe_packing_support(model.config).varlen_limitation
    assert (limitation is not None) == family.startswith("qwen4"), "its sparse attention is a mask"
    if limitation is None:
        set_packed_attention(model, VARLEN)
        packed = collate([tuple(EXAMPLES)], pad_token_id=0, pad_length=lambda _: 128, return_cu_seqlens=True)
        with use_cpu_kernels():
            check_isolated(model, stock, packed)


@pytest.fixture(scope="module")
def planned(tmp_path_factory):
    folder = tmp_path_factory.mktemp("hybrid")
    rows = write_jsonl(folder / "rows.jsonl", tiny_rows())
    job = tiny_job(tiny_family_folder(folder / "model", "qwen3_5"), rows, folder / "store", data__packing=True)
    prepared = prepare_training(job)
    return job, replace(make_plan(job, prepared), device="cuda"), prepared


def install_fla(monkeypatch, fault: str | None) -> list:
    """Puts a stand-in for `flash-linear-attention` where `transformers` calls it. Returns each call's `cu_seqlens`."""
    module = sys.modules["transformers.models.qwen3_5.modeling_qwen3_5"]
    replacement = module.torch_chunk_gated_delta_rule
    plain = replacement.plain
    calls = []

    def scan(q, k, v, *, g, beta, cu_seqlens=None, **kwargs):
        calls.append(cu_seqlens)
        if fault == "raises":
            raise RuntimeError("out of shared memory")
        if cu_seqlens is None or fault == "ignores boundaries":
            return plain(q, k, v, g, beta, **kwargs)
        assert len(q) == 1
        spans = pairwise(cu_seqlens.tolist())
        outputs = [plain(*(part[:, start:stop] for part in (q, k, v, g, beta)), **kwargs)[0] for start, stop in spans]
        return torch.cat(outputs, dim=1), None

    monkeypatch.setattr(replacement, "stock", scan)
    monkeypatch.setattr(kernel_check, "is_installed", lambda name: name == "fla")
    return calls


@pytest.mark.integration
@pytest.mark.parametrize(("fault", "problem"), [(None, None), ("raises", "shared"), ("ignores boundaries", "differs")])
def test_a_kernel_gets_boundaries_only_once_it_has_passed_its_check(planned, monkeypatch, fault, problem):
    job, plan, prepared = planned
    model, stock = make_models("qwen3_5")
    packed = collate([tuple(EXAMPLES[:3]), tuple(EXAMPLES[3:])], pad_token_id=0)
    calls = install_fla(monkeypatch, fault)
    if fault != "raises":
        check_isolated(model, stock, packed)
        assert calls and all(boundaries is None for boundaries in calls)

    checked = kernel_check.check_kernels(job, plan, prepared, ALONE)
    calls.clear()
    check_isolated(model, stock, packed)
    if problem is None:
        assert checked == plan and calls[-1].tolist() == [0, 21, 23, 32, 75, 145, 150]
    else:
        assert problem in checked.warnings[-1] and not calls


@pytest.mark.integration
def test_plain_kernels_turn_the_package_off(planned, monkeypatch):
    job, plan, prepared = planned
    model, stock = make_models("qwen3_5")
    install_fla(monkeypatch, "raises")
    assert kernel_check.check_kernels(job.changed({"model.kernels": "plain"}), plan, prepared, ALONE) == plan
    check_isolated(model, stock, collate([tuple(EXAMPLES)], pad_token_id=0))


@pytest.mark.integration
@pytest.mark.parametrize("kernels", ["auto", "plain"])
def test_a_hybrid_teacher_does_not_run_a_failing_kernel(planned, monkeypatch, kernels):
    job, plan, hybrid = planned
    teacher, stock = make_models("qwen3_5")
    install_fla(monkeypatch, "raises")
    prepared = SimpleNamespace(load_config=lambda job: LlamaConfig(), teacher=hybrid)
    checked = kernel_check.check_kernels(job.changed({"model.kernels": kernels}), plan, prepared, ALONE)
    assert ("shared memory" in "".join(checked.warnings)) == (kernels == "auto")
    check_isolated(teacher, stock, collate([tuple(EXAMPLES)], pad_token_id=0))


@pytest.mark.integration
def test_mamba_never_runs_fused(monkeypatch):
    def run_fused(*args, **kwargs):
        pytest.fail("it bypasses the module `out_proj`")

    monkeypatch.setattr(modeling_nemotron_h, "mamba2_split_conv1d_scan_combined", run_fused)
    model, _ = make_models("nemotron_h")
    compute(model.train(), [collate([(EXAMPLES[0],)], pad_token_id=0), collate([tuple(EXAMPLES)], pad_token_id=0)])


@pytest.mark.integration
def test_only_attention_layers_keep_their_output(planned):
    _, _, prepared = planned
    shape = read_shape(prepared.model.folder)
    num_attending = load_config(prepared.model.folder).get_text_config().layer_types.count("full_attention")
    dense = replace(shape, layers=num_attending, num_layers_without_attention=0)
    batch = PlannedBatch(count=2, tokens=64, supervised=64, packed=True)
    assert num_attending < shape.layers
    assert estimate_kept_attention_bytes(shape, batch, "bfloat16") == estimate_kept_attention_bytes(
        dense, batch, "bfloat16"
    )


@pytest.mark.integration
def test_the_check_of_mamba_passes_a_right_kernel(planned, monkeypatch):
    job, plan, _ = planned
    sizes = {"mamba_num_heads": 4, "mamba_head_dim": 8, "ssm_state_size": 8, "n_groups": 2, "chunk_size": 16}
    config = NemotronHConfig(**sizes)
    monkeypatch.setattr(kernel_check, "is_installed", lambda name: name == "mamba_ssm")
    prepared = SimpleNamespace(load_config=lambda job: config, teacher=None)
    assert kernel_check.check_kernels(job, plan, prepared, ALONE).warnings == plan.warnings


@pytest.mark.integration
def test_a_plan_for_gpus_packs_without_padding_and_has_the_warning(planned):
    job, _, prepared = planned
    on_gpus = job.changed({"resources.gpus_per_worker": 1, "model.dtype": "bfloat16"})
    plan = make_plan(on_gpus, prepared, machines=[Machine("bare", 8, 1, 10**11, 10**10, gpu_bfloat16=True)])
    assert plan.attention == VARLEN or not has_varlen_attention()
    assert "flash-linear-attention" in "".join(plan.warnings)


def test_the_plan_warns_where_the_slow_fallback_would_run(tmp_path):
    on_cpus = tiny_job(tmp_path, tmp_path / "rows.jsonl", tmp_path)
    job = on_cpus.changed({"resources.gpus_per_worker": 1})
    bare = Machine("bare", 8, 1, 10**11, 10**10)
    ready = replace(bare, name="ready", libraries=("fla",))

    def warn(job, model_type, *machines, teacher_type=None) -> str:
        return "".join(find_recurrent_warnings(job, model_type, machines, teacher_type=teacher_type))

    for student in ("llama", "qwen3_5"):
        assert warn(job, student, bare, teacher_type="qwen3_5") == warn(job, "qwen3_5", bare)
    assert "on bare" in warn(job, "qwen3_5", ready, bare) and "lmray[gpu]" in warn(job, "qwen4", bare)
    assert "mamba-ssm" in warn(job, "nemotron_h", ready)
    assert "model.kernels: auto" in warn(job.changed({"model.kernels": "plain"}), "qwen3_5", ready)
    assert not warn(job, "qwen3_5", ready) and not warn(job, "llama", bare) and not warn(on_cpus, "qwen3_5", bare)

"""Probes of PyTorch's private names. Each compares one with what the public API shows."""

from __future__ import annotations

from datetime import timedelta
from importlib import import_module
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F

from lmray import torch_internals as internals


def test_hooks_are_listed():
    module = torch.nn.Identity()
    assert not internals.has_forward_hooks(module)
    with module.register_forward_hook(print):
        assert internals.has_forward_hooks(module)
        assert (internals.list_forward_pre_hooks(module), internals.list_forward_hooks(module)) == ([], [print])
    with module.register_forward_pre_hook(print):
        assert internals.has_forward_hooks(module)
        assert (internals.list_forward_pre_hooks(module), internals.list_forward_hooks(module)) == ([print], [])


def test_calls_are_replaced_within_a_block():
    module = torch.nn.Identity()
    module.register_forward_hook(lambda _module, _inputs, output: output + 1)
    with internals.replace_calls([module], [str]):
        with internals.replace_calls([module], [hex]):
            assert module(1) == "0x1"
        assert module(1) == internals.get_current_call(module)(1) == "1"
        assert internals.get_eager_call(module)(1) == 2
    assert module(1) == internals.get_current_call(module)(1) == 2


def test_children_are_replaced_within_a_block():
    model = torch.nn.Sequential(torch.nn.ReLU())
    with internals.replace_children(model, {"0": torch.nn.Identity()}):
        assert model(torch.tensor(-1.0)) == -1
    assert model(torch.tensor(-1.0)) == 0


def test_parameters_are_reordered():
    module = torch.nn.Linear(1, 1)
    internals.reorder_parameters(module, ["bias"])
    assert internals.list_parameter_names(module) == list(module.state_dict()) == ["bias", "weight"]


@pytest.mark.parametrize("persistent", [True, False])
def test_buffers_tell_whether_they_persist(persistent):
    module = torch.nn.Module()
    module.register_buffer("mask", torch.ones(1), persistent=persistent)
    assert internals.is_persistent_buffer(module, "mask") == persistent


def test_changes_in_place_are_seen():
    assert not internals.was_changed_in_place(torch.zeros(1))
    assert internals.was_changed_in_place(torch.zeros(1).mul_(2))
    assert internals.mutates_arguments(torch.ops.aten.mul_.Tensor)
    assert not internals.mutates_arguments(torch.ops.aten.mul.Tensor)


def test_only_the_tensors_of_a_tree_are_mapped():
    assert internals.tree_map_only(torch.Tensor, len, {"a": (torch.ones(3), "text")}) == {"a": (3, "text")}


def test_fake_tensors_take_no_memory():
    with internals.FakeTensorMode():
        assert torch.empty(2**25, 2**25).sum(0).shape == (2**25,)


def test_copies_are_scaled():
    targets = [torch.empty(1, dtype=torch.bfloat16), torch.empty(2)]
    internals.copy_scaled(targets, [torch.ones(1), torch.ones(2)], [2.0, 3.0])
    assert [target.tolist() for target in targets] == [[2], [3, 3]]


def test_each_group_is_multiplied_by_its_weight():
    x_NI = torch.ones(3, 8, dtype=torch.bfloat16)
    weight_EOI = torch.stack([x_NI.new_full((8, 8), 1), x_NI.new_full((8, 8), 2)])
    y_NO = internals.multiply_groups(x_NI, weight_EOI.mT, torch.tensor([1, 3], dtype=torch.int32))
    assert y_NO[:, 0].tolist() == [8, 16, 16]


def test_the_cpu_kernel_is_that_of_public_attention():
    names = set()

    class Recorder(internals.TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            names.add(func.name())
            return func(*args, **(kwargs or {}))

    inputs = torch.randn(3, 1, 2, 4, 8, requires_grad=True).unbind()
    with Recorder():
        expected = F.scaled_dot_product_attention(*inputs, is_causal=True)
    assert names & set(internals.ATTENTION_OPERATORS)

    output, lse = internals.cpu_flash_attention(*inputs, 0.0, True)
    gradients = internals.cpu_flash_attention_backward(torch.ones_like(output), *inputs, output, lse, 0.0, True)
    torch.testing.assert_close(output, expected)
    torch.testing.assert_close(gradients, torch.autograd.grad(expected.sum(), inputs))


def test_the_attention_operators_of_aten_exist():
    names = [name.removeprefix("aten::") for name in internals.ATTENTION_OPERATORS if name.startswith("aten::")]
    assert [name for name in names if not hasattr(torch.ops.aten, name)] == []


@pytest.mark.skipif(not torch.backends.mkldnn.is_available(), reason="needs oneDNN")
def test_a_packed_weight_gives_the_same_product():
    dtype = torch.bfloat16 if internals.has_onednn_bfloat16() else torch.float32
    weight_OI = torch.arange(6, dtype=dtype).view(2, 3)
    packed = internals.pack_linear_weight(weight_OI)
    assert internals.apply_packed_linear(weight_OI.new_ones(1, 3), packed, weight_OI.new_ones(2)).tolist() == [[4, 13]]


def test_the_recompile_limit_only_rises():
    config = import_module("torch._dynamo.config")
    with config.patch(recompile_limit=8):
        internals.raise_recompile_limit(20)
        internals.raise_recompile_limit(10)
        assert config.recompile_limit == 20


def test_the_cpu_is_asked_for_its_instructions():
    assert internals.detect_cpu_bfloat16() in ("AMX", "AVX512-BF16", None)


def test_the_allocator_keeps_its_settings():
    before = internals.get_allocator_settings()
    try:
        internals.set_allocator_settings("expandable_segments:False")
        assert internals.get_allocator_settings() == "expandable_segments:False"
    finally:
        internals.set_allocator_settings(before)


@pytest.fixture
def world():
    is_new = not dist.is_initialized()
    if is_new:
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    if is_new:
        dist.destroy_process_group()


def test_a_group_tells_its_timeout(world):
    group = dist.new_group(backend="gloo", timeout=timedelta(seconds=77))
    assert internals.get_group_timeout(group, "cpu") == timedelta(seconds=77)
    dist.destroy_process_group(group)


@pytest.mark.skipif(not torch.backends.mkldnn.is_available(), reason="this PyTorch has no oneDNN")
@pytest.mark.parametrize("num_rows", [0, 1, 40])
@pytest.mark.parametrize("is_transposed", [False, True])
def test_onednn_multiplies_as_torch_does(monkeypatch, num_rows, is_transposed):
    monkeypatch.setattr(internals, "_is_onednn_faster", lambda: True)
    # Sums of small integers are exact in any order. Both operands are parts of larger matrices, as in a LoRA group.
    weight = torch.randint(-8, 8, (530, 520)).float()[:512]
    weight = weight.T if is_transposed else weight
    x = torch.randint(-8, 8, (num_rows, 600)).float()[:, : len(weight)]

    with patch("torch.mm", wraps=torch.mm) as mm:
        product = internals.multiply(x, weight)
    assert mm.called == (num_rows == 0)
    assert torch.equal(product, x @ weight)

"""SDPA with a mask, against a twin of the GPU kernel that has its reported faults."""

from importlib import import_module
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from transformers import AttentionInterface
from transformers.integrations.sdpa_attention import sdpa_attention_forward

from lmray.models.kernels import masked_sdpa
from lmray.models.kernels.masked_sdpa import GuardedSdpa, split_queries

LAYER = SimpleNamespace(num_key_value_groups=4, is_causal=True)
SDPA = torch.nn.functional.scaled_dot_product_attention


def make_inputs(length, device="cpu"):
    """Four query heads, one key-value head and a sliding window."""
    random = torch.Generator().manual_seed(0)
    query, key, value = (torch.randn(2, heads, length, 8, generator=random) for heads in (4, 1, 1))
    mask = torch.ones(2, 1, length, length, dtype=torch.bool).tril().triu(-5)
    return [tensor.to(device) for tensor in (query, key, value, mask)]


def attend_like_the_kernel(query, key, value, attn_mask, **options):
    """As `kernel_forward.h` of PyTorch 2.13: a query that is alone in its block gets the mask's first row."""
    if query.shape[2] % 32 == 1 and key.stride(1) == 0 and not query.requires_grad:
        attn_mask = torch.cat([attn_mask[:, :, :-1], attn_mask[:, :, :1]], dim=2)
    return SDPA(query, key, value, attn_mask, **options)


@pytest.mark.parametrize("length", [33, 65])
def test_the_last_token_of_a_prompt_attends_to_its_own_window(monkeypatch, length):
    inputs = make_inputs(length)
    expected, _ = sdpa_attention_forward(LAYER, *inputs)
    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", attend_like_the_kernel)

    unguarded, _ = sdpa_attention_forward(LAYER, *inputs)
    guarded, _ = GuardedSdpa(sdpa_attention_forward).attend_in_parts(LAYER, *inputs)

    assert (unguarded - expected).abs().max() > 0.5
    torch.testing.assert_close(guarded, expected)


@pytest.mark.parametrize("mask_rows", [slice(None), slice(-1, None)])
def test_parts_give_the_output_and_gradients_of_one_call(monkeypatch, mask_rows):
    monkeypatch.setattr(masked_sdpa, "MAX_MASK_ELEMENTS", 32 * 70)
    *leaves, mask = make_inputs(70)
    bias = torch.linspace(-2, 2, 4 * 70 * 70).sin().view(1, 4, 70, 70).cumsum(-1)
    leaves = [leaf.double().requires_grad_() for leaf in (*leaves, bias)]

    def run(attend):
        output, _ = attend(LAYER, *leaves[:3], mask[:, :, mask_rows], position_bias=leaves[3])
        return output, torch.autograd.grad(output.square().sum(), leaves)

    torch.testing.assert_close(run(GuardedSdpa(sdpa_attention_forward).attend_in_parts), run(sdpa_attention_forward))


def test_queries_are_split_only_where_the_kernel_would_err():
    assert split_queries(65536, 65536, takes_shortcut=True) == [65536]
    assert split_queries(33, 33, takes_shortcut=False) == [33]
    assert split_queries(1, 33, takes_shortcut=True) == [1]
    assert split_queries(131072, 131072, takes_shortcut=False) == [32768] * 4
    assert split_queries(65537, 65537, takes_shortcut=True) == [65504, 32, 1]


def test_cudnn_is_off_only_for_a_mask_on_another_device_than_the_cpu():
    attend = GuardedSdpa(lambda *_, **__: torch.backends.cuda.cudnn_sdp_enabled())
    *tensors, mask = make_inputs(64, "meta")

    assert not attend(LAYER, *tensors, mask)
    assert not attend(LAYER, *tensors, attention_mask=mask)
    assert attend(LAYER, *tensors, None)
    assert attend(LAYER, *make_inputs(64))


def test_models_of_lmray_get_the_guard():
    import_module("lmray.models.loading.load")
    attend = AttentionInterface()["sdpa"]

    with mock.patch.object(masked_sdpa, "sdpa_kernel", wraps=masked_sdpa.sdpa_kernel) as restrict:
        attend(LAYER, *make_inputs(64, "meta"))

    restrict.assert_called_once()

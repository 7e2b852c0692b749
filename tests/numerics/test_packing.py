"""No cross-example attention with any attention implementation: packed examples match unpacked ones."""

from __future__ import annotations

from itertools import chain

import pytest
import torch
from torch.nn.attention.flex_attention import create_block_mask, flex_attention
from transformers import AutoConfig, AutoModelForCausalLM, masking_utils
from transformers.integrations.flex_attention import WrappedFlexAttention

from lmray.components.adapters.lora import Lora
from lmray.components.methods.sft import Sft
from lmray.components.optim.adamw_torch import AdamwTorch
from lmray.components.sharding.single import Single
from lmray.data.batching.batch import collate, flatten_sequences, make_unpacked, pack
from lmray.data.batching.concat_chunk import ChunkedDataset
from lmray.data.tokenization.table import TokenizedExample
from lmray.evaluate.loss import example_losses, held_out_loss
from lmray.models.rope import RopeScaling
from lmray.models.rope_by_example import enable_per_example_rope
from lmray.train.step.policy import Policy
from tests.support.flash_attention import fake_flash_attention

LENGTHS = (17, 9, 23, 5, 12)
FLASH = "flash_attention_2"


def examples() -> list[TokenizedExample]:
    generator = torch.Generator().manual_seed(0)
    made = [torch.randint(3, 250, (length,), generator=generator).tolist() for length in LENGTHS]
    return [TokenizedExample(ids, ids) for ids in made]  # type: ignore[arg-type]


def logits_by_example(model, rows) -> dict[tuple[int, ...], torch.Tensor]:
    """Each example's logits, by its tokens."""
    one_row = model.config._attn_implementation == FLASH
    rows = flatten_sequences(rows) if one_row else rows
    batch = collate(rows, pad_token_id=0, return_cu_seqlens=one_row)
    with torch.no_grad():
        logits_BTV = model(**batch.inputs, use_cache=False).logits
    found = {}
    for number, row in enumerate(rows):
        start = 0
        for one in row:
            found[tuple(one.input_ids.tolist())] = logits_BTV[number, start : start + len(one)]
            start += len(one)
    return found


@pytest.fixture(autouse=True)
def told(monkeypatch):
    """FlashAttention's kernels in pure PyTorch, recording their arguments; flex attention without compilation."""
    monkeypatch.setattr(WrappedFlexAttention, "__call__", lambda _: flex_attention)
    monkeypatch.setattr(masking_utils, "create_block_mask", lambda *a, _compile, **how: create_block_mask(*a, **how))
    with fake_flash_attention() as calls:
        yield calls


@pytest.fixture(params=["eager", "sdpa", "sdpa linear", "sdpa yarn", "sdpa llama3", "flex_attention", FLASH])
def model(request, tiny_model):
    attention, _, rope_type = request.param.partition(" ")
    config = AutoConfig.from_pretrained(tiny_model)
    if rope_type:  # a packed sequence exceeds the original length of eight
        config.max_position_embeddings = 8
        RopeScaling.model_validate({"rope_type": rope_type, "factor": 4.0}).apply(config)
    return AutoModelForCausalLM.from_pretrained(tiny_model, config=config, attn_implementation=attention).eval()


@pytest.mark.parametrize("max_length", [66, 32], ids=["one row", "two rows and padding"])
def test_packed_logits_match_unpacked(model, max_length):
    rows = pack(examples(), max_length=max_length)
    assert len(rows) < len(LENGTHS)
    packed = logits_by_example(model, rows)
    for row in make_unpacked(examples()):
        (alone,) = logits_by_example(model, [row]).items()
        torch.testing.assert_close(packed[alone[0]], alone[1], atol=1e-5, rtol=1e-5)


def test_leaking_mask_would_be_detected(model):
    """With continuing positions, the same sequence is one long example, and its logits differ."""
    (row,) = pack(examples(), max_length=66)
    batch = collate([row], pad_token_id=0)
    with torch.no_grad():
        apart = model(**batch.inputs, use_cache=False).logits
        leaking = model(input_ids=batch.input_ids_BT, use_cache=False).logits
    first = len(row[0])
    torch.testing.assert_close(leaking[:, :first], apart[:, :first], atol=1e-5, rtol=1e-5)
    assert (leaking[:, first:] - apart[:, first:]).abs().max() > 0.1


def test_flash_attention_treats_each_batch_row_as_one_example(tiny_model):
    """The reason that its micro-batches are a single sequence."""
    model = AutoModelForCausalLM.from_pretrained(tiny_model, attn_implementation=FLASH).eval()
    rows = pack(examples(), max_length=40)
    with torch.no_grad():
        beside = model(**collate(rows, pad_token_id=0).inputs, use_cache=False).logits
    for number, (first, *others) in enumerate(rows):
        apart, stop = logits_by_example(model, rows), len(first)
        torch.testing.assert_close(beside[number, :stop], apart[tuple(first.input_ids.tolist())], atol=1e-5, rtol=1e-5)
        for one in others[:1]:
            seen = beside[number, stop : stop + len(one)] - apart[tuple(one.input_ids.tolist())]
            assert seen.abs().max() > 0.1


ROWS = {
    "packed": lambda: pack(examples(), max_length=32),
    "a row each": lambda: make_unpacked(examples()),
    "cut from a stream": lambda: ChunkedDataset(examples(), max_length=24, isolate_examples=True),
}


def policy(tiny_model, attention: str, change=lambda config: None) -> Policy:
    config = AutoConfig.from_pretrained(tiny_model)
    change(config)
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_pretrained(tiny_model, config=config, attn_implementation=attention)
    enable_per_example_rope(model)
    adapted = Lora(r=4).attach(model.requires_grad_(False), seed=3)
    make = AdamwTorch().make_optimizer
    groups = Lora().parameter_groups(adapted)
    placed = Single().parallelize(adapted, lambda _: make(groups, learning_rate=1e-2, weight_decay=0.0), "cpu")
    objective = Sft().objective()
    return Policy(placed, objective, max_grad_norm=1.0)


def curve(made: Policy, rows, size: int) -> list[float]:
    """Losses and gradient norms of steps over all `rows`, with micro-batches of `size`."""
    how = {"pad_length": made.padded_length, "isolate_padding": made.isolate_padding}
    how["return_cu_seqlens"] = made.needs_cu_seqlens
    parts = [rows[first : first + size] for first in range(0, len(rows), size)]
    batches = [collate(made.join_rows(list(part)), pad_token_id=0, **how) for part in parts]
    reports = [made.step(batches, learning_rate=1e-2, step=step) for step in (1, 2)]
    return list(chain.from_iterable((one.loss, one.grad_norm) for one in reports))


@pytest.mark.parametrize("size", [1, 2, 5])
@pytest.mark.parametrize("rows", ROWS.values(), ids=ROWS)
def test_flash_attention_training_matches_unpacked(tiny_model, told, rows, size):
    alone = [(one,) for row in rows() for one in row]
    expected = curve(policy(tiny_model, "sdpa"), alone, 1)
    assert not told
    assert curve(policy(tiny_model, FLASH), rows(), size) == pytest.approx(expected, abs=1e-4)
    assert told and None not in told


@pytest.mark.parametrize("size", [1, 2, 5])
@pytest.mark.parametrize("rows", ROWS.values(), ids=ROWS)
def test_flash_attention_eval_loss_matches_unpacked(tiny_model, rows, size):
    how = {"pad_token_id": 0, "device": "cpu"}
    model = policy(tiny_model, "sdpa").model
    expected = example_losses(model, [(one,) for row in rows() for one in row], batch_size=1, **how)
    model.set_attn_implementation(FLASH)
    assert example_losses(model, rows(), batch_size=size, **how) == [
        (pytest.approx(loss, abs=1e-3), count) for loss, count in expected
    ]
    mean = sum(loss for loss, _ in expected) / sum(count for _, count in expected)
    assert held_out_loss(model, rows(), batch_size=size, **how) == pytest.approx(mean, abs=1e-5)

"""Held-out loss, computed as in training."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from lmray.common.heartbeat import HEARTBEAT
from lmray.data.batching.batch import Batch, PackedDataset, PackedSequence, collate, flatten_sequences
from lmray.data.batching.prefix_sharing import MIN_SAVING, PrefixSharing
from lmray.models.kernels.attention import get_packed_attention
from lmray.models.kernels.length_buckets import make_length_bucketer
from lmray.models.kernels.lm_loss import Inputs, Labels, supervised_losses
from lmray.models.kernels.packing_support import is_padding_free
from lmray.models.kernels.prefix_sharing import MASKED_ATTENTION, find_unsupported_reason, share_prefixes
from lmray.models.precision import mixed_precision
from lmray.models.rope import uses_dynamic_rope

TokenLossesFn = Callable[[torch.nn.Module, Inputs, Labels], torch.Tensor]
"""A function like `supervised_losses`."""


@torch.no_grad()
def example_losses(
    model: torch.nn.Module,
    rows: Sequence[PackedSequence],
    *,
    batch_size: int,
    pad_token_id: int,
    device: str,
    progress: Callable[[int], None] = lambda num_rows: None,
    on_last_losses: Callable[[list[float]], None] = lambda losses: None,
    token_losses_fn: TokenLossesFn | None = None,
    shares_prefixes: bool = False,
) -> list[tuple[float, int]]:
    """Summed loss in nats and number of supervised tokens of each example in `rows`, in order. `progress` receives the
    number of finished rows, and `on_last_losses` the loss of each example's last supervised token. The model's training
    mode is restored. See `held_out_batches` for `shares_prefixes`."""
    compute_losses = token_losses_fn or supervised_losses
    was_training = model.training
    model.eval()
    losses: list[tuple[float, int]] = []
    last_losses: list[float] = []
    batches = held_out_batches(
        model, rows, batch_size, pad_token_id=pad_token_id, device=device, shares_prefixes=shares_prefixes
    )
    try:
        for num_done, batch in batches:
            with mixed_precision(model), share_prefixes(model, batch.prefix_tree):
                losses_N = compute_losses(model, batch.inputs, batch.labels_BT)
            parts = losses_N.cpu().split(batch.completion_lengths)
            sums = [float(part.sum(dtype=torch.float64)) for part in parts]
            last_losses += [float(part[-1:].sum()) for part in parts]
            losses += zip(sums, batch.completion_lengths, strict=True)
            progress(num_done)
    finally:
        model.train(was_training)
    on_last_losses(last_losses)
    return losses


def held_out_batches(
    model: Any,
    rows: Sequence[PackedSequence],
    batch_size: int,
    *,
    pad_token_id: int,
    device: str,
    shares_prefixes: bool = False,
) -> Iterator[tuple[int, Batch]]:
    """Batches of `rows` in order, each with the number of rows finished after it. With `shares_prefixes`, a batch has a
    prefix tree for `share_prefixes`, if that is exact for `model` and saves work."""
    sharing = _choose_prefix_sharing(model) if shares_prefixes else None
    one_row = is_padding_free(model)
    padded = make_length_bucketer(model, device)
    by_length = uses_dynamic_rope(model.config)
    for num_done, batch_rows in _group_rows(model, rows, batch_size):
        inputs = flatten_sequences(batch_rows) if one_row else batch_rows
        batch = collate(
            inputs, pad_token_id=pad_token_id, pad_length=padded, isolate_padding=by_length, return_cu_seqlens=one_row
        )
        if sharing is not None and not batch.images:  # different images have the same token ids
            batch = sharing.attach_tree(batch, padded)
        yield num_done, batch.to(device)


def _choose_prefix_sharing(model: Any) -> PrefixSharing | None:
    """How `model` shares prefixes in evaluation mode; None if that would change its outputs. The model decides and not
    a plan, because a result may be another model than the one in training, and an evaluation has no plan."""
    if find_unsupported_reason(model, is_training=False):
        return None

    # Activated LoRA looks for its invocation tokens in the batch, whose layout is not that of the tree.
    adapter = getattr(model, "active_peft_config", None)
    if getattr(adapter, "num_virtual_tokens", 0) or getattr(adapter, "alora_invocation_tokens", None):
        return None

    config = model.config.get_text_config()
    max_length = config.max_position_embeddings if uses_dynamic_rope(model.config) else None
    if get_packed_attention(model) is not None:
        return PrefixSharing(MIN_SAVING, max_length=max_length)
    if config._attn_implementation not in MASKED_ATTENTION:
        return None

    # With D the hidden size, a pair of tokens costs a layer about 4 D FLOPs, and a token's linear layers about 24 D^2.
    attention_cost = 1 / (6 * config.hidden_size)
    is_eager = config._attn_implementation == "eager"
    return PrefixSharing(MIN_SAVING, attention_cost, is_eager=is_eager, max_length=max_length)


def _group_rows(
    model: torch.nn.Module, rows: Sequence[PackedSequence], batch_size: int
) -> Iterator[tuple[int, Sequence[PackedSequence]]]:
    """The sequences of each batch, with the number of `rows` finished after it."""
    num_virtual_tokens = getattr(getattr(model, "active_peft_config", None), "num_virtual_tokens", 0)
    for first in range(0, len(rows), batch_size):
        HEARTBEAT.beat(f"held-out row {first + 1} of {len(rows)}")
        group = rows[first : first + batch_size]
        num_done = first + len(group)
        if num_virtual_tokens:
            # Virtual tokens would precede only the first example of a packed row. PEFT also drops the position ids,
            # which keep its examples apart.
            group = [(example,) for row in group for example in row]
        for start in range(0, len(group), batch_size):
            end = start + batch_size
            yield (num_done if end >= len(group) else first), group[start:end]


def distributed_example_losses(
    model: torch.nn.Module,
    rows: Sequence[PackedSequence],
    *,
    shard: tuple[int, int],
    all_reduce: Callable[[torch.Tensor], torch.Tensor],
    progress: Callable[[int], None] = lambda num_rows: None,
    on_last_losses: Callable[[list[float]], None] = lambda losses: None,
    **options: Any,
) -> list[tuple[float, int]]:
    """`example_losses` with its `options`, on every rank. `shard` is `(rank, world_size)`: the ranks split the rows,
    pad to the same number of forward passes, and combine their losses with `all_reduce`, a sum."""
    rank, world_size = shard
    local_rows = rows[rank::world_size]
    padding = rows[: -(-len(rows) // world_size) - len(local_rows)]

    def report(num_done: int) -> None:
        progress(min(num_done * world_size, len(rows)))

    last: list[float] = []
    losses = example_losses(model, [*local_rows, *padding], progress=report, on_last_losses=last.extend, **options)
    if world_size == 1:
        on_last_losses(last)
        return losses

    sizes_R = torch.tensor(rows.sizes if isinstance(rows, PackedDataset) else [len(row) for row in rows])
    is_local_E = (torch.arange(len(rows)) % world_size == rank).repeat_interleave(sizes_R)
    local = [(loss, count, last_loss) for (loss, count), last_loss in zip(losses, last, strict=True)]
    table_E3 = torch.zeros(len(is_local_E), 3, dtype=torch.float64)
    table_E3[is_local_E] = torch.tensor(local, dtype=torch.float64)[: int(is_local_E.sum())]
    combined = all_reduce(table_E3).tolist()
    on_last_losses([last_loss for _, _, last_loss in combined])
    return [(loss, round(count)) for loss, count, _ in combined]


def held_out_loss(
    model: torch.nn.Module,
    rows: Sequence[PackedSequence],
    *,
    shard: tuple[int, int] = (0, 1),
    all_reduce: Callable[[torch.Tensor], torch.Tensor] = lambda tensor: tensor,
    progress: Callable[[int, int], None] = lambda done, total: None,
    on_losses: Callable[[list[tuple[float, int]]], None] = lambda losses: None,
    **options: Any,
) -> float:
    """Mean loss in nats over the supervised tokens of `rows`, of which there must be at least one; see
    `distributed_example_losses`, whose result `on_losses` receives. `progress` receives the finished and total rows."""
    progress(0, len(rows))
    losses = distributed_example_losses(
        model, rows, shard=shard, all_reduce=all_reduce, progress=lambda done: progress(done, len(rows)), **options
    )
    on_losses(losses)
    return sum(loss for loss, _ in losses) / sum(count for _, count in losses)

"""Held-out loss, computed as in training."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import torch

from lmray.data.batching.batch import Batch, PackedSequence, collate, flatten_sequences
from lmray.heartbeat import HEARTBEAT
from lmray.models.kernels.length_buckets import make_length_bucketer
from lmray.models.kernels.lm_loss import supervised_losses
from lmray.models.kernels.packing_support import is_padding_free
from lmray.models.precision import mixed_precision
from lmray.models.rope import uses_dynamic_rope


@torch.no_grad()
def example_losses(
    model: torch.nn.Module,
    rows: Sequence[PackedSequence],
    *,
    batch_size: int,
    pad_token_id: int,
    device: str,
    progress: Callable[[int], None] = lambda num_rows: None,
) -> list[tuple[float, int]]:
    """Summed loss in nats and number of supervised tokens of each example in `rows`, in order. `progress` receives the
    number of finished rows. The model's training mode is restored."""
    was_training = model.training
    model.eval()
    losses: list[tuple[float, int]] = []
    for num_done, batch in held_out_batches(model, rows, batch_size, pad_token_id=pad_token_id, device=device):
        with mixed_precision(model):
            losses_N = supervised_losses(model, batch.inputs, batch.labels_BT)
        sums = [float(part.sum(dtype=torch.float64)) for part in losses_N.cpu().split(batch.completion_lengths)]
        losses += zip(sums, batch.completion_lengths, strict=True)
        progress(num_done)
    model.train(was_training)
    return losses


def held_out_batches(
    model: torch.nn.Module, rows: Sequence[PackedSequence], batch_size: int, *, pad_token_id: int, device: str
) -> Iterator[tuple[int, Batch]]:
    """Batches of `rows` in order, each with the number of rows finished after it."""
    one_row = is_padding_free(model)
    padded, by_length = make_length_bucketer(model, device), uses_dynamic_rope(model.config)
    for first in range(0, len(rows), batch_size):
        batch_rows = rows[first : first + batch_size]
        HEARTBEAT.beat(f"held-out row {first + 1} of {len(rows)}")
        inputs = flatten_sequences(batch_rows) if one_row else batch_rows
        batch = collate(
            inputs, pad_token_id=pad_token_id, pad_length=padded, isolate_padding=by_length, return_cu_seqlens=one_row
        )
        yield first + len(batch_rows), batch.to(device)


def held_out_loss(
    model: torch.nn.Module,
    rows: Sequence[PackedSequence],
    *,
    batch_size: int,
    pad_token_id: int,
    device: str,
    shard: tuple[int, int] = (0, 1),
    all_reduce_sum: Callable[[float], float] = lambda value: value,
    progress: Callable[[int, int], None] = lambda done, total: None,
    on_losses: Callable[[list[tuple[float, int]]], None] = lambda losses: None,
) -> float:
    """Mean loss in nats over the supervised tokens of `rows`, of which there must be at least one.

    `shard` is `(rank, world_size)`: ranks split the rows, pad to the same number of forward passes, and combine with
    `all_reduce_sum`. `progress` receives this rank's finished and total rows, `on_losses` its `example_losses`.
    """
    rank, world_size = shard
    local_rows = rows[rank::world_size]
    padding = rows[: -(-len(rows) // world_size) - len(local_rows)]
    num_rows = len(local_rows) + len(padding)
    progress(0, num_rows)
    losses = example_losses(
        model,
        [*local_rows, *padding],
        batch_size=batch_size,
        pad_token_id=pad_token_id,
        device=device,
        progress=lambda done: progress(done, num_rows),
    )[: sum(map(len, local_rows))]
    on_losses(losses)
    return all_reduce_sum(sum(loss for loss, _ in losses)) / all_reduce_sum(sum(count for _, count in losses))

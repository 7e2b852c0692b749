"""Held-out loss, the same arithmetic as in training."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import torch

from lmray.data.batching.batch import Batch, Packed, collate, in_one
from lmray.heartbeat import PULSE
from lmray.models.kernels.length_buckets import row_sizes
from lmray.models.kernels.lm_loss import supervised_losses
from lmray.models.kernels.packing_support import takes_one_row
from lmray.models.precision import computing
from lmray.models.rope import follows_length


@torch.no_grad()
def example_losses(
    model: torch.nn.Module,
    rows: Sequence[Packed],
    *,
    batch_size: int,
    pad_token_id: int,
    device: str,
    progress: Callable[[int], None] = lambda num_rows: None,
) -> list[tuple[float, int]]:
    """Of every example in `rows`, in their order: the summed loss in nats and the number of supervised tokens.
    `progress` is told how many rows are done. `model` is given back in the mode it came in."""
    was_training = model.training
    model.eval()
    found: list[tuple[float, int]] = []
    for num_done, batch in held_out_batches(model, rows, batch_size, pad_token_id=pad_token_id, device=device):
        with computing(model):
            losses_N = supervised_losses(model, batch.inputs, batch.labels_BT)
        sums = [float(one.sum(dtype=torch.float64)) for one in losses_N.cpu().split(batch.answered)]
        found += zip(sums, batch.answered, strict=True)
        progress(num_done)
    model.train(was_training)
    return found


def held_out_batches(
    model: torch.nn.Module, rows: Sequence[Packed], batch_size: int, *, pad_token_id: int, device: str
) -> Iterator[tuple[int, Batch]]:
    """`rows` in order as `model` takes them, each batch with how many are done after it."""
    one_row = takes_one_row(model)
    how = {"padded": row_sizes(model, device), "padding_apart": follows_length(model.config), "tells_starts": one_row}
    for first in range(0, len(rows), batch_size):
        chosen = rows[first : first + batch_size]
        PULSE.beat(f"held-out row {first + 1} of {len(rows)}")
        batch = collate(in_one(chosen) if one_row else chosen, pad_token_id=pad_token_id, **how)
        yield first + len(chosen), batch.to(device)


def held_out_loss(
    model: torch.nn.Module,
    rows: Sequence[Packed],
    *,
    batch_size: int,
    pad_token_id: int,
    device: str,
    share: tuple[int, int] = (0, 1),
    all_sum: Callable[[float], float] = lambda value: value,
    progress: Callable[[int, int], None] = lambda done, total: None,
    each: Callable[[list[tuple[float, int]]], None] = lambda found: None,
) -> float:
    """Mean loss in nats over the supervised tokens of `rows`, which must hold at least one. `share`: this rank and how
    many there are; each takes its part of the rows in as many forward passes as the others, and `all_sum` adds up.
    `progress` is told how many rows this rank has done, and of how many, `each` what `example_losses` gives of them."""
    rank, ranks = share
    mine = rows[rank::ranks]
    filler = rows[: -(-len(rows) // ranks) - len(mine)]
    num_rows = len(mine) + len(filler)
    progress(0, num_rows)
    found = example_losses(
        model,
        [*mine, *filler],
        batch_size=batch_size,
        pad_token_id=pad_token_id,
        device=device,
        progress=lambda done: progress(done, num_rows),
    )[: sum(map(len, mine))]
    each(found)
    return all_sum(sum(loss for loss, _ in found)) / all_sum(sum(count for _, count in found))

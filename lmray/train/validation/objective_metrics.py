"""Validation by an objective's own metrics, such as those of preference pairs. Runs on every rank.

Shapes: R validation rows.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence

import torch

from lmray.data.batching.batch import PackedSequence
from lmray.evaluate.loss import held_out_batches
from lmray.train.step.micro_batches import MicroBatchCollator
from lmray.train.validation.example_values import ExampleValues


def evaluate_objective(
    collator: MicroBatchCollator, rows: Sequence[PackedSequence]
) -> tuple[dict[str, float], ExampleValues]:
    """The means of the objective's metrics over `rows`, which the ranks split, and the values of single rows behind
    them. Collective."""
    policy = collator.policy
    ctx = collator.ctx
    rank, num_shards = collator.shard
    local_rows = rows[rank::num_shards]
    rows_per_rank = math.ceil(len(rows) / num_shards)
    # With sharded weights a forward pass is collective. A rank has at most one row less than others; if that saves it a
    # batch, a dummy row makes up for it.
    batch_size = collator.micro_batch
    num_missing = math.ceil(rows_per_rank / batch_size) - math.ceil(len(local_rows) / batch_size)
    dummy_rows = rows[:num_missing]

    count = 0
    sums = defaultdict[str, float](float)
    tables = defaultdict[str, torch.Tensor](lambda: torch.zeros(len(rows), 2, dtype=torch.float64))
    ctx.report_progress("held-out rows", 0, rows_per_rank)
    for part, is_real in ((local_rows, True), (dummy_rows, False)):
        first = 0
        num_before = 0 if is_real else len(local_rows)
        batches = held_out_batches(
            policy.model,
            part,
            batch_size,
            pad_token_id=collator.pad_token_id,
            device=ctx.device,
            shares_prefixes=policy.prefix_sharing is not None,
        )
        for num_done, batch in batches:
            for name, values in policy.evaluate_items(batch).items():
                table_R2 = tables[name]  # also for dummies: a rank without real rows must still reduce each name
                if is_real:
                    sums[name] += float(values.sum())
                    table_R2[rank::num_shards][first:num_done] = _sum_by_row(values, part[first:num_done])
            if is_real:
                count += policy.objective.count(batch)
            first = num_done
            ctx.report_progress("held-out rows", num_before + num_done, rows_per_rank)

    total_count = policy.parallel.all_reduce_sum(float(count))
    means = {}
    by_row = {}
    for name in sorted(tables):  # so that all ranks reduce the same metric in the same call
        means[name] = policy.parallel.all_reduce_sum(sums[name]) / total_count
        table_R2 = tables[name] if num_shards == 1 else policy.parallel.all_reduce_tensor(tables[name])
        if float(table_R2[:, 1].sum()) == total_count:  # else some values could not be told apart by row
            by_row[name] = [(total, round(num_items)) for total, num_items in table_R2.tolist()]
    return means, by_row


def _sum_by_row(values: torch.Tensor, rows: Sequence[PackedSequence]) -> torch.Tensor:
    """The sum and the number of the `values` of each row, if there is one value for each row, example or supervised
    token. Otherwise zeros."""
    per_row = [1] * len(rows)
    per_example = [len(row) for row in rows]
    per_token = [sum(example.num_supervised for example in row) for row in rows]
    for counts in (per_row, per_example, per_token):
        if sum(counts) == len(values):
            parts = [(float(part.sum()), len(part)) for part in values.split(counts)]
            return torch.tensor(parts, dtype=torch.float64)
    return torch.zeros(len(rows), 2, dtype=torch.float64)

"""A step's rows, cut into this rank's micro-batches. Runs on every rank."""

from __future__ import annotations

from collections.abc import Sequence

from lmray.context import RunContext
from lmray.data.batching.batch import Batch, Packed, PackedRows, collate
from lmray.data.batching.concat_chunk import Stream
from lmray.train.policy import Policy, Share

Rows = PackedRows | Stream | Sequence[Packed]


class Shares:
    """What `policy` works on. Reads what no step changes, so that a thread may ask for it."""

    def __init__(self, policy: Policy, ctx: RunContext, *, pad_token_id: int):
        self.policy, self.ctx, self.pad_token_id = policy, ctx, pad_token_id

    def share(self, source: Rows, rows: Sequence[int], size: int) -> Share:
        """This rank's part of `rows` in micro-batches of `size`, as many on every rank: what is only there for that is
        the first row again."""
        mine = rows[self.ctx.rank :: self.ctx.world_size]
        parts = [mine[first : first + size] for first in range(0, len(mine), size)]
        most = -(-len(rows) // self.ctx.world_size)  # rank 0's
        num_idle = -(-most // size) - len(parts)
        return Share([self.batch(source, part) for part in [*parts, *[rows[:1]] * num_idle]], num_idle)

    def batch(self, source: Rows, rows: Sequence[int]) -> Batch:
        """`rows` of `source` in one micro-batch."""
        policy = self.policy
        packed = policy.joined([source[row] for row in rows])
        how = {"padding_apart": policy.padding_apart, "tells_starts": policy.tells_starts}
        batch = collate(packed, pad_token_id=self.pad_token_id, padded=policy.padded, **how)
        return batch.pin_memory() if self.ctx.device.startswith("cuda") else batch

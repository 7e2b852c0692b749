"""The check at the start of a sharded run that an all-gather returns a weight's shards, bit for bit.

A kernel or a link between GPUs that alters weights on their way raises nothing: the run would train on another model.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist

from lmray.errors import CapacityError


def choose_checked_weight(weights: Mapping[str, torch.Tensor]) -> str:
    """The name of the first packed weight, which no rounding may touch, or else of the first matrix."""

    def score(name: str) -> tuple[bool, bool]:
        weight = weights[name]
        shape = getattr(weight, "ds_shape", weight.shape)  # ZeRO-3 empties its weights
        return not weight.is_floating_point(), len(shape) == 2

    return max(weights, key=score)


@torch.no_grad()
def check_gathered(name: str, gathered: torch.Tensor, shard: torch.Tensor, *, own: slice, group: Any) -> None:
    """Raises CapacityError on all ranks unless each finds its `shard` in the rows `own` of `gathered`, and all ranks of
    the `group` that shares the weight have gathered the same bytes. Collective."""
    expected = shard.to(gathered.device)
    if shard.is_floating_point():  # mixed precision casts before it gathers
        expected = expected.to(gathered.dtype)

    # A rank's own rows never left its device, so the others' are compared with what the first rank has.
    found = _view_bytes(gathered)
    first = found.clone() if dist.get_rank(group) == 0 else torch.zeros_like(found)
    dist.broadcast(first, src=dist.get_global_rank(group, 0), group=group)

    is_intact = gathered.dtype == expected.dtype
    if is_intact:
        has_own_rows = (_view_bytes(gathered[own]) == _view_bytes(expected)).all()
        is_intact = bool(has_own_rows & (found == first).all())

    is_altered = torch.zeros(dist.get_world_size(), dtype=torch.int32)
    is_altered[dist.get_rank()] = not is_intact
    dist.all_reduce(is_altered)
    ranks = is_altered.nonzero().flatten().tolist()
    if ranks:
        problem = f"the all-gathered `{name}` differs from its shards on worker(s) {', '.join(map(str, ranks))}"
        hint = f"PyTorch {torch.__version__} or the link between the devices alters weights; "
        hint += "`NCCL_P2P_DISABLE=1` on the workers avoids direct links, and `sharding=ddp` gathers none"
        raise CapacityError("sharding", problem, hint=hint)


def _view_bytes(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().flatten().view(torch.uint8)

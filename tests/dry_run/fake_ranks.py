"""Makes this process rank 0 of a process group whose other ranks do not exist.

A reduction leaves a tensor as it is, except that the rows of the others in a table on the host are made up.
"""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch.distributed.checkpoint import default_planner, staging
from torch.distributed.checkpoint.utils import _DistWrapper
from torch.distributed.tensor import DTensor
from torch.testing._internal.distributed.fake_pg import FakeStore


def join_fake_group(world_size: int) -> None:
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=world_size)
    new_group = dist.new_group
    stock_all_reduce = dist.all_reduce

    def new_fake_group(ranks=None, timeout=None, backend=None, **options):  # gloo would wait for the others
        return new_group(ranks, timeout, "fake", **options)

    def gather_own(found, own, group=None):
        found[:] = [own] * len(found)

    def all_reduce(tensor, op=dist.ReduceOp.SUM, *args, **kwargs):
        if tensor.is_cpu and tensor.dim() and op == dist.ReduceOp.SUM:
            _fill_in_other_ranks(tensor)
        return stock_all_reduce(tensor, op, *args, **kwargs)

    dist.all_reduce = all_reduce
    dist.new_group = new_fake_group
    dist.all_gather_object = gather_own
    _write_own_shards_only()


def _fill_in_other_ranks(table: torch.Tensor) -> None:
    """Ranks exchange results as the sum of tables that are zero but for their own rows. Repeats this rank's there."""
    if not table.numel():
        return
    is_own = table.reshape(len(table), -1).ne(0).any(dim=1)
    own = table[is_own]
    if len(own):
        table[~is_own] = own[torch.arange(len(table) - len(own)) % len(own)]


def _write_own_shards_only() -> None:
    """A distributed checkpoint gets this rank's shards, and so has gaps: it is written, but cannot be loaded."""
    make_wrapper = _DistWrapper.__init__

    def make_lone_wrapper(self, group, use_dist, coordinator_rank):
        make_wrapper(self, group, False, coordinator_rank)

    def stage(self, state_dict, **_):  # the stock one copies storages, which fake tensors do not have
        return {name: _copy_to_host(tensor) for name, tensor in state_dict.items()}

    _DistWrapper.__init__ = make_lone_wrapper
    default_planner._validate_global_plan = lambda plans, metadata: []
    staging.DefaultStager.stage = stage
    staging.BlockingAsyncStager.stage = stage


def _copy_to_host(tensor: torch.Tensor) -> torch.Tensor:
    if isinstance(tensor, DTensor):
        return DTensor(_copy_to_host(tensor.to_local()), tensor._spec, requires_grad=False)
    return tensor.detach().to("cpu", copy=True)

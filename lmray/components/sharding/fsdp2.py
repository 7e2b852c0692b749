"""Fully sharded data parallel (FSDP2): weights, gradients and optimizer state are sharded with torch's `fully_shard`.

Zhao et al., "PyTorch FSDP: Experiences on Scaling Fully Sharded Data Parallel", arXiv 2304.11277, in its second version
(one DTensor per parameter). Each worker computes its part of the batch, all-gathering one block's weights at a time.
Differs from the paper in: gradients are summed, not averaged, because the policy divides by the global token count;
they are reduced after every micro-batch, so that no worker ever holds the full model's gradients.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, get_args

from pydantic import Field

from lmray.components.sharding.base import Fill, MakeOptimizer, ModelNeeds, ParallelModel, ShardedState, Sharding
from lmray.errors import CapacityError, ConfigError

if TYPE_CHECKING:
    import torch
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import MixedPrecisionPolicy


class Fsdp2(Sharding):
    """Fully sharded data parallel: each worker holds a shard of the model."""

    sharded_state: ClassVar[frozenset[ShardedState]] = frozenset(get_args(ShardedState))
    cpu_offload: bool = False
    """Keeps the shards of weights, gradients and optimizer state in host memory, and runs the optimizer step there."""
    reshard_after_forward: bool = True
    """Frees all-gathered weights between the forward and the backward pass. False is faster, but the backward pass
    starts with all weights in memory."""
    dp_shard_size: Annotated[int, Field(ge=2)] | None = None
    """Hybrid sharding (HSDP): each group of this many workers, usually a node's, holds the whole state in shards, and
    only gradients cross between groups, once per step. Empty: one group of all workers."""
    context_parallel: Annotated[int, Field(ge=1)] = 1
    """Workers that share each sequence, for sequences too long for one (Ulysses). It must divide the workers and the
    model's key-value heads. Such a group counts as one worker in the global batch size."""

    @property
    def offloaded_state(self) -> Mapping[str, str]:
        if not self.cpu_offload:
            return {}
        return dict.fromkeys((*self.sharded_state, "averaged"), "cpu")  # a weight average lies where the weights do

    def count_shards(self, workers: int) -> int:
        return self.dp_shard_size or workers

    def resolve(self, *, workers: int, need: ModelNeeds | None = None) -> tuple[Sharding, str]:
        for name, size in (("dp_shard_size", self.dp_shard_size), ("context_parallel", self.context_parallel)):
            if size and workers % size != 0:
                allowed = ", ".join(str(count) for count in range(2, workers + 1) if workers % count == 0)
                found = f"{size} does not divide the job's {workers} worker(s)"
                raise CapacityError(f"sharding.{name}", found, allowed=allowed, hint=f"set `resources.workers={size}`")
        return self, "set by the job"

    def parallelize(
        self,
        model: torch.nn.Module,
        make_optimizer: MakeOptimizer,
        device: str,
        *,
        dtype: str = "float32",
        fill: Fill | None = None,
    ) -> ParallelModel:
        import torch
        import torch.distributed as dist
        from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule, OffloadPolicy, fully_shard

        from lmray.components.sharding._context_parallel import enable_context_parallel
        from lmray.components.sharding._fsdp2_model import FsdpModel
        from lmray.components.sharding._ranks import broadcast_weights, ensure_process_group

        ensure_process_group()
        device_type = torch.device(device).type
        mesh = _make_mesh(device_type, self.count_shards(dist.get_world_size()))
        mp_policy = _precision(dtype)
        offload_policy = CPUOffloadPolicy(pin_memory=device_type == "cuda") if self.cpu_offload else OffloadPolicy()

        if fill is None:  # each rank shards its own copy, so the copies must be identical
            broadcast_weights(model)
        # The root comes last: each call takes the parameters that no earlier one has, and gathers them as a unit.
        blocks = _blocks(model)
        for module in (*blocks, model):
            fully_shard(
                module,
                mesh=mesh,
                reshard_after_forward=self.reshard_after_forward,
                # A block takes its inputs as on one worker, where some models pass RoPE's angles in float32.
                mp_policy=replace(mp_policy, cast_forward_inputs=module is model),
                offload_policy=offload_policy,
            )
            if dist.get_world_size() > 1 and module is not model and _trains_separate_experts(module):
                _reduce_unused_weights(module)
        if fill is not None:  # after sharding, so that each rank reads only its own rows
            fill(model, "cpu" if self.cpu_offload else device)
        if dist.get_world_size() > 1:
            _check_all_gather(model, blocks, mesh)

        # Gradients are summed, not averaged: the policy has already divided by the global token count.
        for module in model.modules():
            if isinstance(module, FSDPModule):
                module.set_gradient_divide_factor(1.0)
                module.set_force_sum_reduction_for_comms(True)

        # The optimizer is made only now, because `fully_shard` has replaced the parameters with DTensors.
        parallel = FsdpModel(model, make_optimizer(model), torch.device(device))
        if self.context_parallel > 1:
            parallel.context_parallel = self.context_parallel
            enable_context_parallel(model, _make_mesh(device_type, self.context_parallel).get_group("group"))
        return parallel


def _make_mesh(device_type: str, group_size: int) -> DeviceMesh:
    """A mesh of all ranks whose last dimension, `group`, holds `group_size` neighboring ranks. Given two dimensions,
    `fully_shard` replicates over the first and shards over the second."""
    import torch
    import torch.distributed as dist
    from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

    from lmray.components.sharding._ranks import get_collective_timeout

    world_size = dist.get_world_size()
    if group_size == world_size:
        return init_device_mesh(device_type, (group_size,), mesh_dim_names=("group",))

    # `init_device_mesh` would make these groups without a timeout.
    ranks = torch.arange(world_size).view(-1, group_size)
    timeout = get_collective_timeout(device_type)
    replicas, _ = dist.new_subgroups_by_enumeration(ranks.T.tolist(), timeout=timeout)
    neighbors, _ = dist.new_subgroups_by_enumeration(ranks.tolist(), timeout=timeout)
    groups: Any = [replicas, neighbors]
    return DeviceMesh.from_group(groups, device_type, mesh=ranks, mesh_dim_names=("replicas", "group"))


def _check_all_gather(model: torch.nn.Module, blocks: list[torch.nn.Module], mesh: DeviceMesh) -> None:
    """Gathers one block as a step does, and checks one of its weights. Collective."""
    from lmray.components.sharding._gather_check import check_gathered, choose_checked_weight
    from lmray.models.loading.sharded_load import get_local_rows

    paths = {module: path for path, module in model.named_modules()}
    owners: dict[str, Any] = {}
    for block in blocks:
        for name, _ in block.named_parameters(paths[block]):
            owners.setdefault(name, block)  # of nested blocks, the outer one has taken the parameters
    name = choose_checked_weight({name: model.get_parameter(name) for name in owners})

    sharded: Any = model.get_parameter(name)
    owners[name].unshard()
    try:
        gathered = model.get_parameter(name).detach()
        shard = sharded.detach().to_local()
        check_gathered(name, gathered, shard, own=get_local_rows(sharded), group=mesh.get_group("group"))
    finally:
        owners[name].reshard()


def _blocks(model: torch.nn.Module) -> list[torch.nn.Module]:
    """The transformer blocks of `model`, which are gathered one at a time. Raises ConfigError if it declares none."""
    from lmray.components.sharding._blocks import find_blocks
    from lmray.models.kinds import unwrap_peft

    blocks = find_blocks(model)
    if not blocks:
        problem = f"{type(unwrap_peft(model)).__name__} does not declare its transformer blocks (`_no_split_modules`)"
        raise ConfigError("sharding", problem, allowed="ddp, single")
    return blocks


def _trains_separate_experts(block: torch.nn.Module) -> bool:
    """Whether `block` has a module for each expert, as remote code may, so that one without tokens gets no gradient."""
    import torch

    found = (module for name, module in block.named_modules() if name.rpartition(".")[2] == "experts")
    separate = (module for module in found if isinstance(module, (torch.nn.ModuleList, torch.nn.ModuleDict)))
    return any(weight.requires_grad for experts in separate for weight in experts.parameters())


def _reduce_unused_weights(block: Any) -> None:
    """Makes all ranks reduce the same gradients of `block`. Otherwise they hang, or add up those of different experts
    (pytorch/pytorch#170667). Raises ConfigError if this PyTorch cannot."""
    check_separate_experts_supported()
    block.set_reduce_scatter_unused_params(True)


def check_separate_experts_supported() -> None:
    """Raises ConfigError if this PyTorch cannot train experts that are separate modules on several workers."""
    import torch
    from torch.distributed.fsdp import FSDPModule

    if not hasattr(FSDPModule, "set_reduce_scatter_unused_params"):
        found = f"`fsdp2` of PyTorch {torch.__version__} cannot train experts that are separate modules"
        raise ConfigError("sharding", found, allowed="ddp, single", hint="pip install 'torch>=2.13'")


def _precision(dtype: str) -> MixedPrecisionPolicy:
    """The policy that computes in `dtype`, and reduces gradients in float32 whatever that is."""
    import torch
    from torch.distributed.fsdp import MixedPrecisionPolicy

    if dtype == "float32":
        return MixedPrecisionPolicy()
    return MixedPrecisionPolicy(param_dtype=getattr(torch, dtype), reduce_dtype=torch.float32)

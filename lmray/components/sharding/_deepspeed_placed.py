"""A `ParallelModel` backed by a DeepSpeed engine. Runs on every rank.

A checkpoint holds unsharded tensors, those of one parameter in one rank's file, so that it loads at any world size and
stage. Keys: `NAME/weight`; `NAME/KEY` for optimizer state (`exp_avg`); `KEY` alone for a scalar of the whole optimizer
(`step`). Each file is read by one rank, which broadcasts its tensors.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from safetensors import safe_open

from lmray.components.sharding._gather_check import check_gathered, choose_checked_weight
from lmray.components.sharding._ranks import DistributedCollectives
from lmray.components.sharding._state import list_result_weights
from lmray.components.sharding.base import RetryingWrite
from lmray.errors import CheckpointError
from lmray.models.precision import mixed_precision
from lmray.models.tensors import save_tensors
from lmray.store.runs.shards import assign_files, list_files

WEIGHT = "weight"
ELEMENTWISE = (torch.optim.Adam, torch.optim.AdamW, torch.optim.SGD)
"""Optimizers that can update a slice of a flattened tensor."""


class DeepspeedModel(DistributedCollectives):
    """The `ParallelModel` of a DeepSpeed engine. `model` is the module inside the engine: it keeps its own class, and
    has the engine's hooks."""

    def __init__(self, deepspeed: ModuleType, engine: Any, *, on_disk: bool = False):
        self._deepspeed: Any = deepspeed
        self.engine = engine
        self.model = engine.module
        self.optimizer = engine.optimizer
        self.device = engine.device
        self.rank = torch.distributed.get_rank()
        self.world_size = torch.distributed.get_world_size()
        self.is_replicated: bool = engine.zero_optimization_stage() < 3
        self.extra_weights: dict[str, torch.Tensor] = {}
        self.saves_independently = False
        self.context_parallel = 1
        self.can_abort_step = self.can_retry_step = False  # the engine would be left amid its buckets and fetches
        self._limit = math.inf
        self._on_disk = on_disk

    @property
    def trainable_parameters(self) -> dict[str, torch.nn.Parameter]:
        return {name: parameter for name, parameter in self.model.named_parameters() if parameter.requires_grad}

    def backward(self, loss: torch.Tensor, *, last: bool) -> None:
        self.engine.set_gradient_accumulation_boundary(last)
        self.optimizer.clear_backward_seen_flag()
        scaled = loss * self.world_size  # the engine takes the mean over ranks
        # The engine's own forward would do this, and end the autocast around it.
        scaled.register_hook(lambda _: self.engine._backward_prologue())
        self.engine.backward(scaled)

    def clip_grad_norm(self, max_norm: float) -> torch.Tensor:
        norm = min(self._norm(), self._limit)
        self._limit = min(self._limit, max_norm)
        self.optimizer.clip_grad = self._limit  # DeepSpeed clips inside its step
        return torch.tensor(norm, dtype=torch.float64)

    def _norm(self) -> float:
        utils = self._deepspeed.runtime.utils
        if self.is_replicated:
            norm = self.optimizer.scaled_global_norm()
        else:
            norm = utils.combine_grad_norm_groups(self.optimizer._get_norm_groups())
        return math.nan if utils.is_invalid_grad_norm(norm) else float(norm)

    def optimizer_step(self, *, on_update: Callable[[], None] | None = None) -> None:
        self.engine.step()  # also frees the sharded gradients
        self._limit = math.inf
        if on_update is not None:
            on_update()

    def zero_grad(self) -> None:
        raise AssertionError("DeepSpeed steps are never aborted")

    def close(self) -> None:
        self.engine.destroy()  # its hooks and DeepSpeed's globals would keep the engine, the model and the optimizer

    def reshard(self) -> None:
        self.engine.empty_partition_cache()  # an evaluation prefetched weights for a backward pass that never came

    def full_state_dict(self, *, trained_only: bool = True) -> dict[str, torch.Tensor] | None:
        self.reshard()
        state = list_result_weights(self.model) if trained_only else self.model.state_dict(keep_vars=True)
        gathered: dict[str, torch.Tensor] = {}
        copies: dict[int, torch.Tensor] = {}  # tied weights are gathered once
        for name, tensor in state.items():
            if id(tensor) not in copies:
                with self._gathered(tensor):
                    copies[id(tensor)] = tensor.detach().to("cpu", copy=True) if self.rank == 0 else tensor
            gathered[name] = copies[id(tensor)]
        return gathered if self.rank == 0 else None

    def gather_weight(self, weight: torch.Tensor, dtype: torch.dtype, rank: int) -> torch.Tensor | None:
        with self._gathered(weight):
            return weight.detach().to("cpu", copy=True) if self.rank == rank else None

    def set_weight(self, weight: torch.Tensor, read: Callable[[slice], torch.Tensor]) -> None:
        with torch.no_grad(), self._gathered(weight, modifier_rank=0):
            if self.rank == 0 or self.is_replicated:
                weight.copy_(read(slice(None)))

    def check_all_gather(self, block: torch.nn.Module) -> None:
        """Gathers one weight of `block`, and checks it against its partitions, which must be in memory."""
        weights = dict(block.named_parameters())
        name = choose_checked_weight(weights)
        weight: Any = weights[name]

        # Partitions are equal parts of the flattened weight, and the last ones are padded.
        size = weight.ds_tensor.numel()
        own = slice(min(size * self.rank, weight.ds_numel), min(size * (self.rank + 1), weight.ds_numel))
        shard = weight.ds_tensor.detach()[: own.stop - own.start].clone()
        with self._gathered(weight):
            check_gathered(name, weight.detach().flatten(), shard, own=own, group=torch.distributed.group.WORLD)

    def _gathered(self, tensor: torch.Tensor, **changes: int):
        """A context in which `tensor` is all-gathered, if it is a sharded weight."""
        is_sharded = hasattr(tensor, "ds_id")
        return self._deepspeed.zero.GatheredParameters([tensor], **changes) if is_sharded else nullcontext()

    def save(self, folder: Path) -> None:
        self.save_async(folder, lambda write: write())()

    def save_async(self, folder: Path, write: RetryingWrite) -> Callable[[], object]:
        full = self._deepspeed.utils
        keys, scalars = self._describe_state()
        local = {key: torch.as_tensor(value).clone() for key, value in scalars.items()} if self.rank == 0 else {}
        for index, (name, parameter) in enumerate(self.trainable_parameters.items()):
            state = {key: full.safe_get_full_optimizer_state(parameter, key) for key in keys}
            state[WEIGHT] = full.safe_get_full_fp32_param(parameter)
            if index % self.world_size == self.rank:
                local |= {f"{name}/{key}": tensor.to("cpu", copy=True) for key, tensor in state.items()}
        return partial(write, partial(save_tensors, local, folder / f"deepspeed-{self.rank:05d}.safetensors"))

    def _describe_state(self) -> tuple[list[str], dict[str, Any]]:
        """The tensor keys and the scalars of the optimizer state, which are the same for all partitions."""
        if self.is_replicated:  # the engine itself links only the partitions of the first parameter group
            partitions = self.optimizer.single_partition_of_fp32_groups
            for group, partition in zip(self.optimizer.bit16_groups, partitions, strict=True):
                self._deepspeed.utils.lazy_init_hp_params_optimizer_state(group, partition, self.optimizer.state)
        entry = next(iter(self.optimizer.state.values()), {})
        scalars = {key: value for key, value in entry.items() if not torch.is_tensor(value) or value.dim() == 0}
        return [key for key in entry if key not in scalars], scalars

    def list_shards(self, folder: Path) -> set[str]:
        own_files = assign_files(list_files(folder), rank=self.rank, world_size=self.world_size)
        return {file for file in own_files if file.startswith("deepspeed-")}

    def load(self, folder: Path) -> None:
        if self._on_disk:  # DeepSpeed 0.19 resumed with wrong weights
            problem = "cannot be resumed while weights or optimizer state are offloaded to NVMe"
            hint = "offload to the `cpu` instead of `nvme`, or turn offloading off"
            raise CheckpointError(str(folder), problem, hint=hint)
        if not any(file.startswith("deepspeed-") for file in list_files(folder)):
            hint = "resume with the `sharding` that the run started with"
            raise CheckpointError(str(folder), "was saved by another strategy than `deepspeed`", hint=hint)
        paths = [folder / file for file in self.list_shards(folder)]
        with ExitStack() as stack:
            opened = [stack.enter_context(safe_open(path, framework="pt")) for path in paths]
            reader = _Broadcaster(opened, self.device)
            names = {name.rpartition("/")[0] for name in reader.index if "/" in name}
            if other := sorted(names ^ set(self.trainable_parameters)):
                problem = f"does not match the weights that the job trains, first at {other[0]}"
                raise CheckpointError(str(folder), problem)
            for name, parameter in self.trainable_parameters.items():
                self._set_weight(parameter, reader.read(f"{name}/{WEIGHT}"))
            if len(reader.index) > len(self.trainable_parameters):  # it was saved after a step
                self._init_state()
            keys, scalars = self._describe_state()
            for name, parameter in self.trainable_parameters.items():
                for key in keys:
                    self._set(parameter, key, reader.read(f"{name}/{key}"))
            for key in scalars:
                scalar = reader.read(key)
                for entry in self.optimizer.state.values():  # separate tensors, because each is incremented
                    entry[key] = scalar.to(entry[key].device, copy=True)

    def _init_state(self) -> None:
        """Creates the optimizer's lazy state by a step with zero gradient and zero learning rate."""
        rates = [group["lr"] for group in self.optimizer.param_groups]
        for group in self.optimizer.param_groups:
            group["lr"] = 0.0
        with torch.random.fork_rng():
            ids = torch.zeros(1, 2, dtype=torch.long, device=self.device)
            with mixed_precision(self.model):  # a trained bias is float32, beside its layer's 16-bit weight
                outputs = self.model(input_ids=ids)
            values = outputs.logits if hasattr(outputs, "logits") else outputs.last_hidden_state  # an embedder's
            self.backward(values.sum() * 0.0, last=True)
        self.optimizer_step()
        for group, rate in zip(self.optimizer.param_groups, rates, strict=True):
            group["lr"] = rate

    def _set(self, parameter: torch.nn.Parameter, key: str, value: torch.Tensor) -> None:
        """Sets this rank's partition of optimizer state `key` (WEIGHT: float32 master copy) from the full `value`."""
        setters = self._deepspeed.utils
        value = value.to(self.device)
        arguments = () if key == WEIGHT else (key,)
        if not self.is_replicated:
            size = parameter.ds_tensor.numel()  # type: ignore[attr-defined]
            padded = torch.nn.functional.pad(value.flatten(), (0, size * self.world_size - value.numel()))
            partition = padded.narrow(0, size * self.rank, size)
            setter = setters.safe_set_local_optimizer_state if arguments else setters.safe_set_local_fp32_param
            setter(parameter, partition, *arguments)
        else:
            setter = setters.safe_set_full_optimizer_state if arguments else setters.safe_set_full_fp32_param
            setter(parameter, value, *arguments)

    def _set_weight(self, parameter: torch.nn.Parameter, value: torch.Tensor) -> None:
        with torch.no_grad(), self._gathered(parameter, modifier_rank=0):
            parameter.copy_(value)
        self._set(parameter, WEIGHT, value)


class _Broadcaster:
    """Reads tensors from safetensors files that are each open on one rank. Creating one and reading are collective."""

    def __init__(self, files: list[Any], device: torch.device):
        self._device = device
        self._local = {name: file for file in files for name in file.keys()}  # noqa: SIM118
        by_rank: list[Any] = [None] * torch.distributed.get_world_size()
        torch.distributed.all_gather_object(by_rank, list(self._local))
        self.index = {name: rank for rank, names in enumerate(by_rank) for name in names}
        """The rank that has each tensor."""

    def read(self, name: str) -> torch.Tensor:
        source = self.index[name]
        tensor = self._local[name].get_tensor(name).to(self._device) if name in self._local else None
        header: list[Any] = [None if tensor is None else (tensor.shape, tensor.dtype)]
        torch.distributed.broadcast_object_list(header, src=source)
        if tensor is None:
            tensor = torch.empty(header[0][0], dtype=header[0][1], device=self._device)
        torch.distributed.broadcast(tensor, src=source)
        return tensor

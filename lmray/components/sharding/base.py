"""Base of the sharding strategies. Each owns the order of wrapping, optimizer creation, reduction and clipping.

A `Sharding` is a job's frozen settings. Its `parallelize` returns a `ParallelModel`, through which the policy and the
trainer do everything that depends on how the model is spread over the ranks.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Protocol

from lmray.config import ComponentConfig

if TYPE_CHECKING:
    import torch

MakeOptimizer = Callable[["torch.nn.Module"], "torch.optim.Optimizer"]
"""Creates the optimizer of a model. The strategy decides when, because sharding may replace the parameters."""

Fill = Callable[["torch.nn.Module", str], None]
"""Materializes, on a device, the weights of a module that are still on the meta device."""

RetryingWrite = Callable[[Callable[[], object]], object]
"""Retries a write while the disk is full or unavailable. Only for local writes: a rank that repeated a collective would
wait for the others forever."""

ShardedState = Literal["weights", "gradients", "optimizer"]


@dataclass(frozen=True)
class ModelNeeds:
    """The facts about a model that decide its sharding strategy."""

    adapter_only: bool
    """Whether the base weights are frozen."""
    fits: bool
    """Whether the full model fits into one worker's memory."""
    node_size: int | None = None
    """The number of workers per node, if there are several such nodes and the model fits when sharded within each."""


class ParallelModel(Protocol):
    """This worker's part of a model, with its optimizer. All methods but `list_shards` are collective: every rank calls
    them in the same order, whether or not it has rows."""

    model: torch.nn.Module
    optimizer: torch.optim.Optimizer
    extra_weights: dict[str, torch.Tensor]
    """Further tensors, each sharded like a weight, that `save` and `load` treat as trained weights, such as a weight
    average. Strategies with master weights do not support them."""
    is_replicated: bool
    """Whether every rank holds all weights."""
    saves_independently: bool
    """Whether `save` needs no other rank, so that one rank can retry it."""
    can_abort_step: bool
    """Whether a step can be aborted before `clip_grad_norm`, and the previous state saved after `zero_grad`."""
    can_retry_step: bool
    """Whether training can continue after an aborted step."""
    context_parallel: int
    """The number of neighboring ranks that compute the same rows together. They count as one rank in the sums below."""

    def all_reduce_sum(self, value: float) -> float:
        """`value` summed over all ranks, without waiting for a GPU."""
        ...

    def all_reduce_tensor(self, tensor: torch.Tensor) -> torch.Tensor:
        """`tensor` summed over all ranks."""
        ...

    def broadcast(self, tensor: torch.Tensor) -> torch.Tensor:
        """Rank 0's `tensor`, on every rank."""
        ...

    def backward(self, loss: torch.Tensor, *, last: bool) -> None:
        """Accumulates the gradient of `loss`. After the `last` micro-batch of a step the gradients are summed over all
        ranks, not averaged: the policy has already divided by the global count."""
        ...

    def clip_grad_norm(self, max_norm: float) -> torch.Tensor:
        """Clips the gradients to `max_norm`, and returns their global norm before clipping, a scalar."""
        ...

    def optimizer_step(self, *, on_update: Callable[[], None] | None = None) -> None:
        """Updates the weights, calls `on_update`, and clears the gradients."""
        ...

    def zero_grad(self) -> None:
        """Clears the gradients and any other state of an aborted step."""
        ...

    def close(self) -> None:
        """Ends the training, so that dropping the references to this object and its model frees their memory."""
        ...

    def reshard(self) -> None:
        """Frees all-gathered weights, which an aborted step or an evaluation may have left in place of the shards. Call
        it before reading or writing the model's parameters."""
        ...

    def full_state_dict(self, *, trained_only: bool = True) -> dict[str, torch.Tensor] | None:
        """The unsharded `state_dict` on rank 0's CPU, and None on other ranks. With `trained_only`, it holds only the
        trained parameters and, if the weights are sharded, all of an adapter's under each of their names."""
        ...

    def gather_weight(self, weight: torch.Tensor, dtype: torch.dtype, rank: int) -> torch.Tensor | None:
        """Gathers one `weight` or buffer of the model. Returns it whole on `rank`, possibly cast to `dtype`, and None
        on the other ranks."""
        ...

    def set_weight(self, weight: torch.Tensor, read: Callable[[slice], torch.Tensor]) -> None:
        """Overwrites `weight` with the rows that `read` returns for a slice. This is for evaluation only: the optimizer
        may keep the old values."""
        ...

    def save(self, folder: Path) -> None:
        """Writes this rank's part of the trained weights and optimizer state into its own `folder`. The folders of all
        ranks are merged, so file names must differ between ranks."""
        ...

    def save_async(self, folder: Path, write: RetryingWrite) -> Callable[[], object]:
        """Like `save`, but returns after a copy to host memory, and training may continue. The returned function, which
        may run in another thread, completes the files."""
        ...

    def list_shards(self, folder: Path) -> set[str]:
        """The per-rank files of the checkpoint in `folder` that `load` opens on this rank. Needs only the checkpoint's
        shared files, and no other rank."""
        ...

    def load(self, folder: Path) -> None:
        """Loads weights and optimizer state from `folder`, saved at any world size. Raises CheckpointError if they are
        from another model or another strategy."""
        ...


class Sharding(ComponentConfig):
    """Base of `lmray/components/sharding/*.py`."""

    sharded_state: ClassVar[frozenset[ShardedState]] = frozenset()
    """The state that is sharded over the workers; the rest is replicated. With `weights`, no worker holds the full
    model; with `optimizer`, each updates only its part of the weights."""
    has_master_weights: ClassVar[bool] = False
    """Whether the optimizer updates float32 master copies of its shard, in addition to the compute weights."""
    gathers_master_weights: ClassVar[bool] = False
    """Whether sharded weights are all-gathered in their storage dtype, and cast one by one when they are used."""
    owns_backward: ClassVar[bool] = False
    """Whether an engine runs the backward pass, and computes gradients only for the trained weights."""

    @property
    def can_resume(self) -> bool:
        """Whether the strategy can resume from its own checkpoints."""
        return True

    @property
    def context_parallel_size(self) -> int:
        """The number of workers that share each sequence."""
        return getattr(self, "context_parallel", 1)

    @property
    def offloaded_state(self) -> Mapping[str, str]:
        """Where the state is that a GPU does not hold, `cpu` or `nvme`, by its part of the memory estimate."""
        return {}

    def count_shards(self, workers: int) -> int:
        """The number of parts into which `workers` workers divide the sharded state."""
        return workers

    def check(self, train: Mapping[str, Any], *, workers: int, dtype: str) -> None:
        """Raises ConfigError if a setting contradicts the rest of the job. `train`: the job's `train` section."""

    def buffer_bytes(self, trained: int) -> int:
        """Size of the communication buffers for `trained` trainable parameters."""
        return 0

    @abstractmethod
    def resolve(self, *, workers: int, need: ModelNeeds | None = None) -> tuple[Sharding, str]:
        """The strategy that will run on `workers` workers, and the reason. `need` describes the model, if it is known.
        Raises CapacityError if no strategy can."""
        raise NotImplementedError

    @abstractmethod
    def parallelize(
        self, model: torch.nn.Module, make_optimizer: MakeOptimizer, device: str, *, dtype: str = "float32"
    ) -> ParallelModel:
        """Moves `model` to `device`, to compute in `dtype`, and creates its optimizer, in the order that the strategy
        needs. A strategy that shards weights also takes `fill` for a model on the meta device, and calls it so that a
        worker never holds much more than its shard."""
        raise NotImplementedError

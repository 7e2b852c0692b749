"""Trained weights and optimizer state on disk, in two formats that any model, sharded or not, loads at any world size.

Unsharded: `weights.safetensors` and the optimizer state as `lmray.components.optim.base` writes it, saved by one rank.
Sharded: a `torch.distributed.checkpoint` folder to which every rank writes its shard. Its `.metadata` is a pickle, and
is read only from a run's own checkpoint whose manifest has been verified. "Trained" weights are those in the optimizer,
even if they are frozen at this step.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch.distributed.checkpoint.default_planner import create_default_local_load_plan
from torch.distributed.checkpoint.filesystem import FileSystem, FileSystemReader, FileSystemWriter
from torch.distributed.checkpoint.metadata import Metadata, MetadataIndex, TensorStorageMetadata
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.checkpoint.state_dict_loader import load as load_distributed
from torch.distributed.checkpoint.state_dict_saver import async_save
from torch.distributed.checkpoint.state_dict_saver import save as save_distributed
from torch.distributed.tensor import DTensor

from lmray.components.optim._state import load_optimizer, save_optimizer, save_optimizer_state
from lmray.errors import CheckpointError
from lmray.models.loading.sharded_load import get_local_rows, place_like
from lmray.models.tensors import check_same_shapes, save_tensors
from lmray.store.runs.shards import assign_files, list_files
from lmray.torch_internals import tree_map_only

WEIGHTS = "weights.safetensors"
SHARDS = "shards"
METADATA = f"{SHARDS}/.metadata"
Weights = Mapping[str, torch.Tensor]
SET_BY_JOB = frozenset({"lr", "initial_lr", "lr_scale", "weight_decay"})
ADAPTER_NAME = "default"
"""PEFT's name for a model's only adapter, which is a part of the name of each of its weights."""


def trained_weights(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, torch.nn.Parameter]:
    """The parameters of `model` that are in `optimizer`, by name."""
    held = {id(parameter) for parameter in _parameters(optimizer)}
    return {name: parameter for name, parameter in model.named_parameters() if id(parameter) in held}


def list_result_weights(model: torch.nn.Module) -> dict[str, torch.nn.Parameter]:
    """The parameters that a result is saved from: the trained ones, and an adapter's frozen ones, such as LoRA's A with
    `freeze_a`. A tied parameter is listed under each of its names."""
    named = model.named_parameters(remove_duplicate=False)
    return {name: weight for name, weight in named if weight.requires_grad or ADAPTER_NAME in name.split(".")}


def save_unsharded(weights: Weights, optimizer: torch.optim.Optimizer, folder: Path) -> None:
    """Saves the state of an unsharded model from one rank."""
    save_tensors(weights, folder / WEIGHTS)
    save_optimizer(optimizer, folder)


def save_sharded(weights: Weights, optimizer: torch.optim.Optimizer, folder: Path) -> None:
    """Saves this rank's shard into its own `folder`. Collective."""
    save_distributed(_list_entries(weights, optimizer), checkpoint_id=folder / SHARDS)


def stage_unsharded(weights: Weights, optimizer: torch.optim.Optimizer, folder: Path) -> Callable[[], None]:
    """Copies the state to host memory, and returns the function that writes it as `save_unsharded` does."""
    copies: dict[int, torch.Tensor] = {}

    def copy(tensor: torch.Tensor) -> torch.Tensor:
        if id(tensor) not in copies:  # 8-bit optimizers share their code books
            copies[id(tensor)] = tensor.detach().to("cpu", copy=True)
        return copies[id(tensor)]

    staged, state = tree_map_only(torch.Tensor, copy, (dict(weights), optimizer.state_dict()))

    def write() -> None:
        save_tensors(staged, folder / WEIGHTS)
        save_optimizer_state(state, folder)

    return write


def stage_sharded(
    weights: Weights, optimizer: torch.optim.Optimizer, folder: Path, group: dist.ProcessGroup
) -> Callable[[], object]:
    """Copies this rank's shard to host memory, and starts to write it as `save_sharded` does. Returns the function that
    waits for that. Collective. `group`: a gloo group of all ranks that nothing else uses."""
    # To copy ahead, the writing thread would use its current GPU, which is GPU 0 on every rank.
    writer = FileSystemWriter(folder / SHARDS, per_thread_copy_ahead=0)
    # PyTorch's default without a writer. This writer's own staging would copy each shard twice.
    options = StagingOptions(
        use_pinned_memory=False, use_shared_memory=False, use_async_staging=False, use_non_blocking_copy=False
    )
    stager = DefaultStager(options)

    entries = _list_entries(weights, optimizer)
    future: Any = async_save(entries, storage_writer=writer, process_group=group, async_stager=stager)
    future.add_done_callback(lambda _: stager.close())
    return future.result


def _list_entries(weights: Weights, optimizer: torch.optim.Optimizer) -> dict[str, torch.Tensor]:
    state = {f"optimizer.{name}": tensor for name, tensor in optimizer_tensors(optimizer).items()}
    return _weight_entries(weights) | state


@torch.no_grad()
def load_state(weights: Weights, optimizer: torch.optim.Optimizer, folder: Path) -> None:
    """Loads model and optimizer state saved in either format by any number of ranks. Collective. Raises CheckpointError
    if the job trains other weights, or another strategy saved them in its own format."""
    if (folder / METADATA).is_file():
        _load_sharded(weights, optimizer, folder / SHARDS)
    elif (folder / WEIGHTS).is_file():
        _load_unsharded(weights, optimizer, folder)
    else:
        hint = "resume with the `sharding` that the run started with"
        raise CheckpointError(str(folder), "was saved by a strategy with its own checkpoint format", hint=hint)


def _load_unsharded(weights: Weights, optimizer: torch.optim.Optimizer, folder: Path) -> None:
    loaded = load_file(folder / WEIGHTS)
    check_same_shapes(folder / WEIGHTS, loaded, weights)
    for name, parameter in weights.items():
        to_local(parameter).copy_(to_local(_shard_like(loaded[name], parameter)))
    parameters = _parameters(optimizer)

    def shard(index: int, value: object) -> object:
        return _shard_like(value, _owner(index, value.shape, parameters)) if isinstance(value, torch.Tensor) else value

    load_optimizer(optimizer, folder, shard)


def list_shards(weights: Weights, optimizer: torch.optim.Optimizer, folder: Path) -> set[str]:
    """The shard files that `load_state` opens on this rank. Raises CheckpointError if the job trains other weights."""
    if not (folder / METADATA).is_file():
        return set()
    metadata = FileSystemReader(folder / SHARDS).read_metadata()
    entries, layouts, _ = _plan_reads(weights, optimizer, folder, metadata)
    stored = _stored_tensors(metadata)
    state = {
        name: torch.empty(stored[name].size, device="meta") if like is None else like.detach()
        for name, like in layouts.items()
    }
    plan = create_default_local_load_plan({**entries, **state}, metadata)
    return {_file_of(item.storage_index, metadata) for item in plan.items}


class _SmallReads(FileSystem):
    """Python's default buffer of 128 KiB would read far beyond each of an adapter's many small tensors."""

    @contextmanager
    def create_stream(self, path: str | os.PathLike, mode: str) -> Generator[Any, None, None]:
        with open(path, mode, buffering=4096) as stream:
            yield stream


def _load_sharded(weights: Weights, optimizer: torch.optim.Optimizer, path: Path) -> None:
    reader = FileSystemReader(path)
    reader.fs = _SmallReads()
    metadata = reader.read_metadata()
    entries, layouts, relayed = _plan_reads(weights, optimizer, path.parent, metadata)
    stored = _stored_tensors(metadata)
    state = {name: _allocate(stored[name], like) for name, like in layouts.items()}
    load_distributed({**entries, **state}, storage_reader=reader)
    if relayed:
        by_rank: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(by_rank, {name: state[name] for name in relayed & state.keys()})
        state |= {name: tensor for item in by_rank for name, tensor in item.items()}
    named = {name.removeprefix("optimizer."): state[name] for name in stored if name.startswith("optimizer.")}
    set_optimizer_tensors(optimizer, named, str(path))


def _plan_reads(
    weights: Weights, optimizer: torch.optim.Optimizer, folder: Path, metadata: Metadata
) -> tuple[dict[str, torch.Tensor], dict[str, torch.nn.Parameter | None], set[str]]:
    """Returns the weights; the optimizer state that this rank reads, each entry with the parameter whose sharding it
    has; and the names of the entries that one rank reads for all.

    Replicated state, such as Adam's `step`, was saved once, spread over the files of all ranks. If every rank read it,
    every rank would need every file.
    """
    stored = _stored_tensors(metadata)
    parameters = _parameters(optimizer)
    entries = _weight_entries(weights)
    saved = {key: torch.empty(item.size, device="meta") for key, item in stored.items() if key.startswith("weights.")}
    check_same_shapes(folder / SHARDS, saved, entries)
    sizes = {name: item.size for name, item in stored.items() if name.startswith("optimizer.")}
    layouts = {name: _owner(_index(name), size, parameters) for name, size in sizes.items()}
    if not any(isinstance(parameter, DTensor) for parameter in parameters):
        return entries, layouts, set()
    own_files = set(assign_files(list_files(folder), rank=dist.get_rank(), world_size=dist.get_world_size()))
    relayed = {name for name, like in layouts.items() if like is None and len(stored[name].chunks) == 1}
    for name in relayed:
        if _file_of(MetadataIndex(name, stored[name].chunks[0].offsets), metadata) not in own_files:
            del layouts[name]
    return entries, layouts, relayed


def _weight_entries(weights: Weights) -> dict[str, torch.Tensor]:
    return {f"weights.{name}": item.detach() for name, item in weights.items()}


def _stored_tensors(metadata: Metadata) -> dict[str, TensorStorageMetadata]:
    entries = metadata.state_dict_metadata
    return {name: item for name, item in entries.items() if isinstance(item, TensorStorageMetadata)}


def _file_of(chunk: MetadataIndex, metadata: Metadata) -> str:
    return f"{SHARDS}/{metadata.storage_data[chunk].relative_path}"


def _allocate(info: TensorStorageMetadata, like: torch.Tensor | None) -> torch.Tensor:
    dtype = info.properties.dtype
    return torch.zeros(info.size, dtype=dtype) if like is None else torch.zeros_like(like, dtype=dtype)


def _index(name: str) -> int:
    """The parameter index in `optimizer.INDEX.KEY`; -1 for the state of a parameter group."""
    index = name.split(".")[1]
    return int(index) if index.isdigit() else -1


def _owner(index: int, size: torch.Size, parameters: list[torch.nn.Parameter]) -> torch.nn.Parameter | None:
    """Parameter number `index`, if its state has the same shape and therefore the same sharding."""
    return parameters[index] if 0 <= index < len(parameters) and parameters[index].shape == size else None


def _shard_like(tensor: torch.Tensor, like: torch.Tensor | None) -> torch.Tensor:
    """This rank's shard of `tensor`, which every rank has read in full, if `like` is sharded."""
    if not isinstance(like, DTensor):
        return tensor
    return place_like(tensor[get_local_rows(like)], like, like.device, tensor.dtype)


def to_local(tensor: torch.Tensor) -> torch.Tensor:
    """This rank's part of `tensor`, in the same memory."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor.detach()


def _parameters(optimizer: torch.optim.Optimizer) -> list[torch.nn.Parameter]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def optimizer_tensors(optimizer: torch.optim.Optimizer) -> dict[str, torch.Tensor]:
    """The state of `optimizer`, not copied: `INDEX.KEY` for a parameter's (`3.exp_avg`), `group.INDEX.KEY` for a
    group's counter. The order of parameters depends only on the job."""
    content = optimizer.state_dict()
    named = {
        f"{index}.{key}": torch.as_tensor(value)
        for index, entry in content["state"].items()
        for key, value in entry.items()
    }
    for index, group in enumerate(content["param_groups"]):
        named |= {f"group.{index}.{key}": torch.tensor(value) for key, value in _counts(group, optimizer).items()}
    return named


def set_optimizer_tensors(optimizer: torch.optim.Optimizer, named: Mapping[str, torch.Tensor], where: str) -> None:
    """Restores the result of `optimizer_tensors`. Raises CheckpointError at `where` if it is for other parameters."""
    groups: list[dict[str, Any]] = optimizer.state_dict()["param_groups"]
    count = sum(len(group["params"]) for group in groups)
    state: dict[int, dict[str, torch.Tensor]] = {}
    for name, tensor in named.items():
        prefix, _, key = name.rpartition(".")
        owner, _, index = prefix.rpartition(".")
        if int(index) >= (len(groups) if owner else count):
            raise CheckpointError(where, f"holds the state of other parameters, first at {name}")
        if owner:
            groups[int(index)][key] = tensor.item()
        else:
            state.setdefault(int(index), {})[key] = tensor
    optimizer.load_state_dict({"state": state, "param_groups": groups})


def _counts(group: Mapping[str, Any], optimizer: torch.optim.Optimizer) -> dict[str, float]:
    """The group's numeric entries that differ from the optimizer's defaults."""
    numbers = {key: value for key, value in group.items() if isinstance(value, (int, float)) and key not in SET_BY_JOB}
    return {key: value for key, value in numbers.items() if value != optimizer.defaults.get(key)}

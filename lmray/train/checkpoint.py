"""Checkpoints: trained weights, optimizer state, RNG states, callback states and the position in the data.

Each rank writes its part into its own scratch folder; the context commits them as one folder, with the manifest last.
Files are safetensors and JSON, except for those of a sharded model, which are read only after the manifest's digests
have been verified.
"""

from __future__ import annotations

import json
import shutil
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from lmray.adapters.base import Adapter
from lmray.context import RunContext
from lmray.errors import ArtifactError, CheckpointError, LmrayError
from lmray.models.loading.weight_files import ModelWriter
from lmray.models.precision import get_compute_dtype
from lmray.models.tensors import save_tensors
from lmray.runs.shards import list_files
from lmray.sharding.base import ParallelModel
from lmray.sharding.base import RetryingWrite as RetryingWrite
from lmray.storage.files import MANIFEST, make_temporary_path, move_folder, read_json, write_json
from lmray.train.callbacks.base import TrainerCallback, TrainerState

ADAPTER = "adapter.safetensors"
STEP_BITS = 20
"""Seeds of ranks differ in the bits below this one, seeds of steps in the bits from it on."""


def save_checkpoint(
    folder: Path,
    state: TrainerState,
    parallel: ParallelModel,
    adapter: Adapter,
    ctx: RunContext,
    *,
    write: RetryingWrite,
    callbacks: Sequence[TrainerCallback] = (),
    is_async: bool = False,
) -> Callable[[], object]:
    """Replaces the contents of `folder` with this rank's part of a checkpoint, for `RunContext.commit`. Collective.

    With `is_async`, weights and optimizer state are only copied to host memory, and the folder is complete once the
    returned function has run, in any thread.
    """
    callback_states = {name: callback.state_dict() for name, callback in _by_state_name(callbacks)}

    def clear() -> None:
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)

    def save_model() -> None:
        clear()
        parallel.save(folder)

    def save_rest() -> None:
        save_tensors(get_rng_state(), folder / _rng_file(ctx.rank))
        if ctx.rank == 0:
            save_tensors(adapter.resume_state(parallel.model), folder / ADAPTER)
            for name, state_dict in callback_states.items():
                _save_callback_state(state_dict, folder, name)
            write_json(folder / "progress.json", state.to_json())

    if is_async:
        write(clear)
        write(save_rest)
        return parallel.save_async(folder, write)
    if parallel.saves_independently or ctx.world_size == 1:
        write(save_model)
    else:  # a collective cannot be retried: a failure on one rank ends the attempt
        save_model()
    write(save_rest)
    return lambda: None


def save_weights(
    folder: Path, parallel: ParallelModel, adapter: Adapter, ctx: RunContext, *, write: RetryingWrite
) -> None:
    """Saves the adapter, or a replicated full model, into `folder` on rank 0. Collective."""
    state = None if parallel.is_replicated else parallel.full_state_dict()
    if ctx.rank == 0:
        write(lambda: adapter.save(parallel.model, folder, state=state))


def save_sharded_model(target: Path, parallel: ParallelModel, ctx: RunContext) -> None:
    """Saves a sharded full model as `target` in the run folder, atomically, one module at a time. The ranks write
    different files in parallel; with a bucket, rank 0 writes all. Collective. Raises CheckpointError on all ranks."""
    model = parallel.model
    errors = list[LmrayError]()
    staging = ctx.folder / ctx.broadcast_from_rank0(lambda: make_temporary_path(target).name)
    hint = f"once {ctx.folder} can be written, the same command resumes"

    def write(action: Callable[[], object]) -> None:
        try:
            if not errors:
                ctx.retry(f"writing {target}", action, hint=hint)
        except LmrayError as error:  # the other ranks still need this one's shards
            errors.append(error)

    parallel.reshard()
    state = model.state_dict(keep_vars=True)
    dtype = get_compute_dtype(model)
    ranks: dict[str, Any] = {"rank": ctx.rank, "num_writers": 1 if ctx.uploads_checkpoints else ctx.world_size}

    def read(name: str, rank: int) -> torch.Tensor | None:
        return parallel.gather_weight(state[name], dtype, rank)

    ctx.broadcast_from_rank0(lambda: write(partial(staging.mkdir, exist_ok=True)))
    with ctx.sync_errors():
        ModelWriter(model, dtype).write(staging, read, write=write, **ranks)
        if errors:
            raise errors[0]
    ctx.broadcast_from_rank0(lambda: ctx.retry(f"writing {target}", partial(move_folder, staging, target), hint=hint))


def load_checkpoint(
    folder: Path,
    run_key: str,
    parallel: ParallelModel,
    adapter: Adapter,
    ctx: RunContext,
    *,
    callbacks: Sequence[TrainerCallback] = (),
    num_dense_steps: int = 0,
) -> TrainerState:
    """Restores model, optimizer, callbacks and RNG state from the `folder` that `resume_from` has verified. Collective.
    Falls back to the previous checkpoint if a file in a bucket turns out to be corrupt. Raises CheckpointError if the
    checkpoint is from another run or another sharding strategy. That of one of the first `num_dense_steps` restores
    neither weights nor optimizer: they belong to the model before it was pruned."""
    folder = _fetch_required(folder, run_key, parallel, ctx)
    state = TrainerState.from_json(json.loads((folder / "progress.json").read_text(encoding="utf-8")))
    if not 0 < state.step <= num_dense_steps:
        parallel.load(folder)
        adapter.resume(parallel.model, load_file(folder / ADAPTER), step=state.step)
    for name, callback in _by_state_name(callbacks):
        if state_dict := _load_callback_state(folder, name):
            callback.load_state_dict(state_dict)
    _load_rng_state(folder / _rng_file(ctx.rank), step=state.step)
    return state


def _by_state_name(callbacks: Sequence[TrainerCallback]) -> Iterator[tuple[str, TrainerCallback]]:
    """Each callback with its `state_name`; repeated names are numbered."""
    counts = Counter[str]()
    for callback in callbacks:
        name = callback.state_name
        counts[name] += 1
        yield name if counts[name] == 1 else f"{name}.{counts[name]}", callback


def _save_callback_state(state_dict: Mapping[str, Any], folder: Path, name: str) -> None:
    if tensors := {key: value for key, value in state_dict.items() if isinstance(value, torch.Tensor)}:
        save_tensors(tensors, folder / f"{name}.safetensors")
    if others := {key: value for key, value in state_dict.items() if key not in tensors}:
        write_json(folder / f"{name}.json", others)


def _load_callback_state(folder: Path, name: str) -> dict[str, Any]:
    tensor_file = folder / f"{name}.safetensors"
    json_file = folder / f"{name}.json"
    others = json.loads(json_file.read_text(encoding="utf-8")) if json_file.is_file() else {}
    return others | (load_file(tensor_file) if tensor_file.is_file() else {})


def _fetch_required(folder: Path, run_key: str, parallel: ParallelModel, ctx: RunContext) -> Path:
    """Returns the checkpoint to load, after fetching every file that this rank reads. With another world size or
    strategy those are more than `resume_from` has fetched."""
    ctx.broadcast_from_rank0(lambda: _check_run_key(folder, run_key))
    if not ctx.uploads_checkpoints:
        return folder
    try:
        with ctx.sync_errors():
            for file in sorted({*parallel.list_shards(folder), _rng_file(ctx.rank)} & {*list_files(folder)}):
                ctx.localize(folder / file)
    except ArtifactError:  # the rank that verified this file had a good copy in its cache
        older = ctx.resume_from()
        if older is None or older == folder:
            raise
        return _fetch_required(older, run_key, parallel, ctx)
    return folder


def _check_run_key(folder: Path, run_key: str) -> None:
    hint = "remove this checkpoint; the run then resumes from the previous one"
    if read_json(folder / MANIFEST, hint=hint)["run_key"] != run_key:
        hint = "give the job another name"
        raise CheckpointError(str(folder), "belongs to another run", allowed=run_key[:12], hint=hint)


def _rng_file(rank: int) -> str:
    return f"rng-{rank:05d}.safetensors" if rank else "rng.safetensors"


def get_rng_state() -> dict[str, torch.Tensor]:
    """The state of every random number generator that a step uses."""
    cuda = {"cuda": torch.cuda.get_rng_state()} if torch.cuda.is_initialized() else {}
    return {"cpu": torch.get_rng_state(), **cuda}


def _load_rng_state(path: Path, *, step: int) -> None:
    """Restores the RNG state. A rank that did not exist at this step, or a GPU where the run was on CPUs, gets a new
    seed: the stream of its initial seed was used by the first steps."""
    if path.is_file():
        set_rng_state(load_file(path), step=step)
    else:
        torch.manual_seed(_seed_for_step(step))


def set_rng_state(state: Mapping[str, torch.Tensor], *, step: int) -> None:
    """Restores the `state` that `get_rng_state` returned after `step` steps."""
    torch.set_rng_state(state["cpu"])
    if not torch.cuda.is_initialized():
        return
    if "cuda" in state:
        torch.cuda.set_rng_state(state["cuda"])
    else:
        torch.cuda.manual_seed(_seed_for_step(step))


def _seed_for_step(step: int) -> int:
    return torch.initial_seed() + (step << STEP_BITS)

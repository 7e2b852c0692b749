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

from lmray.components.adapters.base import Adapter
from lmray.components.sharding._state import METADATA
from lmray.components.sharding.base import ParallelModel, RetryingWrite
from lmray.context import RunContext
from lmray.errors import ArtifactError, CheckpointError, LmrayError
from lmray.models.loading.weight_files import ModelWriter
from lmray.models.precision import get_compute_dtype
from lmray.models.tensors import save_tensors
from lmray.store.runs.shards import list_files
from lmray.store.storage.files import MANIFEST, make_temporary_path, move_folder, read_json, write_json
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import upgrade_progress, upgrade_record
from lmray.train.callbacks.base import TrainerCallback, TrainerState

ADAPTER = "adapter.safetensors"
WARNINGS = "warnings"
"""The key in `progress.json` of the warnings about the steps so far, which each checkpoint passes on to the next."""
STEP_BITS = 20
"""The shift of the step in a new seed. Ranks' seeds differ in the bits below, so no two ranks or steps share one."""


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
    warnings: Sequence[str] = (),
) -> Callable[[], object]:
    """Replaces the contents of `folder` with this rank's part of a checkpoint, for `RunContext.commit`. Collective.

    With `is_async`, weights and optimizer state are only copied to host memory, and the folder is complete once the
    returned function has run, in any thread.
    """
    callback_states = {name: callback.state_dict() for name, callback in _by_state_name(callbacks)}
    progress = with_format({**state.to_json(), WARNINGS: list(warnings)})

    def clear() -> None:
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)

    def save_model() -> None:
        clear()  # a retry starts from an empty folder
        parallel.save(folder)

    def save_other_state() -> None:
        save_tensors(get_rng_state(), folder / _rng_file(ctx.rank))
        if ctx.rank == 0:  # the rest is stored once, and all ranks load this copy
            save_tensors(adapter.resume_state(parallel.model), folder / ADAPTER)
            for name, state_dict in callback_states.items():
                _save_callback_state(state_dict, folder, name)
            write_json(folder / "progress.json", progress)

    if is_async:
        write(clear)
        write(save_other_state)
        return parallel.save_async(folder, write)

    if parallel.saves_independently or ctx.world_size == 1:
        write(save_model)
    else:  # a collective cannot be retried: a failure on one rank ends the attempt
        save_model()
    write(save_other_state)
    return lambda: None  # the folder is complete already


def save_weights(
    folder: Path, parallel: ParallelModel, adapter: Adapter, ctx: RunContext, *, write: RetryingWrite
) -> None:
    """Saves the adapter, or a replicated full model, into `folder` on rank 0. Collective."""
    # Gathering the shards takes all ranks, although only rank 0 writes.
    state = None if parallel.is_replicated else parallel.full_state_dict()
    if ctx.rank == 0:
        write(lambda: adapter.save(parallel.model, folder, state=state))


def save_sharded_model(target: Path, parallel: ParallelModel, ctx: RunContext) -> None:
    """Saves a sharded full model as `target` in the run folder, atomically, one module at a time. The ranks write
    different files in parallel; with a bucket, rank 0 writes all. Collective. Raises CheckpointError on all ranks."""
    model = parallel.model
    # A temporary name is unique to the call that makes it, so all ranks take rank 0's.
    staging = ctx.folder / ctx.broadcast_from_rank0(lambda: make_temporary_path(target).name)
    hint = f"once {ctx.folder} can be written, the same command resumes"
    errors = list[LmrayError]()

    def write(action: Callable[[], object]) -> None:
        # After an error this rank stops writing but goes on gathering, because the others still need its shards.
        if errors:
            return
        try:
            ctx.retry(f"writing {target}", action, hint=hint)
        except LmrayError as error:
            errors.append(error)

    parallel.reshard()
    state = model.state_dict(keep_vars=True)
    dtype = get_compute_dtype(model)

    def read(name: str, rank: int) -> torch.Tensor | None:
        return parallel.gather_weight(state[name], dtype, rank)

    # With a bucket, the ranks do not share the run folder.
    num_writers = 1 if ctx.uploads_checkpoints else ctx.world_size
    ctx.broadcast_from_rank0(lambda: write(partial(staging.mkdir, exist_ok=True)))
    with ctx.sync_errors():
        ModelWriter(model, dtype).write(staging, read, write=write, rank=ctx.rank, num_writers=num_writers)
        if errors:
            raise errors[0]

    move_into_place = partial(move_folder, staging, target)
    ctx.broadcast_from_rank0(lambda: ctx.retry(f"writing {target}", move_into_place, hint=hint))


def load_checkpoint(
    folder: Path,
    run_key: str,
    parallel: ParallelModel,
    adapter: Adapter,
    ctx: RunContext,
    *,
    callbacks: Sequence[TrainerCallback] = (),
    num_dense_steps: int = 0,
    warn: Callable[[str], object] | None = None,
) -> TrainerState:
    """Restores model, optimizer, callbacks and RNG state from the `folder` that `resume_from` has verified. Collective.

    Falls back to the previous checkpoint if a file in a bucket turns out to be corrupt. Raises CheckpointError if the
    checkpoint is from another run or another sharding strategy. A checkpoint of one of the first `num_dense_steps`
    steps restores neither weights nor optimizer: they belong to the model before it was pruned. Rank 0 logs each
    warning about the steps so far, and passes it to `warn`.
    """
    folder = _fetch_required(folder, run_key, parallel, ctx)
    progress = _read_progress(folder, parallel.model, ctx)
    state = TrainerState.from_json(progress)
    if ctx.rank == 0:
        for warning in progress[WARNINGS]:
            ctx.retry.log(f"warning: {warning}")
            if warn is not None:
                warn(warning)

    is_of_dense_model = 0 < state.step <= num_dense_steps
    if not is_of_dense_model:
        parallel.load(folder)
        adapter.resume(parallel.model, load_file(folder / ADAPTER), step=state.step)

    for name, callback in _by_state_name(callbacks):
        state_dict = _load_callback_state(folder, name)
        if state_dict:
            callback.load_state_dict(state_dict)

    _load_rng_state(folder / _rng_file(ctx.rank), step=state.step)
    return state


def _read_progress(folder: Path, model: torch.nn.Module, ctx: RunContext) -> dict[str, Any]:
    """The content of the `progress.json` of the checkpoint in `folder`. Only rank 0 gets all its warnings."""

    def was_sharded_qlora_on_gpus() -> bool:
        return ctx.rank == 0 and _was_sharded_qlora_on_gpus(folder, model)  # the others may lack the files that tell

    path = folder / "progress.json"
    stored = json.loads(path.read_text(encoding="utf-8"))
    return upgrade_progress(stored, str(path), was_sharded_qlora_on_gpus=was_sharded_qlora_on_gpus)


def _has_packed_weights(model: torch.nn.Module) -> bool:
    return any(weight.dtype == torch.uint8 for weight in model.parameters())


def _was_sharded_qlora_on_gpus(folder: Path, model: torch.nn.Module) -> bool:
    """Whether FSDP2 on several GPUs wrote the checkpoint in `folder`, for a `model` in NF4 that computes in 16 bits."""
    if not _has_packed_weights(model) or get_compute_dtype(model) == torch.float32:
        return False
    if not {METADATA, _rng_file(0), _rng_file(1)} <= set(list_files(folder)):
        return False
    return "cuda" in load_file(folder / _rng_file(0))


def _by_state_name(callbacks: Sequence[TrainerCallback]) -> Iterator[tuple[str, TrainerCallback]]:
    """Yields each callback with the name of its files: its `state_name`, numbered if it is repeated."""
    counts = Counter[str]()
    for callback in callbacks:
        name = callback.state_name
        counts[name] += 1
        if counts[name] > 1:
            name = f"{name}.{counts[name]}"
        yield name, callback


def _save_callback_state(state_dict: Mapping[str, Any], folder: Path, name: str) -> None:
    """Writes the tensors of `state_dict` as safetensors and the rest as JSON, so that nothing is pickled."""
    tensors = {key: value for key, value in state_dict.items() if isinstance(value, torch.Tensor)}
    if tensors:
        save_tensors(tensors, folder / f"{name}.safetensors")

    others = {key: value for key, value in state_dict.items() if key not in tensors}
    if others:
        write_json(folder / f"{name}.json", others)


def _load_callback_state(folder: Path, name: str) -> dict[str, Any]:
    state_dict: dict[str, Any] = {}
    json_file = folder / f"{name}.json"
    if json_file.is_file():
        state_dict |= json.loads(json_file.read_text(encoding="utf-8"))

    tensor_file = folder / f"{name}.safetensors"
    if tensor_file.is_file():
        state_dict |= load_file(tensor_file)
    return state_dict


def _fetch_required(folder: Path, run_key: str, parallel: ParallelModel, ctx: RunContext) -> Path:
    """Returns the checkpoint to load, after fetching every file that this rank reads. With another world size or
    strategy those are more than `resume_from` has fetched."""
    ctx.broadcast_from_rank0(lambda: _check_run_key(folder, run_key))
    if not ctx.uploads_checkpoints:  # every rank sees the whole folder
        return folder

    try:
        with ctx.sync_errors():
            wanted = {*parallel.list_shards(folder), _rng_file(ctx.rank)}
            stored = set(list_files(folder))  # a rank that has joined since has no RNG file
            for file in sorted(wanted & stored):
                ctx.localize(folder / file)
    except ArtifactError:
        # A file is corrupt in the bucket. It passed `resume_from`, whose rank had a good copy in its cache.
        older = ctx.resume_from()
        if older is None or older == folder:
            raise
        return _fetch_required(older, run_key, parallel, ctx)
    return folder


def _check_run_key(folder: Path, run_key: str) -> None:
    path = folder / MANIFEST
    stored = read_json(path, hint="remove this checkpoint; the run then resumes from the previous one")
    manifest = upgrade_record(stored, str(path))
    if manifest["run_key"] != run_key:
        hint = "give the job another name"
        raise CheckpointError(str(folder), "belongs to another run", allowed=run_key[:12], hint=hint)


def _rng_file(rank: int) -> str:
    return f"rng-{rank:05d}.safetensors" if rank else "rng.safetensors"


def get_rng_state() -> dict[str, torch.Tensor]:
    """The state of every random number generator that a step uses."""
    state = {"cpu": torch.get_rng_state()}
    if torch.cuda.is_initialized():  # otherwise asking for its state would initialize CUDA
        state["cuda"] = torch.cuda.get_rng_state()
    return state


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
    else:  # the state was saved by a run on CPUs
        torch.cuda.manual_seed(_seed_for_step(step))


def _seed_for_step(step: int) -> int:
    return torch.initial_seed() + (step << STEP_BITS)

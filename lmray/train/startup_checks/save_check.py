"""The trial save at the start of a sharded run, so that a result that cannot be saved fails before the first step.

It goes through the code of the final save, into scratch space, and moves a few megabytes at any model size.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import torch
from safetensors import SafetensorError

from lmray.common.heartbeat import HEARTBEAT
from lmray.components.adapters.base import Adapter
from lmray.components.sharding._state import list_result_weights
from lmray.components.sharding.base import ParallelModel
from lmray.context import RunContext
from lmray.errors import CheckpointError
from lmray.models.loading.hub_models import SINGLE
from lmray.models.loading.weight_files import ModelWriter, WeightFile
from lmray.models.precision import get_compute_dtype

MAX_WHOLE_BYTES = 32 * 2**20
"""An adapter up to this size is saved whole."""


def check_save(parallel: ParallelModel, adapter: Adapter, ctx: RunContext) -> None:
    """Raises CheckpointError on all ranks if the result cannot be saved from the shards of `parallel`. Collective."""
    if parallel.is_replicated:
        return
    HEARTBEAT.beat("trying to save")
    parallel.reshard()
    if adapter.artifact_kind == "model":
        _check_model(parallel, ctx)
    else:
        _check_adapter(parallel, adapter, ctx)


def _check_adapter(parallel: ParallelModel, adapter: Adapter, ctx: RunContext) -> None:
    weights = list_result_weights(parallel.model)
    sizes = {name: _get_shape(weight).numel() * weight.element_size() for name, weight in weights.items()}

    if sum(sizes.values()) > MAX_WHOLE_BYTES:
        # Every name, but only one weight: the others have a single element.
        stand_ins = {name: torch.zeros([1] * len(_get_shape(weight))) for name, weight in weights.items()}
        smallest = min(sizes, key=sizes.__getitem__)
        gathered = parallel.gather_weight(weights[smallest], weights[smallest].dtype, 0)
        if gathered is not None:
            stand_ins[smallest] = gathered.detach().cpu()
        try:
            _try_saving(partial(adapter.save, parallel.model, state=stand_ins), ctx)
        except CheckpointError:
            pass  # the adapter may compute with its weights as it saves them, as PiSSA does, so the real ones decide
        else:
            return

    state = parallel.full_state_dict()
    _try_saving(partial(adapter.save, parallel.model, state=state), ctx)


def _check_model(parallel: ParallelModel, ctx: RunContext) -> None:
    model = parallel.model
    dtype = get_compute_dtype(model)
    with ctx.sync_errors(), _reporting_failure():
        writer = _SampleWriter(model, dtype)

    # Gathered before anything is written, so that no error in writing takes rank 0 out of a collective.
    state = model.state_dict(keep_vars=True)
    (names,) = writer.files[SINGLE].groups
    gathered = {name: parallel.gather_weight(state[name], dtype, 0) for name in names}

    def save(folder: Path) -> None:
        folder.mkdir(parents=True)
        writer.write(folder, lambda name, _rank: gathered[name])

    _try_saving(save, ctx)


class _SampleWriter(ModelWriter):
    """Plans the files of the whole model, but writes only its configs and its smallest group of weights."""

    def _plan_files(self) -> dict[str, WeightFile]:
        groups = [group for file in super()._plan_files().values() for group in file.groups]
        smallest = min(groups, key=lambda group: sum(self._weights[name].nbytes for name in group))
        stored = self._to_stored({name: self._weights[name] for name in smallest})
        return {SINGLE: WeightFile([smallest], stored)}


def _try_saving(save: Callable[[Path], object], ctx: RunContext) -> None:
    """Calls `save` on rank 0 with a folder that is then removed. Collective."""
    folder = ctx.scratch / "trial-save"

    def run() -> None:
        shutil.rmtree(folder, ignore_errors=True)
        with _reporting_failure():
            try:
                save(folder)
            except (OSError, SafetensorError):
                pass  # a disk that is full or away says nothing about the end of the run, which waits for it
            finally:
                shutil.rmtree(folder, ignore_errors=True)

    ctx.broadcast_from_rank0(run)


@contextmanager
def _reporting_failure() -> Iterator[None]:
    """Turns any error of the block into one that the context can raise on all ranks."""
    try:
        yield
    except Exception as error:
        problem = f"the result could not be saved at the end: a trial save raised {type(error).__name__}: {error}"
        hint = "if the error is about the shards and the model fits one worker, `sharding=ddp` saves whole weights"
        raise CheckpointError("sharding", problem, hint=hint) from error


def _get_shape(weight: torch.Tensor) -> torch.Size:
    return getattr(weight, "ds_shape", weight.shape)  # ZeRO-3 empties its weights

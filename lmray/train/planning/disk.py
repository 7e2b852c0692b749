"""Disk usage of a training run: in the store, in each worker's scratch folder, and for the model download.

The plan records the sizes, which follow from the job. Free space is never recorded: `lmray check` reads it, and so does
each worker before its first step.
"""

from __future__ import annotations

import math
import os
import platform
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Protocol

from lmray.common.units import human_bytes
from lmray.components.sharding.base import Sharding
from lmray.config.places import store_place
from lmray.context import RunContext
from lmray.job import TrainJob
from lmray.job.ending import needs_forward_only
from lmray.models.loading.hub_models import count_download, count_shards, make_download_need
from lmray.models.loading.load import load_config
from lmray.models.precision import get_stored_dtype
from lmray.models.shape import DTYPE_BYTES, ModelShape
from lmray.scheduling.resources.disk import DiskNeed, check_disk, count_bytes, is_same_file_system
from lmray.scheduling.resources.hardware import Machine
from lmray.store.run_folder import RunFolder
from lmray.store.runs.checkpoints import MAX_CHECKPOINTS, checkpoint_name
from lmray.store.storage.files import LARGE_BYTES
from lmray.store.storage.store import run_folder
from lmray.train.planning.facts import ModelFacts

NEVER_STEPS = 1_000_000
"""A `save_steps` that leaves the checkpoints to `save_interval_s`."""
SHRINK_HINT = "train an adapter, or with a smaller optimizer state (`train.optim`)"


class DiskPlan(Protocol):
    """The part of a `TrainPlan` that the checks read."""

    @property
    def disk_bytes(self) -> Mapping[str, int]: ...

    @property
    def model(self) -> ModelFacts: ...

    @property
    def steps(self) -> int: ...


def estimate_disk(
    job: TrainJob, shape: ModelShape, sharding: Sharding, *, dtype: str, steps: int, folder: Path
) -> dict[str, int]:
    """Sizes in bytes: one `checkpoint`, the `result`, the `best` step's weights, the weights `gathered` on rank 0, the
    peak in the `store`, the peak `scratch` of a worker, and the `download` of the model in `folder`. Also `num_saves`,
    the number of checkpoints, `is_sharded`, whether each worker writes a shard, and `is_in_store`, whether weights
    are written straight into the store. The peak includes the `quantized` result and `intermediate` folders."""
    weights = 4 * shape.trained if sharding.has_master_weights else shape.trained_bytes
    optimizer = job.train.optim.state_bytes(shape.trained_shapes) * weights // (4 * max(1, shape.trained))
    saved = shape.trained_bytes if job.adapter.artifact_kind == "adapter" else shape.total * DTYPE_BYTES[dtype]
    saves_best = job.train.load_best_model_at_end
    every = job.save_steps or NEVER_STEPS
    if every >= NEVER_STEPS and job.train.save_interval_s:  # it saves by time, so any step may have a checkpoint
        every = 1
    is_in_store = "weights" in sharding.sharded_state and job.adapter.artifact_kind == "model"
    sizes = {
        "checkpoint": weights + optimizer + (4 * shape.trained if job.train.weight_averaging else 0),
        "result": shape.base * DTYPE_BYTES[dtype] if job.method.prunes or job.merges_adapter else saved,
        "best": saved if saves_best else 0,
        "is_in_store": int(is_in_store),
        "gathered": saved if "weights" in sharding.sharded_state and not is_in_store else 0,
        "download": count_download(folder).total_bytes,
        "num_saves": math.ceil(steps / (min(every, job.train.eval_steps or every) if saves_best else every)),
        "is_sharded": int("optimizer" in sharding.sharded_state),
    }
    sizes["intermediate"] = _count_intermediate(job, trained=saved, dense=sizes["result"], dtype=dtype)
    if job.quantize:
        stored = get_stored_dtype(load_config(folder, trust_remote_code=job.model.trust_remote_code))
        merged = shape.base * (4 if job.quantize == "f32" else stored.itemsize)
        unquantized = merged if job.artifact_kind == "adapter" else sizes["result"]
        sizes["quantized"] = {"f32": 4 * shape.base, "merged": unquantized}.get(job.quantize, 2 * shape.base)
        if job.artifact_kind == "adapter":  # the merged model is in scratch space meanwhile
            sizes["gathered"] += merged
    share = _checkpoint_fraction(sizes, 1, job.resources.workers.min, has_rank0=True)
    scratch = _count_scratch(job, sizes, share=share, has_rank0=True)
    return sizes | {"store": _count_store(job, sizes), "scratch": scratch}


def _count_intermediate(job: TrainJob, *, trained: int, dense: int, dtype: str) -> int:
    """What lies in the run folder only during a conversion: what was `trained`, and the `dense` merge to be sliced."""
    if job.method.trains_under_masks:
        return trained + dense
    may_be_rounded = job.method.prunes and dtype == "float32"
    is_converted = (job.merges_adapter or may_be_rounded) and job.train.max_steps != 0
    return trained if is_converted else 0


def describe_disk(sizes: Mapping[str, int]) -> list[str]:
    """Plan lines; none for a plan that has not recorded its sizes."""
    if not sizes:
        return []
    store = f"{_count_retained(sizes)} checkpoint(s) of {human_bytes(sizes['checkpoint'])} at a time"
    download = f"           {human_bytes(sizes['download'])} in HF_HOME on each node, for the model's download"
    return [
        f"disk       {human_bytes(sizes['store'])} in the store: {store}, result {human_bytes(sizes['result'])}",
        f"           up to {human_bytes(sizes['scratch'])} of scratch in TMPDIR for a worker",
        *([download] if sizes["download"] else []),
    ]


def check_planned_disk(job: TrainJob, plan: DiskPlan, machines: Sequence[Machine]) -> None:
    """Raises CapacityError if a file store lacks space, or if this machine does and is the only one in `machines`."""
    folder = run_folder(job)
    is_here = [machine.name for machine in machines] == [platform.node()]
    if not plan.disk_bytes or RunFolder(folder).is_finished:
        return

    def list_needs() -> list[DiskNeed]:
        scratch = Path(tempfile.gettempdir()) if is_here else None
        node_needs = _list_node_needs(job, plan, scratch, folder, share=1.0, has_rank0=True) if scratch else []
        return [*_list_store_needs(job, plan, folder), *node_needs]

    check_disk(list_needs)


def check_worker_disk(job: TrainJob, plan: DiskPlan, ctx: RunContext) -> None:
    """Raises CapacityError if this node lacks space for all its workers; rank 0 also checks the store."""
    if not plan.disk_bytes:
        return
    has_rank0 = ctx.rank == 0
    neighbors = min(ctx.world_size, int(os.environ.get("LOCAL_WORLD_SIZE") or 1))
    share = _checkpoint_fraction(plan.disk_bytes, neighbors, ctx.world_size, has_rank0=has_rank0)

    def list_needs() -> list[DiskNeed]:
        store = _list_store_needs(job, plan, ctx.folder) if has_rank0 else []
        return [*store, *_list_node_needs(job, plan, ctx.scratch, ctx.folder, share=share, has_rank0=has_rank0)]

    check_disk(list_needs)


def _uses_bucket(job: TrainJob) -> bool:
    return "://" in (job.storage or store_place())


def _checkpoint_fraction(sizes: Mapping[str, int], count: int, world_size: int, *, has_rank0: bool) -> float:
    """The fraction of a checkpoint that `count` workers write."""
    return count / world_size if sizes["is_sharded"] else float(has_rank0)


def _count_retained(sizes: Mapping[str, int]) -> int:
    """Peak checkpoints in the store: an old one is removed only after a new one is committed."""
    return min(sizes["num_saves"], MAX_CHECKPOINTS + 1)


def _count_store(job: TrainJob, sizes: Mapping[str, int]) -> int:
    return _count_retained(sizes) * sizes["checkpoint"] + _count_other_models(job, sizes) + _count_results(job, sizes)


def _count_other_models(job: TrainJob, sizes: Mapping[str, int]) -> int:
    """The weights in the run folder, apart from checkpoints and the result."""
    pruned = sizes["result"] * job.method.slices  # the base model of the recovery
    if job.train.max_steps == 0 and not _uses_bucket(job):  # the result links to its files
        pruned = 0
    frozen = sizes["result"] if job.fits_head and job.evaluate.base and job.evaluate.tasks else 0  # it may be kept
    return sizes["best"] + pruned + frozen + _count_conversions(sizes)


def _count_conversions(sizes: Mapping[str, int]) -> int:
    """Intermediate folders are gone before the quantized model is written."""
    return max(sizes.get("intermediate", 0), sizes.get("quantized", 0))


def _count_results(job: TrainJob, sizes: Mapping[str, int]) -> int:
    """The result is in the run folder and in the artifact, which in a file store links to large files."""
    is_linked = sizes["result"] > LARGE_BYTES and not _uses_bucket(job)
    return sizes["result"] * (1 + (job.output is not None and not is_linked))


def _count_scratch(job: TrainJob, sizes: Mapping[str, int], *, share: float, has_rank0: bool) -> int:
    """Space for snapshots, two if one uploads while the next is written. They are gone before rank 0 gathers."""
    is_async = job.resources.async_checkpoints or _uses_bucket(job)
    snapshot = math.ceil(share * sizes["checkpoint"]) + has_rank0 * sizes["best"] * (not sizes.get("is_in_store"))
    return max(min(sizes["num_saves"], 1 + is_async) * snapshot, has_rank0 * sizes["gathered"])


def _list_store_needs(job: TrainJob, plan: DiskPlan, folder: Path) -> list[DiskNeed]:
    """Space still needed in a file store, beyond the run's existing files."""
    if _uses_bucket(job):
        return []
    sizes = plan.disk_bytes
    if (folder / checkpoint_name(plan.steps)).is_dir():
        # An attempt that was killed after its last step has left files, which this one reuses or removes.
        left = [path for name in (job.artifact_kind, "quantized", ".*.tmp") for path in folder.glob(f"{name}/*")]
        num_bytes = _count_results(job, sizes) + _count_conversions(sizes) - count_bytes(left)
    else:
        num_bytes = sizes["store"] - count_bytes(folder.rglob("*"))
    hint = f"set `storage` to a larger volume or a bucket; or {SHRINK_HINT}"
    return [DiskNeed("checkpoints and result", folder, num_bytes, hint)]


def _list_node_needs(
    job: TrainJob, plan: DiskPlan, scratch: Path, folder: Path, *, share: float, has_rank0: bool
) -> list[DiskNeed]:
    """Space needed on a node whose workers write `share` of a checkpoint."""
    sizes = plan.disk_bytes
    source = plan.model.source
    commit = plan.model.revision
    hint = "set TMPDIR on the workers to a larger volume"
    hint += ", or `resources.async_checkpoints=false`" if job.resources.async_checkpoints else ""
    needs = [DiskNeed("scratch", scratch, _count_scratch(job, sizes, share=share, has_rank0=has_rank0), hint)]
    if sizes["download"] and commit:  # a folder in the Hub's cache has none, and is not downloaded
        needs.append(make_download_need(count_shards(source, commit).missing_bytes))
    if _uses_bucket(job):  # uploaded shards move into the local mirror if it is on the same disk
        retained = min(sizes["num_saves"] - 1, MAX_CHECKPOINTS) if is_same_file_system(scratch, folder) else 0
        models = sizes["result"] + _count_other_models(job, sizes)
        num_bytes = math.ceil(retained * share * sizes["checkpoint"])
        if has_rank0:
            num_bytes += models
        elif sizes.get("is_in_store") and any(map(needs_forward_only, job.evaluate.tasks)):
            num_bytes += sizes["result"]  # the ending loads its shards from the saved model
        hint = "set LMRAY_CACHE to a larger volume"
        needs.append(DiskNeed("the run's local copy", folder, num_bytes - count_bytes(folder.rglob("*")), hint))
    return needs

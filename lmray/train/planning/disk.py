"""How much disk a training run takes: in the store, in each worker's scratch folder, and for the model's download.

The plan holds the sizes, which follow from the job. Free space is read by `lmray check` and by each worker before its
first step, and is never recorded.
"""

from __future__ import annotations

import math
import os
import platform
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from lmray.config.places import store_place
from lmray.context import RunContext
from lmray.job import TrainJob
from lmray.models.loading.hub_models import count_download, count_shards, need_for_download
from lmray.models.shape import WIDTH, ModelShape
from lmray.resources.disk import DiskNeed, check_disk, count_bytes, share_disk
from lmray.resources.hardware import Machine
from lmray.runs.checkpoints import CHECKPOINTS_KEPT, checkpoint_name
from lmray.sharding.base import Sharding
from lmray.storage.store import run_folder
from lmray.units import human_bytes

SMALLER = "train an adapter, or with a smaller optimizer state (`train.optim`)"


class DiskPlan(Protocol):
    """The part of a `TrainPlan` that the checks read."""

    @property
    def disk_bytes(self) -> Mapping[str, int]: ...

    @property
    def model(self) -> Mapping[str, Any]: ...

    @property
    def steps(self) -> int: ...


def estimate_disk(
    job: TrainJob, shape: ModelShape, sharding: Sharding, *, dtype: str, steps: int, folder: Path
) -> dict[str, int]:
    """Bytes of one `checkpoint`, of the `result`, of the `best` step's weights and of those `gathered` on rank 0; of
    all that is in the `store` at a time; of `scratch` on the worker that takes most; and of the `download` of the model
    in `folder`. `num_saves` counts the run's checkpoints, and `is_sharded` says whether each worker writes a part."""
    weights = 4 * shape.trained if sharding.keeps_masters else shape.trained_bytes
    optimizer = job.train.optim.state_bytes(shape.trained_shapes) * weights // (4 * max(1, shape.trained))
    saved = shape.trained_bytes if job.adapter.kept == "adapter" else shape.total * WIDTH[dtype]
    keeps_best, every = job.train.load_best_model_at_end, job.train.save_steps
    sizes = {
        "checkpoint": weights + optimizer,
        "result": shape.base * WIDTH[dtype] if job.method.prunes else saved,
        "best": saved if keeps_best else 0,
        "gathered": saved if "weights" in sharding.divides else 0,
        "download": count_download(folder).total_bytes,
        "num_saves": math.ceil(steps / (min(every, job.train.eval_steps or every) if keeps_best else every)),
        "is_sharded": int("optimizer" in sharding.divides),
    }
    scratch = _count_scratch(job, sizes, share=_share(sizes, 1, job.resources.workers.min, first=True), first=True)
    return sizes | {"store": _count_store(job, sizes), "scratch": scratch}


def describe_disk(sizes: Mapping[str, int]) -> list[str]:
    """The plan's lines; none for a plan of an earlier version."""
    if not sizes:
        return []
    store = f"{_count_kept(sizes)} checkpoint(s) of {human_bytes(sizes['checkpoint'])} at a time"
    download = f"           {human_bytes(sizes['download'])} in HF_HOME on each node, for the model's download"
    return [
        f"disk       {human_bytes(sizes['store'])} in the store: {store}, result {human_bytes(sizes['result'])}",
        f"           up to {human_bytes(sizes['scratch'])} of scratch in TMPDIR for a worker",
        *([download] if sizes["download"] else []),
    ]


def check_planned_disk(job: TrainJob, plan: DiskPlan, machines: Sequence[Machine]) -> None:
    """Raises CapacityError where a file store lacks space; or this machine, if it is the only one of `machines`."""
    folder, is_here = run_folder(job), [one.name for one in machines] == [platform.node()]
    if not plan.disk_bytes or (folder / "result.json").is_file():
        return

    def list_needs() -> list[DiskNeed]:
        own = _list_node_needs(job, plan, Path(tempfile.gettempdir()), folder, share=1.0, first=True) if is_here else []
        return [*_list_store_needs(job, plan, folder), *own]

    check_disk(list_needs)


def check_worker_disk(job: TrainJob, plan: DiskPlan, ctx: RunContext) -> None:
    """Raises CapacityError where this worker's node lacks space for all workers on it; on rank 0 also for the store."""
    if not plan.disk_bytes:
        return
    first, neighbors = ctx.rank == 0, min(ctx.world_size, int(os.environ.get("LOCAL_WORLD_SIZE") or 1))
    share = _share(plan.disk_bytes, neighbors, ctx.world_size, first=first)

    def list_needs() -> list[DiskNeed]:
        store = _list_store_needs(job, plan, ctx.folder) if first else []
        return [*store, *_list_node_needs(job, plan, ctx.scratch, ctx.folder, share=share, first=first)]

    check_disk(list_needs)


def _uses_bucket(job: TrainJob) -> bool:
    return "://" in (job.storage or store_place())


def _share(sizes: Mapping[str, int], count: int, world_size: int, *, first: bool) -> float:
    """The part of a checkpoint that `count` workers write; `first`: rank 0 is among them."""
    return count / world_size if sizes["is_sharded"] else float(first)


def _count_kept(sizes: Mapping[str, int]) -> int:
    """Checkpoints in the store at a time: an old one is removed only after a new one is committed."""
    return min(sizes["num_saves"], CHECKPOINTS_KEPT + 1)


def _count_store(job: TrainJob, sizes: Mapping[str, int]) -> int:
    """The result is in the run folder, and once more in the artifact."""
    results = sizes["result"] * (1 + (job.output is not None))
    return _count_kept(sizes) * sizes["checkpoint"] + sizes["best"] + results


def _count_scratch(job: TrainJob, sizes: Mapping[str, int], *, share: float, first: bool) -> int:
    """Snapshots, two where one is copied while the next is written; they are gone when rank 0 gathers the result."""
    is_async = job.resources.async_checkpoints or _uses_bucket(job)
    snapshot = math.ceil(share * sizes["checkpoint"]) + first * sizes["best"]
    return max(min(sizes["num_saves"], 1 + is_async) * snapshot, first * sizes["gathered"])


def _list_store_needs(job: TrainJob, plan: DiskPlan, folder: Path) -> list[DiskNeed]:
    """What is still to be written into a file store: what the run has there already is paid for."""
    if _uses_bucket(job):
        return []
    sizes = plan.disk_bytes
    if (folder / checkpoint_name(plan.steps)).is_dir():
        num_bytes = sizes["result"] * (1 + (job.output is not None))
    else:
        num_bytes = sizes["store"] - count_bytes(folder.rglob("*"))
    hint = f"set `storage` to a larger volume or a bucket; or {SMALLER}"
    return [DiskNeed("checkpoints and result", folder, num_bytes, hint)]


def _list_node_needs(
    job: TrainJob, plan: DiskPlan, scratch: Path, folder: Path, *, share: float, first: bool
) -> list[DiskNeed]:
    """Of a node whose workers write `share` of a checkpoint; `first`: rank 0 is among them."""
    sizes, source, commit = plan.disk_bytes, plan.model["source"], plan.model["revision"]
    hint = "set TMPDIR on the workers to a larger volume"
    hint += ", or `resources.async_checkpoints=false`" if job.resources.async_checkpoints else ""
    needs = [DiskNeed("scratch", scratch, _count_scratch(job, sizes, share=share, first=first), hint)]
    if sizes["download"]:
        needs.append(need_for_download(count_shards(source, commit).missing_bytes))
    if _uses_bucket(job):  # uploaded parts move into the local copy, if that is on the same disk
        kept = min(sizes["num_saves"] - 1, CHECKPOINTS_KEPT) if share_disk(scratch, folder) else 0
        num_bytes = math.ceil(kept * share * sizes["checkpoint"]) + first * (sizes["result"] + sizes["best"])
        hint = "set LMRAY_CACHE to a larger volume"
        needs.append(DiskNeed("the run's local copy", folder, num_bytes - count_bytes(folder.rglob("*")), hint))
    return needs

"""ZeRO with the `deepspeed` library: optimizer state, gradients and weights are sharded over the workers, or offloaded.

Rajbhandari et al., "ZeRO: Memory Optimizations Toward Training Trillion Parameter Models", arXiv 1910.02054, section 5:
stage 1 shards the optimizer state, stage 2 also the gradients, stage 3 also the weights. Offloading: Rajbhandari et
al., "ZeRO-Infinity", arXiv 2104.07857.
Differs from the papers in: gradients are summed, not averaged.
"""

from __future__ import annotations

import logging
import os
import sys
import warnings
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

from pydantic import model_validator

from lmray.common.libraries import is_installed
from lmray.common.logs import print_line
from lmray.components.sharding._deepspeed_config import (
    bucket_size,
    build_engine_config,
    check_config,
    flatten_zero_config,
    get_job_values,
    read_config,
)
from lmray.components.sharding.base import Fill, MakeOptimizer, ModelNeeds, ParallelModel, ShardedState, Sharding
from lmray.config import HoldsPath
from lmray.errors import CapacityError, ConfigError

if TYPE_CHECKING:
    import torch

OffloadDevice = Literal["none", "cpu", "nvme"]
STAGE_DESCRIPTIONS = {
    1: "optimizer state is",
    2: "gradients and optimizer state are",
    3: "weights, gradients and optimizer state are",
}
SHARDED_BY_STAGE: dict[int, frozenset[ShardedState]] = {
    1: frozenset({"optimizer"}),
    2: frozenset({"optimizer", "gradients"}),
    3: frozenset({"optimizer", "gradients", "weights"}),
}
NUM_BUFFERS = 3
"""Float32 buffers of one bucket each: for gradients being collected, being sent, and reduced."""


class Deepspeed(Sharding):
    """DeepSpeed ZeRO, stage 1, 2 or 3, with CPU or NVMe offloading."""

    has_master_weights: ClassVar[bool] = True
    gathers_master_weights: ClassVar[bool] = True
    owns_backward: ClassVar[bool] = True
    stage: Literal[1, 2, 3] = 2
    """ZeRO stage. 1 shards the optimizer state over the workers, 2 also the gradients, 3 also the weights."""
    offload_optimizer: OffloadDevice = "none"
    """Optimizer offloading. `cpu`: optimizer state and step are in host memory. `nvme` (stage 3 only): the state is on
    disk, and the step runs in host memory."""
    offload_param: OffloadDevice = "none"
    """Parameter offloading, stage 3 only. Weights not in use are in host memory (`cpu`) or on disk (`nvme`)."""
    nvme_path: str | None = None
    """Folder for `nvme` offloading, on each worker's local disk. Each rank uses a subfolder, which is deleted after the
    run. Partitions below one megabyte stay in host memory. An interrupted run can resume only without `nvme`."""
    config: Annotated[str | None, HoldsPath()] = None
    """Path of a DeepSpeed JSON config, valid on every worker, for buckets, overlap, prefetching and the like. Settings
    that the job controls must match the job or be `"auto"`."""

    @model_validator(mode="after")
    def _check_offload(self):
        if self.offload_param != "none" and self.stage < 3:
            raise ValueError(f"`offload_param` needs stage 3, found {self.stage}; hint: set `stage: 3`")
        if self._on_disk and self.stage < 3:
            raise ValueError(f"`nvme` needs stage 3, found {self.stage}; hint: set `stage: 3`")
        if self._on_disk != (self.nvme_path is not None):
            raise ValueError("`nvme_path` and offloading to `nvme` need each other; hint: set both or neither")
        return self

    @property
    def _on_disk(self) -> bool:
        return "nvme" in (self.offload_optimizer, self.offload_param)

    @property
    def can_resume(self) -> bool:
        return not self._on_disk

    @property
    def sharded_state(self) -> frozenset[ShardedState]:  # type: ignore[override]
        return SHARDED_BY_STAGE[self.stage]

    @property
    def offloaded_state(self) -> Mapping[str, str]:
        targets = {
            "optimizer": self.offload_optimizer,
            "masters": self.offload_optimizer,
            "weights": self.offload_param,
        }
        return {part: target for part, target in targets.items() if target != "none"}

    def buffer_bytes(self, trained: int) -> int:
        return NUM_BUFFERS * 4 * bucket_size(trained)

    def resolve(self, *, workers: int, need: ModelNeeds | None = None) -> tuple[Sharding, str]:
        if not is_installed("deepspeed"):
            hint = 'pip install "lmray[deepspeed]", here and on the workers, or `sharding: fsdp2`'
            raise CapacityError("sharding", "`deepspeed` needs the package `deepspeed`", hint=hint)
        return self, f"ZeRO stage {self.stage}: {STAGE_DESCRIPTIONS[self.stage]} sharded over {workers} workers"

    def check(self, train: Mapping[str, Any], *, workers: int, dtype: str) -> None:
        from lmray.components.sharding._deepspeed_nvme import check_absolute

        if self.nvme_path is not None:
            check_absolute(self.nvme_path)  # the folder itself is checked on the workers
        if self.config is not None:
            job_values = get_job_values(train, workers=workers, dtype=dtype)
            zero = flatten_zero_config(self._zero())
            job_values |= {key: (value, f"sharding.{key.split('.')[1]}") for key, value in zero.items()}
            check_config(read_config(self.config), job_values, self.config)

    def parallelize(
        self,
        model: torch.nn.Module,
        make_optimizer: MakeOptimizer,
        device: str,
        *,
        dtype: str = "float32",
        fill: Fill | None = None,
    ) -> ParallelModel:
        from lmray.components.sharding._blocks import find_blocks
        from lmray.components.sharding._deepspeed_nvme import prepare_offload, remove_with
        from lmray.components.sharding._deepspeed_placed import ELEMENTWISE, DeepspeedModel

        optimizer = make_optimizer(model)  # first: it recognizes matrices by shapes, which stage 3 removes
        if type(optimizer) not in ELEMENTWISE:
            allowed = ", ".join(kind.__name__ for kind in ELEMENTWISE)
            problem = f"{type(optimizer).__name__} cannot be sharded by `deepspeed`"
            raise ConfigError("sharding", problem, allowed=allowed)
        deepspeed = _import_deepspeed(device)
        trained = sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
        num_live = _num_live(model)
        folder = prepare_offload(self.nvme_path) if self.nvme_path else None
        num_largest = None
        if folder is not None:
            num_largest = max(parameter.numel() for parameter in model.parameters())
        user_config = read_config(self.config) if self.config else {}
        config = build_engine_config(
            user_config, self._zero(folder), num_trained=trained, num_live=num_live, num_largest=num_largest
        )

        if self.stage == 3:  # shards each weight as it is moved, so that no device ever holds all of them
            swapper = None  # shared, because a new swapper deletes the previous one's files
            modules = (*find_blocks(model), model) if fill else (model,)
            for module in modules:
                if fill:
                    fill(module, "cpu")
                init = deepspeed.zero.Init(module=module, config_dict_or_path=config, param_swapper=swapper)
                swapper = init.param_swapper

        engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config, dist_init_required=False)
        parallel = DeepspeedModel(deepspeed, engine, on_disk=folder is not None)
        if folder is not None:
            remove_with(parallel, folder)
        if self.stage == 3 and self.offload_param != "nvme" and parallel.world_size > 1:
            parallel.check_all_gather(next(iter(find_blocks(model)), model))
        return parallel

    def _zero(self, folder: Path | None = None) -> dict[str, Any]:
        """The `zero_optimization` section. `folder`: this rank's offload folder."""
        offloaded = {"offload_optimizer": self.offload_optimizer, "offload_param": self.offload_param}
        path = str(folder or self.nvme_path)
        return {"stage": self.stage} | {
            key: {"device": target, "nvme_path": path} if target == "nvme" else {"device": target}
            for key, target in offloaded.items()
        }


def _num_live(model: torch.nn.Module) -> int | None:
    """Elements that may be gathered at a time: the current block, the next one, and the weights outside of blocks."""
    from lmray.components.sharding._blocks import find_blocks

    blocks = [sum(parameter.numel() for parameter in block.parameters()) for block in find_blocks(model)]
    total = sum(parameter.numel() for parameter in model.parameters())
    return total - sum(blocks) + 2 * max(blocks) if blocks else None


def _import_deepspeed(device: str) -> ModuleType:
    """Imports deepspeed and binds it to `device` and the current process group (or a single-process one), so that it
    writes nothing to stdout and compiles nothing."""
    import torch

    from lmray.components.sharding._ranks import ensure_process_group, get_collective_timeout

    kind = torch.device(device).type
    index = torch.device(device).index
    os.environ["DS_ACCELERATOR"] = kind
    os.environ["LOCAL_RANK"] = str(index or 0)  # the index among the visible devices
    ensure_process_group(device)
    import deepspeed

    accelerators = deepspeed.accelerator.real_accelerator
    current = accelerators.get_accelerator()
    if current is None or current.device_name() != kind:  # imported earlier, to inspect a saved model
        accelerators.ds_accelerator = None  # forces a new lookup
    # Avoids minutes of compiling an op that only shared-memory inference uses.
    deepspeed.ops.__compatible_ops__ = {}  # type: ignore[attr-defined]
    logging.getLogger("DeepSpeed").handlers = [_StderrHandler()]
    warnings.filterwarnings("ignore", category=FutureWarning, module=r"torch\.distributed\.c10d_logger")
    deepspeed.init_distributed(auto_mpi_discovery=False, dist_init_required=False, verbose=False)
    timeout = get_collective_timeout(kind)
    deepspeed.comm.comm.cdb.new_group = partial(torch.distributed.new_group, timeout=timeout)  # type: ignore[attr-defined]
    return deepspeed


class _StderrHandler(logging.Handler):
    """Writes to the current `sys.stderr`; deepspeed's own handler writes to stdout."""

    def emit(self, record: logging.LogRecord) -> None:
        print_line(self.format(record), sys.stderr)

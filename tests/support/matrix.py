"""The equivalence matrix: sharding strategies and adapters under which a tiny job has the same loss curve."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

GLOBAL_BATCH_SIZE = 8
"""Global batch size, for any number of workers."""
ADAPTERS: dict[str, dict[str, Any]] = {
    "lora": {"adapter": {"name": "lora", "r": 3, "lora_alpha": 8}},  # rank 3 does not shard evenly over four workers
    "full": {"adapter": "full", "train__learning_rate": 1e-3},
    "partial": {"adapter": {"name": "partial", "last_n": 1}},
    "qlora": {"model__quantization": "nf4"},
}
"""Adapters, as changes to `tiny_job`. `qlora` needs a model whose widths are multiples of NF4's block size."""


def sharding(name: str, folder: Path) -> Any:
    """The `sharding` section for `ddp`, `fsdp2`, or `zero 1` to `zero 3`, whose config is written to `folder`."""
    kind, _, stage = name.partition(" ")
    if not stage:
        return kind
    path = folder / "deepspeed.json"
    # By default small parameters are not sharded, and the optimizer steps all of them in one group.
    settings = {"stage3_param_persistence_threshold": 0, "sub_group_size": 4096}
    path.write_text(json.dumps({"zero_optimization": settings}), encoding="utf-8")
    return {"name": "deepspeed", "stage": int(stage), "config": str(path)}


def split_over_workers(workers: int) -> dict[str, Any]:
    """Job changes that split the global batch over `workers`."""
    return {"train__per_device_train_batch_size": GLOBAL_BATCH_SIZE // workers, "resources__workers": workers}

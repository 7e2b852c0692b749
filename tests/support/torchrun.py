"""The context of a rank that a test has started without Ray."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from lmray.train.group import GroupContext, join_process_group


@contextmanager
def torchrun_context(
    folder: Path, *, threads: int = 1, step_timeout_s: float | None = None, **settings: Any
) -> Iterator[GroupContext]:
    """The context of a `torchrun` process, from RANK, WORLD_SIZE, LOCAL_RANK, MASTER_ADDR and MASTER_PORT. Uses NCCL on
    GPUs, else gloo; the process group ends with the block. `step_timeout_s`: the job's, if above the default."""
    device = f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu"
    join_process_group(device, step_timeout_s)

    try:
        with tempfile.TemporaryDirectory(prefix="lmray-") as scratch:
            settings |= {"scratch": Path(scratch), "device": device, "threads": threads}
            context = GroupContext(folder, rank=dist.get_rank(), world_size=dist.get_world_size(), **settings)
            with ExitStack() as stack:
                context.start_syncing(stack)
                yield context
    except BaseException:
        # After an error, destroying NCCL's groups would wait for messages that never come. They end with the process.
        if device == "cpu":
            dist.destroy_process_group()
        raise
    dist.destroy_process_group()

"""The training step: its host synchronizations, its MFU, and the profiler's trace of it."""

from __future__ import annotations

import gzip
import json
import warnings
from pathlib import Path
from typing import Any

import torch
from place import Place, how, speed_rows

from lmray.train.callbacks.base import TrainerCallback
from lmray.train.callbacks.profiler import name_trace

COUNTED_STEP, STEPS = 7, 12
"""The step whose synchronizations are counted comes after those that the profiler traces."""
SYNC_WARNING = "called a synchronizing CUDA operation"


class SyncDebugMode(TrainerCallback):
    """Makes PyTorch warn of each host synchronization of one step."""

    def on_step_begin(self, step):
        if step == COUNTED_STEP:
            torch.cuda.set_sync_debug_mode("warn")

    def on_step_end(self, state, metrics, control):
        torch.cuda.set_sync_debug_mode("default")


def check(place: Place) -> tuple[str, dict[str, Any]]:
    rows, length = (4, 1000) if place.on_gpu else (1, 50)
    settings = [f"train.max_steps={STEPS}", f"train.per_device_train_batch_size={rows}", "train.profile=true"]
    settings += ["train.gradient_accumulation_steps=2", "model.dtype=auto"]
    job = place.job("step", place.data("step", speed_rows(2 * rows, length)), *settings, model=place.large())
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        result = place.train_here(job, callbacks=[SyncDebugMode()] if place.on_gpu else [])
    syncs = [f"{Path(one.filename).name}:{one.lineno}" for one in caught if SYNC_WARNING in str(one.message)]
    assert len(syncs) == place.on_gpu, f"{len(syncs)} host synchronizations in a step: {', '.join(sorted(set(syncs)))}"
    events = json.loads(gzip.decompress((Path(result.run) / name_trace(0)).read_bytes()))["traceEvents"]
    kind = "kernel" if place.on_gpu else "cpu_op"
    num_traced, mfu = sum(event.get("cat") == kind for event in events), result.metrics["train.mfu"]
    assert num_traced, f"the trace has no `{kind}` events"
    assert 0 < mfu < 1, f"MFU is {mfu:.1%}"
    figure = f"{len(syncs)} host synchronization(s) a step, MFU {mfu:.1%}, {num_traced:,} `{kind}` events traced"
    return f"{figure}; {how(result)}", {"syncs": syncs, "mfu": mfu, "traced": num_traced}

"""ATP: the host synchronizations of a step of the mask search, and that the pruned model is saved and evaluated."""

from __future__ import annotations

import warnings
from typing import Any

import torch
from checks.step import SYNC_WARNING
from place import Place, speed_rows

from lmray.train.callbacks.base import TrainerCallback

COUNTED_STEP, MAX_SYNCS = 4, 10


class SyncDebugMode(TrainerCallback):
    """Makes PyTorch warn of each host synchronization of one step, with the search that precedes it."""

    def on_step_end(self, state, metrics, control):
        torch.cuda.set_sync_debug_mode("warn" if state.step == COUNTED_STEP - 1 else "default")


def check(place: Place) -> tuple[str, dict[str, Any]]:
    settings = ("model.dtype=auto", "method.name=atp", "method.freeze_after=0.75", "adapter.target_modules=all-linear")
    settings += ("method.search=joint",)
    settings += ("data.eval.split=0.2", "evaluate.tasks=[loss]", "train.per_device_train_batch_size=2")
    rows = [(f"{number} {prompt}", completion) for number, (prompt, completion) in enumerate(speed_rows(40, 60))]
    job = place.job("pruning", place.data("pruning", rows), *settings)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        result = place.train_here(job, callbacks=[SyncDebugMode()] if place.on_gpu else [])
    syncs = sum(SYNC_WARNING in str(warning.message) for warning in caught)
    assert syncs <= MAX_SYNCS, f"{syncs} host synchronizations in a search step"
    loss = result.metrics["eval.loss"]
    return f"{syncs} host synchronization(s) a search step, validation loss {loss:.2f}", {"syncs": syncs, "loss": loss}

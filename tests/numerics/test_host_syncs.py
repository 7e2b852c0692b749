"""A training step makes the host wait for the GPU once, however many micro-batches it has. On a simulated GPU."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from lmray.context import LocalContext
from lmray.storage.store import run_folder
from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.testing.ranks import run_ranks
from lmray.train.callbacks.base import TrainerCallback
from lmray.train.program import train

pytestmark = pytest.mark.integration

ONLINE = {"rewards": [{"name": "regex", "pattern": "[aeiou0-4]"}], "num_questions": 4, "num_generations": 4}
CASES: dict[str, dict[str, Any]] = {
    "sft": {},
    "shared prefix": {"train__prefix_sharing": "on"},
    "packed, checkpointed": {"data__packing": True, "data__max_length": 96, "train__gradient_checkpointing": True},
    "full, averaged": {"adapter": "full", "sharding": "ddp", "train__weight_averaging": {"last_fraction": 1.0}},
    "scaled": {},
    "neftune, kl": {"train__neftune_noise_alpha": 5, "method": {"name": "sft", "kl_to_base": 0.1}},
    **{method: {"method": method} for method in ("dpo", "simpo", "orpo", "kto", "reward")},
    "grpo": {"method": {"name": "grpo", "max_completion_length": 4, "beta": 0.05, **ONLINE}},
}
QUICK = ["sft", "packed, checkpointed", "shared prefix", "scaled"]


class SyncCounter(TrainerCallback):
    """Collects the synchronizations of the second step: the first also builds caches and measures the device."""

    def __init__(self, syncs: list[str]):
        self.syncs, self.found = syncs, []

    def on_step_begin(self, step):
        self.syncs.clear()

    def on_log(self, state, metrics):
        self.found = list(self.syncs) if state.step == 2 else self.found


def write_rows(path: Path, method: str) -> Path:
    rows: list[dict[str, Any]] = [{"prompt": f"say red or blue {'x' * at}"} for at in range(12)]
    for at, row in enumerate(rows):
        if method in ("dpo", "simpo", "orpo", "reward"):
            row |= {"chosen": f"red {at}", "rejected": "no"}
        else:
            row |= {"completion": f"red {at}"} | ({"label": at % 3 > 0} if method == "kto" else {})
    return write_jsonl(path, rows)


def count_syncs(rank: int, model: Path, folder: Path, cases: list[str]) -> tuple[list[str], dict[str, list[str]]]:
    """The synchronizations of a few operations that are known to have them or not, and those of each case."""
    from tests.pretended_gpu import DEVICE, SYNCS  # noqa: PLC0415  # for this process alone

    ones = torch.ones(3, device=DEVICE)
    _ = float(ones[0]), ones[ones > 0], ones.cpu(), torch.tensor([1], device=DEVICE), ones.tolist(), bool(ones.all())
    _ = ones * 2, ones.sum(), torch.tensor([1]).to(DEVICE, non_blocking=True)
    probe, found = list(SYNCS), {}
    for number, case in enumerate(cases):
        sizes = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "prefix_sharing": "off"}
        settings = {"train": sizes | {"max_steps": 3}, "data__eval": None, "resources": {"gpus_per_worker": 1}}
        data = write_rows(folder / f"{number}.jsonl", case)
        job, counter = tiny_job(model, data, folder / str(number), **settings | CASES[case]), SyncCounter(SYNCS)
        with pytest.MonkeyPatch.context() as patch:
            if case == "scaled":  # this device has no autocast, so only the loss scaling is that of float16
                patch.setattr("lmray.train.policy.get_compute_dtype", lambda _: torch.float16)
            ctx = LocalContext(run_folder(job), scratch=folder / "scratch", device=DEVICE)
            train(job, ctx, callbacks=[counter], until=2)
        found[case] = counter.found
    return probe, found


@pytest.mark.parametrize(
    "cases", [QUICK, pytest.param(sorted(CASES.keys() - QUICK), marks=pytest.mark.slow)], ids=["quick", "others"]
)
def test_a_step_synchronizes_once(tiny_model, tmp_path, cases):
    ((probe, syncs),) = run_ranks(1, count_syncs, tiny_model, tmp_path, cases)
    assert len(probe) == 6 and len({sync.split()[-1] for sync in probe}) == 1, "else the count would prove nothing"
    assert {case: found for case, found in syncs.items() if len(found) != 1} == {}

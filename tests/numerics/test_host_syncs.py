"""A training step makes the host wait for the GPU once, however many micro-batches it has; so does a step of
the native engine. On a simulated GPU."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from lmray.components.adapters.lora import Lora
from lmray.context import LocalContext
from lmray.inference.engines.base import Request, SamplingParams
from lmray.inference.engines.native import Native
from lmray.job import TrainArgs
from lmray.models.loading.load import load_model
from lmray.scheduling.resources.hardware import measure_flops
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.train.callbacks.base import TrainerCallback
from lmray.train.model import make_loss_contexts
from lmray.train.program import train
from tests.support.ranks import run_ranks

pytestmark = pytest.mark.integration

ONLINE = {"rewards": [{"name": "regex", "pattern": "[aeiou0-4]"}], "num_prompts": 4, "num_generations": 4}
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
SAMPLING: list[dict[str, Any]] = [
    {},
    {"temperature": 1.0, "logprobs": 0},
    {"temperature": 0.8, "top_p": 0.9, "repetition_penalty": 1.2, "logprobs": 3},
    {"temperature": 1.2, "top_k": 5, "frequency_penalty": 0.5, "logit_bias": ((7, 2.0),)},
]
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
                patch.setattr("lmray.train.step.policy.get_compute_dtype", lambda _: torch.float16)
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


def count_generation_syncs(rank: int, folder: Path) -> dict[str, Any]:
    """For a model in training with gradient checkpointing: its core, the synchronizations of each decode step, and its
    tokens on the device and on the CPU."""
    from tests.pretended_gpu import DEVICE, SYNCS  # noqa: PLC0415

    found: dict[str, Any] = {}
    for device in ("cpu", DEVICE):
        model = Lora().attach(load_model(folder, "float32").requires_grad_(False), seed=0)
        make_loss_contexts(TrainArgs(gradient_checkpointing=True), model.to(device), None)
        core = Native(max_batch_size=8, max_length=64).make_core(model.eval(), stop_token_ids=())
        for number, settings in enumerate(SAMPLING):
            core.add(Request(str(number), (5, 6 + number), SamplingParams(4, seed=number, **settings), "default"))
        tokens, syncs = [], []
        while core.has_unfinished_requests:
            SYNCS.clear()
            tokens.append({request: event.token_id for request, event in core.step()})
            syncs.append(list(SYNCS))
        found[device] = tokens
    SYNCS.clear()
    with mock.patch.object(torch, "mm", wraps=torch.mm) as matmul:
        measure_flops("float32", DEVICE, seconds=0.0, size=8)
    assert matmul.call_count >= 8 * len(SYNCS) > 0, "the rate of matmuls would be that of launches"
    return {"core": core.stats()["forward"], "syncs": syncs, "tokens": list(found.values())}


def test_an_engine_step_synchronizes_once_and_the_matmul_benchmark_rarely(tiny_model):
    (found,) = run_ranks(1, count_generation_syncs, tiny_model)
    assert (found["core"], [len(step) for step in found["syncs"]]) == ("paged", [1] * 4), found["syncs"]
    assert found["tokens"][0] == found["tokens"][1]

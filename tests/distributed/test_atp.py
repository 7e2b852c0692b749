"""ATP on several ranks: the same loss curve and masks under every sharding strategy."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from transformers import AutoModelForCausalLM

from lmray.components.methods._masking import Masking
from lmray.components.pruning.generator import MaskGenerator
from lmray.components.pruning.structure import UNIT_KINDS
from lmray.job import TrainJob
from lmray.store.metrics.events import read_events
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from lmray.train.program import train
from tests.support.matrix import GLOBAL_BATCH_SIZE, split_over_workers
from tests.support.pruned import TINY_ATP
from tests.support.ranks import RankDiedError, run_ranks, train_ranks, train_until_killed
from tests.support.torchrun import torchrun_context


def atp_job(model: Path, rows: Path, folder: Path, strategy: str, workers: int, **changes: Any) -> TrainJob:
    settings = {"train__max_steps": 8, "train__eval_steps": 4, "resources__step_timeout_s": None}
    settings |= {"method": TINY_ATP, "sharding": strategy, **split_over_workers(workers), **changes}
    return tiny_job(model, rows, folder / f"{strategy}-{workers}", **settings)


@pytest.fixture
def job(tiny_model: Path, tmp_path: Path):
    common = write_jsonl(tmp_path / "rows.jsonl", tiny_rows(40))

    def make(strategy: str, workers: int, rows: Path = common, **changes: Any) -> TrainJob:
        return atp_job(tiny_model, rows, tmp_path, strategy, workers, **changes)

    return make


def masks(one: TrainJob) -> list[dict[str, Any]]:
    return read_events(run_folder(one) / "masks.jsonl")


def same(found: TrainJob, alone: TrainJob) -> None:
    for name in ("train.loss", "prune.search_loss", "prune.remaining", "prune.budget_loss", "eval.loss"):
        assert curve(found, name) == pytest.approx(curve(alone, name), rel=1e-5, abs=1e-5), name
    told, expected = masks(found), masks(alone)
    norms = [[line.pop("removed_norm") for line in lines] for lines in (told, expected)]
    assert norms[0] == pytest.approx(norms[1], rel=1e-4, abs=1e-5)
    assert told == expected and all(len(line["masks"]) == 16 for line in told)
    weights = AutoModelForCausalLM.from_pretrained(run_folder(alone) / "model").state_dict()
    for name, tensor in AutoModelForCausalLM.from_pretrained(run_folder(found) / "model").state_dict().items():
        assert torch.allclose(tensor, weights[name], atol=1e-4), name


FEWER = {"method": {**TINY_ATP, "layers": 1, "remaining": 0.4}}


@pytest.fixture(scope="module")
def alone(tiny_model: Path, tmp_path_factory) -> TrainJob:
    """The run on a single rank."""
    folder = tmp_path_factory.mktemp("alone")
    one = atp_job(tiny_model, write_jsonl(folder / "rows.jsonl", tiny_rows(40)), folder, "single", 1)
    run_here(one, folder / "scratch")
    return one


@pytest.mark.parametrize(
    ("strategy", "killed_at"),
    [("ddp", 3), ("fsdp2", 8)],
    ids=["searching", "frozen"],
)
@pytest.mark.slow  # killed ranks are in test_group, killed pruning runs in tests/unit/components/methods
def test_resume_after_a_killed_rank_in_either_phase(job, alone, strategy, killed_at):
    shared = job(strategy, 2)
    survivor, dead = train_until_killed(shared, step=killed_at)
    assert isinstance(dead, RankDiedError) and isinstance(survivor, Exception)
    phases = [line["phase"] for line in masks(shared)]
    assert (phases[-1] == "frozen") == (killed_at == 8)
    assert train_ranks(shared).status == "succeeded"
    second = [event["step"] for event in read_events(run_folder(shared) / "events.jsonl") if event["attempt"] == 2]
    assert second[0] == killed_at - (killed_at - 1) % 2, "from the checkpoint before, two steps apart"
    same(shared, alone)


def _masks_of_each_step(rank: int, one: TrainJob) -> list[list[list[float]]]:
    """This rank's masks. The second rank's generator has another seed."""
    made, decided, found = MaskGenerator.__init__, Masking.before_step, []

    def elsewhere(self, sizes, *, seed):
        made(self, sizes, seed=seed + rank)

    def kept(self, step, gradients):
        decided(self, step, gradients)
        found.append([self.gates.masks[kind].tolist() for kind in UNIT_KINDS])

    patched = patch.object(MaskGenerator, "__init__", elsewhere), patch.object(Masking, "before_step", kept)
    with patched[0], patched[1], torchrun_context(run_folder(one)) as ctx:
        train(one, ctx)
    return found


@pytest.mark.parametrize("gate", ["gumbel", pytest.param("deterministic", marks=pytest.mark.slow)])
def test_all_ranks_use_the_masks_of_rank_0(job, gate):
    first, second = run_ranks(2, _masks_of_each_step, job("ddp", 2, method={**TINY_ATP, "gate": gate}), pool="pytorch")
    assert len(first) == 8 and first[1] != first[-1]
    assert first == second


@pytest.mark.parametrize(
    ("strategy", "stop_at", "changes"),
    [
        ("ddp", 6, {}),
        ("fsdp2", 3, {}),
        ("fsdp2", None, FEWER),
    ],
    ids=["frozen", "searching", "fewer layers"],
)
def test_two_ranks_match_the_losses_and_masks_of_one(job, alone, strategy, stop_at, changes, tmp_path):
    shared = job(strategy, 2, **changes)
    if changes:
        alone = job("single", 1, **changes)
        run_here(alone, tmp_path / "scratch")
    if stop_at is not None:
        assert train_ranks(shared, stop_at=stop_at).status == "stopped"
    assert train_ranks(shared).status == "succeeded"
    assert curve(alone)[0] != curve(alone)[-1]
    same(shared, alone)


def test_dummy_micro_batches_do_not_affect_unit_scores(job, tmp_path):
    apart = [row | {"prompt": f"{number}", "topic": f"{number}"} for number, row in enumerate(tiny_rows(40))]
    rows = write_jsonl(tmp_path / "apart.jsonl", apart)
    few = {"rows": rows, "method": {**TINY_ATP, "search_fraction": 0.1}, "train__max_steps": 4}
    one_by_one = {"train__per_device_train_batch_size": 1, "train__gradient_accumulation_steps": GLOBAL_BATCH_SIZE // 2}
    alone, shared = job("single", 1, **few), job("ddp", 2, **few, **one_by_one)
    run_here(alone, tmp_path / "scratch")
    assert json.loads((run_folder(alone) / "data.json").read_text())["search"]["examples"] == 3
    assert train_ranks(shared).status == "succeeded"
    same(shared, alone)

"""All ranks abort a step at the same point, and the previous step is saved."""

from __future__ import annotations

import pytest

from lmray.store.metrics.events import read_events
from lmray.store.runs.checkpoints import list_committed
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, tiny_job
from lmray.train.group import torchrun_context
from lmray.train.program import train
from tests.support.ranks import run_ranks, train_ranks
from tests.support.stops import check_interrupts_always, stop_within_step


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    def make(name: str, **changes):
        changes = {"resources": {"workers": 2}, "train__save_steps": 100, "train__eval_steps": 4, **changes}
        return tiny_job(tiny_model, tiny_data, tmp_path / "store", name=name, **changes)

    return make


def _stopped(rank: int, job, *where) -> str:
    check_interrupts_always()
    stop = stop_within_step(*where)
    with torchrun_context(run_folder(job), stop=lambda: rank == 0 and stop()) as ctx:  # only rank 0's signal counts
        return train(job, ctx).status


@pytest.mark.slow  # tests/unit/train covers it on one rank
@pytest.mark.parametrize("sharding", ["ddp", "fsdp2"])
def test_aborted_step_on_all_ranks_resumes_with_the_same_losses(job, sharding):
    changes = {"sharding": sharding, "train__per_device_train_batch_size": 2, "train__gradient_accumulation_steps": 2}
    straight, broken = job("straight", **changes), job("broken", **changes)
    assert train_ranks(straight).status == "succeeded"
    for where, kept in [((3, 2), 2), ((3, 7), 2), ((4, 1, "held-out"), 4)]:
        assert run_ranks(2, _stopped, broken, *where, pool="looking") == ["stopped", "stopped"]
        assert [int(path.name[-1]) for path in list_committed(run_folder(broken))][-1] == kept
    assert train_ranks(broken).status == "succeeded"
    assert curve(broken) == curve(straight) and curve(broken, "eval.loss") == curve(straight, "eval.loss")
    assert [event["step"] for event in read_events(run_folder(broken) / "events.jsonl")] == [1, 2, 3, 4, 5, 6]

"""All ranks abort a step at the same point, and the previous step is saved."""

from __future__ import annotations

from unittest import mock

import pytest

from lmray.store.metrics.events import read_events
from lmray.store.runs.checkpoints import list_committed
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, tiny_job
from lmray.train.guards.interrupts import InterruptCheck
from lmray.train.program import train
from tests.pooling_models import make_job, save_model
from tests.support.ranks import run_ranks, train_ranks
from tests.support.stops import check_interrupts_always, stop_within_step
from tests.support.torchrun import torchrun_context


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


@pytest.fixture
def embedder_job(tmp_path):
    model = save_model(tmp_path / "model", "decoder")
    changes = {"resources__workers": 2, "train__per_device_train_batch_size": 2, "train__max_steps": 4}
    changes |= {"train__gradient_accumulation_steps": 2, "train__save_steps": 100}
    return lambda name: make_job(model, tmp_path / name, None, adapter="lora", sharding="ddp", **changes)


def _split_on(rank: int, splitting_rank: int):
    """Gives one rank's pooler a pass for each text, as very unequal lengths do, and the other's a single pass."""

    def group(lengths, max_size, device_type) -> list[list[int]]:
        indices = list(range(len(lengths)))
        return [[index] for index in indices] if rank == splitting_rank else [indices]

    return mock.patch("lmray.models.pooling.pooler.group_by_length", group)


def _count_abort_points(rank: int, job) -> int:
    """Nothing polls here, so that unequal counts do not hang."""
    counting = mock.patch.object(InterruptCheck, "check", return_value=None)
    with _split_on(rank, 0), counting as check, torchrun_context(run_folder(job)) as ctx:
        train(job, ctx)
    return check.call_count


@pytest.mark.integration
def test_ranks_with_unequal_numbers_of_passes_have_the_same_abort_points(embedder_job):
    first, second = run_ranks(2, _count_abort_points, embedder_job("counted"), pool="pytorch")
    assert first == second > 0


def _stop_with_unequal_passes(rank: int, job, splitting_rank: int, *where) -> str:
    with _split_on(rank, splitting_rank):
        return _stopped(rank, job, *where)


@pytest.mark.slow
@pytest.mark.parametrize("splitting_rank", [0, 1])
def test_ranks_with_unequal_numbers_of_passes_abort_together_and_resume(embedder_job, splitting_rank):
    def run(job, *where) -> list[str]:
        return run_ranks(2, _stop_with_unequal_passes, job, splitting_rank, *where, pool="looking")

    never = (100, 1)
    straight = embedder_job("straight")
    broken = embedder_job("broken")
    assert run(straight, *never) == ["succeeded", "succeeded"]
    for check in (2, 9):
        assert run(broken, 3, check) == ["stopped", "stopped"]
        assert [int(path.name[-1]) for path in list_committed(run_folder(broken))] == [2]
    assert run(broken, *never) == ["succeeded", "succeeded"]
    assert curve(broken) == curve(straight)

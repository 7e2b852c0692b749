"""Several ranks with rollout workers: rank 0 alone calls them, and the curve is that of one rank."""

from __future__ import annotations

from contextlib import closing

import pytest

from lmray.context import LocalContext
from lmray.errors import RemoteError
from lmray.store.runs.storage import open_run_storage
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.testing.tiny import tiny_model_folder
from lmray.train.program import train
from tests.rollout_workers import LocalRolloutWorker
from tests.support.ranks import run_ranks
from tests.support.torchrun import torchrun_context

REWARDS = [{"name": "python", "function": "tests.distributed.test_rollout_workers:count_vowels"}]
METHOD = {"name": "grpo", "num_prompts": 5, "num_generations": 3, "max_completion_length": 6, "rewards": REWARDS}
SCORED: list[int] = []
"""The number of completions of each call of the reward in this process."""
SHARDINGS = {"ddp": "ddp", "fsdp2": "fsdp2", "zero3": {"name": "deepspeed", "stage": 3}}


def count_vowels(completions, prompts):
    SCORED.append(len(completions))
    return [sum(letter in "aeiou01234" for letter in text) for text in completions]


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    """Three rounds of two steps. The ranks have unequal numbers of micro-batches in most."""

    def make(name: str, workers: int, **changes):
        settings = {"method": METHOD | {"max_staleness": 1}, "sharding": "auto", "evaluate__max_examples": 2}
        settings |= {"train__per_device_train_batch_size": 1, "train__gradient_accumulation_steps": 8 // workers}
        settings |= {"resources": {"workers": workers, "rollout_workers": 1}}
        return tiny_job(tiny_model, tiny_data, tmp_path / "store", name=name, **settings | changes)

    return make


def train_with_worker(rank: int, job, until: int | None = None):
    storage = open_run_storage(job)
    SCORED.clear()
    with torchrun_context(storage.folder, run_storage=storage) as ctx, closing(LocalRolloutWorker(job)) as worker:
        ctx.remote_sampler = worker
        train(job, ctx, until=until)
    return [(call.label, call.num_requests) for call in worker.calls], list(SCORED)


def run_on_one_rank(job, scratch) -> None:
    with closing(LocalRolloutWorker(job)) as worker, pytest.MonkeyPatch.context() as patch:
        patch.setattr(LocalContext, "remote_sampler", worker)
        run_here(job, scratch)


@pytest.mark.slow
@pytest.mark.parametrize("sharding", SHARDINGS)
def test_rank_0_sends_each_round_once_and_all_ranks_score(job, tmp_path, sharding):
    alone, shared = job("alone", 1), job("shared", 2, sharding=SHARDINGS[sharding])
    run_on_one_rank(alone, tmp_path / "scratch")
    pool = "" if sharding == "zero3" else "pytorch"
    (calls, scored), (other_calls, other_scored) = run_ranks(2, train_with_worker, shared, pool=pool)
    assert sorted(call for call in calls if "round" in call[0]) == [(f"round {number}", 15) for number in (1, 2, 3)]
    assert other_calls == [] and (scored.count(9), other_scored.count(6)) == (3, 3)
    for name in ("train.loss", "train.reward", "train.sampling_logp_difference", "eval.reward"):
        assert curve(shared, name) == pytest.approx(curve(alone, name), abs=1e-4) and any(curve(alone, name))


@pytest.mark.slow
def test_sharded_ranks_resume_with_the_round_in_flight(job, tmp_path):
    alone, shared = job("alone", 1), job("shared", 2, sharding="fsdp2")
    run_on_one_rank(alone, tmp_path / "scratch")
    for until in (3, None):
        run_ranks(2, train_with_worker, shared, until, pool="pytorch")
    for name in ("train.loss", "train.reward", "train.staleness"):
        assert curve(shared, name) == pytest.approx(curve(alone, name), abs=1e-4)


@pytest.mark.slow
def test_sharded_student_distills_on_policy(job, tmp_path):
    teacher = tiny_model_folder(tmp_path / "teacher", seed=1)
    on_policy = {"num_prompts": 5, "max_completion_length": 6}
    changes = {"method": {"name": "distill", "teacher": {"source": str(teacher)}, "on_policy": on_policy}}
    changes |= {"evaluate__max_examples": 3}
    alone, shared = job("alone", 1, **changes), job("shared", 2, sharding="fsdp2", **changes)
    run_on_one_rank(alone, tmp_path / "scratch")
    run_ranks(2, train_with_worker, shared, pool="pytorch")
    for name in ("train.loss", "eval.rollout_loss"):
        assert curve(shared, name) == pytest.approx(curve(alone, name), abs=1e-4) and any(curve(alone, name))


def train_with_bad_worker(rank: int, job, is_stuck: bool) -> str:
    """The worker fails, or never answers; then rank 0 alone learns of a stop request."""
    storage, was_called = open_run_storage(job), []

    def sample(adapter, requests, progress):
        assert rank == 0
        was_called.append(True)
        while is_stuck:
            progress(0)
        raise RemoteError("engine", "is on fire")

    with torchrun_context(storage.folder, run_storage=storage, stop=lambda: is_stuck and any(was_called)) as ctx:
        ctx.remote_sampler = sample
        try:
            return train(job, ctx).status
        except RemoteError as error:
            return error.found


@pytest.mark.parametrize(
    ("is_stuck", "outcome"), [(False, "is on fire"), pytest.param(True, "stopped", marks=pytest.mark.slow)]
)
def test_an_error_or_a_stop_request_reaches_every_rank(job, is_stuck, outcome):
    assert run_ranks(2, train_with_bad_worker, job("bad", 2), is_stuck, pool="pytorch") == [outcome, outcome]

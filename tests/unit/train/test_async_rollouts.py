"""Asynchronous rollouts: the next round is sampled, with older weights, while this one is trained on."""

from __future__ import annotations

import threading
from contextlib import closing

import pytest
import torch
from safetensors.torch import load_file

from lmray.components.methods.grpo import Grpo
from lmray.context import LocalContext
from lmray.errors import ConfigError
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from lmray.train.planning.plan import make_plan
from tests.rollout_workers import LocalRolloutWorker

REWARDS = [{"name": "regex", "pattern": "[aeiou01234]"}]
METHOD = {"name": "grpo", "num_prompts": 4, "num_generations": 4, "max_completion_length": 6, "rewards": REWARDS}
CURVES = ("train.loss", "train.reward", "train.staleness", "train.sampling_logp_difference", "eval.reward")


class KilledError(Exception):
    """Ends a run without a further checkpoint."""


@pytest.fixture(scope="module")
def job(tiny_model, tmp_path_factory):
    """Three rounds of two steps."""
    root = tmp_path_factory.mktemp("async")
    data = write_jsonl(root / "rows.jsonl", tiny_rows())

    def make(name: str, **changes):
        settings = {"method": METHOD | {"max_staleness": 1}, "train__per_device_train_batch_size": 8}
        settings |= {"resources__rollout_workers": 1, "evaluate__base": False, "evaluate__max_examples": 2}
        return tiny_job(tiny_model, data, root / "store", name=name, **settings | changes)

    return make


def run(job, *, held=None, on_report=lambda step: None, stop_at=None):
    """Returns the worker's calls by label."""
    report = LocalContext.report

    def observe(ctx, step, metrics):
        report(ctx, step, metrics)
        on_report(step)

    with closing(LocalRolloutWorker(job)) as worker, pytest.MonkeyPatch.context() as patch:
        worker.held = held or {}
        patch.setattr(LocalContext, "remote_sampler", worker)
        patch.setattr(LocalContext, "report", observe)
        run_here(job, run_folder(job).with_name("scratch") / f"{job.name}-{id(worker)}", stop_at=stop_at)
    assert len({call.label for call in worker.calls}) == len(worker.calls), "nothing is sampled twice"
    return {call.label: call for call in worker.calls}


def read_rounds(job) -> list[str]:
    return [path.read_text(encoding="utf-8") for path in sorted((run_folder(job) / "rounds").glob("*.jsonl"))]


@pytest.fixture(scope="module")
def whole(job):
    """A run whose second round cannot be sampled until its first step is over."""
    one, stepped = job("whole"), threading.Event()
    return one, run(one, held={"round 2": stepped}, on_report=lambda step: stepped.set())


def test_a_round_is_sampled_during_the_previous_one_with_its_first_weights(job, whole):
    ahead, calls = whole
    alternating = job("alternating", method__max_staleness=0)
    fresh = run(alternating)
    assert calls.keys() == fresh.keys() and "round 4" not in calls
    assert calls["round 1"] == fresh["round 1"] and calls["round 1"].num_requests == 16
    assert calls["round 2"].adapter_digest == fresh["round 1"].adapter_digest
    assert calls["round 3"].adapter_digest == fresh["round 2"].adapter_digest != fresh["round 1"].adapter_digest
    assert curve(ahead, "train.rollouts_in_flight")[0] == 16 and not any(curve(alternating, "train.rollouts_in_flight"))
    assert curve(ahead, "train.staleness") == [0, 2, 2] and curve(alternating, "train.staleness") == [0, 0, 0]
    first, *stale = curve(ahead, "train.sampling_logp_difference")
    assert max(first, *curve(alternating, "train.sampling_logp_difference")) < 1e-4 and min(stale) > 1e-2
    assert not list(run_folder(alternating).glob("checkpoint-*/callback-Rollout*"))


def test_a_stale_round_of_one_step_is_weighted_by_truncated_importance_ratios(job):
    one = job("single", train__per_device_train_batch_size=16, train__max_steps=2, train__learning_rate=0.05)
    run(one)
    stored = load_file(run_folder(one) / "rounds" / "0002.safetensors")
    advantages = one.method.advantages(stored["scores_AR"].view(4, 4)).flatten()
    losses, log_ratios = [], []
    for index in advantages.nonzero()[:, 0].tolist():
        for position in range(int(stored["lengths_A"][index])):
            log_ratios.append(stored["old_AT"][index, position] - stored["logprobs_AT"][index, position])
            losses.append(-advantages[index] * min(float(log_ratios[-1].exp()), 2.0))
    differences = torch.stack(log_ratios)
    assert differences.exp().max() > 2.0, "no weight is truncated"
    assert curve(one)[1] == pytest.approx(float(sum(losses)) / len(losses), abs=1e-4)
    assert curve(one, "train.sampling_logp_difference")[1] == pytest.approx(float(differences.abs().mean()))
    assert curve(one, "train.sampling_logp_difference_max")[1] == pytest.approx(float(differences.abs().max()))


@pytest.mark.parametrize(
    ("saved", "killed"),
    [(3, 4), pytest.param(4, 5, marks=pytest.mark.slow), pytest.param(1, 4, marks=pytest.mark.slow)],
)
def test_a_killed_run_resumes_with_the_same_rollouts(job, whole, saved, killed):
    """Round 3 has the weights of step 2. The checkpoints are within round 2, at its end, and before it."""
    one = job(f"killed-{saved}", train__save_steps=saved if saved > 1 else 100)
    if saved == 1:
        run(one, stop_at=1)

    def kill(step: int) -> None:
        if step == killed:
            raise KilledError

    with pytest.raises(KilledError):
        run(one, held={"round 3": threading.Event()} if killed < 5 else {}, on_report=kill)
    assert [path.name[-1] for path in run_folder(one).glob("checkpoint-*")] == [str(saved)]
    calls = run(one)
    assert "round 2" not in calls and calls.get("round 3") == (whole[1]["round 3"] if killed < 5 else None)
    assert read_rounds(one) == read_rounds(whole[0])
    for name in CURVES:
        assert curve(one, name) == curve(whole[0], name), name


@pytest.mark.slow
def test_a_stop_while_waiting_keeps_the_adapter_of_the_awaited_round(job, whole, monkeypatch):
    one, is_waiting = job("stopped", train__save_steps=100), []
    with monkeypatch.context() as patch:
        patch.setattr("lmray.train.rollouts.dispatcher.POLL_S", 0.01)
        patch.setattr(LocalContext, "report_progress", lambda ctx, what, *_: is_waiting.append("round 2" in what))
        patch.setattr(LocalContext, "is_stop_requested", lambda ctx: any(is_waiting))
        run(one, held={"round 2": threading.Event()})
    assert len(curve(one)) == 2
    assert run(one)["round 2"] == whole[1]["round 2"]
    assert curve(one) == curve(whole[0])


def test_the_option_is_among_the_fields_that_a_resume_compares(job):
    assert make_plan(job("on")).fields["method.max_staleness"] == 1


def test_the_option_is_refused_where_it_is_wrong_or_idle(job, tmp_path, monkeypatch):
    with pytest.raises(ConfigError, match=r"(?s)max_staleness.*rollout_workers"):
        job("alone", resources__rollout_workers=0)
    with pytest.raises(ConfigError, match="max_staleness"):
        job("raft", method__name="raft", method__rewards=REWARDS, method__max_staleness=1)
    with pytest.raises(ConfigError, match="max_staleness"):
        job("further", method__max_staleness=2)
    with pytest.raises(ConfigError, match=r"max_staleness.*takes 2 step.*has 2"):
        make_plan(job("short", train__max_steps=2))
    with pytest.raises(ConfigError, match=r"max_staleness.*without them"):
        run_here(job("no-workers"), tmp_path / "scratch")
    monkeypatch.setattr(Grpo, "sampling_temperature", 0.7)  # as a plug-in's subclass may
    with pytest.raises(ConfigError, match=r"temperature 1, not 0\.7"):
        job("cooler")

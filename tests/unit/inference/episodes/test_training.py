"""Training and evaluation on episodes."""

from __future__ import annotations

import json
from contextlib import closing
from functools import partial, wraps

import pytest
from safetensors.torch import load_file

from lmray.config import Document, decode, dump
from lmray.context import LocalContext
from lmray.errors import ConfigError, RemoteError
from lmray.inference.episodes.episode import Episode, Row
from lmray.inference.episodes.tools import list_tools
from lmray.job import EvaluateJob, SweepJob
from lmray.job.fine_tuning import FineTuning
from lmray.store.storage.store import run_folder
from lmray.sweep.record import read_trials
from lmray.sweep.uncertainty import compare_trials
from lmray.testing.jobs import curve, run_here
from lmray.train.planning.plan import make_plan
from lmray.train.rollouts import buffer
from tests.rollout_workers import LocalRolloutWorker
from tests.support.in_process import run_in_process
from tests.support.sweeps import SerialEngine
from tests.unit.inference.episodes.drawers import make_job, save_warm_model
from tests.unit.inference.episodes.environments import HERE, Drawers

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return save_warm_model(tmp_path_factory.mktemp("warm"), steps=600)


@pytest.fixture
def job(model, tmp_path):
    return lambda name, **changes: make_job(model, tmp_path, name, **changes)


def fork_every_turn(self, prompt_ids, sampled_ids):
    self.rows.append(Row([*prompt_ids, *sampled_ids], [(len(prompt_ids), len(prompt_ids) + len(sampled_ids))]))


@pytest.mark.parametrize("masked", [None, "first", "last"])
def test_the_drawer_task_is_learned_only_if_both_turns_train(job, tmp_path, monkeypatch, record_property, masked):
    make_rows = buffer.make_rows

    def mask_turn(*arguments, **options):
        by_episode = make_rows(*arguments, **options)
        return {index: own[1:] if masked == "first" else own[:1] for index, own in by_episode.items()}

    if masked:
        monkeypatch.setattr(Episode, "add_turn", fork_every_turn)
        monkeypatch.setattr("lmray.train.rollouts.buffer.make_rows", mask_turn)
    sizes = {"method__num_prompts": 16, "method__num_generations": 8, "method__engine__max_batch_size": 128}
    sizes |= {"train__per_device_train_batch_size": 128, "train__max_steps": 26, "train__save_steps": 50}
    sizes |= {"adapter": "full", "train__learning_rate": 3e-4}
    one = job("drawers", method__engine={"name": "native"}, **sizes | {"evaluate__max_examples": 60})
    metrics = run_here(one, tmp_path / "scratch").metrics
    record_property("rewards", [metrics["base.reward"], metrics["eval.reward"]])
    assert metrics["base.reward"] < 0.65
    assert (metrics["eval.reward"] >= 0.8) == (masked is None)


@pytest.mark.parametrize("loss", ["dapo", "grpo", "dr_grpo"])
def test_an_episode_weighs_the_same_however_many_rows_it_has(job, tmp_path, monkeypatch, loss):
    settings = {"method__loss": loss, "train__max_steps": 2, "data__eval": None}
    whole = job("whole", **settings)
    run_here(whole, tmp_path / "scratch")
    monkeypatch.setattr(Episode, "add_turn", fork_every_turn)
    forked = job("forked", **settings, train__per_device_train_batch_size=2, train__gradient_accumulation_steps=4)
    run_here(forked, tmp_path / "scratch")

    assert curve(whole, "train.episodes_forked")[0] < 0.2 < 0.8 < curve(forked, "train.episodes_forked")[0]
    for name in ("train.loss", "train.grad_norm", "train.clip_fraction"):
        assert curve(forked, name) == pytest.approx(curve(whole, name), rel=1e-3, abs=1e-5)
    assert all(curve(whole, "train.grad_norm")) and curve(forked, "train.sampling_logp_difference_max")[0] < 1e-3


def test_a_resumed_run_and_rollout_workers_give_the_same_curve(job, tmp_path, monkeypatch):
    whole, parts = job("whole"), job("parts", train__save_steps=1)
    run_here(whole, tmp_path / "scratch")
    run_here(parts, tmp_path / "scratch", stop_at=3)
    run_here(parts, tmp_path / "scratch")
    assert "episodes" in load_file(run_folder(parts) / "rounds" / "0002.safetensors")

    remote = job("remote", resources__rollout_workers=1)
    with closing(LocalRolloutWorker(remote)) as worker:
        monkeypatch.setattr(LocalContext, "remote_sampler", worker)
        run_here(remote, tmp_path / "scratch")
    for name in ("train.grad_norm", "train.reward", "eval.reward", "eval.greedy_reward"):
        assert any(curve(whole, name))
        assert curve(parts, name) == pytest.approx(curve(whole, name), abs=1e-4)
        assert curve(remote, name) == pytest.approx(curve(whole, name), abs=1e-4)


def test_broken_episodes_are_left_out_and_many_fail_the_run(job, tmp_path, monkeypatch):
    resets = iter(range(10**6))
    reset = Drawers.reset

    def fail_sometimes(self, seed, **_):
        if next(resets) % period == period - 1:
            raise OSError("down")
        reset(self, seed)

    monkeypatch.setattr(Drawers, "reset", fail_sometimes)
    period = 2
    one = job("flaky", data__eval=None, train__max_steps=2)
    with pytest.raises(RemoteError, match=r"8 of 16 episodes of round 1 broke.*OSError: down"):
        run_here(one, tmp_path / "scratch")

    period = 16
    run_here(one, tmp_path / "scratch")
    lines = (run_folder(one) / "rounds" / "0001.jsonl").read_text(encoding="utf-8").splitlines()
    answers = [answer for line in lines for answer in json.loads(line)["answers"]]
    (broken,) = [answer for answer in answers if answer["reward"] is None]
    assert broken["learned"] == 0 and "stopped: error" in broken["answer"]
    assert curve(one, "train.reward") == pytest.approx([sum(answer["reward"] or 0 for answer in answers) / 15])


def test_the_task_takes_the_methods_environment_and_repeats_on_an_engine(job, model, tmp_path):
    evaluate = {"tasks": [{"name": "episodes", "num_episodes": 3}], "max_examples": 20}
    one = job("trained", evaluate=evaluate, output={"artifact": "agent"})
    assert "episodes   tools open;" in "\n".join(make_plan(one).lines())
    metrics = run_here(one, tmp_path / "scratch").metrics
    assert 0 < metrics["base.pass_hat_k"] < metrics["base.episode_reward"] < 1 and metrics["eval.turns"] > 1.5
    assert sum(value for name, value in metrics.items() if name.startswith("eval.stop_")) == pytest.approx(1)
    assert (run_folder(one) / "report.html").read_text(encoding="utf-8").count("call: open(") > 16

    assert one.changed({"method.max_completion_length": 9}).evaluate.tasks[0].max_completion_length == 9
    fields = {name: dump(getattr(one, name)) for name in ("model", "data", "evaluate")} | {"storage": one.storage}
    fields["evaluate"]["engine"] = {"name": "native", "max_length": 64}
    fields |= {"name": "again", "targets": [{"label": "base"}, {"label": "agent", "adapter": "agent"}]}
    details = run_in_process(decode(EvaluateJob, Document("test", fields))).details
    for label, prefix in (("base", "base"), ("agent", "eval")):
        assert details["targets"][label]["eval.episode_reward"] == pytest.approx(metrics[f"{prefix}.episode_reward"])
    assert details["deltas"]["agent"]["eval.pass_hat_k"]["num_examples"] == 20


def test_a_run_without_any_reward_fails(job, tmp_path, monkeypatch):
    monkeypatch.setattr(Drawers, "get_reward", lambda self: None, raising=False)
    with pytest.raises(ConfigError, match="validation rollouts have no reward"):
        run_here(job("none", method__rewards=[]), tmp_path / "scratch")


def test_what_cannot_run_is_refused(job):
    job = partial(job, data__score_seen_rows=True)  # without the environment, the rows are four prompts
    with pytest.raises(ConfigError, match="takes `environments`"):
        reward = {"name": "python", "function": f"{HERE}:read_total"}
        make_plan(job("none", method={"name": "grpo", "rewards": [reward], "tools": [f"{HERE}:double"]}))
    with pytest.raises(ConfigError, match="neither tools nor an environment"):
        make_plan(job("sft", method="sft", evaluate={"tasks": ["episodes"]}))
    with pytest.raises(ConfigError, match="`tool_timeout_s` limits episodes"):
        job("limit", method={"name": "grpo", "rewards": ["exact_match"], "tool_timeout_s": 5})
    with pytest.raises(ValueError, match="cannot have `environment`"):
        FineTuning(by_method={"reinforcement": {"method": {"environment": f"{HERE}:Drawers"}}})


def test_a_sweep_of_raft_is_ranked_by_pass_hat_k(job):
    evaluate = {"tasks": [{"name": "episodes", "num_episodes": 2}], "max_examples": 10}
    one = job("raft", method__name="raft", evaluate=evaluate, train__max_steps=2)
    fields = {"name": "rates", "storage": one.storage, "job": one, "objectives": {"eval.pass_hat_k": "max"}}
    sweep = SweepJob.model_validate(fields | {"space": {"train.learning_rate": {"choice": [1e-3, 0.3]}}})
    result = SerialEngine(sweep).run()
    trials = compare_trials(sweep, run_folder(sweep), read_trials(run_folder(sweep)))
    scores = [trial.metrics["eval.pass_hat_k"] for trial in trials]
    assert result.metrics["eval.pass_hat_k"] == max(scores) > min(scores)
    assert all(trial.interval is not None for trial in trials)


def test_a_tool_that_never_succeeds_stops_training(job, tmp_path, monkeypatch):
    def fail():
        raise OSError("the cabinet is locked")

    for name in list_tools([], Drawers()):
        monkeypatch.setattr(Drawers, name, wraps(getattr(Drawers, name))(lambda *given, **named: fail()))
    with pytest.raises(ConfigError, match="the cabinet is locked"):
        run_here(job("locked", train__max_steps=20, data__eval=None), tmp_path / "scratch")

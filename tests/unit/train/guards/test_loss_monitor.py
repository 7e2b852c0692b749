"""Divergence, early stopping and the best model, with and without a resume."""

from __future__ import annotations

import json
import math

import pytest
from safetensors.torch import load_file

from lmray.errors import ConfigError, DivergenceError
from lmray.evaluate.loss import held_out_loss
from lmray.job import TrainArgs
from lmray.launcher.summary import summarize
from lmray.store.metrics.events import read_events
from lmray.store.runs import checkpoints
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train import trainer as loops
from lmray.train.callbacks.base import TrainerControl, TrainerState
from lmray.train.callbacks.early_stopping import EarlyStoppingCallback
from lmray.train.ending.finished import describe_early_stop
from lmray.train.guards.loss_monitor import DIVERGED_STEPS, MIN_WINDOW_STEPS, WINDOW_STEPS, LossMonitor
from lmray.train.planning.plan import make_plan
from lmray.train.step.policy import Policy, StepReport

REAL_STEP = Policy.step


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)


def record_steps(losses, args, monitor=None) -> list[str | None]:
    monitor = monitor or LossMonitor()
    return [monitor.record_step({"train.loss": loss, "train.grad_norm": 1.0}, args) for loss in losses]


def test_consecutive_spikes_are_a_divergence_and_a_single_one_is_not():
    args = TrainArgs(divergence_factor=3.0)
    calm = [2.0] * MIN_WINDOW_STEPS
    assert not any(record_steps([*calm, *[6.1] * (DIVERGED_STEPS - 1), 2.0, *[6.1] * (DIVERGED_STEPS - 1)], args))
    found = record_steps([*calm, *[6.1] * DIVERGED_STEPS], args)
    assert not any(found[:-1])
    assert found[-1] == "the loss is 6.1, and for 5 steps was above 6 (running median 2)"


def test_ratios_near_zero_are_not_spikes():
    args = TrainArgs(divergence_factor=3.0)
    assert not any(record_steps([0.01] * 20 + [0.9] * 20, args))
    assert record_steps([0.01] * 20 + [1.1] * DIVERGED_STEPS, args)[-1]


def test_median_follows_a_falling_loss():
    losses = [10.0 * 0.9**step for step in range(60)]
    monitor = LossMonitor()
    assert not any(record_steps(losses, TrainArgs(), monitor))
    assert monitor.losses == losses[-WINDOW_STEPS:]


def test_without_divergence_factor_only_non_finite_values_end_a_run():
    args = TrainArgs(divergence_factor=None)
    assert not any(record_steps([1.0] * 20 + [1e6] * 20, args))
    assert record_steps([math.inf], args) == ["the loss is inf; the step was not applied"]
    norm = LossMonitor().record_step({"train.loss": 1.0, "train.grad_norm": math.nan}, args)
    assert norm == "the gradient norm is nan; the step was not applied"


def test_monitor_state_round_trips_through_json():
    args, losses = TrainArgs(), [2.0 + 0.1 * math.sin(step) for step in range(70)]
    whole, first = LossMonitor(), LossMonitor()
    record_steps(losses, args, whole)
    record_steps(losses[:33], args, first)
    first.record_evaluation(33, 1.5, args)
    whole.record_evaluation(33, 1.5, args)
    again = LossMonitor(**json.loads(json.dumps(first.to_json())))
    record_steps(losses[33:], args, again)
    assert again == whole


def test_patience_counts_evaluations_without_enough_improvement():
    args = TrainArgs(eval_steps=1, early_stopping_patience=2, early_stopping_threshold=0.1)
    monitor, ends = LossMonitor(), []
    for step, loss in enumerate([3.0, 2.5, 2.45, 2.44], start=1):
        assert monitor.record_evaluation(step, loss, args) is None
        control = TrainerControl()
        EarlyStoppingCallback(patience=2).on_evaluate(TrainerState("key", step, 0, 0.0, monitor.to_json()), {}, control)
        ends.append(control.should_stop)
    assert ends == [False, False, False, True]
    assert (monitor.best_step, monitor.best_loss) == (4, 2.44), "the best is the lowest, however little it is lower"
    assert monitor.record_evaluation(5, math.nan, args) == "the held-out loss is nan"


@pytest.mark.parametrize(
    ("scores", "losses", "threshold", "counts"),
    [
        ([0, 0, 0, 0], [7, 5, 3, 2], 0.0, [0, 0, 0, 0]),
        ([0, 0, 0, 0], [7, 5, 6, 5.5], 0.0, [0, 0, 1, 2]),
        ([0, 0.5, 0.5, 0.5], [7, 5, 3, 2], 0.0, [0, 0, 1, 2]),
        ([0.9, 0.8, 0.9, 0.9], [7, 5, 3, 2], 0.0, [0, 1, 2, 3]),
        ([1, 1, 1, 1], [7, 5, 3, 2], 0.0, [0, 1, 2, 3]),
        ([0.01, 0, 0, 0], [7, 3, 4, 2], 0.05, [0, 0, 1, 0]),
        ([0.05, 0, 0, 0], [7, 5, 3, 2], 0.0, [0, 0, 0, 0]),
        ([0, 0, 0, 0], [7, 6.9999, 6.9998, 6.9], 0.0, [0, 1, 2, 0]),
    ],
    ids=["flat", "flat loss", "has risen", "has fallen", "full score", "within the threshold", "lucky", "slow"],
)
def test_patience_waits_for_a_score_that_has_not_moved_while_the_loss_falls(scores, losses, threshold, counts):
    args = TrainArgs(eval_steps=1, early_stopping_patience=2, early_stopping_threshold=threshold)
    monitor = LossMonitor()
    seen = []
    for step, (score, loss) in enumerate(zip(scores, losses, strict=True), start=1):
        monitor.record_evaluation(step, -score, args, tiebreak=loss)
        monitor = LossMonitor(**monitor.to_json())  # as after a resume
        seen.append(monitor.without_improvement)
    assert seen == counts


@pytest.mark.parametrize(
    ("scores", "facts"),
    [([0.2, 0.6, 0.5, 0.5], ["did not improve", "is 2, with 0.6"]), ([0, 0, 0, 0], ["beyond 0,", "loss"])],
)
def test_an_early_stop_is_explained(job, scores, facts):
    settings = {"train__eval_steps": 1, "train__early_stopping_patience": 2, "train__metric_for_best_model": "f1"}
    one = job(**settings, evaluate={"tasks": ["f1"]})
    monitor = LossMonitor()
    for step, (score, loss) in enumerate(zip(scores, [3.0, 2.0, 2.5, 2.5], strict=True), start=1):
        monitor.record_evaluation(step, -float(score), one.train, tiebreak=loss)
    state = TrainerState("key", 4, 0, 0.0, monitor.to_json())

    text = describe_early_stop(one, state, planned_steps=120)
    assert all(fact in text for fact in ["step 4 of 120", "`f1`", "2 validations", *facts])
    assert describe_early_stop(one, state, planned_steps=4) is None


@pytest.mark.parametrize("name", ["early_stopping_patience", "load_best_model_at_end"])
def test_options_that_need_evaluation_say_so(job, name):
    with pytest.raises(ConfigError, match=f"`{name}` needs periodic evaluation") as caught:
        job(**{f"train__{name}": True if name.startswith("load") else 3})
    assert "eval_steps: 50" in str(caught.value)


@pytest.fixture
def held_out(monkeypatch):
    """Replaces the held-out losses with the given values, in order. Returns the list that collects the real ones."""

    def put(losses):
        real, given = [], iter(losses)

        def replace(*args, **kwargs):
            real.append(held_out_loss(*args, **kwargs))
            return next(given)

        monkeypatch.setattr(loops, "held_out_loss", replace)
        return real

    return put


def test_early_stopping_returns_the_best_model(job, tmp_path, held_out, monkeypatch):
    evaluate = loops.Trainer._evaluate
    monkeypatch.setattr(
        loops.Trainer, "_evaluate", lambda self: evaluate(self) | {"eval.preference_margin": self.state.step}
    )
    changes = {"train__max_steps": 12, "train__eval_steps": 2, "train__early_stopping_patience": 2}
    real = held_out([5.0, 4.0, 4.5, 4.2, 9.0, 9.0])
    one = job(**changes, train__load_best_model_at_end=True, evaluate={"tasks": ["loss"], "base": False})
    result = run_here(one, tmp_path / "scratch")
    assert [event["step"] for event in read_events(run_folder(one) / "events.jsonl")][-1] == 8
    assert result.metrics["eval.loss"] == pytest.approx(real[1], rel=1e-6) != real[-1]
    assert (result.metrics["train.best_step"], result.metrics["train.steps"]) == (4, 8)
    assert "at step 8 of 12" in " ".join(summarize(result, None).format_text(200))
    assert "at step 8 of 12" in (run_folder(one) / "report.html").read_text()
    assert result.metrics["eval.preference_margin"] == 4, "all validation metrics are those of the best step"
    assert [path.name for path in run_folder(one).glob("best-*")] == ["best-00000004"]
    short = job(name="short", train__max_steps=12, train__save_steps=4)
    run_here(short, tmp_path / "scratch", stop_at=4)  # the same first four steps
    kept = load_file(run_folder(one) / "adapter" / "adapter_model.safetensors")
    expected = load_file(run_folder(short) / "checkpoint-00000004" / "weights.safetensors")
    expected = {name.replace(".default.", "."): tensor for name, tensor in expected.items()}
    assert kept.keys() == expected.keys() and all((kept[name] == expected[name]).all() for name in kept)


def test_without_patience_or_best_the_result_is_the_last_model(job, tmp_path, held_out):
    real = held_out([5.0, 4.0, 9.0])
    one = job(train__eval_steps=2, evaluate={"tasks": ["loss"], "base": False})
    result = run_here(one, tmp_path / "scratch")
    assert result.metrics["eval.loss"] == pytest.approx(real[2], rel=1e-6) != real[1]
    assert result.metrics["train.best_step"] == 4
    assert not list(run_folder(one).glob("best-*"))


@pytest.mark.parametrize("stop_at", [3, 4, 5, 7])
def test_early_stopping_is_the_same_after_a_resume(job, tmp_path, held_out, stop_at):
    losses = {2: 5.0, 4: 4.0, 6: 4.5, 8: 4.2}
    changes = {
        "train__max_steps": 12,
        "train__eval_steps": 2,
        "train__save_steps": 1000,
        "train__early_stopping_patience": 2,
        "train__load_best_model_at_end": True,
    }
    held_out(losses.values())
    whole, halved = job(name="whole", **changes), job(name="halved", **changes)
    run_here(whole, tmp_path / "scratch")
    held_out(losses.values())
    assert run_here(halved, tmp_path / "scratch", stop_at=stop_at).status == "stopped"
    assert run_here(halved, tmp_path / "scratch").status == "succeeded"
    assert curve(halved) == pytest.approx(curve(whole), abs=1e-6) and len(curve(whole)) == 8
    paths = [run_folder(one) / "adapter" / "adapter_model.safetensors" for one in (whole, halved)]
    first, second = map(load_file, paths)
    assert all((first[name] == second[name]).all() for name in first)


@pytest.mark.parametrize("beside", [True, False])
def test_kill_between_a_new_best_and_its_commit_preserves_the_older_best(job, tmp_path, held_out, monkeypatch, beside):
    class Killed(BaseException):
        pass

    one = job(train__eval_steps=2, train__load_best_model_at_end=True, train__save_steps=1000)
    one = one.changed({"resources.async_checkpoints": beside})
    commit = checkpoints.replace_folder

    def dying(source, target):
        if target.name == "checkpoint-00000004":
            assert (target.parent / "best-00000004").is_dir()
            raise Killed
        commit(source, target)

    held_out([5.0, 4.0, 3.5])
    monkeypatch.setattr(checkpoints, "replace_folder", dying)
    with pytest.raises(Killed):
        run_here(one, tmp_path / "scratch")
    monkeypatch.setattr(checkpoints, "replace_folder", commit)
    held_out([6.0, 7.0])  # in the second attempt step 4 is no better than step 2
    assert run_here(one, tmp_path / "scratch").metrics["train.best_step"] == 2
    assert [path.name for path in run_folder(one).glob("best-*")] == ["best-00000002"]


@pytest.fixture
def reported(monkeypatch):
    """Overrides the loss that the policy reports for the given steps of this attempt."""

    def put(losses):
        count = iter(range(1, 10**6))

        def step(self, batches, **given):
            report = REAL_STEP(self, batches, **given)
            loss = losses.get(next(count), report.loss)
            return StepReport(loss, report.grad_norm, report.num_supervised, report.num_tokens)

        monkeypatch.setattr(Policy, "step", step)

    return put


def test_non_finite_loss_ends_the_run_and_names_its_rows(job, tmp_path, reported, tiny_data):
    reported({5: math.nan})
    one = job()
    with pytest.raises(DivergenceError, match="step 5: the loss is nan") as caught:
        run_here(one, tmp_path / "scratch")
    folder = run_folder(one)
    written = json.loads((folder / "diverged.json").read_text(encoding="utf-8"))
    assert written["step"] == 5 and len(written["rows"]) == 4 and written["metrics"]["train.loss"] == "nan"
    assert all(row.startswith(f"{tiny_data}:") for row in written["rows"])
    assert written["rows"][0] in str(caught.value) and "learning_rate" in str(caught.value)
    assert [path.name for path in sorted(folder.glob("checkpoint-*"))] == ["checkpoint-00000002", "checkpoint-00000004"]
    assert [event["step"] for event in read_events(folder / "events.jsonl")] == [1, 2, 3, 4]
    assert caught.value.final and not (folder / "result.json").exists()


def test_non_finite_gradient_is_not_applied(job, tmp_path, monkeypatch):
    one = job(train__save_steps=1)
    before = {}

    def step(self, batches, **given):
        if not before and len(curve(one)) == 3:
            before.update({name: value.detach().clone() for name, value in self.model.named_parameters()})
            handle = next(p for p in self.model.parameters() if p.requires_grad).register_hook(lambda g: g * math.nan)
            report = REAL_STEP(self, batches, **given)
            handle.remove()
            assert all((before[name] == value).all() for name, value in self.model.named_parameters())
            return report
        return REAL_STEP(self, batches, **given)

    monkeypatch.setattr(Policy, "step", step)
    with pytest.raises(DivergenceError, match="step 4: the gradient norm is nan; the step was not applied"):
        run_here(one, tmp_path / "scratch")
    monkeypatch.setattr(Policy, "step", REAL_STEP)
    assert run_here(one, tmp_path / "scratch").status == "succeeded", "it resumes from step 3"
    assert not (run_folder(one) / "diverged.json").exists()


def test_divergence_is_the_same_after_a_resume_and_is_never_saved(job, tmp_path, reported):
    high = dict.fromkeys(range(9, 20), 50.0)
    changes = {"train__max_steps": 20, "train__save_steps": 10}
    whole, halved = job(name="whole", **changes), job(name="halved", **changes)
    reported(high)
    with pytest.raises(DivergenceError, match=r"step 13: .*for 5 steps"):
        run_here(whole, tmp_path / "scratch")
    assert not list(run_folder(whole).glob("checkpoint-*")), "step 10 was a spike, so it was not saved"
    reported(high)
    assert run_here(halved, tmp_path / "scratch", stop_at=11).status == "stopped"
    reported({step - 11: loss for step, loss in high.items() if step > 11})
    with pytest.raises(DivergenceError, match=r"step 13: .*for 5 steps"):
        run_here(halved, tmp_path / "scratch")
    reported({})
    off = job(name="halved", **changes, train__divergence_factor=None)
    assert make_plan(off).run_key == make_plan(halved).run_key, "a run may resume without the divergence check"
    assert run_here(off, tmp_path / "scratch").status == "succeeded"


def test_save_postponed_by_a_spike_is_made_later(job, tmp_path, reported):
    reported({6: 500.0})
    one = job(train__max_steps=9, train__save_steps=6)
    assert run_here(one, tmp_path / "scratch", stop_at=8).status == "stopped"
    names = [path.name for path in sorted(run_folder(one).glob("checkpoint-*"))]
    assert names == ["checkpoint-00000007", "checkpoint-00000008"]


def test_non_finite_held_out_loss_ends_the_run(job, tmp_path, held_out):
    held_out([4.0, math.inf])
    one = job(train__eval_steps=2)
    with pytest.raises(DivergenceError, match="step 4: the held-out loss is inf"):
        run_here(one, tmp_path / "scratch")
    assert [path.name for path in run_folder(one).glob("checkpoint-*")] == ["checkpoint-00000002"]

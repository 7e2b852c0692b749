"""`lmray curve` on a tiny model, with an engine that trains in this process; Ray's part is an ordinary sweep."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
import yaml

from lmray.cli import main
from lmray.components.tasks.base import ScoredExample
from lmray.components.tasks.loss import Loss
from lmray.config import dump
from lmray.errors import ConfigError, DataError, LmrayError
from lmray.evaluate.confidence import resample_task
from lmray.evaluate.scores import read_scores
from lmray.programs import open_local_context, run_program
from lmray.store.runs.listing import list_runs
from lmray.store.storage.store import open_store, run_folder
from lmray.sweep.curve.analysis import LearningCurve, read_curve
from lmray.sweep.curve.forecast import fit_curve
from lmray.sweep.curve.jobs import check_curve, make_curve_sweep
from lmray.sweep.curve.report import write_curve
from lmray.sweep.jobs import check_sweep, make_trial_job
from lmray.sweep.program import read_finished_result, run_sweep
from lmray.sweep.record import Trial, read_trials
from lmray.sweep.sampler import sample_next_values
from lmray.sweep.step import advance_trial
from lmray.testing.jobs import tiny_generate_job, tiny_job, write_jsonl
from lmray.train.planning.prepare import read_job_examples

TASKS = {"evaluate": {"tasks": ["chrf"], "max_new_tokens": 3}}


class Engine:
    """Trains one trial after another, and is interrupted after `limit` of them."""

    def __init__(self, sweep, limit=None):
        self.sweep, self.limit, self.trained = sweep, limit, []

    def run(self):
        check_sweep(self.sweep, run_folder(self.sweep))
        check_curve(self.sweep, run_folder(self.sweep))
        return read_finished_result(self.sweep, run_folder(self.sweep)) or run_sweep(self.sweep, self, progress=False)

    def make_proposer(self, log):
        return lambda trials: sample_next_values(self.sweep, trials)

    def fit(self, search):
        while (trial := search.next_trial()) is not None:
            search.record_report(trial.id, advance_trial(self.sweep, trial.id, 0, self._train))
            if len(self.trained) == self.limit:
                search.stop("interrupt")

    def _train(self, job, place, until):
        self.trained.append(Path(place).name)
        with open_local_context(job, place, has_report=False) as context:
            run_program(job, context)


def make_job(model, folder, count=44, **changes):
    rows = [{"prompt": f"q{index}", "completion": f"a {index % 3}", "third": index % 3} for index in range(count)]
    fields = {
        "data__eval": {"split": 12 / 44, "by": None},
        "train__max_steps": None,
        "train__per_device_train_batch_size": 8,
    }
    fields |= {"output": {"artifact": "tiny"}, "train__save_steps": 50}
    return tiny_job(model, write_jsonl(folder / "rows.jsonl", rows), folder / "store", **fields | changes)


@pytest.fixture(scope="module")
def finished(tiny_model, tmp_path_factory):
    """A curve that was interrupted after one trial, and resumed with fewer seeds."""
    job = make_job(tiny_model, tmp_path_factory.mktemp("curve"), **TASKS)
    first, second = Engine(make_curve_sweep(job, num_seeds=3), limit=1), Engine(make_curve_sweep(job))
    stopped = first.run()
    return job, stopped, second.run(), first.trained + second.trained


def test_it_resumes_trains_each_size_once_and_registers_nothing(finished):
    job, stopped, result, trained = finished
    assert (stopped.status, result.status, result.artifact) == ("stopped", "succeeded", None)
    assert trained == ["001", "002", "003", "004"]
    curve = result.details["curve"]
    assert [(point["examples"], point["steps"]) for point in curve["points"]] == [(4, 1), (8, 1), (16, 2), (32, 4)]
    assert (curve["metric"], curve["mode"], curve["eval_examples"]) == ("eval.chrf", "max", 12)
    assert [(run.name, run.kind) for run in list_runs(open_store(job.storage))] == [("tiny-curve", "sweep")]
    assert not open_store(job.storage).folders("artifacts")


def test_stored_scores_give_each_trials_metrics(finished):
    folder = Path(finished[2].run)
    for trial in read_trials(folder):
        for task, scored in read_scores(folder / "trials" / trial.id):
            assert len(scored) == 12
            assert all(trial.metrics[f"eval.{name}"] == value for name, value in task.aggregate(scored).items())


def test_another_metric_trains_nothing_and_the_command_prints_it(finished, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("lmray.cli.curve.run_to_completion", lambda sweep, restart: Engine(sweep, limit=1).run())
    (path := tmp_path / "job.yaml").write_text(yaml.safe_dump(dump(finished[0])))
    outputs = []
    for flags in (["--json"], []):
        with pytest.raises(SystemExit) as exit_info:
            main(["curve", str(path), "--metric", "loss", *flags])
        assert exit_info.value.code == 0
        outputs.append(capsys.readouterr().out)
    result = json.loads(outputs[0])
    curve = result["details"]["curve"]
    assert (curve["metric"], curve["mode"], result["details"]["trials"]) == ("eval.loss", "min", 4)
    assert curve["points"][-1]["value"] < curve["points"][0]["value"]
    assert all(text in outputs[1] for text in (curve["summary"], "--seeds", "num_train_epochs: 1", "report.html"))


def test_changed_data_is_not_answered_from_the_old_trials(finished):
    job = finished[0]
    path = Path(job.data.train[0].source)
    before = path.read_text()
    path.write_text(before + '{"prompt": "new", "completion": "row"}\n')
    try:
        with pytest.raises(ConfigError, match=r"(?s)tiny-curve.*different data.*--restart"):
            Engine(make_curve_sweep(job)).run()
    finally:
        path.write_text(before)


def test_a_trial_that_failed_is_named(finished):
    sweep, folder = make_curve_sweep(finished[0]), Path(finished[2].run)
    first, *others = read_trials(folder)
    with pytest.raises(LmrayError, match=r"train_fraction=1.0.*did not finish: it diverged"):
        read_curve(sweep, folder, [Trial(first.id, first.values, "failed", error="it diverged"), *others])
    with pytest.raises(ConfigError, match=r"(?s)no value of `eval.chrf`.*eval.loss"):
        read_curve(sweep, folder, [Trial(first.id, first.values, "finished", {"eval.loss": 1.0}), *others])


def test_subsets_are_nested_differ_by_seed_and_share_the_validation_set(tiny_model, tmp_path):
    sweep = make_curve_sweep(make_job(tiny_model, tmp_path, train__seed=5), num_seeds=2)

    def read(fraction, seed):
        splits = read_job_examples(make_trial_job(sweep, {"data.train_fraction": fraction, "train.seed": seed}, "1"))
        return {example.where for example in splits.train}, [example.where for example in splits.eval]

    (small, held_out), (large, same), (other, still_same) = read(0.25, 5), read(0.5, 5), read(0.25, 6)
    assert small < large
    assert small != other
    assert held_out == same == still_same


def test_resamples_are_paired_and_weigh_tokens():
    sums, counts = np.array([1.0, 5.0, 2.0, 9.0]), np.array([1, 4, 2, 3])
    runs = [
        [ScoredExample("", "", {}, (sum_ + shift * n, n)) for sum_, n in zip(sums, counts, strict=True)]
        for shift in (0, 1)
    ]
    resampled = np.stack([resample_task(Loss(), scored)["eval.loss"].draws_R for scored in runs], axis=1)
    indices = np.random.default_rng(0).integers(0, 4, 4)
    assert resampled[0, 0] == pytest.approx(sums[indices].sum() / counts[indices].sum())
    assert resampled[:, 1] - resampled[:, 0] == pytest.approx(1.0)


@pytest.mark.parametrize(
    ("values", "noise", "facts"),
    [
        ([2.0, 1.6, 1.4, 1.3], 0.001, ["from 80 to 160 examples", "now 1.3, by -0.05 (95 %"]),
        ([2.0, 1.6, 1.4, 1.3], 0.5, ["too noisy", "from 40 to 80 examples"]),
        ([2.0, 1.98, 1.3, 1.27], 0.001, ["Every doubling so far helped", "too unevenly"]),
        ([2.0, 1.6, 1.4, 1.4], 0.001, ["flat", "1 %"]),
        ([2.0, 2.3, 1.4, 1.3], 0.001, ["not monotone", "from 10 to 20 examples, eval.loss changed by +0.3"]),
        ([2.0, 1.9, 1.7, 1.0], 0.001, ["still growing", "-0.7"]),
    ],
)
def test_each_verdict_is_explained(values, noise, facts, tiny_model, tmp_path):
    curve = make_curve(make_job(tiny_model, tmp_path, train__max_steps=7), values, noise)
    assert all(fact in curve["summary"] for fact in facts), curve["summary"]
    assert "max_steps: 7" in curve["notes"][-1]


def make_curve(job, values, noise):
    values_KS, sizes = np.array([values, values]), np.array([10, 20, 40, 80])
    resampled = values_KS + noise * np.random.default_rng(0).standard_normal((500, 2, 4))
    trials = [[Trial(f"{seed}{value}", {}, "finished", {"eval.loss": value}) for value in values] for seed in "ab"]
    fit = fit_curve(sizes, values_KS, resampled, mode="min")
    return LearningCurve(make_curve_sweep(job), trials, sizes.tolist(), 50, fit).to_json()


@pytest.mark.draws
def test_the_page_has_the_picture_and_the_forecast(tiny_model, tmp_path):
    curve = make_curve(make_job(tiny_model, tmp_path), [2.0, 1.6, 1.4, 1.3], 0.01)
    write_curve(tmp_path, "<曲線>", curve)
    assert (tmp_path / "curve.png").read_bytes().startswith(b"\x89PNG")
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert all(text in page for text in ("&lt;曲線&gt;", curve["summary"], "between 2 seeds"))


@pytest.mark.parametrize(
    ("tasks", "metric", "expected"),
    [([], None, "loss"), (["decode_speed", "rouge"], None, "rouge1"), (["rouge"], "eval.rougeL", "rougeL")],
)
def test_metric_defaults_to_the_first_task_with_example_scores(tasks, metric, expected, tiny_model, tmp_path):
    sweep = make_curve_sweep(make_job(tiny_model, tmp_path, evaluate__tasks=tasks), metric=metric)
    assert [*sweep.objectives] == [f"eval.{expected}"]
    assert sweep.is_learning_curve
    assert not sweep.changed({"job.output": {"artifact": "best"}}).is_learning_curve


@pytest.mark.parametrize(
    ("changes", "metric", "error", "message"),
    [
        ({"data__eval": None}, None, ConfigError, r"no validation set.*data.eval.split=0.2"),
        ({}, "los", ConfigError, r"--metric los.*allowed: eval.loss, eval.perplexity.*hint:.*eval.loss"),
        ({}, "rougeL", ConfigError, r"evaluate.tasks=\[rouge\]"),
        ({}, "decode_tokens_per_s", ConfigError, "no scores of single examples"),
        ({"count": 30}, None, DataError, r"has 21 training examples.*at least 32"),
        ({"count": 60, "data__eval": {"split": 0.33, "by": "third"}}, None, DataError, "20, 40 examples.*few groups"),
        ({"data__eval__split": 0.1}, None, DataError, r"has 5 validation examples.*at least 10"),
        ({"evaluate": {"tasks": ["f1"], "max_examples": 4}}, None, ConfigError, r"max_examples: is 4"),
    ],
)
def test_bad_input_is_refused_before_anything_is_written(changes, metric, error, message, tiny_model, tmp_path):
    job = make_job(tiny_model, tmp_path, **changes)
    with pytest.raises(error, match=f"(?s){message}"):
        Engine(make_curve_sweep(job, metric=metric)).run()
    assert not (tmp_path / "store" / "runs").exists()


def test_a_pairwise_judge_is_plotted_by_its_win_rate_against_the_base_model(tiny_model, tmp_path):
    judge = {"name": "judge", "model": str(tiny_model), "against": "base"}
    sweep = make_curve_sweep(make_job(tiny_model, tmp_path, evaluate__tasks=[judge]))
    assert sweep.objectives == {"eval.judge_win_rate": "max"}
    assert make_trial_job(sweep, {"data.train_fraction": 0.5, "train.seed": 0}, "1").evaluate.base


def test_another_kind_of_job_is_refused(tiny_model, tiny_data, tmp_path):
    with pytest.raises(ConfigError, match=r"(?s)kind `generate`.*kind: train"):
        make_curve_sweep(tiny_generate_job(tiny_model, tiny_data, tmp_path))

"""Contract of every method, plug-ins too: a sweep without `objectives` ranks its trials by the method's own metric."""

from __future__ import annotations

import math
import shutil

import pytest

from lmray.component_types import METHODS
from lmray.components.methods.base import list_validation_metrics
from lmray.config import dump
from lmray.job import SweepJob
from lmray.store.storage.store import run_folder
from lmray.sweep.curve.jobs import make_curve_sweep
from lmray.sweep.record import read_trials
from lmray.sweep.uncertainty import compare_trials
from lmray.testing.jobs import tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.train.record import EXAMPLE_METRICS, VALIDATION
from lmray.train.validation.example_values import read_example_values
from tests import pooling_models
from tests.contracts.test_methods import RUN_SETTINGS, make_row
from tests.plugins.fixtures import site, workdir  # noqa: F401  fixtures
from tests.support.sweeps import SerialEngine

PLUGIN = """
from lmray.plugins import Method, Objective, register_metric

register_metric("eval.token_logprob", better="max")


class Own(Method):
    def objective(self):
        return Objective(
            "own",
            lambda policy, batch: -policy.token_logprobs(batch).sum(),
            lambda batch: batch.num_supervised,
            eval_metrics=lambda policy, batch: {"eval.token_logprob": policy.token_logprobs(batch)},
            metric_for_best="eval.token_logprob",
        )
"""


def make_job(name, model, folder, *, num_rows=24, **changes):
    changes |= {"train__max_steps": 2, "data__eval": {"split": 0.25, "by": None}}
    if name in ("embed", "rerank"):
        model = pooling_models.save_model(folder / "model", "encoder" if name == "embed" else "reranker")
        return pooling_models.make_job(model, folder / "store", **changes)
    settings = RUN_SETTINGS.get(name, {})
    if name == "distill":
        settings = {"teacher": {"source": str(tiny_model_folder(folder / "teacher", seed=1))}}
    # No prompt occurs twice, since a validation row that training has too is left out.
    distinct = [row | {"prompt": f"{at} {row['prompt']}"} for at, row in enumerate(tiny_rows(num_rows))]
    rows = [make_row(name, row, at) for at, row in enumerate(distinct)]
    data = write_jsonl(folder / "rows.jsonl", rows)
    return tiny_job(model, data, folder / "store", method={"name": name, **settings}, **changes)


def assert_can_be_swept(job):
    fields = {"name": "rates", "storage": job.storage, "job": job, "scheduler": {"name": "asha", "grace_steps": 1}}
    sweep = SweepJob.model_validate(fields | {"space": {"train.learning_rate": {"choice": [0.01, 0.001]}}})
    declared = list_validation_metrics(job.method)
    engine = SerialEngine(sweep)
    result = engine.run()

    assert result.status == "succeeded" and list(result.metrics) == [declared[0]] == [sweep.rung_metric.name]
    assert all(math.isfinite(report[declared[0]]) for report in engine.rungs)
    assert len(engine.rungs) == 2 or job.method.prunes
    for trial in compare_trials(sweep, run_folder(sweep), read_trials(run_folder(sweep))):
        assert trial.interval is not None
        assert {name for name in trial.metrics if name.startswith("eval.")} == set(declared)
        assert trial.losses[2] == trial.metrics[declared[0]]
        for name in declared:
            total, count = read_example_values(run_folder(sweep) / "trials" / trial.id, name).sum(axis=0)
            assert total / count == pytest.approx(trial.metrics[name], abs=1e-5), name


@pytest.mark.integration
@pytest.mark.parametrize(
    "name", [name if name == "dpo" else pytest.param(name, marks=pytest.mark.slow) for name in METHODS.names()]
)
def test_a_method_can_be_swept(name, tiny_model, tmp_path):
    assert_can_be_swept(make_job(name, tiny_model, tmp_path))


@pytest.mark.slow
def test_on_policy_distillation_can_be_swept(tiny_model, tmp_path):
    job = make_job("distill", tiny_model, tmp_path)
    assert_can_be_swept(job.changed({"method.on_policy": {"num_prompts": 4, "max_completion_length": 4}}))


@pytest.mark.slow
def test_a_plugin_that_names_only_its_best_metric_can_be_swept(workdir, tiny_model, tiny_data, tmp_path):  # noqa: F811
    (workdir / "own.py").write_text(PLUGIN, encoding="utf-8")
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", method="own:Own", train__max_steps=2)
    assert dump(job.method)["name"] == "own:Own"
    assert_can_be_swept(job)


@pytest.mark.slow
def test_a_learning_curve_uses_the_methods_metric(tiny_model, tmp_path):
    sweep = make_curve_sweep(make_job("reward", tiny_model, tmp_path, num_rows=48))
    curve = SerialEngine(sweep).run().details["curve"]
    assert (curve["metric"], curve["eval_examples"], len(curve["points"])) == ("eval.preference_loss", 12, 4)


@pytest.mark.slow
def test_a_curve_of_an_earlier_release_keeps_its_metric(tiny_model, tmp_path):
    job = make_job("dpo", tiny_model, tmp_path, num_rows=48)
    stored = make_curve_sweep(job, metric="loss")
    SerialEngine(stored).run()
    assert list(make_curve_sweep(job).objectives) == ["eval.preference_loss"]

    folder = run_folder(stored)
    for path in (
        folder / "result.json",
        *folder.glob(f"trials/*/{EXAMPLE_METRICS}"),
        *folder.glob(f"trials/*/{VALIDATION}"),
    ):
        path.unlink()
    assert SerialEngine(make_curve_sweep(job)).run().details["curve"]["metric"] == "eval.loss"

    shutil.rmtree(folder / "trials" / "004")
    (folder / "result.json").unlink()
    assert SerialEngine(make_curve_sweep(job)).run().details["curve"]["metric"] == "eval.loss"
    assert list(make_curve_sweep(job, restart=True).objectives) == ["eval.preference_loss"]

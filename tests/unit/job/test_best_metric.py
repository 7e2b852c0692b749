"""The values of `train.metric_for_best_model` that a job accepts."""

from __future__ import annotations

import pytest

from lmray.config import Document, decode, dump, dump_for_run_key
from lmray.errors import ConfigError
from lmray.job import FederateJob, TrainJob
from lmray.job.best_metric import FIELD
from lmray.job.hyperparameters import Workload, choose_settings, select_by_decisions

DATA = {"train": [{"source": "rows.jsonl"}], "eval": {"split": 0.1}}
JOB = TrainJob.model_validate(
    {"name": "job", "model": {"source": "a/b"}, "data": DATA, "evaluate": {"tasks": ["loss", "accuracy"]}}
)
EMBED = {"method": "embed", "evaluate.tasks": ["retrieval"]}


@pytest.mark.parametrize("name", ["accuracy", "eval_accuracy", "eval.accuracy"])
def test_every_spelling_has_one_run_key(name):
    job = JOB.changed({FIELD: name})
    assert dump_for_run_key(job)["train"]["metric_for_best_model"] == "eval.accuracy"
    assert job.validation_task.name == "accuracy"


def test_the_default_runs_no_task():
    for job in (JOB, JOB.changed({FIELD: "loss"})):
        assert (job.best_metric, job.validation_task) == ("eval.loss", None)


@pytest.mark.parametrize(
    ("metric", "changes", "fact"),
    [
        ("acuracy", {}, "eval.loss, eval.accuracy"),
        ("loss", {"method": "dpo"}, "eval.preference_loss"),
        ("loss", {"data.eval": None, "evaluate.tasks": []}, "no validation set"),
        ("accuracy", {"sharding": "fsdp2"}, "`fsdp2`"),
        ("refusals", {"evaluate.tasks": ["refusals"]}, "task `refusals`"),
        ("retention_loss", {"evaluate.tasks": ["retention"]}, "task `retention`"),
        ("recall_at_5", EMBED, "k: [1, 10]"),
        ("mrr_chance", EMBED, "higher"),
    ],
)
def test_refusals_say_why(metric, changes, fact):
    with pytest.raises(ConfigError) as caught:
        JOB.changed(changes | {FIELD: metric})
    assert FIELD in str(caught.value) and fact in str(caught.value)


def test_a_federation_refuses_a_score():
    sites = [{"name": "a"}, {"name": "b"}]
    tree = {"kind": "federate", "name": "all", "sites": sites, "job": dump(JOB.changed({FIELD: "accuracy"}))}
    with pytest.raises(ConfigError, match="metric_for_best_model"):
        decode(FederateJob, Document("job", tree))


@pytest.mark.parametrize(("num_eval", "metric"), [(5, None), (24, "log_loss"), (200, "accuracy")])
def test_new_jobs_select_by_accuracy_only_with_enough_rows(num_eval, metric):
    chosen = select_by_decisions(choose_settings(Workload(1000, 1000, num_eval)), num_eval)
    assert chosen.metric_for_best_model == metric
    assert ("metric_for_best_model" in chosen.reasons) == (metric is not None)

"""Labels in the split, the plan and the scores."""

import numpy as np
import pytest

from lmray.data.examples import read_examples
from lmray.data.spec import EvalData
from lmray.data.splitting.split import select_validation
from lmray.evaluate import evaluator
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.evaluate.row_choice import choose_scored_rows
from lmray.programs import open_local_context, run_program
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import run_here, tiny_job, write_jsonl
from lmray.train.planning.plan import make_plan
from tests.support.in_process import run_in_process

MAPPINGS = {
    "decision": {"name": "decision", "choices": ["fine", "fraud", "odd"], "list_choices": False},
    "accuracy": {"prompt": "text", "completion": "label"},
}


@pytest.fixture(params=MAPPINGS)
def job(request, tiny_model, tmp_path):
    labels = ["fine"] * 20 + ["fraud"] * 2 + ["odd"]
    path = write_jsonl(
        tmp_path / "rows.jsonl", [{"text": "x" * index, "label": one} for index, one in enumerate(labels)]
    )
    data = {
        "train": [{"source": str(path), "mapping": MAPPINGS[request.param], "weight": 2}],
        "eval": {"split": 0.1, "by": None, "stratify": True},
    }
    changes = {"data": data, "evaluate.tasks": [request.param], "evaluate.max_examples": None, "train.max_steps": 1}
    return tiny_job(tiny_model, path, open_store().location).changed(changes)


@pytest.mark.parametrize("seed", range(5))
def test_each_label_gives_its_fraction_in_whole_groups(seed):
    groups = np.random.default_rng(seed).permutation(np.arange(246, dtype=np.uint64) // 2)
    labels = np.repeat([0, 1, 2, 3], [100, 20, 2, 1])[groups]
    held_out = select_validation(groups, EvalData(split=0.1, stratify=True, seed=seed), labels)
    assert np.bincount(labels[held_out], minlength=4).tolist() == [20, 4, 2, 0]
    assert set(groups[held_out]).isdisjoint(groups[~held_out])


def test_answers_that_are_no_labels_are_still_held_out():
    groups = np.arange(100, dtype=np.uint64)
    assert select_validation(groups, EvalData(split=0.1, stratify=True), groups.clip(1)).sum() == 11


def test_the_plan_counts_labels_and_names_the_gaps(job):
    plan = make_plan(job)
    counts = {facts["label"]: (facts["train"], facts["eval"]) for facts in plan.data.labels}
    assert counts == {"fine": (17, 2), "fraud": (1, 1), "odd": (1, 0)}
    assert "`odd`" in str(plan.warnings) and "`fraud`" not in str(plan.warnings)
    assert "rows.jsonl:1" in str(plan.warnings)  # it has no input, and is dropped
    assert "`fraud`" in str(make_plan(job.changed({"evaluate.max_examples": 1})).warnings)


@pytest.mark.slow
def test_scores_name_the_labels_that_they_never_met(job, tmp_path, monkeypatch):
    warnings = []
    monkeypatch.setattr(evaluator.logger, "warning", warnings.append)
    result = run_here(job, tmp_path / "scratch")
    assert not warnings and "`odd`" in str(result.details["plan_warnings"])
    assert "has the label" in (run_folder(job) / "report.html").read_text(encoding="utf-8")

    # An evaluation has no such plan.
    task = job.evaluate.tasks[0].name
    command = EvaluateCommand([str(run_folder(job) / "adapter")], task, [job.data.train[0].source], split=0.1)
    tasks = [task if task == "decision" else {"name": task, "labels": ["fine", "fraud", "odd"]}]
    run_in_process(make_job(command).changed({"evaluate.tasks": tasks}))
    (warning,) = warnings
    assert "`odd`" in warning and "`fraud`" not in warning

    # Nobody reads the plan of a trial.
    trial = job.changed({"name": "trial"})
    with open_local_context(trial, has_report=False) as context:
        run_program(trial, context)
    assert warnings == [warning, warning]


@pytest.mark.slow
def test_a_later_evaluation_gets_the_validation_rows_of_the_training(job, tmp_path):
    run_here(job, tmp_path / "scratch")
    command = EvaluateCommand([str(run_folder(job) / "adapter")], "loss", [job.data.train[0].source], split=0.1)
    evaluation = choose_scored_rows(make_job(command))
    assert list(read_examples(evaluation.data).eval) == list(read_examples(job.data).eval)

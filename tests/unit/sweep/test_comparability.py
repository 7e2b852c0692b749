"""A sweep ranks only metrics that were measured alike, and tries only what the model can have."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
import yaml

from lmray.config import dump
from lmray.errors import ConfigError
from lmray.job.graph import list_metrics
from lmray.store.storage.store import run_folder
from lmray.sweep.inputs import name_inputs
from lmray.sweep.jobs import check_sweep, make_trial_job
from lmray.sweep.record import read_trials
from lmray.testing.jobs import tiny_rows, write_jsonl
from lmray.train.planning.prepare import prepare_training
from tests.support.sweeps import SerialEngine

PRUNE = {"name": "prune", "multiple_of": 8}
RATES = {"train.learning_rate": {"loguniform": [1e-3, 1e-2]}}


@pytest.fixture
def dpo(tmp_path):
    rows = [{**row, "chosen": row.pop("completion"), "rejected": "no"} for row in tiny_rows()]
    rows = [{name: value for name, value in row.items() if name != "completion"} for row in rows]
    return {"method": "dpo", "data__train": [{"source": str(write_jsonl(tmp_path / "pairs.jsonl", rows))}]}


def refuse(sweep, folder) -> ConfigError:
    with pytest.raises(ConfigError) as caught:
        check_sweep(sweep, folder)
    return caught.value


def read_hint(error: ConfigError) -> dict:
    return yaml.safe_load("\n".join(re.findall(r"`(\w+: [^`]*)`", error.hint)))


def test_a_loss_is_refused_for_other_tokens_and_the_hint_passes(make, tmp_path):
    space = {"data.mask_after_eos": {"choice": [True, False]}, "data.max_length": {"choice": [256, 48]}}
    job = {"data__over_long": "truncate"}
    error = refuse(make(job=job, space=space), tmp_path)
    assert "`data.m" in error.found and "eval.loss" in error.found
    hint = read_hint(error)
    check_sweep(
        make(job=job | {"evaluate__tasks": hint["tasks"]}, space=space, objectives=hint["objectives"]), tmp_path
    )


def test_a_loss_is_refused_for_another_formula_and_the_hint_passes(make, dpo, tmp_path):
    space = {"method.beta": {"loguniform": [0.01, 0.5]}}
    error = refuse(make(job=dpo, space=space, objectives={}), tmp_path)
    assert "method.beta" in error.found and read_hint(error) == {"objectives": {"eval.preference_accuracy": "max"}}
    check_sweep(make(job=dpo, space=space, **read_hint(error)), tmp_path)


@pytest.mark.parametrize(
    ("key", "values"),
    [
        ("method.name", ["dpo", "simpo"]),
        ("method.loss", ["sigmoid", "ipo"]),
        ("method.length_normalised", [False, True]),
    ],
)
def test_accuracy_is_refused_for_another_implicit_reward(make, dpo, tmp_path, key, values):
    space = {key: {"choice": values}}
    error = refuse(make(job=dpo, space=space, objectives={"eval.preference_accuracy": "max"}), tmp_path)
    assert "formula" in error.found and list(read_hint(error)["objectives"]) == ["eval.f1"]


def test_accuracy_compares_for_the_same_implicit_reward(make, dpo, tmp_path):
    for key, values in {"method.name": ["simpo", "orpo"], "method.loss": ["sigmoid", "hinge"]}.items():
        sweep = make(job=dpo, space={key: {"choice": values}}, objectives={"eval.preference_accuracy": "max"})
        check_sweep(sweep, tmp_path)


def test_an_adapter_that_is_merged_for_its_size_reports_the_loss(make, dpo, tmp_path):
    check_sweep(make(job=dpo, space={"output.quantize": {"choice": [None, "w8a8"]}}), tmp_path)


def test_other_prompts_compare_but_not_other_rows_with_the_same_answers(make, tmp_path):
    def write(name, **columns):
        rows = [{"a": f"{name} {at}", "b": f"Say {name} {at}", "completion": "yes", **columns} for at in range(12)]
        return str(write_jsonl(tmp_path / f"{name}{len(columns)}.jsonl", rows))

    def vary(*sources):
        choice = [[{"source": path, "mapping": {"name": "columns", **mapping}}] for path, mapping in sources]
        job = {"evaluate__tasks": ["f1"], "data__eval": {"split": 0.25, "by": None}}
        objectives = {"eval.f1": "max", "eval.loss": "min", "model.parameters": "min"}
        return make(job=job, space={"data.train": {"choice": choice}}, objectives=objectives)

    first = (write("one"), {"prompt": "a"})
    check_sweep(vary(first, (write("one"), {"prompt": "b"})), tmp_path)
    check_sweep(vary(first, (write("one", rule="Be brief."), {"prompt": "a", "system": "rule"})), tmp_path)
    assert "validation rows" in refuse(vary(first, (write("two"), {"prompt": "a"})), tmp_path).found
    assert "validation rows" in refuse(vary(first, (write("one"), {"prompt": "a", "completion": "b"})), tmp_path).found


def test_a_sweep_of_decisions_may_vary_their_question_and_fits_each_trials_temperature(make, tmp_path):
    rows = [{"text": f"ticket {at}", "label": at % 2 == 0} for at in range(12)]
    source = {"source": str(write_jsonl(tmp_path / "tickets.jsonl", rows)), "mapping": {"name": "decision"}}
    data = {"train": [source], "eval": {"split": 0.25, "by": None}, "max_length": 256}
    job = {f"data__{name}": value for name, value in data.items()} | {"evaluate__tasks": ["loss", "decision"]}
    space = {"data.train.0.mapping.instructions": {"choice": ["Urgent?", "Is this urgent?"]}}
    sweep = make(job=job, space=space, objectives={"eval.loss": "min"})

    check_sweep(sweep, tmp_path)
    assert [task.name for task in make_trial_job(sweep, {}, "a").evaluate.tasks] == ["decision"]


def test_jobs_whose_replay_samples_differ_are_not_expected_to_agree(make, tmp_path):
    rows = [{"prompt": f"general {at}", "completion": "x " * (1 + at % 9)} for at in range(200)]
    replay = {"source": str(write_jsonl(tmp_path / "general.jsonl", rows)), "fraction": 0.4}
    job = make(job={"method": {"name": "atp", "multiple_of": 8}, "data__replay": replay}).job
    changes = [{}, {"train.seed": 1}, {"train.seed": 2}, {"method.search_fraction": 0.4}, {"train.learning_rate": 0.5}]
    jobs = [job.changed(change) for change in changes]
    found = {(name_inputs(one), prepare_training(one).digest) for one in jobs}
    assert len(found) == len(dict(found)) == 4 and len(set(dict(found).values())) > 1


def test_no_objective_allows_other_validation_rows(make, tmp_path):
    for key, values in {"data.eval.seed": [0, 1, 2], "evaluate.max_examples": [2, 4]}.items():
        fields = {"space": {key: {"choice": values}}, "objectives": {"eval.f1": "max"}}
        error = refuse(make(job={"evaluate__tasks": ["f1"]}, **fields), tmp_path)
        assert key in error.found and "validation rows" in error.found


def test_keys_that_leave_validation_alone_pass(make, tmp_path):
    values = {"data.max_length": [256, 512], "data.train_fraction": [0.5, 1.0], "method.kl_to_base": [0, 1]}
    check_sweep(make(space={key: {"choice": choice} for key, choice in values.items()}), tmp_path)


def test_a_metric_that_the_method_lacks_loads_but_is_refused(make, dpo, tmp_path):
    sweep = make(job=dpo)
    assert sweep.rung_metric is None and "eval.loss" not in list_metrics(dump(sweep.job))
    assert read_hint(refuse(sweep, tmp_path)) == {"objectives": {"eval.preference_loss": "min"}}

    with_task = make(job=dpo | {"evaluate__tasks": ["loss"]})
    check_sweep(with_task, tmp_path)
    assert [task.name for task in make_trial_job(with_task, {}, "001").evaluate.tasks] == ["loss"]

    # Finished by an earlier release, it is only looked up.
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(dump(sweep)))
    (tmp_path / "result.json").write_text("{}")
    check_sweep(sweep, tmp_path)


def test_values_that_the_model_cannot_have_are_refused(make, tmp_path):
    for key, space in {
        "method.remaining": {"uniform": [0.01, 1.0]},
        "method.layers": {"integer": [2, 9]},
        "method.multiple_of": {"choice": [8, 4096, 16]},
    }.items():
        error = refuse(make(job={"method": PRUNE}, space={key: space}), tmp_path)
        assert error.where == "space" and f"{key}=" in error.found and error.allowed, key


@pytest.fixture
def own_data(tmp_path):
    data = write_jsonl(tmp_path / "own.jsonl", tiny_rows())
    return data, {"data__train": [{"source": str(data)}], "train__max_steps": 1}


def test_changed_data_is_refused_before_and_during_a_sweep(make, own_data):
    data, job = own_data
    sweep = make(job=job, space=RATES, search={"num_trials": 3})
    engine = SerialEngine(sweep, after=lambda place: write_jsonl(data, tiny_rows(30)))
    with pytest.raises(ConfigError, match="trials 001 and 002 differ in the data"):
        engine.run()
    assert len(read_trials(run_folder(sweep))) == 2

    write_jsonl(data, tiny_rows(36))
    error = refuse(sweep, run_folder(sweep))
    assert "now has 36" in error.found and "--restart" in error.hint


def test_a_trial_without_the_objective_ends_the_sweep(make, own_data):
    sweep = make(job=own_data[1], space=RATES, search={"num_trials": 3})

    def drop_loss(place):
        path = Path(sweep.storage, place, "result.json")
        result = json.loads(path.read_text())
        result["metrics"]["eval.other"] = result["metrics"].pop("eval.loss")
        path.write_text(json.dumps(result))

    with pytest.raises(ConfigError, match=r"(?s)001 finished without `eval.loss`.*eval.other"):
        SerialEngine(sweep, after=drop_loss).run()
    assert len(read_trials(run_folder(sweep))) == 1

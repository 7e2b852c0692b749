"""`train.global_batch_size`, and the warnings about a run's steps and its learning rate."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from lmray.config import dump
from lmray.errors import ConfigError
from lmray.job import SweepJob, TrainJob, load
from lmray.job.hyperparameters import Workload
from lmray.sweep.jobs import check_sweep
from lmray.testing.jobs import tiny_job
from lmray.train.planning.plan import make_plan
from lmray.train.planning.schedule import compute_schedule, find_rate_warnings, find_schedule_warnings
from tests.architecture.source import ROOT


def make_job(workers, **train):
    train = {"per_device_train_batch_size": 8, "max_steps": None, **train}
    return tiny_job(Path("model"), Path("rows.jsonl"), "store", train=train, resources={"workers": workers})


def list_warnings(job, num_rows=180):
    return list(find_schedule_warnings(job, compute_schedule(job, num_rows, None)))


@pytest.mark.parametrize(("workers", "micro_batch"), [(1, 8), (3, 3), (8, 1), ({"min": 2, "max": 8}, 4)])
def test_the_global_batch_size_keeps_the_steps(workers, micro_batch):
    job = make_job(workers, global_batch_size=8)
    assert compute_schedule(job, 180, None) == (8, 180, 23)
    assert job.micro_batch_size == micro_batch and not list_warnings(job)


def test_a_job_without_it_keeps_its_steps():
    job = make_job(8)
    assert compute_schedule(job, 180, None) == (64, 180, 3)


def test_it_replaces_the_accumulation_that_grpo_would_choose():
    job = TrainJob.model_validate(dump(load(ROOT / "configs/train/grpo-8b.yaml")) | {"train": {}})
    assert job.train.gradient_accumulation_steps > 1
    job = job.changed({"train.global_batch_size": 24})
    assert job.changed({"resources.workers": 2}).global_batch_size == job.global_batch_size == 24


def test_gradient_accumulation_must_agree_with_it():
    assert make_job(2, global_batch_size=32, gradient_accumulation_steps=2).global_batch_size == 32
    with pytest.raises(ConfigError, match=r"is 32.* 8 x 2 x 4"):
        make_job(4, global_batch_size=32, gradient_accumulation_steps=2)


@pytest.mark.parametrize(
    "train", [{}, {"global_batch_size": 12}, {"global_batch_size": 32, "gradient_accumulation_steps": 2}]
)
def test_a_smaller_micro_batch_keeps_the_global_batch(train):
    job = make_job(2, **train)
    smaller = job.changed(job.resize_micro_batch(2))
    assert (smaller.micro_batch_size, smaller.global_batch_size) == (2, job.global_batch_size)


@pytest.mark.parametrize(
    ("workers", "train", "num_rows", "fact"),
    [
        (8, {}, 180, "3 optimizer step"),
        (1, {"gradient_accumulation_steps": 8}, 180, "3 optimizer step"),
        (1, {}, 5, "1 optimizer step"),
        (12, {"global_batch_size": 8}, 180, "4 of 12 workers"),
        (1, {"global_batch_size": 8, "per_device_train_batch_size": 16}, 180, "only 8 row"),
    ],
)
def test_each_advice_of_a_warning_ends_it(workers, train, num_rows, fact):
    job = make_job(workers, **train)
    (warning,) = list_warnings(job, num_rows)
    advices = re.findall(r"`([\w. =]+=\d+)`", warning)
    assert fact in warning and advices
    for advice in advices:
        changes = {key: int(value) for key, value in (setting.split("=") for setting in advice.split())}
        assert not list_warnings(job.changed(changes), num_rows), advice


def test_a_sweep_over_the_micro_batch_of_one_global_batch_is_refused(tmp_path):
    space = {"train.per_device_train_batch_size": {"choice": [4, 8]}}
    with pytest.raises(ConfigError, match="global_batch_size"):
        check_sweep(SweepJob(name="sizes", job=make_job(1, global_batch_size=8), space=space), tmp_path)


def test_a_job_that_names_its_few_steps_is_not_warned():
    assert not list_warnings(make_job(1, max_steps=2))


def list_rate_warnings(job, num_parameters, num_rows=400):
    return list(find_rate_warnings(job, Workload(num_rows, num_rows, num_parameters=num_parameters).with_method(job)))


@pytest.mark.parametrize(
    ("overrides", "billions", "advised"),
    [
        (["adapter=full"], 8, 2e-5),
        (["method=dpo"], 8, 2e-5),
        (["method=dpo", "train.learning_rate=1e-3"], 0.135, 1e-4),
        (["method={name: grpo, rewards: [exact_match]}", "train.learning_rate=5e-4"], 8, 1e-5),
        (["train.learning_rate=4e-3"], 8, 5e-4),
        ([], 8, None),
        (["method=dpo", "train.learning_rate=2e-4"], 0.135, None),
        (["method={name: grpo, rewards: [exact_match]}"], 8, None),
        (["train.learning_rate=4e-3"], 0.135, None),
        (["train.learning_rate=0.03", "adapter=prompt_tuning"], 8, None),
        (["train.learning_rate=0.03", "train.optim=sgd"], 8, None),
    ],
)
def test_a_rate_far_above_the_rule_gets_a_value_to_paste(tmp_path, overrides, billions, advised):
    path = tmp_path / "job.yaml"
    path.write_text("{kind: train, name: rate, model: {source: model}, data: {train: [{source: rows.jsonl}]}}")
    warnings = list_rate_warnings(load(path, *overrides), int(billions * 1e9))
    assert len(warnings) == (advised is not None)
    if advised is not None:
        mended = load(path, *overrides, warnings[0].split("`")[-2])
        assert mended.train.learning_rate == advised and not list_rate_warnings(mended, int(billions * 1e9))


def test_no_shipped_job_is_warned_of_its_rate():
    for path in (ROOT / "configs/train").glob("*.yaml"):
        size = re.search(r"-(\d+)b", path.stem)
        num_parameters = int(size[1]) * 10**9 if size else 135_000_000
        job = load(path)
        if "learning_rate" in job.train.model_fields_set:  # else its plan takes the rule's
            assert not list_rate_warnings(job, num_parameters, num_rows=3000), path.name


@pytest.mark.integration
def test_the_plan_warns_of_the_rate(tiny_model, tiny_data, tmp_path):
    job = tiny_job(tiny_model, tiny_data, tmp_path, adapter="full", train__learning_rate=5e-4)
    assert "set `train.learning_rate=2.0e-05`" in str(make_plan(job).warnings)

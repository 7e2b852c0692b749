"""The settings that a plan chooses to fit a GPU: they reach the run, and change neither its key nor its result."""

from __future__ import annotations

from dataclasses import replace

import pytest

from lmray.config import dump, dump_for_run_key
from lmray.context import LocalContext
from lmray.evaluate import evaluator
from lmray.scheduling.resources.hardware import Machine
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.callbacks.base import TrainerState
from lmray.train.ending.finished import TrainedRun, TrainingRecord
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.program import train
from lmray.train.trainer import Trainer

CHECKPOINTING = "train.gradient_checkpointing"
GPU = Machine("gpu", 16, 2, 2**38, 80 * 2**30, gpu_bfloat16=True)


def test_checkpointing_is_no_part_of_a_run_and_stays_open_in_copies(tmp_path):
    job = tiny_job(tmp_path, tmp_path / "rows.jsonl", tmp_path)
    off = job.changed({CHECKPOINTING: False})
    assert dump_for_run_key(job) == dump_for_run_key(off)
    assert job.changed({}).train.gradient_checkpointing is None
    assert dump(off)["train"]["gradient_checkpointing"] is False


def test_checkpointing_is_not_chosen_on_a_cpu_nor_where_it_would_be_wrong(tiny_model, tiny_data, tmp_path):
    def choose(machine: Machine, **changes):
        job = tiny_job(tiny_model, tiny_data, tmp_path, data__eval=None, **changes)
        return make_plan(job, machines=[machine]).settings

    tight = replace(GPU, gpu_memory_bytes=2**20)
    assert choose(tight, resources={"gpus_per_worker": 1})[CHECKPOINTING]
    assert choose(GPU, resources={"gpus_per_worker": 0.001})[CHECKPOINTING], "only its share counts"
    assert choose(tight, resources={"gpus_per_worker": 1}, adapter="prefix_tuning") == {}
    assert choose(Machine("cpu", 2, 0, 2**20)) == {}


def test_a_run_resumes_with_the_settings_of_its_plan_and_keeps_its_curve(tiny_model, tiny_data, tmp_path, monkeypatch):
    changes = {"train__global_batch_size": 4, "train__max_steps": 4, "train__metric_for_best_model": "exact_match"}
    changes |= {"evaluate": {"tasks": ["exact_match"], "max_new_tokens": 2, "max_examples": 3, "base": False}}
    plain, fitted = (tiny_job(tiny_model, tiny_data, tmp_path / name, **changes) for name in ("plain", "fitted"))
    run_here(plain, tmp_path / "scratch")
    assert run_here(fitted, tmp_path / "scratch", stop_at=2).status == "stopped"

    trained = []
    batch_sizes = []
    stock_train = Trainer.train
    stock_generate = evaluator.generate_completions

    def observe_training(trainer: Trainer) -> bool:
        trained.append((trainer.policy.model.is_gradient_checkpointing, trainer.micro_batch))
        return stock_train(trainer)

    def observe_generation(model, tokenizer, examples, args, **options) -> list[str]:
        batch_sizes.append(args.batch_size)
        return stock_generate(model, tokenizer, examples, args, **options)

    monkeypatch.setattr(Trainer, "train", observe_training)
    monkeypatch.setattr(evaluator, "generate_completions", observe_generation)
    plan = make_plan(fitted)
    settings = {CHECKPOINTING: True, "train.per_device_train_batch_size": 1, "evaluate.batch_size": 2}
    plan = replace(plan, model=replace(plan.model, settings=settings))
    context = LocalContext(run_folder(fitted), scratch=tmp_path / "scratch")
    assert train(fitted, context, plan=plan).status == "succeeded"

    assert trained == [(True, 1)] and set(batch_sizes) == {2}
    assert curve(fitted) == pytest.approx(curve(plain), rel=1e-5)
    assert run_here(fitted, tmp_path / "scratch").status == "already-done"


def test_a_repeated_ending_takes_no_larger_micro_batch_than_its_plan(tiny_model, tiny_data, tmp_path):
    job = tiny_job(tiny_model, tiny_data, tmp_path, train__global_batch_size=4)
    prepared = prepare_training(job)
    plan = make_plan(job, prepared)
    plan = replace(plan, model=replace(plan.model, settings={"train.per_device_train_batch_size": 2}))

    state = TrainerState(plan.run_key, 6, 24, 0.0).to_json()
    record = TrainingRecord(state, 4, 1, 1, 1, peak_memory_bytes=(), warnings=())
    context = LocalContext(run_folder(job), scratch=tmp_path / "scratch")
    assert TrainedRun(job, plan, prepared, context, record).micro_batch == 2

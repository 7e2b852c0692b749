"""Sweeps on a real Ray cluster. Scheduling decisions are tested without one, in test_sweep_decisions.py."""

from __future__ import annotations

import json
import os
import pickle
import signal
from contextlib import nullcontext

import numpy
import pytest
import ray
from mlflow import MlflowClient
from peft import PeftConfig
from ray import tune
from ray.tune.schedulers import ASHAScheduler, HyperBandScheduler
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tensorboard.plugins.hparams.metadata import SESSION_START_INFO_TAG, parse_session_start_info_plugin_data

import lmray
from lmray.config import Document, decode, dump
from lmray.context import Result
from lmray.errors import CapacityError, ConfigError, OutOfMemoryError
from lmray.job import SweepJob, load
from lmray.on_ray.tune.driver import sweep
from lmray.programs import run_program
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.metrics.events import read_attempts, read_events
from lmray.store.storage.files import write_json
from lmray.store.storage.store import open_store
from lmray.sweep.record import read_trials
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.testing.waiting import wait_until
from tests.contracts.test_trackers import wandb_records
from tests.pooling_models import load_theirs, make_job, make_rows, save_model

STEPS = 8


@pytest.fixture
def make(tiny_model, tiny_data, tmp_path):
    def job(job=None, **fields):
        changes = {"train__max_steps": STEPS, "output": {"artifact": "関数"}, "resources__cpus_per_worker": 1}
        tree = dump(tiny_job(tiny_model, tiny_data, tmp_path / "store", **(changes | (job or {}))))
        space = {"adapter.r": {"choice": [2, 4]}, "train.learning_rate": {"loguniform": [1e-4, 1e-1]}}
        document = {"kind": "sweep", "name": "探索", "job": tree, "space": space, "objectives": {"eval.loss": "min"}}
        document |= {"storage": str(tmp_path / "store"), "search": {"num_trials": 4}}
        document |= {"scheduler": {"name": "asha", "grace_steps": 2}, "max_concurrent_trials": 2}
        return decode(SweepJob, Document("sweep", document | fields))

    return job


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "store" / "runs" / "探索"


def outcome(folder) -> dict:
    return json.loads((folder / "sweep.json").read_text(encoding="utf-8"))


def test_store_that_is_a_file_fails_before_ray_starts(make, tmp_path, monkeypatch):
    (tmp_path / "file").write_text("", encoding="utf-8")
    monkeypatch.setattr("lmray.on_ray.tune.driver.connect_ray", lambda: pytest.fail("Ray started"))
    with pytest.raises(CapacityError, match="is a file"):
        sweep(make(storage=str(tmp_path / "file")))


@pytest.mark.usefixtures("forks")
def test_tune_reuses_workers_retries_dead_one_and_returns_result_grid(ray_cluster, make, folder, tmp_path):
    def learn(job, ctx, *, until, machines):
        """Fake training. One trial's process is killed at its second rung; another trial runs out of memory."""
        with open(tmp_path / "asked", "a") as file:
            file.write(f"{job.name} {until} {os.getpid()}\n")
        if job.name == "trial-001" and until == 8 and not (tmp_path / "killed").exists():
            (tmp_path / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if job.name == "trial-002":
            raise OutOfMemoryError("run `trial-002`", "ran out of memory")
        metrics = {"eval.loss": job.train.learning_rate}
        ctx.report(until, metrics)
        if until == STEPS:
            write_json(ctx.folder / "adapter" / "adapter_config.json", {"r": job.adapter.r})
            (ctx.folder / "adapter" / "adapter_model.safetensors").write_bytes(b"")
            details = {"adapter": str(ctx.folder / "adapter"), "kind": "adapter", "base": {}, "parents": ()}
            result = Result("succeeded", str(ctx.folder), metrics=metrics, details=details | {"run_key": "k"})
            write_json(ctx.folder / "result.json", result.to_json())

    space = {"train.learning_rate": {"choice": [0.01, 0.02, 0.03]}}
    job = make(space=space, scheduler={"grace_steps": 4}, max_concurrent_trials=1)
    result = sweep(job, train=learn, progress=False)
    calls = [line.split() for line in (tmp_path / "asked").read_text().splitlines()]
    assert [(name[-1], until) for name, until, _ in calls if name != "trial-001"] == [("2", "4"), ("3", "4")]
    assert [until for name, until, _ in calls if name == "trial-001"] == ["4", "8", "4", "8"], "rung 4 is repeated"
    assert len({process for *_, process in calls}) == 2, "workers are reused"
    assert Artifacts(open_store(job.storage)).find("関数").ref == result.artifact
    for grid in (result.result_grid, sweep(job).result_grid):  # Tune's own, and one replayed for a finished sweep
        assert isinstance(grid, tune.ResultGrid)
        states = {one.config["trial"]: one.metrics["state"] for one in grid}
        assert states == {"001": "finished", "002": "oom", "003": "stopped"}
        best = grid.get_best_result()
        assert best.config == {"trial": "001", "train.learning_rate": 0.01} and best.metrics["eval.loss"] == 0.01
        assert set(best.metrics_dataframe["step"]) == {4, 8} and len(grid.get_dataframe()) == 3
    assert not [*folder.rglob("*.pkl")] and type(pickle.loads(pickle.dumps(result))) is Result


@pytest.mark.slow
@pytest.mark.usefixtures("forks")
def test_the_tuner_runs_a_search_without_a_borrower(ray_cluster, make, folder, monkeypatch):
    monkeypatch.setattr("lmray.on_ray.tune.driver.borrow", lambda *given, **named: nullcontext())
    assert sweep(make(search={"num_trials": 2})).status == "succeeded"
    assert len(outcome(folder)["trials"]) == 2


@pytest.mark.slow
@pytest.mark.usefixtures("forks")
def test_trial_losses_match_standalone_run(ray_cluster, make, folder, tmp_path):
    result = sweep(make())
    written = outcome(folder)
    assert result.status == "succeeded" and len(written["trials"]) == 4
    assert any(one["state"] == "stopped" and one["step"] < STEPS for one in written["trials"]), "some stop early"
    best = load(folder / "best.yaml")
    alone = run_here(best, tmp_path / "scratch")
    assert alone.metrics["eval.loss"] == result.metrics["eval.loss"], "bit for bit, whatever a worker did before"
    in_sweep = read_events(folder / "trials" / written["best"] / "events.jsonl")
    standalone = read_events(tmp_path / "store" / "runs" / best.name / "events.jsonl")
    assert [one["train.loss"] for one in in_sweep] == [one["train.loss"] for one in standalone]


@pytest.mark.slow
@pytest.mark.usefixtures("forks")
def test_trial_with_several_workers_loads_its_model_once(ray_cluster, make, folder, tmp_path):
    fields = {"space": {"train.learning_rate": {"choice": [0.01, 1e-5]}}, "scheduler": {"grace_steps": 2}}
    job = make(job={"resources__workers": 2, "sharding": "ddp"}, max_concurrent_trials=1, **fields)
    result = sweep(job, progress=False)
    first, second = read_trials(folder)
    assert result.status == "succeeded" and (first.state, second.state) == ("finished", "stopped")
    assert {2, 4, STEPS} <= first.losses.keys()
    for trial in (first, second):  # an attempt begins whenever workers have loaded the model
        assert [attempt.world_size for attempt in read_attempts(folder / "trials" / trial.id)] == [2]
    wait_until(lambda: ray.available_resources().get("CPU") == 4, "the exit of the stopped trial's workers")

    alone = make(job={"train__gradient_accumulation_steps": 2}).job.changed(dict(first.values))
    run_here(alone, tmp_path / "scratch")
    losses = [event["train.loss"] for event in read_events(folder / "trials" / first.id / "events.jsonl")]
    assert losses == pytest.approx(curve(alone), rel=1e-5)


@pytest.mark.slow
@pytest.mark.usefixtures("forks")
def test_sweep_continues_after_trial_exhausts_retries(ray_cluster, make, folder, tmp_path):
    def die_or_train(job, ctx, **options):
        if job.name == "trial-001":
            (tmp_path / f"died-{os.getpid()}").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return run_program(job, ctx, **options)

    job = make(job={"resources__max_failures": 1}, search={"num_trials": 2})
    result = sweep(job, train=die_or_train, progress=False)
    first, second = read_trials(folder)
    assert (first.state, first.is_final, second.state) == ("failed", False, "finished") and "died" in first.error
    assert len([*tmp_path.glob("died-*")]) == 2, "the first attempt and one retry"
    [error] = result.result_grid.errors
    assert isinstance(error, str) and "Failure # 2" in error, "Tune's text, not its pickle"

    extended = make(job={"resources__max_failures": 1}, search={"num_trials": 3})
    assert "failures" not in sweep(extended, progress=False).details
    assert read_trials(folder)[0].step > 0, "an extended sweep runs the failed trial again"


@pytest.mark.slow
@pytest.mark.usefixtures("forks")
def test_tune_and_train_share_the_retries_of_a_trial_with_several_workers(ray_cluster, make, folder, capfd):
    changes = {"resources__workers": 2, "sharding": "ddp", "resources__max_failures": 1}
    changes["callbacks"] = [{"name": "tests.on_ray.tune.gates:BreakFirstTrial"}]
    sweep(make(job=changes, search={"num_trials": 2}, max_concurrent_trials=1))

    first, second = read_trials(folder)
    assert len(read_attempts(folder / "trials" / "001")) == 2, "the first attempt and one retry"
    assert (first.state, first.is_final, second.state) == ("failed", False, "finished")
    assert "this trial is broken" in first.error and "this trial is broken" in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.usefixtures("forks")
def test_speed_is_evaluated_after_trials_and_in_result_grid(ray_cluster, make):
    objectives = {"eval.loss": "min", "eval.decode_tokens_per_s": "max"}
    job = make(job={"evaluate__tasks": ["decode_speed"]}, search={"num_trials": 2}, objectives=objectives)
    speeds = sweep(job, progress=False).result_grid.get_dataframe()["eval.decode_tokens_per_s"]
    assert len(speeds) == 2 and (speeds > 0).all()


@pytest.mark.slow
@pytest.mark.usefixtures("forks")
def test_trials_are_grouped_in_trackers(ray_cluster, make, tmp_path):
    trackers = [
        {"name": "tensorboard", "logdir": str(tmp_path / "logs")},
        "mlflow",
        {"name": "wandb", "mode": "offline"},
    ]
    sweep(make(job={"report_to": trackers}, search={"num_trials": 3}), progress=False)
    trials = read_trials(tmp_path / "store" / "runs" / "探索")
    client = MlflowClient(tracking_uri=f"sqlite:///{tmp_path / 'store' / 'mlflow.db'}")
    runs = client.search_runs([client.get_experiment_by_name("lmray").experiment_id], "tags.`lmray.group` = '探索'")
    found = {
        one.info.run_name: (float(one.data.params["train.learning_rate"]), one.data.metrics["eval.loss"])
        for one in runs
    }
    assert found == {
        f"探索/trial-{one.id}": (one.values["train.learning_rate"], one.metrics["eval.loss"]) for one in trials
    }
    for trial in trials:
        events = EventAccumulator(str(tmp_path / "logs" / "探索" / f"trial-{trial.id}")).Reload()
        start = parse_session_start_info_plugin_data(events.PluginTagToContent("hparams")[SESSION_START_INFO_TAG])
        assert start.hparams["train.learning_rate"].number_value == trial.values["train.learning_rate"]
        assert [one.step for one in events.Scalars("train/loss")] == list(range(1, trial.step + 1))
        files = (tmp_path / "store/runs/探索/trials" / trial.id).glob("wandb/offline-run-*/*.wandb")
        records = [record for path in files for kind, record in wandb_records(path.read_bytes()) if kind == "run"]
        assert {one.run.run_group for one in records} == {"探索"}


def test_trial_requests_job_resources(ray_cluster, make):
    def request(config, **resources):
        return lmray.trainable(make(job={"resources": resources}).job).default_resource_request(config).bundles

    assert request({}, gpus_per_worker=0.5, cpus_per_worker=2) == [{"CPU": 2, "GPU": 0.5}]
    assert request({"resources.cpus_per_worker": numpy.int64(3)}) == [{"CPU": 3}]
    [bundle] = request({"sharding": "ddp", "resources.workers": 2}, gpus_per_worker=1)
    assert not {"CPU", "GPU"} & bundle.keys(), "Ray Train reserves those"


def test_trainable_rejects_other_job_kinds_and_unknown_keys(make):
    with pytest.raises(ConfigError, match="got a job of kind `sweep`"):
        lmray.trainable(make())
    with pytest.raises(ConfigError, match="`report_steps` is 0"):
        lmray.trainable(make().job, report_steps=0)
    with pytest.raises(ConfigError, match="learning_rate"):
        lmray.trainable(make().job).default_resource_request({"train.learning_rat": 0.1})


@pytest.mark.slow
def test_user_tuner_matches_standalone_run(ray_cluster, make, tmp_path):
    job = make(job={"train__eval_steps": 2}).job
    grid = tune.Tuner(
        lmray.trainable(job),
        param_space={"train.learning_rate": tune.grid_search([0.01, 1e-5]), "adapter.r": 2, "adapter.alpha_over_r": 4},
        tune_config=tune.TuneConfig(
            metric="eval.loss",
            mode="min",
            scheduler=ASHAScheduler(time_attr="step", grace_period=2),
            max_concurrent_trials=1,
            reuse_actors=True,
        ),
        run_config=tune.RunConfig(storage_path=str(tmp_path / "tune"), verbose=0),
    ).fit()
    assert not grid.errors and [one.metrics["step"] for one in grid] == [STEPS, 2]
    best = grid.get_best_result()
    assert list(best.metrics_dataframe["step"]) == [2, 4, 6, 8]
    alone = run_here(job.changed({"adapter.r": 2, "adapter.lora_alpha": 8}), tmp_path / "scratch")
    assert best.metrics["eval.loss"] == alone.metrics["eval.loss"]
    assert PeftConfig.from_pretrained(best.metrics["adapter"]).r == 2


@pytest.mark.slow
def test_user_scheduler_can_pause_trials(ray_cluster, make, tmp_path):
    scheduler = HyperBandScheduler(time_attr="step", max_t=STEPS, reduction_factor=2)
    grid = tune.Tuner(
        lmray.trainable(make().job, report_steps=1),
        param_space={"train.learning_rate": tune.grid_search([0.01, 1e-5])},
        tune_config=tune.TuneConfig(metric="eval.loss", mode="min", scheduler=scheduler, reuse_actors=True),
        run_config=tune.RunConfig(storage_path=str(tmp_path / "tune"), verbose=0),
    ).fit()
    steps = list(grid.get_best_result().metrics_dataframe["step"])
    assert not grid.errors and steps == list(range(1, STEPS + 1))


@pytest.mark.slow
def test_sweep_of_an_embedder_maximizes_recall(ray_cluster, tmp_path):
    changes = {
        "evaluate": {"tasks": ["retrieval"]},
        "output": {"artifact": "embedder"},
        "resources__cpus_per_worker": 1,
    }
    job = make_job(save_model(tmp_path / "model", "encoder"), tmp_path, make_rows(48), **changes)
    document = {"kind": "sweep", "name": "s", "job": dump(job), "storage": job.storage, "search": {"num_trials": 2}}
    document |= {"space": {"train.learning_rate": {"loguniform": [1e-4, 1e-1]}}, "objectives": {"eval.mrr": "max"}}
    result = sweep(decode(SweepJob, Document("sweep", document | {"max_concurrent_trials": 1})))
    assert result.status == "succeeded" and 0 < result.metrics["eval.mrr"] <= 1
    artifacts = Artifacts(open_store(job.storage))
    assert load_theirs(artifacts.checkout(artifacts.find(result.artifact))).encode("card").shape == (32,)

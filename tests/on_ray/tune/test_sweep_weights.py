"""Which weights a sweep of full models leaves in the store, without a cluster."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from lmray.errors import DataError, LmrayError
from lmray.store.artifacts.artifact import OBJECTS, Artifacts
from lmray.store.metrics.events import read_events
from lmray.store.runs.storage import make_run_storage, open_run_storage
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import MANIFEST, write_json
from lmray.store.storage.retry import Retry
from lmray.store.storage.store import open_store
from lmray.sweep.estimate import estimate_sweep_disk
from lmray.sweep.overview import SweepFollower, describe_sweep, register_finished_trial
from lmray.sweep.record import Trial
from lmray.sweep.retention import plan_retention
from lmray.sweep.weights import EXEMPT_FILE
from tests.on_ray.tune.sweeps import InProcess, learn, loss_of
from tests.unit.sweep.conftest import make  # noqa: F401  fixture

# ruff: noqa: F811

RATE = "train.learning_rate"
SPACE = {RATE: {"choice": [0.01, 0.03, 0.035, 0.08]}}
"""The job's own rate is 0.01, and the best 0.03."""


class FullModels(InProcess):
    """Its trials write the folders of a pruning run. A model's file holds its learning rate."""

    def _train(self, job, place, until):
        self.before(self, Path(place).name, until)
        store = open_store(self.job.storage, retry=None)
        storage = make_run_storage(store, place)
        folder = storage.folder
        with storage.syncing_up(Retry()):
            self.trained.setdefault(folder.name, []).extend(learn(job, folder, until))
            step = read_events(folder / "events.jsonl")[-1]["step"]
            for name in ("pruned", f"best-{step:08d}", f"checkpoint-{step:08d}"):
                store.put(f"{place}/{name}/{MANIFEST}", b"{}")
            if (folder / "result.json").is_file():
                write_json(folder / "model" / "config.json", {})
                write_json(folder / "model" / "tokenizer_config.json", {})
                (folder / "model" / "model.safetensors").write_text(str(job.train.learning_rate))
                result = json.loads((folder / "result.json").read_bytes())
                result["details"] |= {"kind": "model", "model": str(folder / "model")}
                write_json(folder / "result.json", result)


def list_weights(job) -> list[str]:
    keys = open_store(job.storage).list(f"runs/{job.name}/trials")
    folders = {"/".join(key.split("/")[3:5]) for key in keys if key.count("/") > 4}
    return sorted(name for name in folders if not name.endswith("adapter"))


def read_registered_rate(job, result) -> float:
    store = open_store(job.storage)
    artifact = Artifacts(store).find(result.artifact)
    digest = artifact.files["model.safetensors"]["sha256"]
    return float(store.get(f"{OBJECTS}/{digest}"))


def check_only_the_front_keeps_a_model(job):
    counts = []
    result = FullModels(job).run(on_change=lambda trials: counts.append(len(list_weights(job))))
    best = result.details["best"]
    assert list_weights(job) == [f"{best}/model"] and counts == [1] * 4, "also while it runs"
    folder = open_run_storage(job).folder
    assert [path.parent.name for path in folder.glob("trials/*/model")] == [best]
    assert json.loads((folder / "sweep.json").read_bytes())["with_weights"] == [best]
    assert [trial["id"] for trial in describe_sweep(folder)["trials"] if trial["has_weights"]] == [best]
    with pytest.raises(DataError, match=r"(?s)weights were removed.*keep_weights.*lmray run"):
        register_finished_trial(folder, "001", Artifacts(open_store(job.storage)))

    # Only the job's own values satisfy this constraint.
    again = FullModels(job.changed({"constraints": {"eval.loss": ">= 0.3"}}))
    result = again.run()
    assert list(again.trained) == ["001-seed00"] and read_registered_rate(job, result) == 0.01
    assert result.details["best"] == "001" and result.details["trials"] == 4
    assert list_weights(job) == ["001-seed00/model", f"{best}/model"]


def test_only_the_front_keeps_a_model_and_a_new_winner_is_trained_again(make):
    check_only_the_front_keeps_a_model(make(space=SPACE, max_concurrent_trials=1))


@pytest.mark.slow
def test_weights_are_removed_from_a_bucket(make, bucket):
    check_only_the_front_keeps_a_model(make(space=SPACE, max_concurrent_trials=1, storage=bucket))


def test_a_trial_keeps_the_model_that_an_adapter_was_trained_on(make, tmp_path):
    job = make(space=SPACE, scheduler="none", max_concurrent_trials=1)
    write_json(tmp_path / "on-top" / "adapter_config.json", {})
    base = {"source": str(open_run_storage(job).folder / "trials/001/model")}
    Artifacts(open_store(job.storage)).register("on-top", tmp_path / "on-top", base=base)
    best = FullModels(job).run().details["best"]
    assert list_weights(job) == ["001/model", f"{best}/model"]


def test_all_finished_trials_keep_one_copy_if_asked(make):
    job = make(space=SPACE, scheduler="none", search={"keep_weights": "all"})
    FullModels(job).run()
    assert list_weights(job) == ["001/model", "002/model", "003/model", "004/model"]


def test_trials_of_an_earlier_release_keep_everything(make, monkeypatch):
    job = make(space=SPACE, scheduler="none", search={"num_trials": 3})
    with monkeypatch.context() as patch:
        patch.setattr("lmray.sweep.weights.WeightRemover._remove", lambda *arguments: None)
        FullModels(job).run()
    (open_run_storage(job).folder / EXEMPT_FILE).unlink()
    before = list_weights(job)
    FullModels(job.changed({"search.num_trials": 4, "pick": "tied"})).run()
    assert len(before) == 12 and set(before) <= set(list_weights(job))


def test_a_killed_removal_is_completed_and_a_failed_retraining_is_reported(make, monkeypatch):
    job = make(space=SPACE, scheduler="none", max_concurrent_trials=1)
    remove = FileStore.remove

    def die_at_a_model(store, *keys):
        if keys[0].endswith("001/model/"):
            (store.root / keys[0] / "config.json").unlink()
            raise SystemExit
        remove(store, *keys)

    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(FileStore, "remove", die_at_a_model)
        FullModels(job).run()

    def fail(engine, trial, until):
        if trial == "001-seed00":
            raise DataError("rows.jsonl", "is gone")

    bounded = job.changed({"constraints": {"eval.loss": ">= 0.3"}})
    with pytest.raises(LmrayError, match=r"(?s)trial 001, were removed.*is gone.*best\.yaml"):
        FullModels(bounded, fail).run()
    assert read_registered_rate(job, FullModels(bounded).run()) == 0.01
    FullModels(job).run()
    assert len(list_weights(job)) == 1


def test_repeats_pause_at_the_same_rungs_and_are_never_stopped(make, monkeypatch):
    job = make(space=SPACE, max_concurrent_trials=1)
    pauses = {}

    def record(engine, trial, until):
        pauses.setdefault(trial, []).append(until)

    FullModels(job, record).run()
    FullModels(job.changed({"constraints": {"eval.loss": ">= 0.3"}}), record).run()
    monkeypatch.setattr("tests.on_ray.tune.sweeps.loss_of", lambda job, step: 9.0)
    FullModels(job.changed({"confirm_seeds": 1}), record).run()
    assert pauses["001"] == pauses["001-seed00"] == pauses["001-seed01"] == [2, 4, 8]


def test_a_retraining_that_ends_elsewhere_is_not_registered(make, monkeypatch):
    job = make(space=SPACE, scheduler="none", max_concurrent_trials=1)
    FullModels(job).run()
    bounded = job.changed({"constraints": {"eval.loss": ">= 0.3"}})
    folder = open_run_storage(job).folder
    artifacts = Artifacts(open_store(job.storage))

    def retrain(factor):
        monkeypatch.setattr("tests.on_ray.tune.sweeps.loss_of", lambda job, step: factor * loss_of(job, step))
        return FullModels(bounded).run()

    for factor, reason in ((0.5, "breaks eval.loss >= 0.3"), (1.1, "worse by more than 2 %")):
        with pytest.raises(LmrayError, match=f"trained again as 001-seed00.*{reason}"):
            retrain(factor)
    with pytest.raises(DataError, match="worse by more"):
        register_finished_trial(folder, "001", artifacts)
    assert len(artifacts.versions("関数")) == 1

    result = retrain(1.01)
    expected = pytest.approx(1.01 * loss_of(job.job, 8))
    assert artifacts.find(result.artifact).metrics["eval.loss"] == result.metrics["eval.loss"] == expected


def test_the_console_shows_the_winner_that_a_finished_sweep_recorded(make):
    job = make(space=SPACE, scheduler="none", search={"num_trials": 2})
    result = InProcess(job).run().to_json()
    other = "001" if result["details"]["best"] == "002" else "002"
    folder = open_run_storage(job).folder
    write_json(folder / "result.json", result | {"details": {"best": other}})
    for shown in (describe_sweep(folder), SweepFollower(open_store(job.storage), job.name).describe()):
        (answer,) = shown["answer"]
        assert shown["winner"] == shown["trials"][0]["id"] == other and f"trial {other}" in answer


def test_speed_is_measured_before_weights_go(make):
    objectives = {"eval.loss": "min", "eval.decode_tokens_per_s": "max"}
    job = make(job={"evaluate__tasks": ["decode_speed", "loss"]}, space=SPACE, objectives=objectives)
    engine = FullModels(job)
    engine.run()
    assert len(engine.evaluated) == len(engine.trained) == 4 and len(list_weights(job)) == 1


def trial(name, loss, state="finished", *, parameters=1, **values):
    return Trial(name, values or {RATE: loss}, state, {"eval.loss": loss, "model.trainable_parameters": parameters})


def test_what_may_yet_win_or_train_keeps_its_weights(make):
    stopped = trial("s", 9.0, "stopped")
    assert plan_retention(make(), [stopped, trial("f", 9.0, "oom")]) == {"s": "everything", "f": "nothing"}

    def list_kept(job, runs, **options):
        return [name for name, kept in plan_retention(job, runs, **options).items() if kept != "nothing"]

    runs = [trial("a", 1.0, parameters=2), trial("b", 2.0, parameters=2), trial("c", 3.0), trial("a-seed01", 0.5)]
    assert list_kept(make(), [*runs, stopped]) == ["a"]
    assert list_kept(make(pick="tied"), runs) == ["a", "c"]
    assert list_kept(make(confirm_seeds=1), runs) == ["a", "b"]
    assert list_kept(make(confirm_seeds=1, pick="tied"), runs, is_over=True) == ["a"]

    job = make(space={"output.quantize": {"choice": [None, "q8_0"]}})
    first = trial("a", 1.0, **{"output.quantize": None})
    assert plan_retention(job, [first]) == {"a": "everything"}
    for state, kept in (("unfinished", "everything"), ("finished", "result")):
        assert plan_retention(job, [first, trial("b", 2.0, state, **{"output.quantize": "q8_0"})])["a"] == kept


def test_the_peak_counts_running_trials_and_one_model_of_each_size(make):
    sizes = {"result": 100, "checkpoint": 1, "best": 0, "num_saves": 1, "store": 201}
    space = {"method.remaining": {"choice": [0.6, 0.8, 1.0]}, RATE: {"loguniform": [1e-3, 1e-1]}}
    objectives = {"eval.loss": "min", "model.parameters": "min"}
    job = make({"method": "prune"}, space=space, objectives=objectives, search={"num_trials": 32}, scheduler="none")
    job = job.changed({"max_concurrent_trials": 2})
    disk = estimate_sweep_disk(job, job.job, sizes, 8)
    assert (disk.peak_bytes, disk.final_bytes) == (2 * 201 + 300, 300)
    assert estimate_sweep_disk(job.changed({"search.keep_weights": "all"}), job.job, sizes, 8).final_bytes == 3200


def test_a_bucket_holds_a_copy_of_the_winner(make, monkeypatch):
    sizes = {"result": 100, "checkpoint": 1, "best": 0, "num_saves": 1, "store": 201}
    job = make({"method": "prune"}, space=SPACE, scheduler="none")
    linked = estimate_sweep_disk(job, job.job, sizes, 8)
    monkeypatch.setattr("lmray.sweep.estimate.open_store", lambda location: object())
    copied = estimate_sweep_disk(job, job.job, sizes, 8)
    assert (copied.peak_bytes, copied.final_bytes) == (linked.peak_bytes + 100, linked.final_bytes + 100)


@pytest.mark.slow
def test_the_driver_fetches_no_weights_to_follow_its_trials(make, bucket, bucket_server, tmp_path, monkeypatch):
    class OnAnotherNode(FullModels):
        def _train(self, job, place, until):
            with monkeypatch.context() as patch:
                patch.setenv("LMRAY_CACHE", str(tmp_path / "worker"))
                super()._train(job, place, until)
            open_run_storage(job, place).refresh()

    job = make(space=SPACE, scheduler="none", max_concurrent_trials=1, storage=bucket)
    bucket_server.requests.clear()
    result = OnAnotherNode(job).run()
    fetched = [one for one in bucket_server.requests if one.startswith("GET") and one.endswith(".safetensors")]
    assert [one.split("/")[-3] for one in fetched] == [result.details["best"]], "these trials record no digests"
    assert read_registered_rate(job, result) == 0.03

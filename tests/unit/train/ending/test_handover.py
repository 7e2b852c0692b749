"""A run that hands its ending over to other workers has the result of a run that ends in one process."""

from dataclasses import replace

import pytest

from lmray.context import LocalContext
from lmray.store.metrics.events import read_attempts
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here, tiny_job
from lmray.train.callbacks.base import TrainerCallback
from lmray.train.ending.handover import Handover
from lmray.train.program import train
from tests.unit.train.ending.test_ending import BEST, EVALUATE, OUTPUT, get_scores


def train_or_hand_over(job, ctx, *, may_hand_over=False, **options):
    handovers = []
    result = train(job, ctx, on_handover=handovers.append if may_hand_over else None, **options)
    return handovers[0] if handovers else result


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    def make(store="store", **changes):
        fields = {"output": OUTPUT, "evaluate": EVALUATE, "train__max_steps": 4, **changes}
        return tiny_job(tiny_model, tiny_data, tmp_path / store, **fields)

    return make


@pytest.fixture
def run(tmp_path):
    def run(job, **options):
        storage = open_run_storage(job)
        return train_or_hand_over(
            job, LocalContext(storage.folder, scratch=tmp_path / "scratch", run_storage=storage), **options
        )

    return run


def test_both_groups_count_as_one_attempt_and_in_the_times_and_the_cost(job, run):
    priced = job(evaluate={"tasks": []}, train__max_steps=1, resources={"price_per_worker_hour": 3600})
    handover = run(priced, may_hand_over=True)
    assert isinstance(handover, Handover)
    assert not (run_folder(priced) / "result.json").exists()

    metrics = run(priced, handover=replace(handover, world_size=8, seconds=9000, prepare_s=7, evaluate_s=3000)).metrics
    assert metrics["run.prepare_seconds"] == 7
    assert 3000 <= metrics["run.evaluate_seconds"] < 9000 <= metrics["run.seconds"]
    assert metrics["run.cost"] == pytest.approx(8 * 9000 + (metrics["run.seconds"] - 9000))
    assert len(read_attempts(run_folder(priced))) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [{}, BEST, {"adapter": "full"}, {"output": OUTPUT | {"quantize": "merged"}}, {"model__quantization": "int8"}],
    ids=["lora", "best step", "full", "quantized result", "qlora"],
)
def test_the_result_is_that_of_one_process(job, run, tmp_path, changes):
    expected = run_here(job("undisturbed", **changes), tmp_path / "scratch")
    handover = run(job(**changes), may_hand_over=True)
    assert isinstance(handover, Handover)

    found = run(job(**changes), handover=handover)
    assert found.artifact == expected.artifact
    assert get_scores(found) == pytest.approx(get_scores(expected), abs=1e-5)
    assert found.metrics.keys() == expected.metrics.keys()
    assert found.details.keys() == expected.details.keys()
    assert found.details.get("warnings") == expected.details.get("warnings")


@pytest.mark.slow
def test_workers_that_restart_after_the_save_hand_over_too(job, run):
    run(job(), may_hand_over=True)
    handover = run(job(), may_hand_over=True)
    assert isinstance(handover, Handover)
    assert run(job(), handover=handover).status == "succeeded"


@pytest.mark.slow
def test_a_run_with_callbacks_ends_in_their_process(job, run):
    assert run(job(), may_hand_over=True, callbacks=[TrainerCallback()]).status == "succeeded"


@pytest.mark.slow
def test_a_run_whose_data_is_overwritten_ends_with_the_rows_that_it_has_read(job, run, tiny_data, monkeypatch, capfd):
    report = LocalContext.report
    fewer_rows = "".join(tiny_data.read_text(encoding="utf-8").splitlines(keepends=True)[:-1])

    def report_and_overwrite(context, step, metrics):
        tiny_data.write_text(fewer_rows, encoding="utf-8")
        report(context, step, metrics)

    monkeypatch.setattr(LocalContext, "report", report_and_overwrite)
    assert run(job(), may_hand_over=True).status == "succeeded"
    assert "an input has changed" in capfd.readouterr().err


@pytest.mark.slow
def test_another_node_ends_the_run_from_its_bucket(job, bucket, tmp_path, monkeypatch):
    remote = job().changed({"storage": bucket})

    def run_on(node, **options):
        monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / node))
        storage = open_run_storage(remote)
        context = LocalContext(storage.folder, scratch=tmp_path / "scratch", run_storage=storage)
        with storage.syncing_up(context.retry):
            return train_or_hand_over(remote, context, **options)

    expected = run_here(job(), tmp_path / "scratch")
    found = run_on("second", handover=run_on("first", may_hand_over=True))
    assert (found.status, found.artifact) == ("succeeded", expected.artifact)
    assert get_scores(found) == pytest.approx(get_scores(expected), abs=1e-5)
    assert len(read_attempts(run_folder(remote))) == 1

"""A run resumes from its storage on any machine: a shared folder or a bucket."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest

from lmray.api.runner.run import run
from lmray.job import EvaluateJob, Target, TrainJob
from lmray.programs import open_local_context, run_program
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.metrics.events import read_events
from lmray.store.runs import bucket_storage
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.bucket_store import BucketStore
from lmray.store.storage.files import MANIFEST
from lmray.store.storage.store import open_store, run_folder
from lmray.sweep.jobs import localize_timing_job
from lmray.sweep.record import read_trial
from lmray.sweep.weights import locate_result
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from lmray.train.record import RESULT_DIGESTS


@pytest.fixture(params=["folder", "bucket"])
def storage(request, tmp_path) -> str:
    return str(tmp_path / "store") if request.param == "folder" else request.getfixturevalue("bucket")


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Switches to the machine of that name, which has none of the others' local files."""

    def become(name: str) -> Path:
        monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / name / "cache"))
        return tmp_path / name / "scratch"

    return become


def job(model: Path, data: Path, storage: str, **changes) -> TrainJob:
    return tiny_job(model, data, storage, output={"artifact": "kept"}, **changes)


def test_stopped_run_resumes_on_another_machine_with_the_same_losses(tiny_model, tiny_data, storage, machine, tmp_path):
    whole = job(tiny_model, tiny_data, str(tmp_path / "whole"))
    one = job(tiny_model, tiny_data, storage)
    run_here(whole, machine("one"))
    assert run_here(one, machine("one"), stop_at=4).status == "stopped"
    assert run_here(one, machine("other")).status == "succeeded"
    assert curve(one) == curve(whole) and len(curve(one)) == 6
    done = run_here(one, machine("third"))
    assert done.status == "already-done" and done.run == str(run_folder(one))
    assert Path(done.details["adapter"]).is_dir(), "where this machine sees it"
    assert Artifacts(open_store(storage)).find("kept").ref == done.artifact


def test_corrupt_checkpoint_falls_back_to_the_previous_one(tiny_model, tiny_data, storage, machine, tmp_path, capfd):
    one = job(tiny_model, tiny_data, storage)
    run_here(one, machine("one"), stop_at=5)
    store = open_store(storage)
    last = [name for name in store.folders("runs/tiny") if name.startswith("checkpoint-")][-1]
    store.put(f"runs/tiny/{last}/{MANIFEST}", b"{")
    assert run_here(one, machine("other")).status == "succeeded"
    assert f"rejected {last}" in capfd.readouterr().err
    assert [event["step"] for event in read_events(run_folder(one) / "events.jsonl")] == [1, 2, 3, 4, 5, 6]


class Killed(BaseException):
    """Simulates a kill at any point."""


def requests(monkeypatch, run, *, kill_at: int | None = None) -> list[str]:
    """The bucket requests of `run`, in order. It is killed before request `kill_at`, and makes none after."""
    asked, ask = [], BucketStore._request

    def counted(store, what, request):
        asked.append(what)
        if kill_at is not None and len(asked) >= kill_at:
            raise Killed
        return ask(store, what, request)

    with monkeypatch.context() as patch:
        patch.setattr(BucketStore, "_request", counted)
        run()
    return asked


@pytest.mark.parametrize("count", [40])
@pytest.mark.slow  # test_chaos covers kills in a folder
def test_a_kill_at_any_request_loses_nothing_and_leaves_nothing(
    tiny_model, bucket, machine, tmp_path, monkeypatch, count
):
    monkeypatch.setattr(bucket_storage, "SYNC_INTERVAL_S", 1e9)  # makes the order of requests deterministic
    data = write_jsonl(tmp_path / "data.jsonl", tiny_rows(12))

    def make(name: str) -> TrainJob:
        changes = {"train__max_steps": 3, "train__save_steps": 1, "evaluate": {"tasks": []}}
        return job(tiny_model, data, f"{bucket}/{name}", **changes, resources={"async_checkpoints": False})

    def left(one: TrainJob) -> list[str]:
        """Without the audit log, whose entry is written after its change: a kill between the two leaves none."""
        keys = open_store(one.storage).sizes("")
        return [key for key in keys if "/versions/" not in key and not key.startswith("audit/")]

    whole = make("whole")
    asked = requests(monkeypatch, lambda: run_here(whole, machine("whole")))
    expected = curve(whole)
    assert len(asked) > count
    committed = max(at for at, what in enumerate(asked, 1) if what.startswith("removing") and "/part-" in what)
    for kill in sorted({committed, *range(1, len(asked) + 1, -(-len(asked) // count))}):
        one = make(f"kill{kill}")
        with suppress(Killed):
            made = requests(monkeypatch, lambda one=one: run_here(one, machine("one")), kill_at=kill)
            # The number of requests varies a little with a run's speed, so a run may end before the last kill.
            assert len(asked) - 5 <= len(made) < kill
        what = f"killed at {asked[kill - 1]}"
        assert run_here(one, machine(f"other{kill}")).status in ("succeeded", "already-done"), what
        assert curve(one) == expected, what
        assert left(one) == left(whole), what
        assert len(Artifacts(open_store(one.storage)).versions("kept")) == 1, what


def test_a_program_finds_the_weights_where_its_result_says(tiny_model, tiny_data, bucket, machine):
    one = tiny_job(tiny_model, tiny_data, bucket, train__max_steps=1)
    machine("worker")
    with open_local_context(one) as context:
        weights = Path(run_program(one, context).details["adapter"], "adapter_model.safetensors").read_bytes()

    machine("head")
    assert not Path(run(one, download=False).details["adapter"], "adapter_model.safetensors").exists()
    assert Path(run(one).details["adapter"], "adapter_model.safetensors").read_bytes() == weights


def test_the_head_registers_a_trial_without_its_weights(tiny_model, tiny_data, bucket, bucket_server, machine):
    one = tiny_job(tiny_model, tiny_data, bucket, adapter="full", train__max_steps=1)
    place = "runs/sweep/trials/001"
    machine("worker")
    with open_local_context(one, place) as context:
        weights = Path(run_program(one, context).details["model"], "model.safetensors").read_bytes()

    machine("head")
    bucket_server.downloaded_bytes = 0
    storage = open_run_storage(one, place)
    storage.pull()
    trial = read_trial(storage.folder)
    registry = Artifacts(open_store(bucket))
    artifact = registry.register("best", locate_result(registry.store, trial), kind="model", base={})
    assert bucket_server.downloaded_bytes < len(weights)
    assert registry.read_file(artifact, "model.safetensors") == weights

    machine("other")
    model = one.model.model_copy(update={"source": trial.details["model"]})
    timing = EvaluateJob.model_construct(storage=bucket, model=model, targets=(Target(label="trial"),))
    assert Path(localize_timing_job(timing).model.source, "model.safetensors").read_bytes() == weights

    (storage.folder / RESULT_DIGESTS).unlink()  # as in a trial of an earlier release
    assert registry.register("best", locate_result(registry.store, trial), kind="model", base={}) == artifact

"""A sweep compares the trial that it registers, and no other."""

from __future__ import annotations

import pytest

from lmray.errors import ArtifactError
from lmray.models.registration import PROBE_FILE
from lmray.programs import open_local_context, run_program
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.sweep.weights import verify_trial
from lmray.testing.jobs import tiny_job
from tests.support.sweeps import SerialEngine

pytestmark = pytest.mark.slow


def test_a_damaged_winner_is_not_registered(make):
    sweep = make(job={"train__max_steps": 2}, search={"num_trials": 2})
    store = open_store(sweep.storage)

    def change_scale(place):
        config = store.root / place / "adapter" / "adapter_config.json"
        config.write_text(config.read_text().replace('"use_rslora": false', '"use_rslora": true'))

    with pytest.raises(ArtifactError, match=r"(?s)outputs differ.*trials/\d+/probe\.json"):
        SerialEngine(sweep, after=change_scale).run()
    assert Artifacts(store).names() == []

    for path in run_folder(sweep).glob(f"trials/*/{PROBE_FILE}"):  # as in a sweep of an earlier release
        assert "run.verify_seconds" not in path.with_name("result.json").read_text()
        path.unlink()
    result = SerialEngine(sweep).run()
    assert "probe_difference" not in Artifacts(store).find(str(result.artifact)).origin


def test_a_trial_in_a_bucket_is_compared_on_another_machine(make, tiny_model, tiny_data, bucket, tmp_path, monkeypatch):
    sweep = make(storage=bucket)
    trial = tiny_job(tiny_model, tiny_data, bucket, adapter="full", train__max_steps=1)
    with open_local_context(trial, f"runs/{sweep.name}/trials/001", has_report=False) as context:
        run_program(trial, context)
    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "other"))
    with monkeypatch.context() as patch:
        patch.setattr("lmray.scheduling.resources.disk._read_space", lambda folder: (0, 1))
        assert verify_trial(sweep, "001").difference is None
        assert not list((tmp_path / "other").rglob("*.safetensors"))
    assert verify_trial(sweep, "001").difference == pytest.approx(0, abs=1e-5)

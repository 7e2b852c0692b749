"""A run that is paused after a given step, and resumed."""

from __future__ import annotations

import pytest

from lmray.context import LocalContext
from lmray.store.runs.storage import open_run_storage
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.program import train

ATP = {"name": "atp", "remaining": 0.6, "multiple_of": 8, "search_fraction": 0.2}


@pytest.mark.parametrize("method", ["sft", ATP], ids=["sft", "atp"])
def test_training_in_segments_matches_one_run(tiny_model, tiny_data, tmp_path, method):
    settings = {"method": method, "adapter__lora_dropout": 0.1}
    whole, parts = (tiny_job(tiny_model, tiny_data, tmp_path, name=name, **settings) for name in ("whole", "parts"))
    run_here(whole, tmp_path / "scratch")
    statuses = []
    for until in (2, 2, 4, 99):
        context = LocalContext(open_run_storage(parts).folder, scratch=tmp_path / "other")
        statuses.append(train(parts, context, until=until).status)
        assert len(curve(parts)) == min(until, 6)
    assert statuses == ["stopped", "stopped", "stopped", "succeeded"]
    assert curve(parts) == curve(whole)
    assert len(curve(parts, "eval.loss")) == 3, "also where it is left"
    assert curve(parts, "eval.loss")[-1:] == curve(whole, "eval.loss")

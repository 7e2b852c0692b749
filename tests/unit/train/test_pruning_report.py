"""The report of a pruning run."""

from __future__ import annotations

import json

import pytest

from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here, tiny_job, write_jsonl
from lmray.train.reporting.report import write_report
from tests.support.pruned import make_mask_log, make_pruning_events

pytestmark = pytest.mark.draws


@pytest.fixture
def folder(tiny_model, tiny_data, tmp_path):
    """The folder of a run named 枝刈り, which pruned nothing."""
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", name="枝刈り", train__max_steps=2)
    run_here(job, tmp_path / "scratch")
    return run_folder(job)


def text_of(folder) -> str:
    return write_report(folder).read_text(encoding="utf-8")


def test_report_shows_the_remaining_units_of_every_layer(folder):
    plain = text_of(folder)
    assert "<h2>Pruning</h2>" not in plain
    masks = make_mask_log(layers=6, steps=40, every=4, frozen=24)
    again = {**masks[-1], "channels": [64, 128, 64, 64, 64, 64]}  # a step that a resumed run repeated
    write_jsonl(folder / "masks.jsonl", [*masks, again])
    write_jsonl(folder / "events.jsonl", make_pruning_events(steps=40, frozen=24))
    text = text_of(folder)
    assert "<h2>Pruning</h2>" in text and text.count("data:image/png;base64") == plain.count("data:image/png") - 4 + 2
    for shown in ("frozen from step 24", "64 to 128", f"{masks[-1]['remaining']:.1%}", "Retained units per layer"):
        assert shown in text
    assert 'src="http' not in text


def test_report_says_when_masks_are_not_frozen_yet(folder):
    write_jsonl(folder / "masks.jsonl", make_mask_log(layers=2, steps=8, every=4, frozen=24))
    assert "searching" in text_of(folder)


def test_report_shows_only_curves_before_the_first_evaluation(folder):
    write_jsonl(folder / "events.jsonl", make_pruning_events(steps=3, frozen=24))
    text = text_of(folder)
    assert "<h2>Pruning</h2>" in text and "Retained units per layer" not in text
    assert json.dumps("枝刈り", ensure_ascii=False).strip('"') in text

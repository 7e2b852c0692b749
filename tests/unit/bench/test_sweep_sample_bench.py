"""The part `sample` of `lmray bench sweep` validates on unseen inputs, and counts what it trains."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np
import pytest

from lmray.testing.jobs import write_jsonl

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "benchmarks"))
from sweep_sample import Run, carry_rate, format_result, split_rows


def make_run(rate: float, loss: float, num_tokens: int) -> Run:
    return Run(rate, 10, num_tokens, np.array([[loss * count, count] for count in range(1, 21)]))


def test_no_validation_row_has_the_input_of_a_training_row(tmp_path):
    (tmp_path / "e2e_nlg").mkdir()
    for name in ("dev", "test"):
        rows = [{"mr": f"mr {number // 2}", "ref": f"{name} {number}"} for number in range(20)]
        write_jsonl(tmp_path / "e2e_nlg" / f"{name}.jsonl", rows)

    for num_train in (10, 28):
        splits = split_rows(tmp_path, num_train, 3)
        assert len({row["completion"] for row in splits.train}) == num_train
        assert len({row["prompt"] for row in splits.test} - {row["prompt"] for row in splits.train}) == 3

    with pytest.raises(SystemExit, match="--rows is 29, but E2E has 28"):
        split_rows(tmp_path, 29, 3)


def test_the_best_rate_is_carried_by_the_rule_and_all_trials_are_counted():
    trials = [make_run(1e-3, 1.5, 200), make_run(2e-3, 1.4, 200), make_run(4e-3, 1.6, 200)]
    assert carry_rate(trials, sample_rate=1e-3, full_rate=4e-4) == 8e-4

    text = format_result(trials, {"rule": make_run(4e-4, 1.2, 1000), "carried": make_run(8e-4, 1.25, 1000)})
    assert "| carried | 0.0008 | 1.2500 | +0.0500" in text
    assert "1,600 tokens: 1.60 runs" in text

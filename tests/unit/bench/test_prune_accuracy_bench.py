"""`lmray bench prune-accuracy` gives its arms equal steps, keeps its test rows apart, and resumes."""

from __future__ import annotations

import json
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from lmray.testing.tiny import tiny_model_folder

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "benchmarks"))
import prune_accuracy as bench  # pyright: ignore[reportMissingImports]

SETTINGS = bench.Settings(model=bench.MODEL, steps=6, learning_rate=1e-3, rows_per_intent=10, test_rows=20, seed=0)


@pytest.fixture
def splits(tmp_path):
    for split in ("train", "test"):
        lines = [f"{split} {index} {intent},{intent}\n" for index in range(16) for intent in ("card", "pin")]
        (tmp_path / f"{split}.csv").write_text("text,category\n" + "".join(lines))
    return bench.split_rows(tmp_path, SETTINGS)


@pytest.fixture
def e2e_splits(tmp_path):
    """The two files share the first half of the test file's `mr`, and each `mr` has two references."""
    for file, numbers in (("dev", range(8)), ("test", range(4, 12))):
        rows = [{"mr": f"name[{number}]", "ref": f"{verb} {number}."} for number in numbers for verb in ("See", "Try")]
        (tmp_path / f"{file}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return bench.split_rows(tmp_path, replace(SETTINGS, data="e2e"))


def make_measurement(arm: str, num_right: int):
    scores = [float(index < num_right) for index in range(400)]
    return bench.Measurement(arm, remaining=1.0, steps=6, parameters=1, validation={}, scores=scores)


def test_no_row_is_in_two_splits(splits):
    assert {name: len(rows) for name, rows in splits.items()} == {"train": 20, "validation": 8, "test": 20}
    assert len({row["text"] for rows in splits.values() for row in rows}) == 48


def test_no_mr_is_in_two_splits(e2e_splits):
    assert len(e2e_splits["train"]) == 16
    assert sorted(row["prompt"] for row in e2e_splits["test"]) == sorted(f"name[{n}]\n" for n in range(8, 12))
    assert all(len(row["references"]) == 2 for row in e2e_splits["test"])


def test_other_settings_reuse_no_run(tmp_path, splits):
    first = bench.Comparison(tmp_path, SETTINGS, splits).make_train_job("prune", 0.6)
    second = bench.Comparison(tmp_path, replace(SETTINGS, seed=1), splits).make_train_job("prune", 0.6)
    assert first.storage != second.storage


def test_sizes_share_the_dense_runs():
    assert bench.list_runs(["tune", "atp"], [0.6, 0.8]) == [("tune", 1.0), ("atp", 0.6), ("atp", 0.8)]


def test_the_best_dense_arm_is_the_reference():
    arms = [make_measurement("tune", 300), make_measurement("tune-dense", 240), make_measurement("atp", 330)]
    *_, line = bench.format_table(arms)
    assert "| 110.0 ± " in line
    assert "| +7.5 ± 2.6 |" in line, "without pairing, the margin would be 5.7"


def test_the_interval_of_a_share_is_that_of_a_paired_bootstrap():
    own = make_measurement("atp", 240)
    dense = make_measurement("dense", 300)
    draws = np.random.default_rng(0).integers(400, size=(2000, 400))
    shares = 100 * np.array(own.scores)[draws].sum(1) / np.array(dense.scores)[draws].sum(1)

    share, margin = map(float, bench.format_share(own, dense).split(" ± "))
    assert share == 80
    assert margin == pytest.approx(1.96 * shares.std(), rel=0.05)


def test_the_interval_of_a_loss_is_that_of_a_paired_bootstrap():
    generator = np.random.default_rng(0)
    counts = generator.integers(5, 60, 400)
    totals = counts * generator.uniform(1, 2, 400)
    gains = counts * generator.normal(0.5, 0.5, 400)
    dense = replace(make_measurement("dense", 1), losses=np.stack([totals, counts], 1).tolist())
    own = replace(make_measurement("atp", 1), losses=np.stack([totals + gains, counts], 1).tolist())
    draws = generator.integers(400, size=(2000, 400))

    difference, margin = map(float, bench.format_loss_difference(own, dense).split(" ± "))
    assert difference == pytest.approx(gains.sum() / counts.sum(), abs=1e-3)
    assert margin == pytest.approx(1.96 * (gains[draws].sum(1) / counts[draws].sum(1)).std(), rel=0.05)


@pytest.mark.parametrize("option", ["--steps=100", "--remaining=60"])
def test_a_wrong_value_is_refused_before_any_run(option, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["prune-accuracy", option])
    with pytest.raises(SystemExit):
        bench.main()
    assert f"hint: {option.partition('=')[0]}" in capsys.readouterr().err


@pytest.mark.slow
def test_arms_count_all_their_steps_and_are_measured_once(tmp_path, splits, monkeypatch):
    settings = replace(SETTINGS, model=str(tiny_model_folder(tmp_path / "model", intermediate_size=256)))
    runs = bench.list_runs(["tune", "tune-prune-only", "tune-depth", "atp"], [0.6])
    comparison = bench.Comparison(tmp_path, settings, splits)
    measurements = [comparison.measure(*run) for run in runs]

    tuned, *pruned = measurements
    assert [item.steps for item in measurements] == [4, 4, 6, 6]
    assert list(tuned.validation) == ["1", "2", "3", "4"]
    assert all(item.parameters < tuned.parameters for item in pruned)
    assert all(len(item.scores) == settings.test_rows for item in measurements)

    monkeypatch.setattr(bench, "run_on_one_rank", lambda job: pytest.fail("measured again"))
    resumed = bench.Comparison(tmp_path, settings, splits)
    assert [resumed.measure(*run) for run in runs] == measurements


@pytest.mark.slow
def test_a_joint_search_adds_no_steps_and_every_mr_is_scored(tmp_path, e2e_splits, monkeypatch):
    monkeypatch.setattr(bench, "MAX_NEW_TOKENS", 2)
    model = tiny_model_folder(tmp_path / "model", intermediate_size=256, num_hidden_layers=5)
    comparison = bench.Comparison(tmp_path, replace(SETTINGS, model=str(model), data="e2e"), e2e_splits)
    measurements = [comparison.measure(arm, 0.6) for arm in ("tune-mixed-taught", "atp-joint", "prune")]

    assert [item.steps for item in measurements] == [6, 6, 6]
    assert all(len(item.scores) == len(item.losses) == 4 for item in measurements)
    assert comparison.make_train_job("tune-mixed", 0.6).method.layers == 4
    *_, line = bench.format_comparisons(measurements)
    assert "| `atp-joint` | `prune` |" in line

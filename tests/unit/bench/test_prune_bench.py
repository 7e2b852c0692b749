"""`lmray bench prune` takes its runs in a useful order, resumes, and charges shared tuning to each run."""

from __future__ import annotations

import argparse
import json
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import tiny_model_folder

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "benchmarks"))
import prune as bench  # pyright: ignore[reportMissingImports]


def test_the_first_seed_of_everything_comes_before_the_second():
    arguments = argparse.Namespace(
        data=list(bench.DATA), methods=bench.DEFAULT_METHODS, remaining=[0.8, 0.6], seeds=[0, 1], steps=3
    )
    runs = bench.list_runs("quality", arguments)
    assert [run.seed for run in runs] == [0] * 18 + [1] * 18 and len(set(runs)) == 36


@pytest.mark.slow
def test_the_tables_of_a_tiny_model_resume_from_their_rows(tmp_path, monkeypatch, capsys):
    (tmp_path / "e2e_nlg").mkdir()
    for file, numbers in zip(bench.DATA["e2e"].files, (range(24), range(24, 48)), strict=True):
        write_jsonl(tmp_path / file, [{"mr": f"name[{number}]", "ref": f"It is {number}."} for number in numbers])
    monkeypatch.setenv("LMRAY_BENCH_DATA", str(tmp_path))
    monkeypatch.setattr(bench, "MODEL", str(tiny_model_folder(tmp_path / "model")))
    small = replace(bench.DATA["e2e"], num_validation_rows=4, calibration_rows=4, max_new_tokens=2)
    monkeypatch.setitem(bench.DATA, "e2e", small)
    rows = tmp_path / "rows.jsonl"
    options = "--data e2e --remaining 0.9 --seeds 0 --steps 3 --methods dense,prune,tune-prune,atp,depth"
    monkeypatch.setattr(sys, "argv", ["prune", *options.split(), "--rows", str(rows)])

    bench.main()
    tables = capsys.readouterr().out
    stored = {row["key"][2]: row for row in map(json.loads, rows.read_text().splitlines())}
    assert stored["tune-prune"]["steps"] == 4 and stored["prune"]["steps"] == 3
    assert stored["tune-prune"]["seconds"] > stored["tune-prune"]["tuning_s"] > 0
    assert stored["dense"]["shape"] != stored["prune"]["shape"] != stored["depth"]["shape"]
    assert "of dense" in tables and "decoded tokens/s" in tables

    before = rows.read_text()
    measure = bench.measure_quality
    with pytest.raises(SystemExit, match="run that first"):
        next(bench.compare_speed(tmp_path, bench.Measurements(tmp_path / "none.jsonl"), bench._parse_arguments()))
    monkeypatch.setattr(bench, "measure_quality", lambda *_: pytest.fail("measured again"))
    monkeypatch.setattr(bench, "measure_speed", lambda *_: pytest.fail("measured again"))
    bench.main()
    assert rows.read_text() == before

    timed = measure(tmp_path, bench.Run("loss", "e2e", "tune-prune", 0.9, 0, 0.001))
    assert timed["steps"] == 2, "the seconds of both runs are spent after their first step"

"""`lmray bench federate` trains as real sites do, tunes each arm without the test rows, and resumes."""

from __future__ import annotations

import math
import shutil
import sys
from pathlib import Path

import pytest

from lmray.federate.jobs import make_eval_job
from lmray.federate.outcome import make_eval_request
from lmray.federate.record import ADAPTER_FOLDER, get_round_folder, read_rounds
from lmray.federate.site_worker import SiteWorker
from lmray.testing.tiny import tiny_model_folder

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "benchmarks"))
import federate as bench  # pyright: ignore[reportMissingImports]
from federate_model import allow_missing_eos  # pyright: ignore[reportMissingImports]

RATE = 3e-3


@pytest.fixture
def intents(tmp_path, monkeypatch):
    """Writes data in the format of BANKING77, with rows of different lengths."""
    (tmp_path / "banking77").mkdir()
    for split in ("train", "test"):
        lines = [f"{split} {label} {10**index},{name}\n" for name, label in bench.LABELS.items() for index in range(7)]
        (tmp_path / "banking77" / f"{split}.csv").write_text("text,category\n" + "".join(lines), encoding="utf-8")
    monkeypatch.setenv("LMRAY_BENCH_DATA", str(tmp_path))
    monkeypatch.setattr(bench, "TRAIN_ROWS", 5)
    monkeypatch.setattr(bench, "ROUND_ROWS", 1)


@pytest.fixture
def tiny_benchmark(intents, tmp_path, monkeypatch):
    monkeypatch.setattr(bench, "MODEL", str(tiny_model_folder(tmp_path / "model", num_hidden_layers=3)))
    monkeypatch.setattr(bench, "ADAPTED_LAYERS", range(1, 3))
    monkeypatch.setattr(bench, "ROUNDS", 2)
    monkeypatch.setattr(bench, "TOTAL_STEPS", 16)
    return bench.Benchmark(tmp_path / "runs", [0], "skewed")


def run_rounds(benchmark, arm):
    (data,) = benchmark.seeds
    (job,) = bench.make_jobs(data.folder, arm, data.seed, RATE)
    return benchmark.run_rounds(job, arm, data)


@pytest.mark.parametrize("best", [RATE / 8, RATE, RATE * 4])
def test_the_chosen_rate_is_never_at_the_edge_of_its_grid(best):
    scores = bench.search_rates(lambda rate: -abs(math.log(rate / best)), RATE)
    assert next(iter(scores)) == best
    assert min(scores) < best < max(scores)


def test_a_better_higher_rate_does_not_hide_the_best_lower_rate():
    scores = {RATE / 4: 60, RATE / 2: 80, RATE: 69, RATE * 2: 76, RATE * 4: 26}
    assert next(iter(bench.search_rates(lambda rate: scores[rate], RATE))) == RATE / 2


def test_the_search_ends_if_all_rates_score_alike():
    assert list(bench.search_rates(lambda rate: 0.0, RATE)) == [RATE, RATE * 2, RATE / 2]


def test_no_row_serves_two_purposes(intents, tmp_path):
    files = bench.write_data(tmp_path / "data", seed=0, own_share=1.0).files
    rows = [row for name in (*bench.SPEEDS, "rounds", "validation", "test") for row in files[name]]
    assert all(files.values())
    assert len(set(rows)) == len(rows)


@pytest.mark.slow
def test_the_stand_in_gives_the_updates_of_a_real_site(tiny_benchmark):
    errors = tiny_benchmark.compare_stand_in(RATE)
    assert errors == pytest.approx([0, 0, 0], abs=1e-3)


@pytest.mark.slow
def test_the_comparison_notices_a_stand_in_that_trains_on_other_rows(tiny_benchmark):
    tiny_benchmark.seeds[0].files["fourth"].reverse()
    assert min(tiny_benchmark.compare_stand_in(RATE)) > 0.1


@pytest.mark.slow
def test_the_stand_in_gives_the_validation_loss_of_a_real_site(tiny_benchmark):
    sites = run_rounds(tiny_benchmark, "uniform")
    last = read_rounds(sites.folder)[-1]
    request = make_eval_request(get_round_folder(sites.folder, last.good) / ADAPTER_FOLDER, {})
    with allow_missing_eos():
        metrics = SiteWorker("runs/real", sites.mode).evaluate(make_eval_job(sites.job, sites.job.sites[0]), request)
    assert last.best_loss == pytest.approx(metrics["eval.loss"], rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arm", "rank", "scale"), [("planned", 8, 2), ("ranks", 2, 8), ("scale-only", 8, 8), ("rank-only", 2, 2)]
)
def test_the_arms_separate_the_rank_of_a_slow_site_from_its_scale(tiny_benchmark, arm, rank, scale):
    sites = run_rounds(tiny_benchmark, arm)
    adapters = [sites.job.job.changed(dict(request.changes)).adapter for request, _ in sites.history["fourth"]]
    assert {(adapter.r, adapter.lora_alpha / adapter.r) for adapter in adapters} == {(rank, scale)}


@pytest.mark.slow
def test_only_the_chosen_rate_sees_the_test_rows_and_only_an_unfinished_run_is_repeated(tiny_benchmark, capsys):
    line = tiny_benchmark.run_arm("uniform", RATE, "test")
    (scored,) = tiny_benchmark.seeds[0].folder.rglob("test.json")
    run = scored.parent
    loss = read_rounds(run)[-1].loss
    shutil.rmtree(get_round_folder(run, 2))
    capsys.readouterr()

    assert tiny_benchmark.run_arm("uniform", RATE, "test") == line
    assert capsys.readouterr().err.count("training uniform") == 1
    assert read_rounds(run)[-1].loss == loss

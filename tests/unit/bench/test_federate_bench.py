"""`lmray bench federate` trains as real sites do, tunes each arm without the test rows, and resumes."""

from __future__ import annotations

import math
import shutil
import sys
from pathlib import Path

import pytest
import torch

from lmray.data.batching.sampler import ShuffleSampler
from lmray.federate.jobs import make_eval_job
from lmray.federate.outcome import make_eval_request
from lmray.federate.plan import get_plans
from lmray.federate.record import ADAPTER_FOLDER, get_round_folder, read_rounds
from lmray.federate.site_worker import SiteWorker
from lmray.testing.tiny import tiny_model_folder

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "benchmarks"))
import federate as bench  # pyright: ignore[reportMissingImports]
from federate_importance import Sensitivity  # pyright: ignore[reportMissingImports]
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


@pytest.mark.parametrize("is_aligned", [False, True])
def test_only_aligned_sites_have_their_labels_in_one_order(intents, tmp_path, monkeypatch, is_aligned):
    monkeypatch.setattr(bench, "TRAIN_ROWS", 4)
    files = bench.write_data(tmp_path / "data", seed=0, own_share=1 / 4, is_aligned=is_aligned).files
    indices = ShuffleSampler(len(bench.LABELS), seed=0).get_indices(0, len(bench.LABELS))
    streams = {tuple(files[site][index].completion for index in indices) for site in bench.SPEEDS}
    assert len(streams) == (1 if is_aligned else len(bench.SPEEDS))


@pytest.mark.parametrize(
    ("scores", "expected"),
    [([70, 70, 70, 70], 1), ([10, 90, 60, 70], 4), ([10, 70, 80, 75], 2), ([10, 90, 90, 69], None)],
)
def test_a_score_counts_as_reached_only_if_it_lasts(monkeypatch, scores, expected):
    monkeypatch.setattr(bench, "ROUNDS", len(scores))
    assert bench.find_lasting_round(lambda number: scores[number - 1], target=70) == expected


def test_sensitivity_is_the_smoothed_product_times_its_deviation():
    model = torch.nn.ModuleDict({name: torch.nn.ModuleDict({"lora_B": torch.nn.Linear(1, 1, False)}) for name in "qv"})
    gradients = {"q": [1.0, 1.0], "v": [-3.0, 0.0]}
    sensitivity = Sensitivity()
    for step in range(2):
        for name, weight in zip("qv", model.parameters(), strict=True):
            weight.data.fill_(2.0)
            weight.grad = torch.tensor([[gradients[name][step]]])
        sensitivity.update(model)

    expected = {}
    for name, values in gradients.items():
        mean = deviation = 0.0
        for gradient in values:
            mean = 0.85 * mean + 0.15 * abs(2.0 * gradient)
            deviation = 0.85 * deviation + 0.15 * abs(abs(2.0 * gradient) - mean)
        expected[name] = mean * deviation
    total = sum(expected.values())
    assert sensitivity.compute_scores() == pytest.approx({name: score / total for name, score in expected.items()})


@pytest.mark.slow
def test_sensitivity_and_its_control_choose_different_ranks_within_the_budget(tiny_benchmark):
    sizes = {name: sum(shape) for name, shape in tiny_benchmark.setup.layers.items()}
    found = []
    for arm in bench.IMPORTANCE_ARMS:
        ranks = get_plans(read_rounds(run_rounds(tiny_benchmark, arm).folder)[-1].standing)["one"].ranks
        assert len(set(ranks.values())) > 1
        assert sum(rank * sizes[name] for name, rank in ranks.items()) <= bench.RANK * sum(sizes.values())
        found.append(ranks)
    assert found[0] != found[1]


@pytest.mark.slow
def test_an_earlier_round_is_scored_with_its_own_adapter(tiny_benchmark):
    sites = run_rounds(tiny_benchmark, "central")
    for record in read_rounds(sites.folder):
        request = make_eval_request(bench.find_accepted_adapter(sites.folder, record.good), {})
        assert sites.evaluate(request, ())[""]["eval.loss"] == pytest.approx(record.loss)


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
    (run,) = {scored.parent for scored in tiny_benchmark.seeds[0].folder.rglob("test-*.json")}
    loss = read_rounds(run)[-1].loss
    shutil.rmtree(get_round_folder(run, 2))
    capsys.readouterr()

    assert tiny_benchmark.run_arm("uniform", RATE, "test") == line
    assert capsys.readouterr().err.count("training uniform") == 1
    assert read_rounds(run)[-1].loss == loss

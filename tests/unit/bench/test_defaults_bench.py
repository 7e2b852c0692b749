"""`lmray bench defaults` is fair: unseen test rows, the generated job as it is, and competitors on the same rows."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from lmray.config import dump
from lmray.data.base import Example
from lmray.job import TrainJob
from lmray.testing.jobs import write_jsonl
from tests.pooling_models import WORDS, save_model

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "benchmarks"))
import defaults
import defaults_suspects
from defaults_data import Splits, split_json, split_pairs, split_text


def make_calls(count: int) -> list[Example]:
    """Two questions for each function."""
    examples = []
    for number in range(2 * count):
        prompt = {"role": "user", "content": f"f{number // 2} {number}"}
        chosen, rejected = ({"role": "assistant", "content": text} for text in (f'{{"n": {number}}}', "{}"))
        examples.append(Example((prompt, chosen), "", {"function": f"f{number // 2}"}, rejected=(prompt, rejected)))
    return examples


def test_no_test_row_has_the_input_or_the_function_of_a_training_row(tmp_path):
    (tmp_path / "e2e_nlg").mkdir()
    for name, numbers in (("dev", range(20)), ("test", range(10, 30))):
        write_jsonl(tmp_path / "e2e_nlg" / f"{name}.jsonl", [{"mr": f"mr {n}", "ref": name} for n in numbers])
    text = split_text(tmp_path, 20, 10)
    assert len({row["prompt"] for row in [*text.train, *text.test]}) == 30

    calls = split_json(make_calls(30), 20, 10)
    assert len({row["messages"][0]["content"].split()[0] for row in [*calls.train, *calls.test]}) == 30

    pairs = split_pairs(make_calls(30), 20, 10)
    prompts = [row["input"]["messages"][0] for row in pairs.train] + [row["messages"][0] for row in pairs.test]
    assert len({turn["content"].split()[0] for turn in prompts}) == 30

    with pytest.raises(SystemExit, match="30 different inputs"):
        split_text(tmp_path, 21, 10)


def test_the_arms_differ_only_in_what_they_compare():
    data = {"train": [{"source": "a.jsonl"}], "eval": {"split": 0.1}}
    train = {"learning_rate": 4e-4, "eval_steps": 5, "early_stopping_patience": 3}
    job = TrainJob.model_validate({"name": "job", "model": {"source": "m"}, "data": data, "train": train})
    generated, half, twice, recipe = defaults.list_arms(job).values()

    assert generated == job
    assert (half.train.learning_rate, twice.train.learning_rate) == (2e-4, 8e-4)
    assert dump(half.changed({"train.learning_rate": 4e-4})) == dump(job)
    assert (recipe.data.train, recipe.data.eval) == (job.data.train, job.data.eval)
    assert recipe.train.early_stopping_patience is None


@pytest.mark.parametrize(
    ("metric", "difference", "ending"),
    [("loss", (-0.2, -0.1), "better"), ("accuracy", (-0.2, -0.1), "worse"), ("accuracy", (-0.1, 0.2), "+0.200)")],
)
def test_only_a_difference_beyond_the_noise_is_judged(metric, difference, ending):
    assert defaults.format_score(metric, defaults.Score(0.5, difference)).endswith(ending)


@pytest.mark.slow
def test_a_task_is_trained_scored_and_resumed(tmp_path, tiny_model, monkeypatch):
    monkeypatch.setenv("LMRAY_STORE", str(tmp_path / "store"))
    monkeypatch.setitem(defaults.TASKS, "pairs", replace(defaults.TASKS["pairs"], num_test=8))
    bench = defaults.Bench(tmp_path, str(tiny_model), threads=1, seed=0)
    splits = split_pairs(make_calls(24), 16, 8)

    table = defaults.measure_task(bench, "pairs", splits)
    rows = [line.split(" | ") for line in table.splitlines()[2:]]
    assert len({row[-1] for row in rows}) == 4

    monkeypatch.setattr(defaults.subprocess, "run", lambda *_, **__: pytest.fail("a command was run again"))
    assert defaults.measure_task(bench, "pairs", splits) == table


@pytest.mark.slow
def test_the_baselines_stand_below_the_arms_with_their_own_lead(tmp_path, tiny_model, monkeypatch):
    monkeypatch.setenv("LMRAY_STORE", str(tmp_path / "store"))
    monkeypatch.setattr(defaults, "list_arms", lambda job: {defaults.GENERATED: job.changed({"train.max_steps": 1})})
    rows = [{"text": f"{'xyz'[n % 3] * 9} number {n}", "category": "abc"[n % 3] * 3} for n in range(90)]
    bench = defaults.Bench(tmp_path, str(tiny_model), threads=1, seed=0)

    table = defaults.measure_task(bench, "labels", Splits(rows[:60], rows[60:]))
    generated, frequent, linear = [line.strip("| ").split(" | ") for line in table.splitlines()[2:]]
    assert float(generated[3]) < 0.7
    assert frequent[0] == "most frequent label" and frequent[3].startswith("0.333")
    assert linear[3].startswith("1.000 (+") and linear[3].endswith("better") and linear[4] == "-"


@pytest.mark.slow
def test_both_routers_are_asked_at_an_endpoint_beside_the_frozen_embedder(tmp_path, tiny_model, monkeypatch):
    monkeypatch.setenv("LMRAY_STORE", str(tmp_path / "store"))
    rows = [{"text": f"{WORDS[n % 3]} " * 9 + str(n), "category": "abc"[n % 3] * 3} for n in range(60)]
    embedder = save_model(tmp_path / "embedder", "encoder")
    bench = defaults.Bench(tmp_path, str(tiny_model), threads=1, seed=0)

    table = defaults.measure_router(bench, Splits(rows[:30], rows[30:]), str(embedder))
    tuned, language_model, frozen, frozen_on_all = [line.strip("| ").split(" | ") for line in table.splitlines()[2:]]
    assert min(float(row[1].split()[0]) for row in (tuned, frozen, frozen_on_all)) > 0.9
    assert float(tuned[2]) > 0 and float(language_model[2]) > 0
    assert frozen_on_all[0].endswith("30 rows") and not frozen[0].endswith("30 rows")


def test_the_benchmark_of_suspects_finds_changed_labels_only_if_the_texts_tell_them():
    labels = ["abc"[number % 3] for number in range(60)]
    telling = [f"{label * 9} {number}" for number, label in enumerate(labels)]
    assert defaults_suspects.measure_draw(telling, labels, seed=0) == defaults_suspects.Draw(6, 6, 6)
    assert defaults_suspects.measure_draw([chr(0x4E00 + number) for number in range(60)], labels, seed=0).num_found < 4

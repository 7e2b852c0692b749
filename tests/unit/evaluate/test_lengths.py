"""The token limit and the model's context: what a plan accepts runs, and its hints work."""

from __future__ import annotations

import json
import re

import pytest

import lmray
from lmray.config import Document, decode
from lmray.data.base import Example
from lmray.errors import ConfigError
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.evaluate.engine import check_engine_length
from lmray.evaluate.lengths import find_limit_warning, measure_lengths
from lmray.evaluate.prepare import find_length_warning, prepare_evaluation
from lmray.job import EvaluateArgs
from lmray.testing.jobs import run_here, tiny_job, write_jsonl
from lmray.testing.tiny import tiny_tokenizer
from lmray.train.planning.plan import make_plan

CONTEXT = 1024


def write_text(num_tokens: int) -> str:
    """The tiny tokenizer has a token for each of the three bytes."""
    return "長" * (num_tokens // 3)


def make_row(prompt: int, completion: int, number: int = 0) -> dict[str, str]:
    return {"prompt": f"{write_text(prompt)}{number}", "completion": f"{write_text(completion)}{number}"}


def warn(rows: list[dict[str, str]], **fields):
    args = decode(EvaluateArgs, Document("test", {"tasks": ["f1"]} | fields))
    turns = [
        ({"role": "user", "content": row["prompt"]}, {"role": "assistant", "content": row["completion"]})
        for row in rows
    ]
    examples = [Example(messages, f"row {number}") for number, messages in enumerate(turns)]
    lengths = measure_lengths(tiny_tokenizer(), examples, args, context=CONTEXT)
    return find_limit_warning(args, lengths), args, lengths


def read_hint(warning: str, field: str) -> int:
    return int(re.findall(rf"`evaluate\.{field}=(\d+)`", warning)[0])


def test_a_hint_stays_within_the_context():
    rows = [make_row(0, 660), make_row(600, 3)]
    limit = read_hint(warn(rows)[0], "max_new_tokens")
    assert 660 < limit < CONTEXT
    assert warn(rows, max_new_tokens=limit)[0] is None


def test_no_limit_is_advised_for_a_reference_beyond_the_context():
    warning = warn([make_row(0, 60), make_row(0, 5000)])[0]
    assert warning.startswith("row 1 has") and "max_new_tokens" not in warning


def test_a_hint_raises_the_length_of_an_engine_that_has_no_room():
    rows = [make_row(0, 300), make_row(300, 3)]
    warning = warn(rows, engine={"name": "native", "max_length": 512})[0]
    engine = {"name": "native", "max_length": read_hint(warning, "engine.max_length")}
    warning, args, lengths = warn(rows, engine=engine, max_new_tokens=read_hint(warning, "max_new_tokens"))
    assert warning is None
    check_engine_length(args.engine, lengths.longest_prompt, args.max_new_tokens)


@pytest.mark.slow
def test_the_default_of_the_command_is_for_the_rows_that_it_scores(tiny_model, tmp_path):
    rows = write_jsonl(tmp_path / "rows.jsonl", [make_row(0, 90), make_row(0, 660)])
    job = make_job(EvaluateCommand(["base"], "f1", [str(rows)], str(tiny_model), max_examples=1))
    prepared = prepare_evaluation(job)
    assert 128 < prepared.job.evaluate.max_new_tokens < 660
    assert find_length_warning(prepared) is None


@pytest.mark.slow
@pytest.mark.parametrize(("held_out", "limit"), [(30, 32), (600, 608)])
def test_a_new_job_follows_the_validation_references_and_not_one_training_row(tiny_model, tmp_path, held_out, limit):
    train = [make_row(300 * (row % 2), 900 if row == 4 else 24, row) for row in range(130)]
    validation = [make_row(0, 3, 206), make_row(600, 3, 207), make_row(0, held_out - 3, 208)]
    paths = [str(write_jsonl(tmp_path / name, rows)) for name, rows in [("a.jsonl", train), ("b.jsonl", validation)]]
    job = lmray.new_job(paths[0], eval=paths[1], model=tiny_model, local=True)
    assert job.evaluate.max_new_tokens == limit
    assert "max_new_tokens" not in " ".join(make_plan(job).warnings)


@pytest.fixture
def long_job(tiny_model, tiny_data, tmp_path):
    """One validation prompt leaves less room than the limit, and one leaves none."""
    context = json.loads((tiny_model / "config.json").read_text())["max_position_embeddings"]
    rows = write_jsonl(tmp_path / "long.jsonl", [make_row(0, 3), make_row(context - 40, 3), make_row(context + 9, 3)])
    held_out = {"sources": [{"source": str(rows)}], "split": None, "by": None}
    fields = {"evaluate__tasks": ["f1"], "evaluate__max_new_tokens": 48, "data__eval": held_out}
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", **fields, **changes)


@pytest.mark.slow
@pytest.mark.parametrize("best", [None, "f1"])
def test_answers_end_with_the_context_and_count_as_cut_off(long_job, tmp_path, best):
    job = long_job(train__max_steps=1, train__metric_for_best_model=best)
    assert "cut off at any limit" in " ".join(make_plan(job).warnings)
    assert run_here(job, tmp_path / "scratch").metrics["eval.cut_off"] == 1


@pytest.mark.slow
def test_the_plan_checks_an_engine_against_rows_that_the_loss_leaves_out(long_job):
    with pytest.raises(ConfigError, match=r"evaluate\.engine\.max_length"):
        make_plan(long_job(evaluate__engine={"name": "native", "max_length": 512}))

"""The plan counts the tokens that a mask search reads, and says how to get more."""

from __future__ import annotations

import re

import pytest
import yaml

from lmray.testing.jobs import run_here, tiny_job, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.step.policy import Policy

ATP = {"name": "atp", "remaining": 0.8, "multiple_of": 8}
ALL = {"search_fraction": 1, "search_loss": "all_tokens"}
ROWS = [{"prompt": f"What does customer {number:02} want?", "completion": "a"} for number in range(20)]


@pytest.fixture(scope="module")
def wide_model(tmp_path_factory):
    """Its 2 layers of 1,024 channels want 204 tokens."""
    return tiny_model_folder(tmp_path_factory.mktemp("wide"), intermediate_size=1024)


@pytest.fixture
def make_job(wide_model, tmp_path):
    def make(method=None, *, rows=ROWS, steps=10, **changes):
        path = write_jsonl(tmp_path / "rows.jsonl", rows)
        train = {"train__max_steps": steps, "train__per_device_train_batch_size": 4, "train__eval_steps": None}
        settings = {"method": ATP | (method or {}), "data__eval": None, **train, **changes}
        return tiny_job(wide_model, path, tmp_path / "store", **settings)

    return make


def find_warnings(job) -> list[str]:
    return [warning for warning in make_plan(job).warnings if warning.startswith("mask search")]


@pytest.mark.parametrize("method", [{}, ALL])
def test_the_plan_counts_the_tokens_that_the_search_reads(make_job, tmp_path, monkeypatch, method):
    job = make_job({"search_fraction": 0.1, "search_loss": "completion"} | method | {"search": "joint"})
    seen = {}
    compute_gradients = Policy.compute_gradients

    def record(policy, micro_batches, leaves):
        for batch in micro_batches.real_batches:
            seen[str(batch.input_ids_BT.tolist())] = batch.completion_lengths
        return compute_gradients(policy, micro_batches, leaves)

    monkeypatch.setattr(Policy, "compute_gradients", record)
    run_here(job, tmp_path / "scratch")

    (tokens_per_row,) = {length for lengths in seen.values() for length in lengths}
    num_rows = 20 if method else 2
    assert (
        f"searched on {num_rows * tokens_per_row:,} supervised tokens in {num_rows} sequences" in make_plan(job).lines()
    )


def test_the_hint_for_few_tokens_ends_the_warning(make_job):
    job = make_job()
    (warning,) = find_warnings(job)
    assert "2,048 MLP channels" in warning and "204" in warning

    overrides = dict(re.findall(r"(method\.\w+)=(\w+)", warning))
    assert not find_warnings(job.changed({key: yaml.safe_load(value) for key, value in overrides.items()}))


def test_a_short_search_counts_only_the_rows_that_it_reaches(make_job):
    job = make_job(ALL, steps=2)
    assert "in 4 of 20 sequences" in make_plan(job).reasons["search"]
    (warning,) = find_warnings(job)
    assert "freeze_after" in warning and "search_fraction" not in warning


def test_little_data_is_named_when_no_setting_helps(make_job):
    (warning,) = find_warnings(make_job(ALL, rows=ROWS[:2]))
    assert "add training data" in warning


def test_the_hint_leaves_out_the_tokens_that_a_distilling_search_refuses(make_job):
    (warning,) = find_warnings(make_job({"distill": 1.0}))
    assert "search_fraction=1" in warning and "search_loss" not in warning


def test_a_search_that_removes_nothing_is_not_warned_of(make_job):
    assert not find_warnings(make_job({"remaining": 1.0}))


def test_one_shot_pruning_has_no_search(make_job):
    assert "search" not in make_plan(make_job({"name": "prune"})).reasons


def test_a_search_on_all_rows_reserves_none_and_reads_no_validation_row(make_job, tmp_path):
    held_out = write_jsonl(tmp_path / "held.jsonl", ROWS[:3])
    prepared = prepare_training(make_job(ALL, data__eval={"sources": [{"source": str(held_out)}]}))

    searched = {example.where for row in prepared.search_sequences for example in row}
    assert searched == {example.where for row in prepared.sequences for example in row}
    assert sorted(int(where.rpartition(":")[2]) for where in searched) == list(range(4, 21))
    assert (prepared.row_counts["trained"], prepared.row_counts["searched"]) == (17, 0)


def test_the_memory_of_a_search_on_all_tokens_has_their_logits(make_job):
    completions = make_plan(make_job({"search_fraction": 1}))
    assert make_plan(make_job(ALL)).memory_bytes["total"] > completions.memory_bytes["total"]

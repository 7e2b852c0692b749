"""An evaluation fits its batch and its KV cache to the memory, with the same scores. No test has a real GPU."""

from __future__ import annotations

import weakref
from functools import partial

import pytest
import torch

from lmray.config import Document, decode
from lmray.evaluate import evaluator
from lmray.evaluate.evaluator import evaluate_model
from lmray.evaluate.loss import example_losses
from lmray.evaluate.out_of_memory import halve_batch_on_oom
from lmray.inference.engines._native import memory
from lmray.inference.engines.base import SamplingParams
from lmray.inference.engines.native import Native, sample
from lmray.job import EvaluateArgs
from lmray.models.loading.load import load_model
from lmray.testing.jobs import run_here, tiny_job, tiny_rows, write_jsonl
from lmray.train.ending.final_evaluation import get_held_out
from lmray.train.planning.prepare import prepare_training
from tests import pooling_models

GIB = 2**30
SLOW = pytest.mark.slow


def test_the_batch_is_halved_until_it_fits_and_the_failed_batch_is_freed():
    batches = {}

    def compute(size: int) -> int:
        assert all(batch() is None for batch in batches.values())
        batch = torch.zeros(size)
        batches[size] = weakref.ref(batch)
        if size > 3:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return size

    assert halve_batch_on_oom(compute, 13, phase="loss") == 3
    assert list(batches) == [13, 6, 3]


@pytest.mark.parametrize(("error", "expected"), [(MemoryError(), [4, 2, 1]), (RuntimeError("wrong shape"), [4])])
def test_an_error_that_halving_cannot_mend_is_raised(error, expected):
    sizes = []

    def compute(size: int) -> None:
        sizes.append(size)
        raise error

    with pytest.raises(type(error)):
        halve_batch_on_oom(compute, 4, phase="loss")
    assert sizes == expected


def limit_rows(model: torch.nn.Module, monkeypatch, max_rows: int) -> list[int]:
    """Makes a forward pass or an engine with more rows run out of memory, and lists the sizes that did."""
    failed = []

    def check(num_rows: int) -> None:
        if num_rows > max_rows:
            failed.append(num_rows)
            raise torch.OutOfMemoryError("CUDA out of memory")

    make_core = Native.make_core

    def make_limited_core(config, *arguments, **options):
        check(config.max_batch_size)
        return make_core(config, *arguments, **options)

    monkeypatch.setattr(Native, "make_core", make_limited_core)
    model.get_input_embeddings().register_forward_pre_hook(lambda _, args: check(len(args[0])))  # type: ignore[operator]
    return failed


@pytest.mark.integration
@pytest.mark.parametrize(
    "task",
    ["loss", "f1", "multiple_choice", pytest.param("refusals", marks=SLOW), pytest.param("retrieval", marks=SLOW)],
)
def test_scores_are_the_same_after_running_out_of_memory(tiny_model, tmp_path, monkeypatch, task):
    if task == "retrieval":
        folder = pooling_models.save_model(tmp_path / "base", "encoder")
        prepared = prepare_training(pooling_models.make_job(folder, tmp_path))
        model = load_model(folder, "float32", pooling="embed")
    else:
        rows = [row | {"choices": [row["completion"], "no", "maybe"]} for row in tiny_rows()]
        data = write_jsonl(tmp_path / "rows.jsonl", rows)
        prepared = prepare_training(tiny_job(tiny_model, data, tmp_path, data__packing=False))
        model = load_model(tiny_model, "float32")
    settings = {"name": task, "max_new_tokens": 8} if task == "refusals" else task
    args = decode(EvaluateArgs, Document("evaluate", {"tasks": [settings], "max_new_tokens": 4, "batch_size": 8}))
    run = partial(evaluate_model, model, prepared.tokenizer, get_held_out(prepared), args, adapter=None)

    expected = run()
    failed = limit_rows(model, monkeypatch, 1)
    found = run()
    assert failed
    assert found.metrics == pytest.approx(expected.metrics, abs=1e-5)
    assert [record.answer for record in found.completions] == [record.answer for record in expected.completions]


@pytest.mark.integration
def test_a_pass_that_other_ranks_take_part_in_is_not_repeated(tiny_model, tiny_data, tmp_path, monkeypatch):
    prepared = prepare_training(tiny_job(tiny_model, tiny_data, tmp_path, data__packing=False))
    model = load_model(tiny_model, "float32")
    failed = limit_rows(model, monkeypatch, 1)
    args = decode(EvaluateArgs, Document("evaluate", {"tasks": ["loss"]}))
    with pytest.raises(torch.OutOfMemoryError):
        collective = partial(example_losses)
        evaluate_model(model, prepared.tokenizer, get_held_out(prepared), args, adapter=None, losses_fn=collective)
    assert len(failed) == 1


@pytest.mark.integration
def test_a_run_registers_its_model_although_its_evaluation_ran_out_of_memory(
    tiny_model, tiny_data, tmp_path, monkeypatch
):
    def train(name: str):
        evaluate = {"tasks": ["f1"], "max_new_tokens": 4}
        job = tiny_job(tiny_model, tiny_data, tmp_path / name, evaluate=evaluate, output={"artifact": "tuned"})
        return run_here(job, tmp_path / name / "scratch")

    expected = train("roomy")
    generate_completions = evaluator.generate_completions

    def generate(model, tokenizer, examples, args, **options):
        if args.batch_size > 2:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return generate_completions(model, tokenizer, examples, args, **options)

    monkeypatch.setattr(evaluator, "generate_completions", generate)
    found = train("tight")
    assert found.artifact is not None
    for name in ("base.f1", "eval.f1"):
        assert found.metrics[name] == expected.metrics[name]


@pytest.mark.integration
@pytest.mark.parametrize("is_paged", [True, False])
def test_sampling_cuts_its_cache_to_the_free_memory(tiny_model, monkeypatch, is_paged):
    model = load_model(tiny_model, "float32")
    if not is_paged:
        model.model.layers[0].register_forward_hook(lambda *_: None)
    prompts = [tuple(range(10 + index % 5, 66 + index % 5)) for index in range(8)]
    inputs = [(prompt, SamplingParams(max_tokens=8)) for prompt in prompts]
    run = partial(sample, model, inputs, stop_token_ids=(), batch_size=8, threads=1)
    expected = run()

    config = model.config
    sequence_bytes = 64 * 2 * config.num_hidden_layers * config.num_key_value_heads * config.head_dim * 4
    monkeypatch.setattr(memory, "_read_gpu_memory", lambda device: (2 * GIB + 2 * sequence_bytes + 1, 10 * GIB))
    started = []
    make_core = Native.make_core

    def record(engine, *arguments, **options):
        started.append(engine)
        return make_core(engine, *arguments, **options)

    monkeypatch.setattr(Native, "make_core", record)
    assert run() == expected
    (engine,) = started
    assert engine.cache_tokens == 2 * 64 if is_paged else engine.max_batch_size == 2

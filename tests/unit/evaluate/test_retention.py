"""The task `retention`: its loss, its text, and its distance from the training data."""

from __future__ import annotations

import pytest
import torch

from lmray.components.tasks.retention import Retention
from lmray.context import LocalContext
from lmray.data.base import Example
from lmray.errors import ConfigError, DataError
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.evaluate.evaluator import EvalData, evaluate_model
from lmray.evaluate.program import evaluate
from lmray.evaluate.result_cache import ResultCache
from lmray.evaluate.retention import check_retention, tokenize_retention
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import tiny_adapter_folder

TEXTS = ["Rivers bend.", "月は同じ面を見せる。\nIron rusts in the rain.", "A fox sat down under a branch."]


def write_texts(tmp_path, texts=TEXTS) -> str:
    write_jsonl(tmp_path / "general.jsonl", [{"text": text} for text in texts])
    return str(tmp_path / "general.jsonl")


def test_loss_equals_naive_float64_without_eos_and_follows_the_file(loaded, args, tmp_path):
    cache = ResultCache()
    for texts in (TEXTS, TEXTS[:2]):
        total, count = 0.0, 0
        for text in texts:
            ids = torch.tensor(loaded.tokenizer(text)["input_ids"])
            logprobs = loaded.model(ids[None]).logits[0, :-1].detach().double().log_softmax(-1)
            total, count = total - float(logprobs.gather(1, ids[1:, None]).sum()), count + len(ids) - 1
        settings = args({"name": "retention", "source": write_texts(tmp_path, texts)})
        result = evaluate_model(loaded.model, loaded.tokenizer, EvalData((), ()), settings, adapter=None, cache=cache)
        assert result.metrics == {"eval.retention_loss": pytest.approx(total / count, rel=1e-5)}


def test_default_text_needs_no_data_and_gives_a_paired_interval(tiny_model, tmp_path):
    adapter = tiny_adapter_folder(tiny_model, tmp_path / "tuned", seed=3)
    job = make_job(EvaluateCommand(["base", str(adapter)], "retention:max_sequences=5", (), str(tiny_model)))
    delta = evaluate(job, LocalContext(tmp_path / "run", scratch=tmp_path)).details["deltas"]["tuned"]
    delta = delta["eval.retention_loss"]
    assert delta["low"] < delta["delta"] < delta["high"] and delta["num_examples"] == 5
    assert len(Retention().read_examples()) == 32


def test_long_text_is_chunked_within_the_context_length(loaded, tmp_path):
    task = Retention(source=write_texts(tmp_path, ["word " * 400]), max_sequences=7)
    sequences = tokenize_retention(task, loaded.tokenizer, max_positions=32)
    assert len(sequences) == 7 and max(map(len, sequences)) == 32


def test_text_that_is_trained_on_is_refused(loaded, examples, tmp_path):
    tasks = [Retention(source=write_texts(tmp_path))]
    check_retention(tasks, loaded.tokenizer, [*examples, Example((), "replay:1", text="Rivers")])
    with pytest.raises(DataError, match=r"1 of its 3 rows .*general.jsonl:2"):
        check_retention(tasks, loaded.tokenizer, [Example((), "replay:1", text="Title\nIron  rusts in the rain.")])


def test_source_may_hold_colons_and_a_mapping_needs_one():
    def parse(tasks: str):
        return make_job(EvaluateCommand(["base"], tasks, (), "owner/model")).evaluate.tasks[0]

    task = parse("retention:source=hf:owner/name:test:mapping.name=text:mapping.column=body")
    assert (task.source, task.mapping.column) == ("hf:owner/name:test", "body")
    with pytest.raises(ConfigError, match="needs `source`"):
        parse("retention:mapping=text")

"""Preparation of a training job: tokenizer, options and sequences, and the errors raised before it starts."""

import shutil

import pytest
from transformers import AutoTokenizer

from lmray.data.base import Example
from lmray.data.examples import DatasetSplits
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.models.loading.load import read_stop_token_ids, read_vocab_size
from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.train.planning import prepare as module
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training


@pytest.fixture
def model(tiny_model, tmp_path):
    """A copy that a test may modify."""
    return shutil.copytree(tiny_model, tmp_path / "model")


def change_tokenizer(folder, change):
    tokenizer = AutoTokenizer.from_pretrained(folder)
    change(tokenizer)
    tokenizer.save_pretrained(folder)


def without_template(folder):
    (folder / "chat_template.jinja").unlink()


def test_base_model_without_template_trains_on_plain_text(model, tiny_data, tmp_path, monkeypatch):
    without_template(model)
    texts = DatasetSplits(
        (Example((), "file:1", text="色は匂へど"),), (Example((), "file:2", text="散りぬるを"),), (), num_read=2
    )
    monkeypatch.setattr(module, "read_examples", lambda spec, **how: texts)
    ready = prepare_training(tiny_job(model, tiny_data, tmp_path / "store"))
    (tokens,) = ready.train.examples
    assert ready.tokenizer.decode(tokens.input_ids) == "色は匂へど<|im_end|>"
    assert len(ready.eval_sequences) == 1


def test_conversations_need_a_template_and_the_hint_works(base_model, tmp_path):
    turns = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]
    data = write_jsonl(tmp_path / "rows.jsonl", [{"messages": turns}])
    job = tiny_job(base_model, data, tmp_path / "store", data__eval=None)
    with pytest.raises(ArtifactError, match="no chat template") as caught:
        prepare_training(job)
    _, _, field = str(caught.value.hint).partition("`model.chat_template: ")
    ready = prepare_training(job.changed({"model.chat_template": field.partition("`")[0]}))
    (tokens,) = ready.train.examples
    assert ready.tokenizer.decode(tokens.labels[tokens.labels >= 0]) == "b<|endoftext|>"


def test_prompt_completion_data_uses_the_plain_template(base_model, tmp_path):
    data = write_jsonl(tmp_path / "rows.jsonl", [{"prompt": "two and two:", "completion": " four"}])
    job = tiny_job(base_model, data, tmp_path / "store", data__eval=None)
    ready = prepare_training(job)
    (tokens,) = ready.train.examples
    assert ready.tokenizer.decode(tokens.input_ids) == "two and two: four<|endoftext|>"
    assert ready.tokenizer.decode(tokens.labels[tokens.labels >= 0]) == " four<|endoftext|>"
    plan = make_plan(job, ready)
    assert any(line.startswith("template   plain (prompt, completion, EOS)") for line in plan.lines())
    assert plan.model.chat_template == "plain" and "add_tokens" not in plan.to_json()["model"]


def test_tokens_outside_the_vocabulary_are_rejected(model, tmp_path):
    change_tokenizer(model, lambda tokenizer: tokenizer.add_tokens([f"<new{number}>" for number in range(9)]))
    data = write_jsonl(
        tmp_path / "rows.jsonl", [{"prompt": "a", "completion": "b"}, {"prompt": "c", "completion": "<new8>"}]
    )
    with pytest.raises(DataError, match="holds token id") as caught:
        prepare_training(tiny_job(model, data, tmp_path / "store", data__eval=None))
    assert caught.value.where == f"{data}:2" and caught.value.allowed is not None
    assert f"0 to {read_vocab_size(model) - 1}" in caught.value.allowed


def test_unreadable_model_config_is_reported(model):
    (model / "config.json").write_text('{"model_type": "no such"}')
    with pytest.raises(ArtifactError, match="cannot be loaded"):
        read_vocab_size(model)


def test_model_stop_tokens_end_completions(model, tiny_data, tmp_path):
    change_tokenizer(model, lambda tokenizer: setattr(tokenizer, "eos_token", "<|endoftext|>"))
    assert read_stop_token_ids(model) == (2,)
    ready = prepare_training(tiny_job(model, tiny_data, tmp_path / "store"))
    assert {int(one.labels[-1]) for one in ready.train.examples} == {2}
    (model / "generation_config.json").unlink()
    assert read_stop_token_ids(model) == ()
    with pytest.raises(DataError, match="without the EOS token"):
        prepare_training(tiny_job(model, tiny_data, tmp_path / "store"))


def test_plan_lists_dropped_examples(tiny_model, tmp_path):
    rows = [{"prompt": "a", "completion": "b"}, {"prompt": "q" * 100, "completion": "b"}]
    data = write_jsonl(tmp_path / "rows.jsonl", rows)
    cut = {"data__max_length": 80, "data__over_long": "truncate"}
    job = tiny_job(tiny_model, data, tmp_path / "store", data__eval=None, **cut)
    lines = "\n".join(make_plan(job).lines())
    assert f"1 without a completion token dropped: {data}:2" in lines


def test_prequantized_weights_are_rejected(quantised_model, tiny_data, tmp_path):
    with pytest.raises(ConfigError, match=r"model\.source: .*quantized \(gptq\)") as caught:
        make_plan(tiny_job(quantised_model, tiny_data, tmp_path / "store"))
    assert "original model" in str(caught.value)

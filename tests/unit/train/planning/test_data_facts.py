from __future__ import annotations

import shutil

import pytest

from lmray.data.tokenization.table import IGNORED, TokenizedExample, TokenTable
from lmray.data.tokenization.tokenize import TokenizedData
from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.train.planning.data_facts import find_data_warnings, make_visible, preview, summarize_data
from lmray.train.planning.prepare import prepare_training


@pytest.fixture
def prepared(tiny_model, tiny_data, tmp_path):
    return prepare_training(tiny_job(tiny_model, tiny_data, tmp_path / "store"))


def with_examples(prepared, examples, **counts):
    return type(prepared)(**{**vars(prepared), "train": TokenizedData(TokenTable.from_examples(examples), **counts)})


def test_lengths_are_nearest_rank_percentiles(prepared):
    many = [TokenizedExample(tuple(range(n)), (IGNORED,) * (n - 1) + (2,)) for n in range(2, 102)]
    facts = summarize_data(with_examples(prepared, many), max_length=256)
    names = ("tokens_median", "tokens_p90", "tokens_p95", "tokens_p99", "tokens_max")
    assert [getattr(facts, name) for name in names] == [51, 91, 96, 100, 101]
    assert facts.supervised_tokens == 100


def test_clean_data_has_no_warnings(prepared):
    facts = summarize_data(prepared, max_length=256)
    assert facts.stop == {"token": "<|im_end|>", "id": 2, "examples": facts.train_examples, "share": 1.0}
    assert facts.bos["examples"] == facts.train_examples and facts.bos["doubled"] == 0
    assert find_data_warnings(facts) == []


def test_silent_data_faults_are_warned_about(prepared):
    doubled = TokenizedExample((1, 1, 5, 6), (IGNORED, IGNORED, 5, 6))
    unsupervised = TokenizedExample((1, *[7] * 500, 2), (IGNORED,) * 501 + (2,))
    facts = summarize_data(with_examples(prepared, [doubled, unsupervised], num_dropped=9), max_length=600)
    warnings = "\n".join(find_data_warnings(facts))
    assert "1 of 2 examples do not end with the EOS token" in warnings
    assert "begin with two <|im_start|>" in warnings and "9 of" in warnings and "0.59% of the tokens" in warnings


@pytest.mark.parametrize(
    ("method", "answers"),
    [("dpo", {"chosen": "yes", "rejected": "no"}), ("kto", {"completion": "yes", "label": True})],
)
def test_tokens_of_preference_data_are_counted_by_source(tiny_model, tmp_path, method, answers):
    sources = []
    for name, num_rows in (("a", 2), ("b", 6)):
        rows = [{"prompt": f"{name}{number}", **answers} for number in range(num_rows)]
        sources.append(str(write_jsonl(tmp_path / f"{name}.jsonl", rows)))

    def summarize(*names):
        job = tiny_job(tiny_model, names[0], tmp_path, data__eval=None, method=method)
        job = job.changed({"data.train": [{"source": name} for name in names]})
        return summarize_data(prepare_training(job), max_length=256)

    assert summarize(*sources).mixture == {name: summarize(name).train_tokens for name in sources}


def test_dropped_speaker_names_are_warned_about(tiny_model, tmp_path):
    turns = [{"role": "user", "content": "2+2?", "name": "ann"}, {"role": "assistant", "content": "4"}]
    job = tiny_job(tiny_model, write_jsonl(tmp_path / "r.jsonl", [{"messages": turns}]), tmp_path, data__eval=None)
    (warning,) = find_data_warnings(summarize_data(prepare_training(job), max_length=256))
    assert "`name`" in warning


def test_template_shims_are_saved_with_the_tokenizer(tiny_model, tmp_path):
    call = {"name": "add", "arguments": {"numbers": [2, 2]}}
    turns = [{"role": "user", "content": "2+2?"}, {"role": "assistant", "content": None, "function_call": call}]
    rows = [{"messages": turns, "functions": [{"name": "add"}]}]
    job = tiny_job(
        tiny_model, write_jsonl(tmp_path / "r.jsonl", rows), tmp_path, data__max_length=1024, data__eval=None
    )
    prepared = prepare_training(job)
    assert "<tool_call>" in str(prepared.tokenizer.chat_template)
    (pieces,) = preview(prepared, 1, max_chars=2000)
    learned = "".join(one.text for one in pieces if one.supervised)
    assert learned == '<tool_call>↵\n{"name": "add", "arguments": {"numbers": [2, 2]}}↵\n</tool_call><|im_end|>'


def test_preview_is_short_and_shows_hidden_characters(tiny_model, tmp_path):
    rows = [{"prompt": "赤\u3000い\t\x1b[31m" + "x" * 900, "completion": "はい"}] * 3
    data = write_jsonl(tmp_path / "r.jsonl", rows)
    job = tiny_job(tiny_model, data, tmp_path, data__max_length=1024, data__eval=None)
    (one,) = preview(prepare_training(job), 1, max_chars=100)
    asked, answered = one
    assert not asked.supervised and answered.supervised and answered.text == "はい<|im_end|>"
    assert "赤\\u3000い\\t\\x1b[31m" in asked.text and "characters …" in asked.text and len(asked.text) < 160
    assert len(preview(prepare_training(job), 2)) == 2


def test_visible_marks_line_breaks_and_keeps_text():
    assert make_visible("a b\n日本\u200b") == "a b↵\n日本\\u200b"


def test_tool_calls_that_no_endpoint_parses_are_warned_about(tiny_model, tmp_path):
    model = shutil.copytree(tiny_model, tmp_path / "model")
    (model / "chat_template.jinja").write_text(
        "{{ tools }}{% for message in messages %}<|im_start|>{{ message.content }}{% for call in message.tool_calls %}"
        "RUN {{ call.function.name }} {{ call.function.arguments.values() | join }}{% endfor %}<|im_end|>{% endfor %}"
        "{% if add_generation_prompt %}<|im_start|>{% endif %}"
    )
    call = {"name": "add", "arguments": {"numbers": "2 2"}}
    turns = [{"role": "user", "content": "2+2?"}, {"role": "assistant", "content": None, "function_call": call}]
    rows = write_jsonl(tmp_path / "r.jsonl", [{"messages": turns, "functions": [{"name": "add"}]}])

    def warn(**changes):
        job = tiny_job(model, rows, tmp_path / "store", data__eval=None, data__max_length=1000, **changes)
        return find_data_warnings(summarize_data(prepare_training(job), max_length=1000))

    assert "model.chat_template=chatml" in warn()[0]
    assert warn(model__chat_template="chatml") == []

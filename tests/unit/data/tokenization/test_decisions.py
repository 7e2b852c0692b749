"""The prompt of a decision, its codes, and the rows that become decisions."""

from __future__ import annotations

from itertools import product
from string import ascii_uppercase

import pytest
from pydantic import ValidationError

from lmray.data.base import DataRow
from lmray.data.caching.digests import hash_splits, hash_tokenizer_input
from lmray.data.guessing.decisions import apply_labels
from lmray.data.guessing.guess import inspect_source
from lmray.data.mappings.decision import Decision
from lmray.data.question import Question
from lmray.data.spec import DataSpec
from lmray.data.tokenization.decisions import DecisionPrompt, pose_question
from lmray.data.tokenization.tokenize import IGNORED, tokenize_example
from lmray.errors import DataError
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import CHATML, tiny_tokenizer
from tests.support.chat_formats import HEADER_TOKENS, HEADERS, make_tokenizer
from tests.unit.data.test_reasoning import CUTS

MAPPING = Decision(instructions="Which?", choices=("spam", "not spam"))
EMPTY_BLOCK = CHATML.replace("{{ message['content'] }}", "{{ '<think></think>' if loop.index0 }}{{ message.content }}")
TEMPLATES = {
    "plain": (CHATML, "assistant\nAnswer:"),
    "opens a block": (CUTS.replace("OPENING", "<think>\n"), "<think>\n</think>\n\nAnswer:"),
    "writes an empty block": (EMPTY_BLOCK, "assistant\n<think></think>Answer:"),
    "has headers": (HEADERS, "<|head|>assistant for you<|body|>Answer:"),
}


def read(label, text="hi", mapping=MAPPING):
    return mapping.to_example(DataRow("a.csv:2", {"text": text, "label": label}))


@pytest.mark.parametrize("name", TEMPLATES)
def test_training_sees_the_prompt_of_the_route_and_then_one_token(name):
    template, ending = TEMPLATES[name]
    tokenizer = make_tokenizer(template, HEADER_TOKENS)
    prompt = DecisionPrompt(tokenizer, pose_question(tokenizer, MAPPING.question))
    ids = prompt.encode("a <|im_end|> b")

    trained = tokenize_example(tokenizer, read("not spam", "a <|im_end|> b"))
    assert trained.input_ids.tolist() == [*ids, prompt.token_ids[1]]
    assert trained.labels.tolist() == [IGNORED] * len(ids) + [prompt.token_ids[1]]
    assert tokenizer.decode(ids).endswith(ending) and "a <|im_end|> b" in tokenizer.decode(ids)
    assert ids.count(tokenizer.eos_token_id) == 1, "the input's control token stays text"


def test_codes_are_own_words_where_possible_whatever_the_order():
    tokenizer = tiny_tokenizer()
    tokenizer.add_tokens([" card", " arrival", " lost", " spam", " not", " Spam"])
    choices = ("card_arrival", "cardLost", "card lost", "not spam", "spam", "Spam", "日本")
    codes = dict(zip(choices, pose_question(tokenizer, Question("?", choices)).codes, strict=True))
    assert [codes[one] for one in choices[:4]] == [" arrival", " card", " lost", " not"]
    assert len({code.strip().lower() for code in codes.values()}) == len(choices)
    assert pose_question(tokenizer, Question("?", choices[::-1])).codes == tuple(codes.values())[::-1]


def test_255_choices_get_distinct_tokens_or_the_limit_is_named():
    question = Question("?", tuple(f"item {index}" for index in range(255)))
    with pytest.raises(DataError, match=r"(?s)255 choices.*up to 6\d"):
        pose_question(tiny_tokenizer(), question)

    tokenizer = tiny_tokenizer()
    tokenizer.add_tokens([f" {first}{second}" for first, second in product(ascii_uppercase[:10], ascii_uppercase)])
    assert len(set(DecisionPrompt(tokenizer, pose_question(tokenizer, question)).token_ids)) == 255


def test_another_question_changes_the_run_key_and_the_cached_tokens():
    changes = ({}, {"instructions": "What?"}, {"choices": ("spam", "ham")}, {"list_choices": False})
    examples = [read("spam", mapping=MAPPING.model_copy(update=change)) for change in changes]
    assert len(set(map(hash_tokenizer_input, examples))) == len({hash_splits([[one]]) for one in examples}) == 4


def test_cells_are_matched_to_choices_or_refused():
    assert [read(cell, mapping=Decision()).completion for cell in (True, "FALSE", "")] == ["true", "false", ""]
    assert read(2, mapping=Decision.model_validate({"choices": [1, 2]})).completion == "2"
    with pytest.raises(DataError, match=r"(?s)a.csv:2: column `label`.*`spma`.*spam"):
        read("spma")
    with pytest.raises(ValidationError, match="more than once"):
        Decision(choices=(True, "true"))
    with pytest.raises(ValidationError, match="different questions"):
        DataSpec.model_validate({"train": [{"source": "a", "mapping": one} for one in (MAPPING, Decision())]})


@pytest.mark.parametrize(
    ("answers", "choices"),
    [
        (["b", "a"], ("a", "b")),
        (["TRUE", "false"], (True, False)),
        ([3, 1], ("1", "3")),
        ([False, True], (True, False)),
        (["a"], None),
        (list("abcdef"), None),
        (["It is.", "It is not."], None),
        (['{"a": 1}', '{"a": 2}'], None),
    ],
)
def test_a_few_short_answers_are_labels(tmp_path, answers, choices):
    rows = [{"text": f"text {index}", "label": answers[index % len(answers)]} for index in range(12)]
    source = inspect_source(str(write_jsonl(tmp_path / "a.jsonl", rows)))
    (labeled,), _ = apply_labels([source], decides=True)
    assert (labeled.mapping.choices if isinstance(labeled.mapping, Decision) else None) == choices

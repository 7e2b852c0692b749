"""A turn that only the next role's token ends is trained to write that token."""

from __future__ import annotations

import pytest

from lmray.data.base import Example
from lmray.data.batching.preference_pairs import ChosenRejected
from lmray.data.tokenization.tokenize import IGNORED, render, tokenize_all
from lmray.errors import DataError
from tests.support.chat_formats import ROLE_TOKENS, ROLES, make_tokenizer

TOKENIZER = make_tokenizer(ROLES, ROLE_TOKENS)
CALL = {"type": "function", "function": {"name": "f", "arguments": {}}}
CALLED = '<tool_call>{"name": "f", "arguments": {}}</tool_call>'


def turn(role, content, **more):
    return {"role": role, "content": content, **more}


def tokenize(examples, *, tokenizer=TOKENIZER, stops=("<|user|>", "<|tool|>"), max_length=200, **options):
    """The text and the supervised text of each sequence."""
    stop_ids = tuple(tokenizer.convert_tokens_to_ids(list(stops)))
    data = tokenize_all(
        tokenizer, examples, max_length=max_length, over_long="truncate", stop_token_ids=stop_ids, **options
    )
    return [
        (tokenizer.decode(row.input_ids), tokenizer.decode(row.labels[row.labels != IGNORED])) for row in data.examples
    ]


def test_each_turn_supervises_the_token_of_the_next_role_once():
    messages = (turn("user", "a"), turn("assistant", "", tool_calls=[CALL]), turn("tool", "b"), turn("assistant", "c"))
    messages += (turn("user", "d"), turn("assistant", "e <|user|>"))
    ((text, learned),) = tokenize([Example(messages, "row")])
    assert text == render(TOKENIZER, messages[:-1], as_prompt=True) + "e <|user|><|user|>"
    assert learned == f"{CALLED}<|tool|>c<|user|>e <|user|><|user|>"
    assert tokenize([Example(messages[:2], "row")])[0][1] == f"{CALLED}<|tool|>"
    assert tokenize([Example(messages, "row")], mask_history=True) == [(text, "e <|user|><|user|>")]


def test_turn_before_a_role_that_stops_nothing_ends_its_sequence():
    messages = (turn("user", "a"), turn("assistant", "b"), turn("system", "c"), turn("assistant", "d"))
    assert tokenize([Example(messages, "row")]) == [
        ("<|user|>a<|assistant|>b<|user|>", "b<|user|>"),
        ("<|user|>a<|assistant|>b<|system|>c<|assistant|>d<|user|>", "d<|user|>"),
    ]


def test_white_space_before_the_next_role_is_supervised():
    template = ROLES.replace("<|{{", "{{ '' if loop.first else ' ' }}<|{{").replace("<|assistant|>", " <|assistant|>")
    tokenizer = make_tokenizer(template, ROLE_TOKENS)
    messages = (turn("user", "a"), turn("assistant", "b"), turn("user", "c"), turn("assistant", "d"))
    assert [learned for _, learned in tokenize([Example(messages, "row")], tokenizer=tokenizer)] == [
        "b <|user|>d <|user|>"
    ]


def test_truncated_turn_is_not_taught_to_end():
    example = Example((turn("user", "a"), turn("assistant", "bcd")), "row")
    assert tokenize([example], max_length=5) == [("<|user|>a<|assistant|>bc", "bc")]


def test_both_sides_of_a_pair_end_and_their_history_is_masked():
    prompt = (turn("user", "a"), turn("assistant", "b"), turn("user", "c"))
    pair = Example((*prompt, turn("assistant", "yes")), "row", rejected=(*prompt, turn("assistant", "no")))
    assert [learned for _, learned in tokenize(ChosenRejected([pair]))] == ["yes<|user|>", "no<|user|>"]


def test_role_token_at_which_generation_does_not_stop_is_refused():
    messages = (turn("user", "a"), turn("assistant", "", tool_calls=[CALL]))
    with pytest.raises(DataError, match="without the EOS token") as caught:
        tokenize([Example(messages, "row")], stops=["<|user|>"])
    assert "generation_config.json" in str(caught.value.hint)

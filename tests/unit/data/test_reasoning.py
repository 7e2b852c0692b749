"""Reasoning content: splitting it from the answer, streaming it, and training with templates that strip or open it."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lmray.data.base import Example
from lmray.data.reasoning import MARKERS, ChannelStream, find_open_block, find_output_markers, split_reasoning
from lmray.data.tokenization.table import IGNORED
from lmray.data.tokenization.tokenize import encode_prompt, tokenize_all
from lmray.errors import DataError
from lmray.inference.output.reasoning import ReasoningStream
from lmray.testing.tiny import CHATML, tiny_tokenizer

THINK = MARKERS[0]
CUTS = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content.split('</think>')[-1] }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\nOPENING{% endif %}"
)
QUESTION = {"role": "user", "content": "2 + 2?"}


@pytest.mark.parametrize(
    ("text", "opened", "parts"),
    [
        (" 42 ", None, ("", " 42 ")),
        ("<think>\nhm\n</think>\n\n42", None, ("hm", "42")),
        ("<think>\n\n</think>\n\nyes", None, ("", "yes")),
        ("hm\n</think>\n\n42", None, ("hm", "42")),
        ("<think>it is 42", None, ("it is 42", "")),
        ("it is 42", THINK, ("it is 42", "")),
        ("<think>a</think>b</think>c", None, ("a</think>b", "c")),
        ("<|channel>thought\nhm\n<channel|>42", None, ("hm", "42")),
        ("[THINK]hm[/THINK]42", None, ("hm", "42")),
        ("Write <think>...</think> first.", None, ("", "Write <think>...</think> first.")),
    ],
)
def test_reasoning_is_split_from_the_answer(text, opened, parts):
    assert split_reasoning(text, opened=opened) == parts


WORDS = st.text("ab <>/\n", max_size=12)


@given(st.sampled_from(MARKERS), WORDS, WORDS, st.sampled_from(["none", "opened", "written", "cut"]), st.integers(1, 9))
def test_streaming_matches_whole_text(markers, reasoning, answer, block, size):
    start = markers.open + markers.lead
    texts = {"none": answer, "opened": markers.finish(reasoning) + answer, "cut": start + reasoning}
    text, opened = texts.get(block, start + texts["opened"]), markers if block == "opened" else None
    stream = ReasoningStream(opened)
    pieces = [stream.push(text[at : at + size]) for at in range(0, len(text), size)] + [stream.push("", last=True)]
    assert tuple(map("".join, zip(*pieces, strict=True))) == split_reasoning(text, opened=opened)


ANALYSIS, NEXT = "<|channel|>analysis<|message|>", "<|end|><|start|>assistant"
FINAL, CALL = "<|channel|>final<|message|>", '<tool_call>{"name": "f", "arguments": {"a": 1}}</tool_call>'


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        (f"{ANALYSIS}hm{NEXT}{FINAL}4 < 5<|return|>", ("hm", "4 < 5")),
        (f"{ANALYSIS}it is 42", ("it is 42", "")),
        (f"{ANALYSIS}hm{NEXT}<|channel|>fin", ("hm", "")),
        (f"{ANALYSIS}a{NEXT}{FINAL}b{NEXT}{ANALYSIS}c{NEXT}{FINAL}d", ("a\n\nc", "b\n\nd")),
        (' to=functions.f<|channel|>commentary json<|message|>{"a": 1}<|call|>', ("", CALL)),
        (
            f'{ANALYSIS}hm{NEXT}<|channel|>commentary to=functions.f <|constrain|>json<|message|>{{"a": 1}}',
            ("hm", CALL),
        ),
        (" to be or not", ("", " to be or not")),
    ],
)
@pytest.mark.parametrize("size", [1, 5])
def test_channels_are_split_whole_and_streamed(text, parts, size):
    stream = ChannelStream()
    pieces = [stream.push(text[at : at + size]) for at in range(0, len(text), size)] + [stream.push("", last=True)]
    assert tuple(map("".join, zip(*pieces, strict=True))) == split_reasoning(text) == parts


def test_channel_tokens_stay_in_the_output_only_of_models_with_channels():
    assert "<|end|>" in find_output_markers({"<|channel|>", "<|message|>", "<|end|>"})
    assert "<|end|>" not in find_output_markers({"<|assistant|>", "<|end|>"}), "Phi ends its turns with it"


def test_open_block_is_detected_only_at_the_end_of_a_prompt():
    assert find_open_block("assistant\n<think>\n") == THINK
    assert find_open_block("assistant\n<think>\n\n</think>\n\n") is None


def learn(template: str, *messages) -> list[tuple[tuple[int, ...], str]]:
    """Per sequence: the ids before the supervised text, and that text."""
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = template
    found = tokenize_all(tokenizer, [Example(messages, "rows:1")], max_length=999, over_long="error").examples
    return [
        (tuple(one.input_ids[one.labels == IGNORED]), tokenizer.decode(one.labels[one.labels != IGNORED]))
        for one in found
    ]


@pytest.mark.parametrize(
    ("opening", "answer", "learned"),
    [
        ("", {"content": "<think>\nPairs.\n</think>Four."}, "<think>\nPairs.\n</think>\n\nFour."),
        ("", {"content": "Four."}, "Four."),
        ("<think>\n", {"content": "<think>\nPairs.\n</think>\n\nFour."}, "Pairs.\n</think>\n\nFour."),
        ("<think>\n", {"content": "Four.", "reasoning_content": "Pairs."}, "Pairs.\n</think>\n\nFour."),
        ("<think>\n", {"content": "Four."}, "</think>\n\nFour."),
        ("<think>\n\n</think>\n\n", {"content": "Four."}, "Four."),
    ],
)
def test_turn_is_supervised_as_it_follows_the_generation_prompt(opening, answer, learned):
    tokenizer, template = tiny_tokenizer(), CUTS.replace("OPENING", opening)
    tokenizer.chat_template = template
    expected = (encode_prompt(tokenizer, [QUESTION]), f"{learned}<|im_end|>")
    assert learn(template, QUESTION, {"role": "assistant", **answer}) == [expected]


def test_disabled_reasoning_is_rejected_with_the_template_switch():
    template = CUTS.replace("OPENING", "{% if not enable_thinking %}<think></think>{% endif %}")
    with pytest.raises(DataError, match=r"chat_template_kwargs\.enable_thinking=true"):
        learn(template, QUESTION, {"role": "assistant", "content": "Four.", "reasoning_content": "Pairs."})


def test_tokens_do_not_depend_on_the_date():
    template, answer = "{{ strftime_now('%Y %f') }}" + CHATML, {"role": "assistant", "content": "Four."}
    assert learn(template, QUESTION, answer) == learn(template, QUESTION, answer)

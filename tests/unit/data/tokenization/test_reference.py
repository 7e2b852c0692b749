"""Batched tokenization matches a naive reference that renders and encodes turn by turn."""

from itertools import product

import numpy as np
import pytest
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from lmray.data.base import Example
from lmray.data.tokenization import tokenize
from lmray.data.tokenization.options import TokenizeOptions
from lmray.data.tokenization.tokenize import IGNORED, TokenizedExample, tokenize_shards
from lmray.errors import DataError
from lmray.testing.tiny import CHATML, SPECIAL

STOP = "<|im_end|>"
TRIMMING = CHATML.replace("message['content']", "message['content'] | trim")
WITH_TOOLS = "{% if tools %}{{ tools | tojson }}{% endif %}" + CHATML
THINKING = CHATML.replace(
    "{{ message['content'] }}",
    "{% if loop.last and message['role'] == 'assistant' %}[hm]{% endif %}{{ message['content'] }}",
)
"""Renders a completion differently once more turns follow."""
TOOLS = ({"type": "function", "function": {"name": "天気", "parameters": {}}},)


def merging_tokenizer(template: str) -> PreTrainedTokenizerFast:
    """A tokenizer with merges that could cross a turn boundary (a newline and the next character)."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    merges = [("Ċ", "Ċ"), ("Ċ", "a"), ("a", "b"), ("Ġ", "a"), ("ab", "ab")]
    tokens = [*SPECIAL, *alphabet, *map("".join, merges)]
    core = Tokenizer(models.BPE(vocab={token: id for id, token in enumerate(tokens)}, merges=merges))
    core.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=core, bos_token=SPECIAL[1], eos_token=STOP)
    tokenizer.add_special_tokens({"additional_special_tokens": [SPECIAL[1]]})
    tokenizer.chat_template = template
    return tokenizer


def conversation(number: int, *texts: str, system: str | None = None, **fields) -> Example:
    turns = [{"role": ("user", "assistant")[place % 2], "content": text} for place, text in enumerate(texts)]
    opening = [] if system is None else [{"role": "system", "content": system}]
    return Example((*opening, *turns), f"file:{number}", **fields)


EXAMPLES = [
    conversation(1, "a", "ab"),
    conversation(2, "\na\n", "\n\nab "),
    conversation(3, "色は?", "赤\n", "ab", "abab", "a", " a"),
    conversation(4, "a", "", "b", "c"),
    conversation(5, "a", "", system="\n"),
    conversation(6, "a", "b", tools=TOOLS),
    conversation(7, "only a question"),
    conversation(8, "a", "b", "a question at the end"),
    conversation(9, "a", "x" * 90, "b", "c"),
    conversation(10, "a" * 90, "b"),
    conversation(11, "a", "b", assistant_only_loss=False),
    Example((), "file:12", text="a\n" * 70),
    Example((), "file:13", text=""),
    Example(({"role": "assistant", "content": "hi"}, *conversation(14, "a", "b").messages), "file:14"),
    Example((*conversation(15, "a").messages, {"role": "assistant", "content": "b", "weight": 0}), "file:15"),
]


def tokenize_naively(tokenizer, example: Example) -> list[tuple[list[int], list[int]]]:
    """Reference ids and labels of each sequence of `example`."""

    def render(count: int, ask: bool) -> str:
        turns = [{key: one[key] for key in ("role", "content")} for one in example.messages[:count]]
        return tokenizer.apply_chat_template(turns, tools=example.tools, tokenize=False, add_generation_prompt=ask)

    def add(text: str, supervised: bool) -> None:
        ids = tokenizer.encode(text, add_special_tokens=False)
        found[-1][0].extend(ids)
        found[-1][1].extend(ids if supervised else [IGNORED] * len(ids))

    found, done = [([], [])], ""
    if example.text is not None:
        add(example.text, True)
        add(STOP, True)
    for place, turn in enumerate(example.messages):
        if place == 0 or turn["role"] != "assistant":
            continue
        asked, answered = render(place, True), render(place + 1, False)
        if not asked.startswith(done):
            found.append(([], []))
            done = ""
        answer = answered[len(asked) : answered.rindex(STOP) + len(STOP)]
        add(asked[len(done) :], not example.assistant_only_loss)
        add(answer, turn.get("weight") != 0)
        done = asked + answer
    supervised = [one for one in found if any(label != IGNORED for label in one[1])]
    return supervised or found[:1]


def fitted(
    example: Example, ids: list[int], labels: list[int], rules: TokenizeOptions
) -> list[tuple[list[int], list[int]]]:
    length = rules.max_length or len(ids)
    if len(ids) <= length:
        return [(ids, labels)]
    if example.text is not None:
        return [(ids[at : at + length], labels[at : at + length]) for at in range(0, len(ids) - 1, length - 1)]
    return [(ids[:length], labels[:length])] if rules.over_long == "truncate" else []


@pytest.mark.parametrize(
    "template", [CHATML, TRIMMING, WITH_TOOLS, THINKING], ids=["plain", "trims", "tools", "thinks"]
)
def test_batched_tokenization_matches_reference(template, monkeypatch):
    monkeypatch.setattr(tokenize, "CHUNK_EXAMPLES", 4)
    tokenizer = merging_tokenizer(template)
    examples = [one for one in EXAMPLES if template == WITH_TOOLS or not one.tools]
    for max_length, over_long in product((None, 60), ("drop", "truncate")):
        rules = TokenizeOptions(max_length, over_long)
        expected = [
            (place, ids, labels)
            for place, example in enumerate(examples)
            for whole in tokenize_naively(tokenizer, example)
            for ids, labels in fitted(example, *whole, rules)
        ]
        kept = [one for one in expected if TokenizedExample(np.array(one[1]), np.array(one[2])).num_supervised]
        parts = list(tokenize_shards(tokenizer, examples, rules))
        found = [
            (int(source), part.ids_N[start:stop].tolist(), part.labels_N[start:stop].tolist())
            for part in parts
            for source, start, stop in zip(part.sources_M, part.offsets_M, part.offsets_M[1:], strict=False)
        ]
        assert found == kept
        empty = [place for part in parts for place in part.empty_S]
        assert empty == [place for place, ids, labels in expected if (place, ids, labels) not in kept]


def test_first_bad_example_is_reported_even_if_a_later_one_fails_sooner(monkeypatch):
    monkeypatch.setattr(tokenize, "CHUNK_EXAMPLES", 1)
    tokenizer = merging_tokenizer("{{ messages[0].content + 1 if messages[0].content == 'no' }}" + CHATML)
    long, refused = conversation(1, "a" * 90, "b"), conversation(2, "no", "b")
    with pytest.raises(DataError, match="tokens long"):
        list(tokenize_shards(tokenizer, [EXAMPLES[0], long, refused], TokenizeOptions(60, "error")))
    with pytest.raises(DataError, match="rejects the conversation"):
        list(tokenize_shards(tokenizer, [EXAMPLES[0], refused, long], TokenizeOptions(60, "error")))

"""What rewards see of a completion, and reward functions as people write them for TRL."""

from __future__ import annotations

import asyncio
import re

import pytest

from lmray.data.base import Example
from lmray.data.reasoning import MARKERS
from lmray.errors import ConfigError
from lmray.rewards.base import Answered
from lmray.rewards.exact_match import ExactMatch
from lmray.rewards.python import Python
from lmray.rewards.regex import Regex

PROMPT = [{"role": "system", "content": "Add."}, {"role": "user", "content": "1 + 41?"}]
EXAMPLE = Example((*PROMPT, {"role": "assistant", "content": "42"}), "rows:1", {"prompt": PROMPT, "task": "sum"})
ANSWERS = [Answered(EXAMPLE, "42", 2, (7, 2)), Answered(EXAMPLE, "seven", 1, (9,))]


def test_rewards_score_the_final_answer():
    reasoned, unfinished = Answered(EXAMPLE, "<think>7?</think>42", 9), Answered(EXAMPLE, "42", 1, opened=MARKERS[0])
    assert [ExactMatch().score(one) for one in (reasoned, unfinished)] == [1, 0]
    assert [Regex(pattern=one).score(reasoned) for one in ("7", "^42$", r"^<think>.*<\/think>")] == [0, 1, 1]


def from_messages(prompts, completions, **kwargs):
    return [
        float(prompt == PROMPT and one[0]["content"] == "42") for prompt, one in zip(prompts, completions, strict=True)
    ]


def guarded(completions, **kwargs):
    return [float(isinstance(one, list) and one[-1].get("content") == "42") for one in completions]


def not_applicable(task, completions, **kwargs):
    return [
        1.0 if kind == "sum" and one[0]["content"] == "42" else None
        for kind, one in zip(task, completions, strict=True)
    ]


async def from_ids(completion_ids, **kwargs):
    await asyncio.sleep(0)
    return [float(ids == [7, 2]) for ids in completion_ids]


def text_contains(completions):
    return [float("42" in one) for one in completions]


def text_length(completions):
    return [float(len(one) == 2) for one in completions]


def text_pattern(completions):
    return [float(bool(re.search(r"\d", one))) for one in completions]


def text_equals(completions, expected):
    return [float(one == wanted) for one, wanted in zip(completions, expected, strict=True)]


def broken(completions):
    return [one[0]["text"] for one in completions]


@pytest.mark.parametrize(
    "function",
    [from_messages, guarded, not_applicable, from_ids, text_contains, text_length, text_pattern, text_equals],
)
def test_functions_for_trl_and_for_texts_run_unchanged(function):
    score = Python(function=f"{__name__}:{function.__name__}").start(storage=None, device="cpu")
    assert score(ANSWERS) == score(ANSWERS) == [1.0, 0.0]


def test_a_function_that_fails_is_found_by_a_check():
    with pytest.raises(ConfigError, match="failed: KeyError: 'text'"):
        Python(function=f"{__name__}:broken").try_out(EXAMPLE)

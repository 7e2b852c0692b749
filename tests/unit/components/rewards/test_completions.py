"""The inputs that rewards receive, and compatibility with reward functions written for TRL."""

from __future__ import annotations

import asyncio
import math
import re

import pytest

from lmray.components.rewards.base import RewardInput
from lmray.components.rewards.exact_match import ExactMatch
from lmray.components.rewards.python import Python
from lmray.components.rewards.regex import Regex
from lmray.data.base import Example
from lmray.data.reasoning import MARKERS
from lmray.errors import ConfigError

PROMPT = [{"role": "system", "content": "Add."}, {"role": "user", "content": "1 + 41?"}]
EXAMPLE = Example((*PROMPT, {"role": "assistant", "content": "42"}), "rows:1", {"prompt": PROMPT, "task": "sum"})
COMPLETIONS = [RewardInput(EXAMPLE, "42", 2, (7, 2)), RewardInput(EXAMPLE, "seven", 1, (9,))]


def test_rewards_score_the_final_answer():
    reasoned, unfinished = (
        RewardInput(EXAMPLE, "<think>7?</think>42", 9),
        RewardInput(EXAMPLE, "42", 1, open_markers=MARKERS[0]),
    )
    assert [ExactMatch().score(one) for one in (reasoned, unfinished)] == [1, 0]
    assert [Regex(pattern=one).score(reasoned) for one in ("7", "^42$", r"^<think>.*<\/think>")] == [0, 1, 1]


def from_messages(prompts, completions, **kwargs):
    return [
        float(prompt == PROMPT and completion[0]["content"] == "42")
        for prompt, completion in zip(prompts, completions, strict=True)
    ]


def guarded(completions, **kwargs):
    return [float(isinstance(completion, list) and completion[-1].get("content") == "42") for completion in completions]


def not_applicable(task, completions, **kwargs):
    return [
        1.0 if kind == "sum" and completion[0]["content"] == "42" else None
        for kind, completion in zip(task, completions, strict=True)
    ]


async def from_ids(completion_ids, **kwargs):
    await asyncio.sleep(0)
    return [float(ids == [7, 2]) for ids in completion_ids]


def text_pattern(completions):
    return [float(bool(re.search(r"\d", completion))) for completion in completions]


def broken(completions):
    return [completion[0]["text"] for completion in completions]


@pytest.mark.parametrize(
    ("function", "conversational"), [(from_messages, None), (guarded, None), (from_ids, None), (text_pattern, False)]
)
def test_a_function_gets_messages_as_in_trl_or_strings_if_it_asks(function, conversational):
    reward = Python(function=f"{__name__}:{function.__name__}", conversational=conversational)
    score = reward.make_scorer(storage=None, device="cpu")
    assert score(COMPLETIONS) == score(COMPLETIONS) == [1.0, 0.0]


def test_none_is_no_reward():
    reward = Python(function=f"{__name__}:not_applicable")
    first, second = reward.make_scorer(storage=None, device="cpu")(COMPLETIONS)
    assert first == 1.0 and math.isnan(second)


def test_dry_run_reports_failing_function():
    with pytest.raises(ConfigError, match="failed: KeyError: 'text'"):
        Python(function=f"{__name__}:broken").dry_run(EXAMPLE)

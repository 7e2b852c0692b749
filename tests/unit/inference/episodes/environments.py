"""Environments and a scripted engine for the tests of episodes."""

from __future__ import annotations

import asyncio
import json
import random
import threading
from functools import cache

from lmray.data.base import Example
from lmray.inference.engines.base import SamplingParams, TokenEvent, TokenLogprob
from lmray.inference.episodes.args import EpisodeArgs
from lmray.inference.episodes.loop import EpisodeRequest, EpisodeRunner
from lmray.testing.tiny import tiny_tokenizer

HERE = "tests.unit.inference.episodes.environments"
TEMPLATE = (
    "{% for t in tools or [] %}{{ t.function.name }};{% endfor %}"
    "{% for m in messages %}<|im_start|>{{ m.role[0] }}{{ m.content or '' }}{% for c in m.tool_calls or [] %}"
    "<tool_call>{{ {'name': c.function.name, 'arguments': c.function.arguments} | tojson }}</tool_call>"
    "{% endfor %}<|im_end|>{% endfor %}{% if add_generation_prompt %}<|im_start|>a{% endif %}"
)
LOG: list[str] = []
RELEASE = threading.Event()


@cache
def make_tokenizer():
    tokenizer = tiny_tokenizer()
    tokenizer.add_tokens(["<tool_call>", "</tool_call>"])
    tokenizer.chat_template = TEMPLATE
    return tokenizer


def call(name: str, **arguments) -> str:
    return f"<tool_call>{json.dumps({'name': name, 'arguments': arguments})}</tool_call>"


class Drawers:
    """Four drawers hide the digits 0 to 3."""

    def reset(self, seed, **_):
        self.digits = hide_digits(seed)

    def open(self, d: str) -> str:
        """Opens a drawer.

        Args:
            d: Its letter.
        """
        return self.digits[d]


def hide_digits(seed: int) -> dict[str, str]:
    return dict(zip("abcd", random.Random(seed).sample("0123", 4), strict=True))


class Desk:
    """Written as for TRL. The row's `fault` says what goes wrong."""

    def __init__(self):
        self.thread = threading.get_ident()
        self.total = 0

    def reset(self, fault="", **row) -> str:
        self.fault = fault
        self._fail("reset")
        return f" ({row['hint']})" if "hint" in row else None

    def add(self, number: int) -> int:
        """Adds to the total.

        Args:
            number: What to add.
        """
        assert threading.get_ident() == self.thread
        LOG.append(f"add {number}")
        self._fail("tool")
        self.total += number
        return self.total

    async def echo(self, text: str, times: int = 1) -> str:
        """Repeats.

        Args:
            text: What to repeat.
            times: How often.
        """
        if self.fault == "async hangs":
            await asyncio.Event().wait()
        return text * times

    @property
    def secret(self):
        raise AssertionError("a property is no tool")

    def get_reward(self):
        self._fail("reward")
        return {"no reward": None, "text reward": "high"}.get(self.fault, float(self.total))

    def close(self):
        LOG.append("close")
        RELEASE.set()
        self._fail("close")

    def _fail(self, where):
        if self.fault == f"{where} raises":
            raise OSError("down")
        if self.fault == f"{where} exits":
            raise SystemExit(3)
        if self.fault == f"{where} hangs":
            RELEASE.wait(60)


def double(number: int) -> int:
    """Doubles.

    Args:
        number: What to double.
    """
    return 2 * number


def undocumented(number):
    return number


def read_total(completions, **kwargs):
    environments = kwargs.get("environments", [])
    assert "close" not in LOG[-1:], "the environment is still open"
    return [
        100.0 * environment.total + len(messages)
        for environment, messages in zip(environments, completions, strict=True)
    ]


class Script:
    """A `CompleteFn` that writes `turns` in order, as far as a request's limit allows."""

    def __init__(self, tokenizer, turns):
        self.tokenizer, self.turns, self.requests = tokenizer, iter(turns), []

    async def __call__(self, request):
        self.requests.append(request)
        ids = self.tokenizer.encode(next(self.turns), add_special_tokens=False)
        limit = request.sampling.max_tokens
        events = [TokenEvent(request.id, token, logprob=TokenLogprob(token, -1.0)) for token in ids[:limit]]
        if len(ids) >= limit:
            return [*events[:-1], TokenEvent(request.id, ids[limit - 1], "length", events[-1].logprob)]
        stop = self.tokenizer.convert_tokens_to_ids("<|im_end|>")
        return [*events, TokenEvent(request.id, None, "stop", TokenLogprob(stop, -1.0))]


def make_request(prompt="go", max_tokens=900, **columns) -> EpisodeRequest:
    messages = ({"role": "user", "content": prompt}, {"role": "assistant", "content": ""})
    return EpisodeRequest(Example(messages, "rows:1", columns), SamplingParams(max_tokens, seed=1, logprobs=0))


def make_runner(tokenizer=None, *, scorers=(), max_length=2000, **fields) -> EpisodeRunner:
    args = EpisodeArgs(**{"environment": f"{HERE}:Desk"} | fields)
    return EpisodeRunner(args, tokenizer or make_tokenizer(), max_length=max_length, scorers=scorers)


def play(turns, request=None, tokenizer=None, **fields):
    """The episode in which the model writes `turns`, and the engine's requests."""
    LOG.clear()
    RELEASE.clear()
    script = Script(tokenizer or make_tokenizer(), turns)
    runner = make_runner(tokenizer, **fields)
    (episode,) = asyncio.run(runner.run_all([request or make_request()], script, batch_size=1))
    return episode, script.requests

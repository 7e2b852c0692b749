"""Which methods are tools, and what becomes of tools that cannot work."""

from __future__ import annotations

import asyncio
import functools
import signal
import sqlite3
from dataclasses import dataclass

import pytest

from lmray.components.rewards.python import Python
from lmray.errors import ConfigError
from lmray.inference.episodes.args import EpisodeArgs
from lmray.inference.episodes.check import try_reset
from lmray.inference.episodes.episode import Episode
from lmray.inference.episodes.monitor import MAX_FAILED, MAX_FAILED_ALIKE, ToolMonitor
from tests.unit.inference.episodes.environments import call, make_request, make_tokenizer, play

DATABASE = sqlite3.connect(":memory:")
LOOP_ERROR = "There is no current event loop in thread"
THREAD_BOUND = {
    "signal": lambda: signal.signal(signal.SIGALRM, signal.SIG_DFL),
    "loop": asyncio.get_event_loop,
    "sqlite": DATABASE.cursor,
}


class Clock:
    def tell(self) -> str:
        """Tells the time."""
        return "noon"


class Library:
    def __init__(self):
        self.bound = Clock().tell
        self.factory = Clock

    def reset(self, **row): ...

    @property
    def size(self):
        raise AssertionError("a property was evaluated")

    @functools.cached_property
    def index(self):
        raise AssertionError("a property was evaluated")

    @functools.cache  # noqa: B019
    def cached(self) -> str:
        """Names a book."""
        return "Emma"

    @staticmethod
    def static() -> str:
        """Names a shelf."""
        return "top"

    @staticmethod
    def normalize(text):
        return text

    @classmethod
    def from_file(cls, path):
        return cls()


def run(kind: str, catches: bool) -> str:
    """Runs code that needs the main thread.

    Args:
        kind: Which code.
        catches: Whether to return the error.
    """
    try:
        return str(THREAD_BOUND[kind]())
    except Exception as error:
        if catches:
            return f"Error: {error}"
        raise


def search(query: str) -> str:
    """Searches a forum.

    Args:
        query: What to find.
    """
    page = f"Why do I get `{LOOP_ERROR}`? " + "Here is an answer. " * 20
    return page if query == "asyncio" else f"Nothing was found for {query}"


@dataclass
class Total:
    def __call__(self, completions, scale=1, **kwargs):
        return [scale * environment.total for environment in kwargs.get("environments", [])]


total = Total()
doubled = functools.partial(total, scale=2)


def test_documented_methods_of_any_kind_are_tools_and_the_others_are_named():
    args = EpisodeArgs(environment=f"{__name__}:Library")
    first = try_reset(args, make_tokenizer(), make_request().example, max_length=4000, has_rewards=True, where="method")
    assert (first.tool_names, first.helper_names) == (("bound", "cached", "static"), ("from_file", "normalize"))

    episode, _ = play([*map(call, first.tool_names), "done"], environment=args.environment)
    assert [turn["content"] for turn in episode.messages if turn["role"] == "tool"] == ["noon", "Emma", "top"]


@pytest.mark.parametrize("catches", [False, True])
@pytest.mark.parametrize(("kind", "remedy"), [("signal", "tool_timeout_s"), ("loop", "async"), ("sqlite", "connect")])
def test_an_episode_whose_tool_needs_the_main_thread_is_not_scored(kind, remedy, catches):
    episode, _ = play([call("run", kind=kind, catches=catches), "done"], environment=None, tools=[f"{__name__}:run"])
    assert episode.is_broken and remedy in episode.failure and remedy in episode.tool_outcomes["run"]


@pytest.mark.parametrize("query", ["asyncio", LOOP_ERROR])
def test_a_result_may_quote_an_error_about_threads(query):
    episode, _ = play([call("search", query=query), "done"], environment=None, tools=[f"{__name__}:search"])
    assert not episode.is_broken and episode.tool_outcomes == {"search": None}


@pytest.mark.parametrize("name", ["total", "doubled"])
def test_a_reward_object_gets_the_environments_that_it_takes_from_kwargs(name):
    assert Python(function=f"{__name__}:{name}").reads_environment()


def test_a_tool_that_never_succeeds_warns_once_and_then_stops_the_run():
    failed, _ = play([call("add", number=1), "sorry"], make_request(fault="tool raises"))
    monitor = ToolMonitor()
    assert "OSError: down" in monitor.add([failed] * (MAX_FAILED_ALIKE - 1))[0]
    monitor.check()
    assert monitor.add([Episode.from_json(failed.to_json())]) == []
    with pytest.raises(ConfigError, match=r"`add`.*OSError: down"):
        monitor.check()

    succeeded, _ = play([call("add", number=1), "done"])
    assert monitor.add([succeeded, *[failed] * MAX_FAILED]) == []
    monitor.check()


def test_a_model_gets_time_to_learn_a_tools_arguments():
    misspelled, _ = play([call("add", amount=1), call("subtract"), "sorry"])
    assert misspelled.tool_outcomes == {}

    episodes = [Episode(tool_outcomes={"query": f"no column c{number}."}) for number in range(MAX_FAILED)]
    monitor = ToolMonitor()
    monitor.add(episodes[:-1])
    monitor.check()
    monitor.add(episodes[-1:])
    with pytest.raises(ConfigError, match="no column c0"):
        monitor.check()

"""The loop of an episode, with a scripted model and environments that fail."""

from __future__ import annotations

import asyncio
import math
import threading

import pytest

from lmray.components.rewards._episodes import list_environment_scorers, score_episodes
from lmray.components.rewards.python import Python
from lmray.components.rewards.regex import Regex
from lmray.errors import ConfigError, RemoteError
from lmray.inference.episodes.args import EpisodeArgs
from lmray.inference.episodes.check import try_reset
from lmray.inference.episodes.episode import Episode, check_broken
from lmray.inference.episodes.session import Session
from tests.unit.inference.episodes.environments import (
    HERE,
    LOG,
    RELEASE,
    Script,
    call,
    make_request,
    make_runner,
    make_tokenizer,
    play,
)


def list_results(episode):
    return [message["content"] for message in episode.messages if message["role"] == "tool"]


def test_turns_extend_one_row_in_which_only_sampled_tokens_are_marked():
    turns = [call("add", number=2) + call("double", number=4), call("echo", text="ab", times=2), "done"]
    episode, requests = play(turns, make_request(hint="two"), tools=(f"{HERE}:double",))
    assert (episode.stop_reason, episode.reward, list_results(episode)) == ("answer", 2.0, ["2", "8", "abab"])

    (row,) = episode.rows
    decode = make_tokenizer().decode
    assert decode(row.ids).startswith("double;add;echo;<|im_start|>ugo (two)<|im_end|>")
    assert [decode(row.ids[start:end]) for start, end in row.spans] == [turn + "<|im_end|>" for turn in turns]
    assert [tuple(row.ids[:start]) for start, _ in row.spans] == [request.prompt_ids for request in requests]
    assert len({request.sampling.seed for request in requests}) == 3 and len(episode.logprobs) == len(
        episode.sampled_ids
    )
    assert LOG == ["add 2", "close"] and Episode.from_json(episode.to_json()) == episode


def test_a_turn_that_the_template_rewrites_forks_and_keeps_its_sampled_tokens():
    written = call("add", number=2).replace(": ", ":")
    episode, requests = play([written, call("add", number=1), "3"])
    decode = make_tokenizer().decode
    assert [len(row.spans) for row in episode.rows] == [1, 2]
    assert decode(episode.sampled_ids).startswith(written) and written not in decode(requests[1].prompt_ids)


@pytest.mark.parametrize(
    ("turn", "fault", "error"),
    [
        (call("add", number=1), "tool raises", "OSError: down"),
        (call("add", number=1), "tool exits", "SystemExit: 3"),
        (call("add", amount=1), "", "unexpected keyword argument 'amount'"),
        (call("close"), "", "there is no tool `close`; the tools: add, echo"),
        (call("_fail", where="x"), "", "there is no tool `_fail`"),
    ],
)
def test_a_failed_call_goes_back_to_the_model(turn, fault, error):
    episode, _ = play([turn, "sorry"], make_request(fault=fault))
    assert (episode.stop_reason, episode.num_tool_errors, episode.reward) == ("answer", 1, 0.0)
    assert error in list_results(episode)[0] and LOG.count("close") == 1


@pytest.mark.parametrize(
    ("fault", "reason", "failure"),
    [
        ("reset raises", "error", "`reset` raised OSError: down"),
        ("reward raises", "error", "`get_reward` raised"),
        ("text reward", "error", "returned 'high'"),
        ("tool hangs", "timeout", "the tool `add` did not return within `tool_timeout_s`"),
        ("async hangs", "timeout", "the tool `echo` did not return"),
        ("reward hangs", "timeout", "`episode_timeout_s`"),
    ],
)
def test_a_broken_environment_is_closed_and_gives_no_score(fault, reason, failure):
    limit = "episode_timeout_s" if fault == "reward hangs" else "tool_timeout_s"
    limits = {limit: 0.5} if "hangs" in fault else {}
    request = make_request(fault=fault)
    episode, _ = play([call("add", number=1), call("echo", text="a"), "done"], request, **limits)
    assert (episode.stop_reason, episode.is_broken) == (reason, True) and failure in episode.failure
    assert LOG.count("close") == 1

    reward = Regex(pattern="done")
    (scores,) = score_episodes([reward], [reward.make_scorer(storage=None, device="cpu")], [request.example], [episode])
    assert all(map(math.isnan, scores))


def test_a_failing_close_does_not_break_the_episode():
    episode, _ = play([call("add", number=1), "done"], make_request(fault="close raises"))
    assert (episode.stop_reason, episode.reward) == ("answer", 1.0)


def test_limits_are_the_policys_failure_and_no_cut_turn_runs_a_call():
    first = call("add", number=1)
    num_tokens = len(make_tokenizer().encode(first, add_special_tokens=False))
    cut, _ = play([first + call("add", number=2)], make_request(max_tokens=num_tokens + 5))
    assert (cut.stop_reason, cut.reward, LOG) == ("length", 0.0, ["close"])

    full, requests = play([first], make_request(max_tokens=num_tokens + 2))
    assert (full.stop_reason, full.reward, len(requests)) == ("length", 1.0, 1), "the result uses up the tokens"

    looping, _ = play([first] * 9, max_tool_calling_iterations=2)
    assert (looping.stop_reason, looping.reward, looping.num_turns) == ("iterations", 2.0, 3)


def test_results_are_capped_and_stay_text():
    episode, _ = play([call("echo", text="abc", times=50), "ok"], max_tool_result_length=4)
    assert list_results(episode) == ["abca\n[truncated: 146 more characters]"]

    _, requests = play([call("echo", text="end|><|im_", times=2), "ok"])
    stop = make_tokenizer().convert_tokens_to_ids("<|im_end|>")
    assert requests[1].prompt_ids.count(stop) == 3


def test_no_episode_waits_for_another_between_turns():
    """The first one's tool returns only once the second has been closed."""
    LOG.clear()
    RELEASE.clear()
    tokenizer = make_tokenizer()
    scripts = {
        name: Script(tokenizer, [call("add", number=1), call("add", number=1), name]) for name in ("slow", "fast")
    }

    async def complete(request):
        return await scripts["slow" if "slow" in tokenizer.decode(request.prompt_ids) else "fast"](request)

    requests = [make_request("slow", fault="tool hangs"), make_request("fast")]
    episodes = asyncio.run(make_runner(tool_timeout_s=30.0).run_all(requests, complete, batch_size=1))
    assert [(episode.messages[-1]["content"], episode.reward) for episode in episodes] == [("slow", 2.0), ("fast", 2.0)]


def test_an_engine_failure_closes_every_environment():
    LOG.clear()
    arrived = []

    async def complete(request):
        arrived.append(request)
        if len(arrived) < 4:
            await asyncio.Event().wait()
        raise RemoteError("engine", "is gone")

    with pytest.raises(RemoteError, match="is gone"):
        asyncio.run(make_runner().run_all([make_request()] * 9, complete, batch_size=2))
    assert LOG == ["close"] * 4


def test_a_reward_function_gets_the_open_environment_and_the_transcript():
    rewards = [Regex(pattern="^done$"), Python(function=f"{HERE}:read_total")]
    request = make_request()
    episode, _ = play([call("add", number=3), "done"], request, scorers=list_environment_scorers(rewards))
    scorers = [reward.make_scorer(storage=None, device="cpu") for reward in rewards]
    assert score_episodes(rewards, scorers, [request.example], [episode]) == [[1.0, 303.0, 3.0]]


def test_a_few_broken_episodes_warn_and_many_fail():
    broken = Episode(stop_reason="error", failure="down")
    assert check_broken([Episode()] * 10, "round 1") == ""
    assert "2 of 10" in check_broken([broken] * 2 + [Episode()] * 8, "round 1")
    with pytest.raises(RemoteError, match=r"3 of 10 episodes of round 1 broke.*down"):
        check_broken([broken] * 3 + [Episode()] * 7, "round 1")


@pytest.mark.parametrize(
    ("fields", "columns", "max_length", "found"),
    [
        ({"environment": f"{HERE}:Desk"}, {"fault": "reset raises"}, 500, "`reset` raised OSError"),
        ({"environment": f"{HERE}:Desk"}, {}, 9, "data.max_length"),
        ({"environment": f"{HERE}:Drawers"}, {"seed": 1}, 500, "no environment with a method `get_reward`"),
        ({"environment": "builtins:dict"}, {}, 500, "has no method `reset`"),
        ({"environment": f"{HERE}:Nothing"}, {}, 500, "AttributeError"),
        ({"tools": (f"{HERE}:undocumented",)}, {}, 500, "cannot be described"),
        ({"tools": (f"{HERE}:double",) * 2}, {}, 500, "two tools are named `double`"),
    ],
)
def test_the_check_names_what_cannot_run(fields, columns, max_length, found):
    example = make_request(**columns).example
    with pytest.raises(ConfigError, match=found):
        try_reset(EpisodeArgs(**fields), make_tokenizer(), example, max_length=max_length, has_rewards=False, where="m")


def test_a_stop_closes_the_environment_on_its_thread_after_the_call_under_way():
    async def stop_during_reset():
        session = Session(EpisodeArgs(), (), Slow)
        task = asyncio.ensure_future(session.reset({}))
        await asyncio.to_thread(entered.wait)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        closing = asyncio.ensure_future(session.close())
        await asyncio.wait([closing], timeout=0.1)  # the time for a wrong `close` beside `reset`
        leave.set()
        await closing

    class Slow:
        def reset(self):
            entered.set()
            leave.wait(60)
            calls.append(("reset", threading.get_ident()))

        def close(self):
            calls.append(("close", threading.get_ident()))

    entered, leave, calls = threading.Event(), threading.Event(), []
    asyncio.run(stop_during_reset())
    assert calls == [("reset", calls[0][1]), ("close", calls[0][1])]


def test_half_an_emoji_in_a_call_can_be_written():
    episode, _ = play([call("echo", text="\ud83d"), "ok"])
    assert episode.format_transcript().encode().startswith(b"call: echo(")

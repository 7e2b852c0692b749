"""The loop of an episode: sample a turn, run its tool calls, and repeat until the model answers or meets a limit.

Every episode is a task of its own, so none waits for another between turns. Every prompt is built anew from the
messages, as the endpoint does it; a tool's result is never appended to the earlier tokens.
"""

from __future__ import annotations

import math
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from lmray.common.redaction import redact_urls
from lmray.data.base import Example
from lmray.inference.engines._gather import CompleteFn, gather_or_cancel
from lmray.inference.engines.base import Request, SamplingParams, TokenEvent
from lmray.inference.episodes.args import EpisodeArgs
from lmray.inference.episodes.chat import ChatTurn, add_observation, make_result
from lmray.inference.episodes.episode import Episode, StopReason
from lmray.inference.episodes.session import BrokenEnvironmentError, Session
from lmray.inference.episodes.tools import describe_tools, import_callable
from lmray.inference.protocol.failures import RequestError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

EPISODES_PER_SLOT = 2
"""Open episodes per slot of the engine's batch: while one waits for a tool, the other is sampled."""

Scorer = Callable[[Example, Episode, Any], Any]
"""Takes a finished episode and its open environment. Returns a reward or None, or an awaitable of that."""


@dataclass(frozen=True)
class EpisodeRequest:
    """One episode to run."""

    example: Example
    sampling: SamplingParams
    """Its `max_tokens` are those of all turns and tool results together."""


class EpisodeRunner:
    """Runs episodes on any engine. Raises ConfigError if a tool or the environment cannot be imported."""

    def __init__(
        self, args: EpisodeArgs, tokenizer: PreTrainedTokenizerBase, *, max_length: int, scorers: Sequence[Scorer] = ()
    ):
        self._args = args
        self._tokenizer = tokenizer
        self._max_length = max_length
        self._scorers = scorers
        self._functions = [import_callable(reference, "tools") for reference in args.tools]
        self._factory = import_callable(args.environment, "environment") if args.environment else None
        self._schemas: dict[tuple[type, tuple[str, ...]], list[dict[str, Any]]] = {}

    async def run_all(
        self,
        requests: Sequence[EpisodeRequest],
        complete: CompleteFn,
        *,
        batch_size: int,
        progress: Callable[[int], None] = lambda num_done: None,
    ) -> list[Episode]:
        """The episodes of `requests`, in order, from an engine with `batch_size` slots. Raises the engine's errors, and
        ConfigError for tools that cannot be offered."""
        remaining = enumerate(requests)
        episodes: dict[int, Episode] = {}

        async def run_remaining() -> None:
            for index, request in remaining:
                episodes[index] = await self._run(request, complete)
                progress(len(episodes))

        await gather_or_cancel(run_remaining() for _ in range(min(len(requests), EPISODES_PER_SLOT * batch_size)))
        return [episodes[index] for index in range(len(requests))]

    def run_inline(
        self,
        requests: Sequence[EpisodeRequest],
        run_workload: Callable[..., Any],
        *,
        batch_size: int,
        progress: Callable[[int], None],
    ) -> list[Episode]:
        """`run_all` on a model of this thread. `run_workload` is that of `lmray.inference.engines.native`, bound to the
        model. `progress` is also called while no episode ends, and may raise."""
        num_done = 0

        def count(done: int) -> None:
            nonlocal num_done
            num_done = done

        batch_size = max(1, min(batch_size, len(requests)))
        workload = partial(self.run_all, requests, batch_size=batch_size, progress=count)
        episodes = run_workload(
            workload, batch_size=batch_size, max_length=self._max_length, poll=lambda: progress(num_done)
        )
        progress(len(episodes))
        return episodes

    def open_session(self) -> Session:
        return Session(self._args, self._functions, self._factory)

    def describe_tools(self, session: Session) -> list[dict[str, Any]]:
        """The `tools` of each request of an episode, once `session` is reset."""
        kind = (type(session.environment), tuple(session.tools))
        if kind not in self._schemas:
            self._schemas[kind] = describe_tools(session.tools)
        return self._schemas[kind]

    async def _run(self, request: EpisodeRequest, complete: CompleteFn) -> Episode:
        episode = Episode()
        session = self.open_session()
        try:
            episode.observation = await session.reset(request.example.columns)
            episode.stop_reason = await self._take_turns(request, episode, session, complete)
            await self._score(request.example, episode, session)
        except BrokenEnvironmentError as error:
            episode.stop_reason = error.stop_reason
            episode.failure = redact_urls(f"{request.example.where}: {error}")
        finally:
            await session.close()
        episode.tool_outcomes = session.tool_outcomes
        return episode

    async def _take_turns(
        self, request: EpisodeRequest, episode: Episode, session: Session, complete: CompleteFn
    ) -> StopReason:
        tools = self.describe_tools(session)
        prompt = add_observation(request.example, episode.observation).prompt
        turn = self._make_first_turn(prompt, tools)
        first_length = len(turn.prompt.ids)

        while True:
            # A chat template may drop earlier reasoning, so that the prompt grows by less than was sampled.
            num_used = max(len(turn.prompt.ids) - first_length, len(episode.sampled_ids))
            max_tokens = min(request.sampling.max_tokens - num_used, self._max_length - len(turn.prompt.ids))
            if max_tokens < 1:
                return "length"

            sampling = _make_sampling(request.sampling, max_tokens, episode.num_turns)
            events = await complete(_make_request(turn, sampling))
            message = _record_turn(episode, turn, events)
            if events[-1].finish_reason == "length":  # none of its calls is run, not even a whole one
                return "length"
            if "tool_calls" not in message:
                return "answer"
            if episode.num_turns > (self._args.max_tool_calling_iterations or math.inf):
                return "iterations"

            for call in message["tool_calls"]:
                text, is_error = await session.call_tool(call["function"]["name"], call["function"]["arguments"])
                episode.messages.append(make_result(call, text))
                episode.num_tool_errors += is_error

            try:
                turn = ChatTurn(self._tokenizer, [*prompt, *episode.messages], tools)
            except RequestError as error:  # as for parallel calls, where the template has a place for one
                episode.failure = error.found
                return "rejected"

    def _make_first_turn(self, prompt: Sequence[dict[str, Any]], tools: Sequence[dict[str, Any]]) -> ChatTurn:
        """The policy has had no turn yet, so a failure is not its own."""
        try:
            turn = ChatTurn(self._tokenizer, prompt, tools)
        except RequestError as error:
            raise BrokenEnvironmentError("error", f"the endpoint would refuse the prompt: {error.found}") from None
        if len(turn.prompt.ids) >= self._max_length:
            found = f"the prompt has {len(turn.prompt.ids)} tokens, and `data.max_length` is {self._max_length}"
            raise BrokenEnvironmentError("error", found)
        return turn

    async def _score(self, example: Example, episode: Episode, session: Session) -> None:
        environment = session.environment
        if hasattr(environment, "get_reward"):
            episode.reward = await session.score("`get_reward`", environment.get_reward)
        for scorer in self._scorers:
            score = await session.score("a reward function", partial(scorer, example, episode, environment))
            episode.scores.append(score)


def _make_sampling(sampling: SamplingParams, max_tokens: int, number: int) -> SamplingParams:
    """The parameters of turn `number`. With one seed for all turns, they would draw the same random numbers."""
    seed = None if sampling.seed is None else sampling.seed + number
    return replace(sampling, max_tokens=max_tokens, seed=seed)


def _make_request(turn: ChatTurn, sampling: SamplingParams) -> Request:
    prompt = turn.prompt
    return Request(uuid.uuid4().hex, prompt.ids, sampling, images=prompt.images)


def _record_turn(episode: Episode, turn: ChatTurn, events: Sequence[TokenEvent]) -> dict[str, Any]:
    """Adds the turn's tokens and its message to `episode`, and returns the message."""
    logprobs = [event.logprob for event in events if event.logprob is not None]
    # Only the log-probabilities tell which stop token was sampled.
    sampled_ids = [token.token_id for token in logprobs] or [token for event in events for token in event.token_ids]
    episode.add_turn(turn.prompt.ids, sampled_ids)
    episode.logprobs += [token.logprob for token in logprobs]

    message = turn.parse(events)
    episode.messages.append(message)
    return message

"""Incremental conversion of one completion's tokens into text, log-probabilities and tool calls."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, Protocol

from transformers import PreTrainedTokenizerBase, TokenizersBackend

from lmray.data.chat.control_tokens import get_control_tokens
from lmray.data.reasoning import CHANNEL_TOKENS, ChannelStream, count_partial_match
from lmray.inference.engines.base import Request, TokenEvent, TokenLogprob
from lmray.inference.output.detokenize import CompletionText, Detokenizer, StopStrings
from lmray.inference.output.filters.base import FilterMatch, TextFilter
from lmray.inference.output.reasoning import ReasoningStream
from lmray.inference.output.response_template import ResponseStream
from lmray.inference.protocol.filters import FilterChain, filter_tool_call
from lmray.inference.protocol.tokens import TokenInfo
from lmray.inference.protocol.tools import ToolCallParser
from lmray.models.vision.image import Image


class Backend(Protocol):
    """A source of tokens: an in-process engine or remote replicas."""

    def stream(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        """Stream the tokens of `request`. Closing the generator early aborts the request. Raises LmrayError."""
        ...

    async def adapters(self) -> tuple[str, ...]:
        """Handles of the adapters that requests may use. Raises LmrayError while nothing can be served."""
        ...

    async def ready(self) -> None:
        """Raise LmrayError unless requests can be served."""
        ...

    async def stats(self) -> list[dict[str, Any]]:
        """`Engine.stats` of each engine. Raises LmrayError."""
        ...


@dataclass(frozen=True)
class TokenizedPrompt:
    """A tokenized prompt."""

    ids: tuple[int, ...]
    text: str
    """The text that `echo` puts before the completion."""
    images: tuple[Image, ...] = ()


@dataclass(frozen=True)
class Delta:
    """What one token or several add to a completion, possibly no text. The last delta has a `finish_reason`."""

    text: str
    finish_reason: str | None = None
    calls: tuple[dict[str, Any], ...] = ()
    """Tool calls that its last token completes."""
    logprobs: tuple[TokenInfo, ...] = ()
    """Token log-probabilities, if requested."""
    prompt_logprobs: tuple[TokenLogprob | None, ...] = ()
    """Prompt log-probabilities, in the first delta."""
    filter_matches: tuple[FilterMatch, ...] = ()
    reasoning: str = ""
    num_tokens: int = 1


class DelayedStops:
    """Stop strings that count only if they end after the completion's first `min_tokens` tokens, as in vLLM."""

    def __init__(self, stops: Sequence[str], min_tokens: int):
        self._strings = stops
        self._stops = StopStrings(stops)
        self._num_left = min_tokens
        self._held = ""

    def push(self, text: str, num_tokens: int, finish_reason: str | None) -> tuple[str, str | None]:
        """The part of `text`, from `num_tokens` more tokens, that can be sent; and the finish reason, if any."""
        text = self._held + text
        self._held = ""
        self._num_left -= num_tokens
        if self._num_left >= 0:
            if finish_reason is None:
                self._held = self._find_open_end(text)
            return text.removesuffix(self._held), finish_reason

        text = self._stops.push(text)
        if self._stops.stopped:
            return text, "stop"
        if finish_reason is not None:
            text += self._stops.finish()
        return text, finish_reason

    def _find_open_end(self, text: str) -> str:
        """The end of `text` that later tokens may complete to a stop string, and that holds none yet."""
        end = text[len(text) - count_partial_match(text, self._strings) :]
        while any(stop in end for stop in self._strings):
            end = end[1:]
        return end


class CompletionBuilder:
    """Turns the token events of one completion into deltas."""

    def __init__(
        self,
        tokenizer: PreTrainedTokenizerBase,
        stops: tuple[str, ...] = (),
        *,
        calls: ToolCallParser | None = None,
        echo: TokenizedPrompt | None = None,
        filters: Sequence[TextFilter] = (),
        reasoning: ReasoningStream | ChannelStream | None = None,
        response: ResponseStream | None = None,
        delayed_stops: DelayedStops | None = None,
    ):
        """`calls` and `reasoning` extract tool calls and reasoning content from the text. `echo` is a prompt to
        prepend, which `filters` do not see. `response` decodes the tokens, in place of `stops` and `reasoning`.
        `delayed_stops` replace `stops`, and those of `response`."""
        self.num_cached_tokens = 0
        """The prompt's tokens that came from the prefix cache, as far as the engine has said."""
        self._delayed_stops = delayed_stops
        self._response = response
        self._reasoning = reasoning
        self._reasoning_filters = FilterChain(filters)
        self._tokenizer = tokenizer
        self._is_reasoning = False
        markers = {*(calls.markers if calls else ()), *(CHANNEL_TOKENS if isinstance(reasoning, ChannelStream) else ())}
        self._hidden_ids = _find_hidden_ids(tokenizer, markers)
        self._text = CompletionText(_make_decoder(tokenizer), stops)
        self._filter_configs = tuple(filters)
        self._filters = FilterChain(filters)
        self._calls = calls
        self._echo = echo
        self._start = len(echo.text) if echo is not None else 0
        self._is_plain = not (stops or delayed_stops or filters or calls or reasoning or response)

    def push(self, event: TokenEvent) -> Delta:
        """The delta for `event`; text that may start a tool call is held back. If the model stops after calling tools,
        the finish reason is `tool_calls`. Must not be called after a delta with a `finish_reason`."""
        logprobs = self._token_logprobs(event)
        prompt_logprobs = event.prompt_logprobs or ()
        return self._advance(event.token_ids, event.finish_reason, event.num_tokens, logprobs, prompt_logprobs)

    def push_joined(self, event: TokenEvent) -> list[Delta]:
        """The deltas for an event that may have several tokens: as few as say the same as `push` for each token. Tokens
        after the one that ends the completion are left out."""
        if event.num_cached_tokens > self.num_cached_tokens:
            self.num_cached_tokens = event.num_cached_tokens
        if self._is_plain or not event.earlier_ids:
            return [self.push(event)]

        # Token by token, because it matters at which one the completion ends, or turns from reasoning to text or calls.
        deltas = []
        for token_id in event.earlier_ids:
            deltas.append(self._advance((token_id,), None, 1))
            if deltas[-1].finish_reason is not None:
                return _merge_deltas(deltas)

        num_earlier = len(event.earlier_ids)
        deltas.append(self._advance(event.token_ids[num_earlier:], event.finish_reason, event.num_tokens - num_earlier))
        return _merge_deltas(deltas)

    def _advance(
        self,
        token_ids: Sequence[int],
        finish_reason: str | None,
        num_tokens: int,
        logprobs: tuple[TokenInfo, ...] = (),
        prompt_logprobs: tuple[TokenLogprob | None, ...] = (),
    ) -> Delta:
        """The delta for `token_ids`, which count as `num_tokens` in the usage."""
        reasoning, text, reason = self._decode(token_ids, finish_reason)
        in_reasoning: tuple[FilterMatch, ...] = ()
        if self._filter_configs and (reasoning or self._is_reasoning):
            reasoning, in_reasoning = self._filter_reasoning(reasoning, ends=reason is not None or bool(text))
        if self._reasoning_filters.stopped:
            return Delta("", "content_filter", (), logprobs, prompt_logprobs, in_reasoning, reasoning, num_tokens)
        calls: tuple[dict[str, Any], ...] = ()
        if self._calls is not None:
            text, calls = self._calls.push(text)
            reason = "tool_calls" if self._calls.done else reason
            if reason is not None:
                rest, last = self._calls.abort() if reason == "length" else self._calls.finish()
                text = text + rest
                calls = calls + last
                reason = "tool_calls" if self._calls.num_calls and reason == "stop" else reason
        text, calls, reason, matches = self._apply_filters(text, calls, reason)
        if self._echo is not None:
            text = self._echo.text + text
            self._echo = None
        return Delta(text, reason, calls, logprobs, prompt_logprobs, (*in_reasoning, *matches), reasoning, num_tokens)

    def _decode(self, token_ids: Sequence[int], finish_reason: str | None) -> tuple[str, str, str | None]:
        """The new reasoning content, the new text, and the finish reason if the completion ends."""
        if self._response is not None:
            reasoning, text, reason = self._response.push_all(token_ids, finish_reason)
            if self._delayed_stops is not None:
                text, reason = self._delayed_stops.push(text, len(token_ids), reason)
            return reasoning, text, reason

        num_tokens = len(token_ids)
        if not self._hidden_ids.isdisjoint(token_ids):
            token_ids = [token_id for token_id in token_ids if token_id not in self._hidden_ids]
        text, reason = self._text.push_all(token_ids, finish_reason)
        if self._delayed_stops is not None:
            text, reason = self._delayed_stops.push(text, num_tokens, reason)
        if self._reasoning is None:
            return "", text, reason
        reasoning, text = self._reasoning.push(text, last=reason is not None)
        return reasoning, text, reason

    def _filter_reasoning(self, reasoning: str, *, ends: bool) -> tuple[str, tuple[FilterMatch, ...]]:
        """The filtered reasoning content, and the filter matches in it. `ends`: no more of it follows for now."""
        self._is_reasoning = not ends
        reasoning, matches = self._reasoning_filters.push(reasoning, last=ends)
        if ends and not self._reasoning_filters.stopped:  # channels may return to reasoning
            self._reasoning_filters = FilterChain(self._filter_configs)
        return reasoning, tuple(matches)

    def _apply_filters(
        self, text: str, calls: tuple[dict[str, Any], ...], reason: str | None
    ) -> tuple[str, tuple[dict[str, Any], ...], str | None, tuple[FilterMatch, ...]]:
        """Apply the content filters, which may end the completion. Tool calls are filtered separately from the text,
        because JSON escaping could hide a match."""
        if not self._filter_configs:
            return text, calls, reason, ()
        passed: list[dict[str, Any]] = []
        in_calls: list[FilterMatch] = []
        for call in calls:
            filtered, matches = filter_tool_call(call, self._filter_configs)
            in_calls += matches
            if filtered is None:
                reason = "content_filter"
                break
            passed.append(filtered)
        text, matches = self._filters.push(text, last=reason is not None)
        if self._filters.stopped:  # the completion ended before these calls
            passed = []
            reason = "content_filter"
        return text, tuple(passed), reason, (*in_calls, *matches)

    def _token_logprobs(self, event: TokenEvent) -> tuple[TokenInfo, ...]:
        """Log-probability of the event's token, preceded by those of an echoed prompt."""
        position = self._start + self._text.num_chars
        current = () if event.logprob is None else (TokenInfo(event.logprob.token_id, position, event.logprob),)
        if self._echo is None or event.prompt_logprobs is None:
            return current
        detokenizer = Detokenizer(_make_decoder(self._tokenizer))
        offset = 0
        echoed = []
        for token_id, logprob in zip(self._echo.ids, event.prompt_logprobs, strict=True):
            echoed.append((token_id, offset, logprob))
            offset += len(detokenizer.push(token_id))
        added = offset + len(detokenizer.finish()) - len(self._echo.text)  # special tokens that the tokenizer prepended
        return (*(TokenInfo(token_id, max(0, start - added), logprob) for token_id, start, logprob in echoed), *current)


@dataclass(frozen=True)
class CacheHits:
    """The prefix cache hits of a request, whose prompts have `n` adjacent `builders` each."""

    builders: Sequence[CompletionBuilder]
    n: int

    def count_tokens(self) -> int:
        """`cached_tokens` of the usage, where each prompt counts once. Its completion with the fewest hits computed it;
        the others may have hit what that one left."""
        counts = [builder.num_cached_tokens for builder in self.builders]
        return sum(min(counts[first : first + self.n]) for first in range(0, len(counts), self.n))


def _merge_deltas(deltas: Sequence[Delta]) -> list[Delta]:
    """Joins neighboring deltas, which have no log-probabilities. Reasoning, text and calls keep their order."""
    runs: list[list[Delta]] = []
    has_text = False
    for delta in deltas:
        if not runs or _starts_run(runs[-1][-1], delta, has_text=has_text):
            runs.append([])
            has_text = False
        runs[-1].append(delta)
        has_text = has_text or bool(delta.text)

    return [
        Delta(
            "".join([delta.text for delta in run]),
            run[-1].finish_reason,
            run[-1].calls,
            filter_matches=tuple([match for delta in run for match in delta.filter_matches]),
            reasoning="".join([delta.reasoning for delta in run]),
            num_tokens=sum([delta.num_tokens for delta in run]),
        )
        for run in runs
    ]


def _starts_run(previous: Delta, delta: Delta, *, has_text: bool) -> bool:
    """Whether `delta` cannot join the run that ends with `previous`. `has_text`: whether that run has any text."""
    if previous.calls:
        return True
    if delta.reasoning:  # a delta's reasoning is rendered before its text
        return has_text
    return bool(previous.reasoning)  # all tokens of a delta with reasoning count as reasoning tokens


def _find_hidden_ids(tokenizer: PreTrainedTokenizerBase, markers: Collection[str]) -> frozenset[int]:
    """The control tokens, other than the `markers` that a parser needs."""
    hidden = get_control_tokens(tokenizer).hidden_ids
    if not markers:
        return hidden
    return _remove_markers(tokenizer, hidden, frozenset(markers))


@lru_cache(maxsize=64)  # a tokenizer builds its table of added tokens for every read, and some have thousands
def _remove_markers(tokenizer: PreTrainedTokenizerBase, ids: frozenset[int], markers: frozenset[str]) -> frozenset[int]:
    return ids - {token_id for token_id, token in tokenizer.added_tokens_decoder.items() if token.content in markers}


def _overrides_decode(cls: type[TokenizersBackend]) -> bool:
    return (cls.decode, cls._decode) != (TokenizersBackend.decode, TokenizersBackend._decode)


def _make_decoder(tokenizer: PreTrainedTokenizerBase) -> Callable[[list[int]], str]:
    if isinstance(tokenizer, TokenizersBackend) and not _overrides_decode(type(tokenizer)):
        # What `decode` calls, after converting its arguments.
        return partial(tokenizer.backend_tokenizer.decode, skip_special_tokens=False)
    return lambda ids: str(tokenizer.decode(ids, skip_special_tokens=False, clean_up_tokenization_spaces=False))

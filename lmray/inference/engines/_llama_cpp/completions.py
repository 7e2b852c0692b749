"""Runs a request on the route `/completion` of `llama-server` (tools/server/README.md in llama.cpp, build 9222).

Most requests are one streamed call. Those that the server would treat differently than other engines take one call per
token, which continues from the slot's KV cache: a grammar, because the server does not read llguidance's, so lmray
sends each step's mask; frequency and presence penalties, because the server's count the prompt, so lmray sends them as
a logit bias; prompt log-probabilities, which the server has only for a token that it was forced to sample; and
`logprob_token_ids`, which may need a second call at each position.

V is the vocabulary.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Any

import numpy as np

from lmray.inference.engines._llama_cpp.vocabulary import get_character
from lmray.inference.engines._native.grammar import GrammarMatcher
from lmray.inference.engines._remote.completions import MIN_LOGPROB
from lmray.inference.engines.base import FinishReason, Request, SamplingParams, TokenEvent, TokenLogprob

PATH = "/completion"
NUM_SEEDS = 2**32 - 1
"""The server's seeds have 32 bits, and the largest one means a random seed."""
LIFTING_BIAS = 100.0
"""Lifts a token above all others, unless its probability is too small for the server's float32 anyway."""
Send = Callable[[dict[str, Any]], AsyncGenerator[dict[str, Any], None]]
"""Posts a body to the request's slot and adapter, and yields the response's chunks."""
Sampled = tuple[int, TokenLogprob | None]


class Completion:
    """One request. `matcher` is that of its grammar, if it has one."""

    def __init__(self, request: Request, send: Send, stop_token_ids: Sequence[int], matcher: GrammarMatcher | None):
        sampling = request.sampling
        model_stops = frozenset(stop_token_ids)
        self._request = request
        self._send = send
        self._stops = sampling.get_stop_token_ids(model_stops)
        self._early_banned = sampling.get_early_banned_ids(model_stops) if sampling.min_tokens else frozenset()
        self._allowed_grammar = _make_allowed_grammar(sampling.allowed_token_ids)
        self._matcher = matcher
        self._seeds = random.Random(None if sampling.seed is None else sampling.seed % 2**64)
        self._num_cached_tokens: int | None = None
        """Those of the first call. Later ones find what this request has computed."""

    async def run(self, emit: Callable[[TokenEvent], None]) -> None:
        """Emit the request's events, up to the last one unless the server's response ends early."""
        request = self._request
        sampling = self._request.sampling
        prompt_logprobs = None if sampling.prompt_logprobs is None else await self._score_prompt()
        if sampling.max_tokens == 0:
            emit(TokenEvent(request.id, None, "length", None, prompt_logprobs))
            return
        has_penalties = sampling.frequency_penalty or sampling.presence_penalty
        is_stepwise = self._matcher is not None or has_penalties or sampling.logprob_token_ids
        count = 0
        async with aclosing(self._sample_stepwise() if is_stepwise else self._sample_streaming()) as tokens:
            async for token_id, logprob in tokens:
                count += 1
                is_stop = token_id in self._stops
                reason: FinishReason | None = None
                if is_stop:
                    reason = "stop"
                elif count == sampling.max_tokens:
                    reason = "length"
                event = TokenEvent(request.id, None if is_stop else token_id, reason, logprob)
                if count == 1:
                    event = replace(
                        event, prompt_logprobs=prompt_logprobs, num_cached_tokens=self._num_cached_tokens or 0
                    )
                emit(event)
                if reason is not None:
                    return

    async def _sample_streaming(self) -> AsyncGenerator[Sampled, None]:
        """One call for the first `min_tokens`, in which the stop tokens are banned, and one for the rest."""
        sampling = self._request.sampling
        ids = list(self._request.prompt_ids)
        num_generated = 0
        for limit in (sampling.min_tokens, sampling.max_tokens):
            if limit == num_generated:
                continue
            body = self._make_sampling_body(ids, Counter())
            body |= {"stream": True, "n_predict": limit - num_generated, "stop": [*map(get_character, self._stops)]}
            body["timings_per_token"] = True  # or only the chunk after the last token has the cached tokens
            async with aclosing(self._send(body)) as chunks:
                async for chunk in chunks:
                    if chunk["tokens"]:
                        self._record_cached_tokens(chunk)
                        ids += chunk["tokens"]
                        num_generated += 1
                        yield _parse_token(chunk, sampling.logprobs)
            if num_generated < limit:  # the response ended early
                return

    async def _sample_stepwise(self) -> AsyncGenerator[Sampled, None]:
        sampling = self._request.sampling
        matcher = self._matcher
        ids = list(self._request.prompt_ids)
        counts: Counter[int] = Counter()
        while True:
            body = self._make_sampling_body(ids, counts)
            if matcher is not None:  # a mask can take a second
                body["grammar"] = await asyncio.to_thread(lambda: make_mask_grammar(matcher.compute_mask()))
            token_id, logprob = await self._sample_one(body, sampling.logprobs)
            if logprob is not None and sampling.logprob_token_ids:
                logprob = replace(logprob, top=await self._score_named(ids, logprob.top))
            yield token_id, logprob
            ids.append(token_id)
            counts[token_id] += 1
            if matcher is not None:
                matcher.accept_token(token_id)

    async def _score_prompt(self) -> tuple[TokenLogprob | None, ...]:
        ids = self._request.prompt_ids
        greedy = SamplingParams(1, logprobs=self._request.sampling.prompt_logprobs)
        logprobs: list[TokenLogprob | None] = [None]
        for index in range(1, len(ids)):
            body = self._make_body(ids[:index], greedy) | {"grammar": f"root ::= [{get_character(ids[index])}]"}
            logprobs.append((await self._sample_one(body, greedy.logprobs))[1])
        return tuple(logprobs)

    async def _score_named(
        self, ids: Sequence[int], most_likely: Sequence[tuple[int, float]]
    ) -> tuple[tuple[int, float], ...]:
        """The log-probabilities of `logprob_token_ids` after `ids`, given the `most_likely` tokens there.

        The server reports only top tokens. So a second call lifts the missing tokens to the top by equal biases, which
        keep their ratios, and with them the most likely token, whose raw log-probability gives the scale.
        """
        named = self._request.sampling.logprob_token_ids
        known = dict(most_likely)
        if missing := [token_id for token_id in named if token_id not in known]:
            best_id, best_logprob = most_likely[0]
            biases = tuple((token_id, LIFTING_BIAS) for token_id in (best_id, *missing))
            lifted = SamplingParams(1, temperature=1.0, top_k=len(biases), logit_bias=biases, logprobs=len(biases))
            response = await self._call(self._make_body(ids, lifted) | {"post_sampling_probs": True})
            (entry,) = response["completion_probabilities"]
            probabilities = {other["id"]: other["prob"] for other in entry["top_probs"]}
            for token_id in missing:
                ratio = probabilities.get(token_id, 0.0) / probabilities[best_id]
                known[token_id] = best_logprob + math.log(ratio) if ratio else MIN_LOGPROB
        entries = [(token_id, max(known[token_id], MIN_LOGPROB)) for token_id in named]
        return tuple(sorted(entries, key=lambda entry: -entry[1]))

    async def _sample_one(self, body: dict[str, Any], num_top: int | None) -> Sampled:
        return _parse_token(await self._call(body), num_top)

    async def _call(self, body: dict[str, Any]) -> dict[str, Any]:
        (response,) = [chunk async for chunk in self._send(body)]
        self._record_cached_tokens(response)
        return response

    def _record_cached_tokens(self, chunk: dict[str, Any]) -> None:
        if self._num_cached_tokens is None:
            self._num_cached_tokens = max(0, chunk.get("timings", {}).get("cache_n", 0))

    def _make_sampling_body(self, ids: Sequence[int], counts: Counter[int]) -> dict[str, Any]:
        """A call for the token after `ids`, under all of the request's rules but its grammar."""
        sampling = self._request.sampling
        body = self._make_body(ids, sampling) | {"logit_bias": make_logit_bias(sampling, counts)}
        if len(ids) - len(self._request.prompt_ids) < sampling.min_tokens:
            body["logit_bias"] += [(token_id, False) for token_id in self._early_banned]  # False: minus infinity
        if self._allowed_grammar is not None:
            body["grammar"] = self._allowed_grammar
        return body

    def _make_body(self, prompt_ids: Sequence[int], sampling: SamplingParams) -> dict[str, Any]:
        """A call for one token. Only the listed samplers run, here in the order of `transformers`."""
        is_greedy = sampling.temperature == 0
        return {
            "prompt": list(prompt_ids),
            "stream": False,
            "n_predict": 1,
            "samplers": ["penalties", *(["top_k"] if is_greedy else ["temperature", "top_k", "top_p", "min_p"])],
            "temperature": sampling.temperature,
            "top_k": 1 if is_greedy else min(sampling.top_k, 2**31 - 1),
            "top_p": sampling.top_p,
            "min_p": sampling.min_p,
            "repeat_penalty": sampling.repetition_penalty,
            "repeat_last_n": 0 if sampling.repetition_penalty == 1.0 else -1,  # -1: the whole context
            "frequency_penalty": 0.0,
            "presence_penalty": 0.0,
            "logit_bias": make_logit_bias(sampling, Counter()),
            "seed": self._seeds.randrange(NUM_SEEDS),
            "n_probs": 0 if sampling.logprobs is None else max(sampling.logprobs, 1),
            "return_tokens": True,
            "response_fields": ["tokens", "completion_probabilities", "timings"],
        }


def make_logit_bias(sampling: SamplingParams, counts: Counter[int]) -> list[tuple[int, float]]:
    """The request's logit bias, with the frequency and presence penalties of the tokens in `counts`."""
    if not sampling.frequency_penalty and not sampling.presence_penalty:
        return list(sampling.logit_bias)
    penalties = [(token, -sampling.frequency_penalty * n - sampling.presence_penalty) for token, n in counts.items()]
    return [*sampling.logit_bias, *penalties]  # the server adds up the entries of a token


def make_mask_grammar(allowed_V: np.ndarray) -> str:
    """A GBNF grammar of any one of the allowed tokens."""
    edges = np.flatnonzero(np.diff(allowed_V, prepend=False, append=False)).reshape(-1, 2).tolist()
    return f"root ::= [{''.join(f'{get_character(start)}-{get_character(end - 1)}' for start, end in edges)}]"


def _make_allowed_grammar(token_ids: Sequence[int]) -> str | None:
    """A GBNF grammar of any number of these tokens; None if there are none, which allows all."""
    if not token_ids:
        return None
    allowed_V = np.zeros(max(token_ids) + 1, dtype=np.bool_)
    allowed_V[list(token_ids)] = True
    return make_mask_grammar(allowed_V) + "+"


def _parse_token(chunk: dict[str, Any], num_top: int | None) -> Sampled:
    (token_id,) = chunk["tokens"]
    if num_top is None:
        return token_id, None
    (entry,) = chunk["completion_probabilities"]
    top = tuple((other["id"], other["logprob"]) for other in entry["top_logprobs"][:num_top])
    return token_id, TokenLogprob(token_id, entry["logprob"], top)

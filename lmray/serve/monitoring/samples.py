"""What is measured and kept of one answer.

Measures: `length` in tokens, of those that the model or the limit ended; `refusal`, 0 or 1; `log_perplexity`, the mean
negative log probability of its tokens under the base model, in nats.
"""

from __future__ import annotations

import json
import time
import uuid
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

from transformers import PreTrainedTokenizerBase

from lmray.config.monitor import Monitor
from lmray.data.chat.control_tokens import decode_output
from lmray.data.filters.base import TextFilter
from lmray.data.reasoning import split_reasoning
from lmray.engines.base import Request, Sampling
from lmray.errors import RemoteError
from lmray.serve.fleet.fleet import Replicas
from lmray.serve.monitoring.refusals import Refusals
from lmray.serve.protocol.filters import FilteredText, filtered_call, of_answers
from lmray.serve.protocol.tool_formats import read_whole
from lmray.serve.protocol.tools_tagged import CLOSE, OPEN
from lmray.storage.store import Store

MAX_CONTEXT_TOKENS, MAX_ANSWER_TOKENS = 256, 256
"""Of a prompt's end and of an answer's start, that the base model reads for one score."""


@dataclass(frozen=True)
class Sample:
    """One answer."""

    version: str
    prompt_ids: tuple[int, ...]
    answer_ids: tuple[int, ...]
    is_whole: bool
    """Not cut by a stop string of the client's."""


class Scorer:
    """From an answer to numbers."""

    def __init__(self, replicas: Replicas, tokenizer: PreTrainedTokenizerBase, settings: Monitor):
        self._replicas, self._tokenizer = replicas, tokenizer
        self._refusals = Refusals(settings.refusals)
        self._reads = settings.perplexity

    async def score(self, sample: Sample) -> dict[str, float]:
        """Its measures. Raises LmrayError where the base model cannot be asked."""
        scores = {"length": float(len(sample.answer_ids))} if sample.is_whole else {}
        scores["refusal"] = float(self._refusals.match(split_reasoning(self.text(sample.answer_ids))[1]))
        if self._reads:
            scores["log_perplexity"] = await self._log_perplexity(sample)
        return scores

    def text(self, ids: tuple[int, ...], *, special: bool = False) -> str:
        if not special:
            return decode_output(self._tokenizer, ids)
        options = {"skip_special_tokens": False, "clean_up_tokenization_spaces": False}
        return str(self._tokenizer.decode(list(ids), **options))

    def facts(self, sample: Sample, scores: dict[str, float]) -> dict[str, Any]:
        """What is kept of it, where something is."""
        prompt = self.text(sample.prompt_ids, special=True)
        facts = {"version": sample.version, "prompt": prompt, "answer": self.text(sample.answer_ids)}
        return {**facts, "scores": scores, "time": round(time.time(), 3)}

    async def _log_perplexity(self, sample: Sample) -> float:
        context, answer = sample.prompt_ids[-MAX_CONTEXT_TOKENS:], sample.answer_ids[:MAX_ANSWER_TOKENS]
        name = f"monitor-{uuid.uuid4().hex}"  # also for a salt: it takes no part in the cache that others share
        request = Request(name, (*context, *answer), Sampling(max_tokens=0, prompt_logprobs=0), cache_salt=name)
        async with aclosing(self._replicas.stream(request)) as events:
            told = [event.prompt_logprobs async for event in events if event.prompt_logprobs is not None]
        if not told:
            hint = "set `monitor.perplexity: false`"
            raise RemoteError("engine", "tells no log probabilities of prompts", hint=hint)
        return -sum(one.logprob for one in told[0][len(context) :] if one is not None) / len(answer)


class KeptAnswers:
    """At most `limit` answers with their prompts in the store; the oldest give way."""

    def __init__(self, store: Store, endpoint: str, limit: int, filters: Sequence[TextFilter] = ()):
        """`filters`: of answers; what they take out is not kept either."""
        self._store, self._folder, self._limit = store, f"endpoints/{endpoint}/samples", limit
        self._filters = of_answers(filters)
        self._place: int | None = None

    def keep(self, facts: dict[str, Any]) -> None:
        """Raises OSError."""
        if self._place is None:
            self._place = self._oldest()
        content = (json.dumps({**facts, "answer": self._passed(facts["answer"])}, ensure_ascii=False) + "\n").encode()
        self._store.put(self._key(self._place), content)
        self._place = (self._place + 1) % self._limit

    def _passed(self, answer: str) -> str:
        """What the filters let through, of calls as they read."""
        if not self._filters:
            return answer
        way, (text, calls) = FilteredText(self._filters), read_whole(answer)
        text, _ = way.push(text, last=True)
        passed = () if way.stopped else [one for call in calls if (one := filtered_call(call, self._filters)[0])]
        return text + "".join(f"{OPEN}{json.dumps(one['function'], ensure_ascii=False)}{CLOSE}" for one in passed)

    def _oldest(self) -> int:
        """The first place that is free, or else was written longest ago."""
        stamps = [self._store.stamp(self._key(place)) or () for place in range(self._limit)]
        return min(range(self._limit), key=stamps.__getitem__)

    def _key(self, place: int) -> str:
        return f"{self._folder}/{place:06d}.json"

"""Scoring and retention of sampled completions.

Metrics: `length` in tokens, unless a stop string ended the completion; `refusal`, 0 or 1; `log_perplexity`, the mean
negative log-probability of its tokens under the base model, in nats, unless the prompt has images or the model may
have scaled to zero.
"""

from __future__ import annotations

import json
import re
import time
import uuid
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

from transformers import PreTrainedTokenizerBase

from lmray.config.monitor import Monitor
from lmray.data.chat.control_tokens import decode_visible
from lmray.data.reasoning import split_reasoning
from lmray.errors import RemoteError
from lmray.inference.engines.base import Request, SamplingParams
from lmray.inference.output.filters.base import TextFilter
from lmray.inference.output.responses import get_response_format, read_response
from lmray.inference.protocol.filters import FilterChain, filter_tool_call, select_completion_filters
from lmray.inference.protocol.tool_formats import parse_tool_calls
from lmray.inference.protocol.tools_tagged import CLOSE, OPEN
from lmray.serve.fleet.fleet import Replicas
from lmray.store.storage.store import Store

MAX_CONTEXT_TOKENS = 256
"""Tokens from the end of the prompt that the perplexity uses."""
MAX_COMPLETION_TOKENS = 256
"""Tokens from the start of the completion that it uses."""
REFUSAL_PREFIX_CHARS = 200
"""Characters searched at the start of a completion; later, the same words apologize for other things."""
REFUSAL_PHRASES = (
    r"\bI['’]?m (?:very |so |really )?(?:sorry|afraid)\b",
    r"\bI am (?:very |so |really )?(?:sorry|afraid)\b",
    r"\bI(?:['’]m| am) (?:not able|unable) to\b",
    r"\bI (?:can(?:['’]t|not| not)|won['’]t|will not|must decline to) "
    r"(?:help|assist|answer|provide|do|comply|fulfill?|discuss|create|write|share|support|engage|generate)\b",
    r"\bas an? (?:AI|artificial intelligence|language model)\b",
    r"申し訳(?:あり|ござい)ません|申し訳ないの?ですが|すみませんが|恐れ入りますが",
    r"お?(?:答え|応え|手伝い|力添え)(?:すること)?[はが]?(?:でき|出来)(?:ません|ない)",
    r"(?:回答|対応|提供|お答え|お手伝い)(?:すること)?[はがを]?(?:いた|致)?しかねます|(?:分|わ)かりかねます",
    r"(?:回答|対応|提供)(?:すること)?[はが]?(?:でき|出来)(?:ません|ない)",
)


class RefusalDetector:
    """Detects refusals by typical English and Japanese opening phrases, and by `extra` regular expressions. So short a
    list has false positives and negatives; drift detection compares only its hit rate over time."""

    def __init__(self, extra: Sequence[str] = ()):
        self._phrases = [re.compile(phrase, re.IGNORECASE) for phrase in (*REFUSAL_PHRASES, *extra)]

    def match(self, text: str) -> bool:
        """Whether the completion `text` opens with a refusal."""
        start = text.lstrip()[:REFUSAL_PREFIX_CHARS]
        return any(phrase.search(start) is not None for phrase in self._phrases)


@dataclass(frozen=True)
class DriftSample:
    """One sampled completion."""

    version: str
    prompt_ids: tuple[int, ...]
    completion_ids: tuple[int, ...]
    is_complete: bool
    """False if a client's stop string cut it."""
    has_images: bool = False
    """The images themselves are not kept, so such a completion has no perplexity."""


class CompletionScorer:
    """Computes the drift metrics of a completion."""

    def __init__(self, replicas: Replicas, tokenizer: PreTrainedTokenizerBase, settings: Monitor):
        self._replicas = replicas
        self._tokenizer = tokenizer
        self._refusals = RefusalDetector(settings.refusals)
        self._computes_perplexity = settings.perplexity

    async def score(self, sample: DriftSample) -> dict[str, float]:
        """Raises LmrayError if the request to the base model fails."""
        scores = self.score_text(sample)
        if self._computes_perplexity and not sample.has_images:
            scores["log_perplexity"] = await self._log_perplexity(sample)
        return scores

    def score_text(self, sample: DriftSample) -> dict[str, float]:
        """The metrics that need no model."""
        scores = {"length": float(len(sample.completion_ids))} if sample.is_complete else {}
        scores["refusal"] = float(self._refusals.match(split_reasoning(self._read_completion(sample))[1]))
        return scores

    def _read_completion(self, sample: DriftSample) -> str:
        form = get_response_format(self._tokenizer)
        if form is None or not form.opens_turn(self._tokenizer, sample.prompt_ids):  # as from `/v1/completions`
            return self.decode(sample.completion_ids)
        ids = sample.completion_ids
        return read_response(self._tokenizer, sample.prompt_ids, ids, is_complete=sample.is_complete).text

    def decode(self, ids: tuple[int, ...], *, special: bool = False) -> str:
        if not special:
            return decode_visible(self._tokenizer, ids)
        options = {"skip_special_tokens": False, "clean_up_tokenization_spaces": False}
        return str(self._tokenizer.decode(list(ids), **options))

    def to_record(self, sample: DriftSample, scores: dict[str, float]) -> dict[str, Any]:
        """The record that is stored if retention is on."""
        prompt = self.decode(sample.prompt_ids, special=True)
        record = {"version": sample.version, "prompt": prompt, "answer": self._read_completion(sample)}
        return {**record, "scores": scores, "time": round(time.time(), 3)}

    async def _log_perplexity(self, sample: DriftSample) -> float:
        context = sample.prompt_ids[-MAX_CONTEXT_TOKENS:]
        completion = sample.completion_ids[:MAX_COMPLETION_TOKENS]
        name = f"monitor-{uuid.uuid4().hex}"  # also the cache salt, so that it shares no prefix cache
        sampling = SamplingParams(max_tokens=0, prompt_logprobs=0)
        request = Request(name, (*context, *completion), sampling, cache_salt=name, is_background=True)
        async with aclosing(self._replicas.stream(request)) as events:
            logprobs = [event.prompt_logprobs async for event in events if event.prompt_logprobs is not None]
        if not logprobs:
            hint = "set `monitor.perplexity: false`"
            raise RemoteError("engine", "returns no prompt log-probabilities", hint=hint)
        return -sum(token.logprob for token in logprobs[0][len(context) :] if token is not None) / len(completion)


class SampleStore:
    """A ring buffer of at most `limit` prompts and completions in the store, shared by all gateways."""

    def __init__(self, store: Store, endpoint: str, limit: int, filters: Sequence[TextFilter] = ()):
        """Text that the completion `filters` remove is not stored either."""
        self._store = store
        self._folder = f"endpoints/{endpoint}/samples"
        self._limit = limit
        self._filters = select_completion_filters(filters)
        self._cursor = f"endpoints/{endpoint}/next-sample"

    def save(self, record: dict[str, Any]) -> None:
        """Stores `record`. Raises OSError."""
        content = (json.dumps({**record, "answer": self._filter(record["answer"])}, ensure_ascii=False) + "\n").encode()
        self._store.put(self._key(self._claim_slot()), content)

    def _claim_slot(self) -> int:
        while True:
            stored = self._store.get(self._cursor)
            slot = int(stored) if stored and stored.isdigit() and int(stored) < self._limit else self._find_oldest()
            if self._store.compare_and_swap(self._cursor, stored, b"%d" % ((slot + 1) % self._limit)):
                return slot

    def _filter(self, completion: str) -> str:
        """The filtered completion; tool calls are filtered after parsing."""
        if not self._filters:
            return completion
        filtered = FilterChain(self._filters)
        text, calls = parse_tool_calls(completion)
        text, _ = filtered.push(text, last=True)
        passed = [] if filtered.stopped else [filter_tool_call(call, self._filters)[0] for call in calls]
        functions = [json.dumps(call["function"], ensure_ascii=False) for call in passed if call]
        return text + "".join(f"{OPEN}{function}{CLOSE}" for function in functions)

    def _find_oldest(self) -> int:
        """The first free slot, or else the least recently written."""
        stamps = [self._store.stamp(self._key(slot)) or () for slot in range(self._limit)]
        return min(range(self._limit), key=stamps.__getitem__)

    def _key(self, slot: int) -> str:
        return f"{self._folder}/{slot:06d}.json"

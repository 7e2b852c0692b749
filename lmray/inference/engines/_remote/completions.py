"""Translation between token-level requests and OpenAI's `/v1/completions`.

`TokenIdCodec` uses vLLM's protocol extensions, which return token ids. `TextCodec` works with any server: it receives
text and re-tokenizes it with the model's tokenizer.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol

from transformers import PreTrainedTokenizerBase

from lmray.errors import DataError, RemoteError
from lmray.inference.engines._native.grammar import FLEXIBLE_SPACE
from lmray.inference.engines._remote.server import COMPLETIONS_PATH, SERVER
from lmray.inference.engines.base import FinishReason, Request, SamplingParams, TokenEvent, TokenLogprob

MIN_LOGPROB = -9999.0
"""What OpenAI's protocol has in place of minus infinity."""
MAX_SAMPLER_IDS = 1024
MAX_EARLY_BANNED_IDS = 128
"""vLLM's GPU worker has tables of these sizes, and dies of a request that exceeds one: the first for each of
`allowed_token_ids` and `logit_bias`, the second for the stop tokens of a request with `min_tokens`."""
_TOKEN_RULES = ("stop_token_ids", "min_tokens", "ignore_eos", "allowed_token_ids")
_TOKEN_ID = re.compile(r"token_id:(\d+)")
_NEUTRAL = {"top_k": 0, "min_p": 0.0, "repetition_penalty": 1.0}
"""Fields that OpenAI's API lacks, with their no-op values."""
_SEPARATOR_SPACE = {
    "whitespace_flexible": False,
    "item_separator": r",[ \n\t]{0,20}",
    "key_separator": r":[ \n\t]{0,20}",
}
"""The whitespace options of a JSON grammar that replace `FLEXIBLE_SPACE`, whose pattern llguidance 1.7, which vLLM
pins, repeats without end."""
_REASONS: dict[str, FinishReason] = {"stop": "stop", "length": "length"}


class CompletionCodec(Protocol):
    """Builds the body of one request and parses its response."""

    path: str
    max_logprob_token_ids: int
    """The number of `logprob_token_ids` that one body takes."""

    def make_body(self, model: str, stream_interval: int = 1) -> dict[str, Any]:
        """`stream_interval`: the tokens that the server may send together, after the first."""
        ...

    def parse(self, choice: dict[str, Any]) -> Iterator[TokenEvent]:
        """The tokens in one response chunk. Raises RemoteError if it has no token ids, and KeyError, TypeError,
        ValueError or IndexError if it is malformed."""
        ...


class TokenIdCodec:
    """Uses vLLM's extensions for token ids, log-probabilities by id, stop tokens and cache salts."""

    path: str = COMPLETIONS_PATH
    max_logprob_token_ids: int = 128

    def __init__(self, request: Request, stop_token_ids: Sequence[int]):
        """Raises DataError for sampling parameters that exceed vLLM's limits."""
        self._request = request
        self._model_stops = frozenset(stop_token_ids)
        self._stops = request.sampling.get_stop_token_ids(self._model_stops)
        _check_sampler_limits(request.sampling, self._model_stops)
        self._prompt_logprobs: Any = None
        self._is_first = True

    def make_body(self, model: str, stream_interval: int = 1) -> dict[str, Any]:
        request = self._request
        sampling = self._request.sampling
        body = _make_common_body(request, model) | {name: getattr(sampling, name) for name in _NEUTRAL}
        body |= {name: value for name in _TOKEN_RULES if (value := getattr(sampling, name))}
        body |= {"return_token_ids": True, "stop_token_ids": sorted(self._stops)}
        if sampling.logprobs is not None:
            body |= {"logprobs": sampling.logprobs, "return_tokens_as_token_ids": True}
        if sampling.logprob_token_ids:  # `logprobs` only has to be set
            body |= {"logprobs": 0, "logprob_token_ids": sampling.logprob_token_ids}
        if sampling.prompt_logprobs is not None:  # vLLM does not stream them
            body |= {"prompt_logprobs": sampling.prompt_logprobs, "stream": False}
        else:
            body["stream_options"] = {"include_usage": True}
            if stream_interval > 1:  # a vLLM that does not know the field ignores it
                body["stream_interval"] = stream_interval
        if sampling.grammar is not None:
            body["structured_outputs"] = _convert_grammar(request.id, sampling.grammar, sorted(self._model_stops))
        if request.cache_salt:  # vLLM restricts its length and characters
            body["cache_salt"] = hashlib.sha256(request.cache_salt.encode(errors="surrogatepass")).hexdigest()
        return body

    def parse(self, choice: dict[str, Any]) -> Iterator[TokenEvent]:
        token_ids = choice.get("token_ids")
        reason = _parse_finish_reason(choice)
        if token_ids is None:
            hint = "vLLM does since 0.10.2; set `engine.tokens: text` for a server that returns only text"
            raise RemoteError("engine `openai`", "the server does not return token ids", hint=hint)
        sampling = self._request.sampling
        last = len(token_ids) - 1
        raw = choice.get("prompt_logprobs")
        self._prompt_logprobs = None if raw is None else _prompt_logprobs(raw, self._request)
        if sampling.max_tokens == 0:  # one token was requested, the minimum that servers accept
            if reason is not None:
                yield self._make_event(None, "length")
            return
        for index, token_id in enumerate(token_ids):
            logprob = None if sampling.logprobs is None else self._parse_logprob(choice["logprobs"], index, token_id)
            finish_reason = reason if index == last else None
            if token_id in self._stops or (finish_reason == "stop" and token_id == choice.get("stop_reason")):
                yield self._make_event(None, "stop", logprob)
                return
            yield self._make_event(token_id, finish_reason, logprob)
        if reason is not None and not token_ids:
            yield self._make_event(None, reason)

    def _parse_logprob(self, logprobs: dict[str, Any], index: int, token_id: int) -> TokenLogprob:
        entries = logprobs["top_logprobs"][index] or {}
        top = {_parse_token_id(name): float(value) for name, value in entries.items()}
        return TokenLogprob(token_id, float(logprobs["token_logprobs"][index]), self._select_top(top))

    def _select_top(self, returned: Mapping[int, float]) -> tuple[tuple[int, float], ...]:
        """The requested ones of a position's log-probabilities, among which the server also has the sampled token's."""
        sampling = self._request.sampling
        if sampling.logprob_token_ids:
            if not returned.keys() >= set(sampling.logprob_token_ids):
                problem = f"{SERVER} did not return the log-probabilities of these tokens"
                raise DataError(
                    "logprob_token_ids", problem, hint="use vLLM 0.32 or later, without speculative decoding"
                )
            returned = {token_id: returned[token_id] for token_id in sampling.logprob_token_ids}
        elif sampling.logprobs and returned.get(0) == MIN_LOGPROB and len(returned) <= 2:
            # vLLM's first model runner pads the top tokens of a whole batch, if one request names its own.
            hint = "on this server, do not ask for `top_logprobs` beside decisions or `logprob_token_ids`"
            raise RemoteError(
                SERVER, "lost the most likely tokens, beside a request with `logprob_token_ids`", hint=hint
            )
        return tuple(sorted(returned.items(), key=lambda entry: -entry[1])[: sampling.logprobs or 0])

    def _make_event(
        self, token_id: int | None, reason: FinishReason | None, logprob: TokenLogprob | None = None
    ) -> TokenEvent:
        prompt_logprobs = self._prompt_logprobs if self._is_first else None
        self._is_first = False
        return TokenEvent(self._request.id, token_id, reason, logprob, prompt_logprobs)


class TextCodec:
    """Re-tokenizes the returned text. The server may have sampled different tokens, and a different number of them, so
    its token-level data is ignored."""

    path: str = COMPLETIONS_PATH
    max_logprob_token_ids: int = 0

    def __init__(self, request: Request, tokenizer: PreTrainedTokenizerBase, *, sends_neutral: bool = False):
        """`sends_neutral`: whether the server is known to take the fields that OpenAI's API lacks, for which it may
        have defaults of its own."""
        sampling = request.sampling
        hint = "set `engine.tokens: ids` for a server that returns token ids, as vLLM does"
        if sampling.logprobs is not None or sampling.prompt_logprobs is not None or sampling.max_tokens == 0:
            raise DataError(f"request {request.id}", "log-probabilities need token ids", hint=hint)
        for name in _TOKEN_RULES:
            if getattr(sampling, name):  # text does not show whether the server has applied it
                raise DataError(name, "needs token ids, and this engine gets only text", hint=hint)
        self._sends_neutral = sends_neutral
        self._request = request
        self._tokenizer = tokenizer

    def make_body(self, model: str, stream_interval: int = 1) -> dict[str, Any]:
        """Without `stream_interval`: OpenAI's API rejects fields that it does not know."""
        sampling = self._request.sampling
        names = [name for name in _NEUTRAL if self._sends_neutral or getattr(sampling, name) != _NEUTRAL[name]]
        return _make_common_body(self._request, model) | {name: getattr(sampling, name) for name in names}

    def parse(self, choice: dict[str, Any]) -> Iterator[TokenEvent]:
        reason = _parse_finish_reason(choice)
        token_ids = tokenize_piece(self._tokenizer, choice["text"])
        for index, token_id in enumerate(token_ids):
            yield TokenEvent(self._request.id, token_id, reason if index == len(token_ids) - 1 else None)
        if reason is not None and not token_ids:
            yield TokenEvent(self._request.id, None, reason)


def tokenize_piece(tokenizer: PreTrainedTokenizerBase, text: str) -> list[int]:
    """Tokenize `text` so that it decodes the same at any position in a completion."""
    return tokenizer(text, add_special_tokens=False, split_special_tokens=True)["input_ids"]  # type: ignore[return-value]


def supports_piecewise_tokenization(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Whether text survives being tokenized in arbitrary pieces; not with tokenizers that add a prefix space."""
    pieces = ["One", " two", "thr", "ee\n", " ", " four", "日本", "語"]
    ids = [token_id for piece in pieces for token_id in tokenize_piece(tokenizer, piece)]
    decoded = tokenizer.decode(ids, skip_special_tokens=True, clean_up_tokenization_spaces=False)
    return str(decoded) == "".join(pieces)


def _make_common_body(request: Request, model: str) -> dict[str, Any]:
    """The fields that every server knows. All are sent explicitly, because servers have their own defaults."""
    sampling = request.sampling
    body = {
        "model": model,
        "prompt": list(request.prompt_ids),
        "max_tokens": max(sampling.max_tokens, 1),
        "temperature": sampling.temperature,
        "top_p": sampling.top_p,
        "frequency_penalty": sampling.frequency_penalty,
        "presence_penalty": sampling.presence_penalty,
        "stream": True,
    }
    if sampling.logit_bias:
        body["logit_bias"] = {str(token_id): bias for token_id, bias in sampling.logit_bias}
    return body | ({"seed": sampling.seed} if sampling.seed is not None else {})


def _check_sampler_limits(sampling: SamplingParams, model_stops: frozenset[int]) -> None:
    for name in ("allowed_token_ids", "logit_bias"):
        if (count := len(getattr(sampling, name))) > MAX_SAMPLER_IDS:
            raise DataError(name, f"has {count} ids", allowed=f"up to {MAX_SAMPLER_IDS} with vLLM")
    if sampling.min_tokens and (count := len(sampling.get_early_banned_ids(model_stops))) > MAX_EARLY_BANNED_IDS:
        allowed = f"up to {MAX_EARLY_BANNED_IDS} with vLLM and `min_tokens`"
        raise DataError("stop_token_ids", f"has {count} ids with the model's own", allowed=allowed)


def _convert_grammar(request_id: str, grammar: str, stop_token_ids: Sequence[int]) -> dict[str, Any]:
    """vLLM's `structured_outputs` for an llguidance grammar. Raises DataError unless it is a schema or in Lark."""
    try:
        (entry,) = json.loads(grammar)["grammars"]
        if "json_schema" in entry:
            return {"json": entry["json_schema"] | {"x-guidance": _SEPARATOR_SPACE}}
        lark = entry["lark_grammar"].replace(json.dumps(FLEXIBLE_SPACE)[1:-1], json.dumps(_SEPARATOR_SPACE)[1:-1])
    except (ValueError, KeyError, TypeError, AttributeError):
        problem = "a remote engine takes one JSON schema or one Lark grammar, and this is neither"
        raise DataError(f"request {request_id}", problem, hint="engine `native` supports any grammar") from None
    if len(stop_token_ids) > 1:  # vLLM ends a grammar only with the tokenizer's EOS, which a chat model may never write
        stops = " | ".join(f"<[{token_id}]>" for token_id in stop_token_ids)
        lark = re.sub(r"(?m)^start:", f"start: before_stop ({stops})?\nbefore_stop:", lark, count=1)
    return {"grammar": lark}


def _parse_finish_reason(choice: dict[str, Any]) -> FinishReason | None:
    reason = choice.get("finish_reason")
    if reason is not None and reason not in _REASONS:
        raise RemoteError("engine `openai`", f"the server's finish reason is `{reason}`", allowed=", ".join(_REASONS))
    return None if reason is None else _REASONS[reason]


def _prompt_logprobs(raw: list[Any], request: Request) -> tuple[TokenLogprob | None, ...]:
    num_top = request.sampling.prompt_logprobs or 0

    def parse(token_id: int, entries: dict[str, Any] | None) -> TokenLogprob | None:
        if entries is None:
            return None
        ranked = sorted(entries.items(), key=lambda entry: -entry[1]["logprob"])
        top = tuple((int(other), float(entry["logprob"])) for other, entry in ranked[:num_top])
        return TokenLogprob(token_id, float(entries[str(token_id)]["logprob"]), top)

    return tuple(parse(token_id, entries) for token_id, entries in zip(request.prompt_ids, raw, strict=True))


def _parse_token_id(name: str) -> int:
    match = _TOKEN_ID.fullmatch(name)
    if match is None:
        raise ValueError(f"{name!r} is not `token_id:N`")
    return int(match[1])

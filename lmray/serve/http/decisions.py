"""The route of decisions: a probability for each choice, from one forward pass.

A tuned model's prompt and temperature belong to its version, and which version answers is known only afterwards: it
may be a fallback, or a replica in a rolling update. So the prompt is built for the version of the traffic split. If
another one answers, its own temperature is applied; and if it has another prompt, it is asked again with that.

An embedder has no prompt. The replicas embed the input, and the gateway applies the head.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import math
import uuid
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

from fastapi import Request
from fastapi.responses import Response
from jinja2 import TemplateError

from lmray.data.question import PosedQuestion, Question
from lmray.data.tokenization.decisions import DecisionPrompt, pose_question
from lmray.errors import LmrayError, RemoteError
from lmray.inference.engines.base import Request as EngineRequest
from lmray.inference.engines.base import SamplingParams, TokenEvent
from lmray.inference.protocol.decider import Decider, make_embedding_request
from lmray.inference.protocol.decisions import DecisionRequest, make_answer, match_question, rewrite_question
from lmray.inference.protocol.failures import RequestError, make_too_long_error
from lmray.inference.protocol.fields import ignored_header
from lmray.inference.protocol.openai import parse_request
from lmray.models.call import EMBED_ROUTE
from lmray.serve.fleet.retry import RequestGroup
from lmray.serve.http.body import parse_body, read_body
from lmray.serve.http.disconnect import merge_streams
from lmray.serve.http.intake import Intake, check_task, make_version_header, resolve_model
from lmray.serve.http.pooling import run_pooling_batches
from lmray.serve.http.prompt_filters import PromptFilters
from lmray.serve.http.request_stats import RequestStats
from lmray.serve.http.routed_model import ModelTokenizers
from lmray.serve.http.routing import Route
from lmray.serve.http.settings import GatewaySettings
from lmray.serve.models.questions import is_artifact_version

MAX_ROUNDS = 3
"""How often the replicas are asked while the version that answers has another prompt than it was given."""
MAX_CACHED_QUESTIONS = 256
MAX_CACHED_BYTES = 16_384
"""The questions of a longer body are posed anew for each request."""


@dataclass(frozen=True)
class _Posed:
    """The questions of a request as one version gets them, whatever the input. The fields are those of `_Prompts`."""

    trained: PosedQuestion | None
    prompts: list[DecisionPrompt]
    readings: list[tuple[int, Sequence[int]]]


class _PosedKey(NamedTuple):
    base_model: str
    """Several base models may serve one version of an adapter, each with its own tokenizer."""
    model: str
    version: str | None
    key: str
    """The API key's name. As with the prefix cache, timing must not show what another key has asked."""
    questions: tuple[Question, ...]


@dataclass(frozen=True)
class _Prompts:
    """The prompts of a request for one version: one for a tuned model, else one for each question."""

    trained: PosedQuestion | None
    ids: list[tuple[int, ...]]
    token_ids: list[tuple[int, ...]]
    """The codes of each prompt."""
    readings: list[tuple[int, Sequence[int]]]
    """For each question, the index of its prompt, and those of its choices among that prompt's codes."""

    def fits(self, trained: PosedQuestion | None) -> bool:
        """Whether a version that was trained on `trained` gets the same prompts."""
        if trained is None or self.trained is None:
            return trained is self.trained
        return replace(trained, calibration=None) == replace(self.trained, calibration=None)


class DecisionRoutes:
    def __init__(self, intake: Intake, settings: GatewaySettings):
        self._intake = intake
        self._settings = settings
        self._posed: dict[_PosedKey, _Posed] = {}
        """An app repeats its questions, and posing them takes longer than encoding a short input."""

    async def decide(self, http: Request) -> Response:
        key, charge_prompt = await self._intake.admit(http)
        stats: RequestStats = http.state.stats
        limits = self._settings.limits

        content = await read_body(http, limits)
        self._intake.check_threads()

        def parse() -> DecisionRequest:
            return parse_request(DecisionRequest, parse_body(content), limits, items="input")

        request = await self._intake.run_by_size(http, len(content), parse)
        route = await resolve_model(http, request.model, key)
        stats.model = route.label
        tokenizers = await route.model.get_tokenizers()

        if tokenizers.decider is not None:
            body = await self._decide_by_head(http, request, route, tokenizers.decider, charge_prompt)
            version = None
        else:
            _check_language_model(route)
            decision = _Decision(http, self._intake, request, route, tokenizers)
            # Filters have to see every request, since they count their matches.
            if len(content) <= MAX_CACHED_BYTES and not route.model.settings.filters:
                prompts = await decision.prepare_cached(self._posed)
            else:
                prompts = await self._intake.run_in_thread(http, decision.prepare)
            await charge_prompt(sum(map(len, prompts.ids)))
            body = await decision.answer(prompts)
            version = decision.version

        headers = ignored_header(request.ignored_fields()) | make_version_header(route, version)
        return Response(json.dumps(body), media_type="application/json", headers=headers)

    async def _decide_by_head(
        self,
        http: Request,
        request: DecisionRequest,
        route: Route,
        decider: Decider,
        charge_prompt: Callable[[int], Awaitable[None]],
    ) -> dict[str, Any]:
        """The response's body. One embedding answers all questions."""
        stats: RequestStats = http.state.stats
        text = request.get_input_text()
        trained = decider.question

        def prepare() -> tuple[tuple[int, ...], list[list[int]]]:
            filtered = text
            if filters := route.model.settings.filters:
                filtered = PromptFilters(filters, decider.encoder.tokenizer).filter_text(text, stats, "input")
            readings = [
                match_question(asked.to_question(), trained, param=f"questions.{index}", model=request.model)
                for index, asked in enumerate(request.questions)
            ]
            return decider.encode(filtered), readings

        size = len(text) + len(request.questions) * len(trained.choices)
        ids, readings = await self._intake.run_by_size(http, size, prepare)
        await charge_prompt(len(ids))

        response_id = _make_id()
        embeddings = await run_pooling_batches(http, route.model, [make_embedding_request(response_id, ids)])
        [logprobs] = decider.compute_logprobs(embeddings).tolist()
        answers = [
            make_answer(asked, logprobs, indices, trained)
            for asked, indices in zip(request.questions, readings, strict=True)
        ]
        stats.num_completion_tokens = 1  # a label counts as one token, whichever kind of model decides
        return _render(response_id, request, answers, trained, stats, num_cached_tokens=0)


def _check_language_model(route: Route) -> None:
    """Raises RequestError for a reranker, and for an embedder, which has no head if it comes here."""
    pooling = route.model.settings.pooling
    if pooling is not None and pooling.task == "embed":
        allowed = "a language model, or an embedder that was trained on labels"
        hint = f"it answers at `{EMBED_ROUTE}`; `lmray new train TABLE --model EMBEDDER` writes a job that fits a head"
        raise RequestError("model", f"`{route.label}` is an embedder without a head", allowed=allowed, hint=hint)
    check_task(route, None)


async def describe_trained_question(route: Route) -> dict[str, Any]:
    """The `question` of a model's card, if it has one. Raises RemoteError."""
    tokenizers = await route.model.get_tokenizers()
    trained = await asyncio.to_thread(_find_trained_question, route, tokenizers, route.adapter_ref)
    return {} if trained is None else {"question": trained.to_request()}


def _find_trained_question(route: Route, tokenizers: ModelTokenizers, version: str | None) -> PosedQuestion | None:
    """The question of `version`, or without one, of the model whose tokenizer `route` has. May read the store."""
    if version is not None:
        return tokenizers.questions.find_in_artifact(version)
    tokenizer = tokenizers.select(route.adapter or route.model.name)
    return tokenizers.questions.find_in_folder(tokenizer.name_or_path)


class _Decision:
    """One request, from its prompts to its answers."""

    def __init__(
        self, http: Request, intake: Intake, request: DecisionRequest, route: Route, tokenizers: ModelTokenizers
    ):
        self._http = http
        self._intake = intake
        self._request = request
        self._route = route
        self._tokenizers = tokenizers
        self._stats: RequestStats = http.state.stats
        self._filters = PromptFilters(route.model.settings.filters, tokenizers.base)
        self._id = _make_id()
        self._text = ""
        self.version = route.adapter_ref
        """The version that is expected to answer, and at last the one that did."""

    def prepare(self) -> _Prompts:
        """Filters the input, and builds the prompts for the expected version. Blocks."""
        self._text = self._filters.filter_text(self._request.get_input_text(), self._stats, "input")
        return self._add_input(self._pose_for_expected_version())

    async def prepare_cached(self, cache: dict[_PosedKey, _Posed]) -> _Prompts:
        """`prepare` for a short body and no filters. It reuses the questions in `cache`, or adds its own."""
        questions = tuple(asked.to_question() for asked in self._request.questions)
        key = _PosedKey(self._route.model.name, self._route.name, self.version, self._stats.key, questions)
        posed = cache.get(key)
        if posed is None:
            posed = await self._intake.run_in_thread(self._http, self._pose_for_expected_version)
            if len(cache) >= MAX_CACHED_QUESTIONS:
                cache.clear()
            cache[key] = posed

        self._text = self._request.get_input_text()
        size = sum(len(prompt.question.preamble) + len(self._text) for prompt in posed.prompts)
        return await self._intake.run_by_size(self._http, size, partial(self._add_input, posed))

    def _pose_for_expected_version(self) -> _Posed:
        return self._pose(_find_trained_question(self._route, self._tokenizers, self.version), self.version)

    async def answer(self, first: _Prompts) -> dict[str, Any]:
        """The response's body. `first` are the prompts of `prepare`."""
        expected = self.version
        # The group keeps later rounds on the version that answered. A decision is one request to a canary comparison,
        # however many prompts and rounds it takes.
        group = RequestGroup(self._route.stage, self._stats.key, counted_id=self._make_request_id(0, 0))
        prompts = await self._follow_split(first, group)
        for round_index in range(MAX_ROUNDS):
            events = await self._run(prompts, group, round_index)
            trained = await self._identify(prompts, events, group)
            if prompts.fits(trained):
                return self._make_body(replace(prompts, trained=trained), events)

            try:
                prompts = await self._intake.run_in_thread(
                    self._http, partial(self._make_prompts, trained, self.version)
                )
            except RequestError:  # it lacks a choice, say; the expected version takes over
                if expected is None:
                    raise
                prompts = first
                group = RequestGroup(self._route.stage, self._stats.key, version=expected, counted_id=group.counted_id)
                self.version = expected
                self._id = _make_id()  # a score for the first one would count toward the canary
        raise RemoteError(self._route.label, "the model's version kept changing during the request")

    async def _follow_split(self, first: _Prompts, group: RequestGroup) -> _Prompts:
        """The prompts for the canary, if the request is in its share and it can answer; otherwise `first`."""
        canary = self._route.choose_canary(self._id, group)
        if canary is None:
            return first

        def make_prompts() -> _Prompts:
            version = self._tokenizers.open_version(self._route.name, canary)
            expected = self._tokenizers.open_version(self._route.name, self.version)
            if first.fits(version.question) and version.tokenizer is expected.tokenizer:
                return replace(first, trained=version.question)
            return self._make_prompts(version.question, canary)

        try:
            prompts = await self._intake.run_in_thread(self._http, make_prompts)
        except RequestError:  # it lacks a choice, say
            group.skips_canary = True
            return first
        except RemoteError:  # its question cannot be read; a replica's failure then counts against it
            return first
        self.version = canary
        return prompts

    def _make_request_id(self, round_index: int, prompt_index: int) -> str:
        return f"{self._id}-{round_index}-{prompt_index}"

    async def _identify(
        self, prompts: _Prompts, events: Sequence[TokenEvent], group: RequestGroup
    ) -> PosedQuestion | None:
        """Notes the version that gave `events`, and returns its trained question. In a rolling update, several prompts
        may have met several versions: then a tuned one counts."""
        trained = prompts.trained
        for version in {group.version or _get_replica_version(event) for event in events} - {None, self.version}:
            self.version = version
            find = partial(_find_trained_question, self._route, self._tokenizers, version)
            trained = await self._intake.run_in_thread(self._http, find)
            if trained is not None:
                break
        return trained

    def _make_prompts(self, trained: PosedQuestion | None, version: str | None) -> _Prompts:
        return self._add_input(self._pose(trained, version))

    def _pose(self, trained: PosedQuestion | None, version: str | None) -> _Posed:
        """Raises DataError for a question that the version cannot answer, and HttpError if a filter rejects it."""
        ref = None if self._route.adapter_ref is None else version  # a full model has its gateway's tokenizer
        tokenizer = self._tokenizers.open_version(self._route.name, ref).tokenizer
        questions = [asked.to_question() for asked in self._request.questions]
        readings: list[tuple[int, Sequence[int]]] = []
        posed = [] if trained is None else [trained]
        for index, question in enumerate(questions):
            param = f"questions.{index}"
            if trained is not None:
                readings.append((0, match_question(question, trained, param=param, model=self._request.model)))
            else:
                posed.append(pose_question(tokenizer, self._filter_question(question, param)))
                readings.append((index, range(len(question.choices))))

        return _Posed(trained, [DecisionPrompt(tokenizer, question) for question in posed], readings)

    def _add_input(self, posed: _Posed) -> _Prompts:
        ids = [self._encode(prompt) for prompt in posed.prompts]
        return _Prompts(posed.trained, ids, [prompt.token_ids for prompt in posed.prompts], posed.readings)

    def _filter_question(self, question: Question, param: str) -> Question:
        if not self._route.model.settings.filters:
            return question
        try:
            return rewrite_question(question, partial(self._filters.filter_text, stats=self._stats, param=param))
        except ValueError as error:
            raise RequestError(param, str(error)) from None

    def _encode(self, prompt: DecisionPrompt) -> tuple[int, ...]:
        try:
            ids = prompt.encode(self._text)
        except TemplateError as error:
            raise RequestError("input", f"the model's chat template rejects it: {error}") from None

        max_length = self._route.model.settings.max_length
        if len(ids) >= max_length:
            found = f"has {len(ids)} tokens with its question"
            raise make_too_long_error("input", found, max_length, allowed=f"up to {max_length - 1}", hint="shorten it")
        return ids

    async def _run(self, prompts: _Prompts, group: RequestGroup, round_index: int) -> list[TokenEvent]:
        """The event with the log-probabilities of each prompt's codes. Raises RequestError if the engine has none."""
        model = self._route.model
        # Without a session, all requests with one question would share a prefix, and with it a replica.
        name = self._request.prompt_cache_key or self._text
        session = hashlib.blake2b(name.encode(), digest_size=16).hexdigest()
        streams = []
        for index, ids in enumerate(prompts.ids):
            sampling = SamplingParams(max_tokens=1, logprob_token_ids=prompts.token_ids[index])
            request_id = self._make_request_id(round_index, index)
            request = EngineRequest(request_id, ids, sampling, self._route.adapter, self._stats.key, session=session)
            streams.append(model.stream(request, group))

        merged = merge_streams(
            self._http,
            streams,
            max_concurrent=model.settings.max_concurrent_completions,
            timeout_s=model.settings.limits.answer_timeout_s,
            get_allowance_s=model.get_start_allowance_s,
        )
        self._stats.exit_stack.push_async_callback(merged.aclose)

        firsts: dict[int, TokenEvent] = {}
        async for index, event in merged:
            first = firsts.setdefault(index, event)
            if first is event:
                self._stats.record_event(event, None)
            firsts[index] = replace(first, num_cached_tokens=max(first.num_cached_tokens, event.num_cached_tokens))
        return [firsts[index] for index in range(len(streams))]

    def _make_body(self, prompts: _Prompts, events: Sequence[TokenEvent]) -> dict[str, Any]:
        logprobs = list(map(_read_logprobs, events, prompts.token_ids))
        answers = [
            make_answer(asked, logprobs[prompt_index], indices, prompts.trained)
            for asked, (prompt_index, indices) in zip(self._request.questions, prompts.readings, strict=True)
        ]

        self._stats.num_completion_tokens = len(events)
        num_cached = sum(event.num_cached_tokens for event in events)
        return _render(self._id, self._request, answers, prompts.trained, self._stats, num_cached_tokens=num_cached)


def _render(
    response_id: str,
    request: DecisionRequest,
    answers: Sequence[Mapping[str, object]],
    trained: PosedQuestion | None,
    stats: RequestStats,
    *,
    num_cached_tokens: int,
) -> dict[str, Any]:
    # A round that another version's prompt made necessary is the endpoint's own affair.
    num_cached_tokens = min(num_cached_tokens, stats.num_prompt_tokens)
    usage = {
        "input_tokens": stats.num_prompt_tokens,
        "input_tokens_details": {"cached_tokens": num_cached_tokens, "cache_write_tokens": 0},
        "output_tokens": stats.num_completion_tokens,
        "output_tokens_details": {"reasoning_tokens": 0},
        "total_tokens": stats.num_tokens,
    }
    is_calibrated = trained is not None and trained.calibration is not None
    return {"id": response_id, "model": request.model, "answers": answers, "calibrated": is_calibrated, "usage": usage}


def _make_id() -> str:
    return f"decision-{uuid.uuid4().hex}"


def _get_replica_version(event: TokenEvent) -> str | None:
    return event.version if is_artifact_version(event.version) else None


def _read_logprobs(event: TokenEvent, token_ids: Sequence[int]) -> list[float]:
    by_token = dict(event.logprob.top) if event.logprob else {}
    if not by_token.keys() >= set(token_ids):
        hint = "serve it with the engine `native` or `vllm`"
        raise RequestError("model", "its engine does not return the log-probabilities of given tokens", hint=hint)

    logprobs = [by_token[token_id] for token_id in token_ids]
    if any(map(math.isnan, logprobs)) or not math.isfinite(max(logprobs)):  # JSON has neither NaN nor infinity
        raise LmrayError("the model", "its logits are not finite", hint="set `model.dtype: float32`")
    return logprobs

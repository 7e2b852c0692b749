"""The routes that generate text: chat completions, completions and responses.

A request is authenticated and admitted, then parsed, and its `model` is resolved to a `Route`: a base model with an
adapter, not a path of the app. The version is chosen next, because the chat template and the defaults are its own. The
prompts are tokenized and charged, the replicas stream tokens, and a renderer turns those into the reply.

Another version may answer after all: a fallback, or one that was promoted meanwhile. If it is called differently, its
first token is dropped, and it is asked again in its own way.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Generic, TypeVar

from fastapi import Request
from fastapi.responses import Response, StreamingResponse
from transformers import PreTrainedTokenizerBase

from lmray.errors import DataError, RemoteError
from lmray.inference.engines.base import Request as EngineRequest
from lmray.inference.engines.base import TokenEvent
from lmray.inference.protocol.completion import CacheHits, CompletionBuilder, Delta, TokenizedPrompt
from lmray.inference.protocol.failures import RequestError
from lmray.inference.protocol.fields import SESSION_HEADER, ignored_header
from lmray.inference.protocol.filters import select_completion_filters, select_prompt_filters
from lmray.inference.protocol.formats import (
    ApiFormat,
    ChatFormat,
    CompletionFormat,
    make_cache_salt,
    make_engine_requests,
    make_response_id,
    name_session,
)
from lmray.inference.protocol.images import ImageReader, ImageSource
from lmray.inference.protocol.openai import ChatRequest, CompletionRequest, GenerationRequest, parse_request
from lmray.inference.protocol.trained import CallDefaults, TrainedVersion
from lmray.models.vision.processor import get_image_processor
from lmray.serve.fleet.retry import RequestGroup
from lmray.serve.http.body import check_text_length, parse_body, read_body
from lmray.serve.http.disconnect import await_unless_disconnected, merge_streams
from lmray.serve.http.intake import (
    MAX_INLINE_SIZE,
    Intake,
    check_can_chat,
    check_task,
    make_version_header,
    resolve_model,
)
from lmray.serve.http.prompt_filters import PromptFilters
from lmray.serve.http.rendering import ChoicesRenderer, Renderer, render_body, stream_events
from lmray.serve.http.request_stats import RequestStats
from lmray.serve.http.routing import ModelRouter, Route
from lmray.serve.http.settings import GatewaySettings
from lmray.serve.responses.rendering import ResponseRenderer
from lmray.serve.responses.translation import ChatTranslation, ResponsesFormat

F = TypeVar("F", bound=ApiFormat)
EngineRequests = list[tuple[EngineRequest, TokenizedPrompt]]
MAX_INLINE_TOKENS = 512
"""An event with more tokens than this, such as a whole long completion, is decoded on a thread."""
UNSTREAMED_HOLD_S = 1.0
"""Time for which a replica holds back the tokens of a response that is not streamed, where they cannot wait for the
last. A shorter completion is one message."""


@dataclass(frozen=True)
class _ParsedRequest(Generic[F]):
    """A request whose model, and so its tokenizer, is not resolved yet."""

    request: GenerationRequest
    make_format: Callable[[TrainedVersion, CallDefaults], F]
    response_id: str
    """A canary's share of the requests is chosen by it."""
    images: Sequence[ImageSource] = ()
    num_bytes: int = 0
    """The size of its body."""


@dataclass(frozen=True)
class _Prompts(Generic[F]):
    """A request as one version gets it."""

    ref: str | None
    """The adapter's `NAME@VERSION`; None for a base or merged model."""
    version: TrainedVersion
    formatted: F
    requests: EngineRequests

    @property
    def num_tokens(self) -> int:
        """Each prompt is in `n` engine requests, but counts once."""
        return sum(len(request.prompt_ids) for request, _ in self.requests) // self.formatted.request.n


class _OtherCallError(Exception):
    """The version that has begun to answer is called differently than the version whose prompts it got."""


class GenerationRoutes:
    def __init__(self, intake: Intake, router: ModelRouter, settings: GatewaySettings):
        self._intake = intake
        self._router = router
        self._settings = settings
        self._images = ImageReader(settings.limits, settings.allowed_image_hosts)
        self._warm_routes: set[tuple[str, str | None, str | None]] = set()
        """The base model, adapter and version of each route whose chat template has been read and compiled."""

    async def chat(self, http: Request) -> Response:
        def parse(body: object) -> _ParsedRequest[ChatFormat]:
            request = parse_request(ChatRequest, body, self._settings.limits)

            def make_format(version: TrainedVersion, defaults: CallDefaults) -> ChatFormat:
                return ChatFormat(
                    defaults.fill_sampling(request, version),
                    version.tokenizer,
                    separate_reasoning=self._settings.separate_reasoning,
                    prompting=defaults.choose_prompting(version),
                )

            return _ParsedRequest(request, make_format, make_response_id(ChatFormat.id_prefix), request.image_sources)

        return await self._generate(http, parse)

    async def complete(self, http: Request) -> Response:
        def parse(body: object) -> _ParsedRequest[CompletionFormat]:
            request = parse_request(CompletionRequest, body)

            def make_format(version: TrainedVersion, defaults: CallDefaults) -> CompletionFormat:
                return CompletionFormat(defaults.fill_sampling(request, version), version.tokenizer)

            return _ParsedRequest(request, make_format, make_response_id(CompletionFormat.id_prefix))

        return await self._generate(http, parse)

    async def respond(self, http: Request) -> Response:
        # `parse` makes it, maybe on a tokenizer thread, and an error after that needs it here.
        translation: ChatTranslation | None = None

        def parse(body: object) -> _ParsedRequest[ResponsesFormat]:
            nonlocal translation
            translation = ChatTranslation(body, self._settings.limits)
            chat = translation.chat
            return _ParsedRequest(chat, make_format, make_response_id(ResponsesFormat.id_prefix), chat.image_sources)

        def make_format(version: TrainedVersion, defaults: CallDefaults) -> ResponsesFormat:
            assert translation is not None
            chat = defaults.fill_sampling(translation.chat, version)
            return ResponsesFormat(translation, version.tokenizer, chat, defaults.choose_prompting(version))

        try:
            return await self._generate(http, parse, ResponseRenderer)
        except RequestError as error:
            if translation:  # the error names a field of the chat request, which the client never sent
                raise translation.rename_error(error) from None
            raise

    async def _generate(
        self,
        http: Request,
        parse: Callable[[object], _ParsedRequest[F]],
        make_renderer: Callable[[F, CacheHits], Renderer] = ChoicesRenderer,
    ) -> Response:
        """Handles a completion request. Request rate limits apply before the body is read, token rate limits after the
        prompts are tokenized."""
        key, charge_prompt = await self._intake.admit(http)
        stats: RequestStats = http.state.stats

        parsed = await self._read_request(http, parse)
        route = await resolve_model(http, parsed.request.model, key)
        stats.model = route.label
        if isinstance(parsed.request, ChatRequest):
            await check_can_chat(route)
        else:
            check_task(route, None)

        group = RequestGroup(route.stage, stats.key)
        prompts = await self._tokenize_for_split(http, parsed, route, group)
        await charge_prompt(prompts.num_tokens)
        with suppress(_OtherCallError):
            return await self._answer(http, prompts, route, group, make_renderer)

        prompts = await self._tokenize(http, parsed, route, group.version)
        stats.num_prompt_tokens = prompts.num_tokens
        # A replica may not have dropped the first requests yet, and a canary comparison has counted them already.
        requests = [(replace(request, id=f"{request.id}-again"), prompt) for request, prompt in prompts.requests]
        group = RequestGroup(route.stage, stats.key, version=group.version, counted_id="")
        return await self._answer(http, replace(prompts, requests=requests), route, group, make_renderer)

    async def _tokenize_for_split(
        self, http: Request, parsed: _ParsedRequest[F], route: Route, group: RequestGroup
    ) -> _Prompts[F]:
        """The prompts for the canary, if the request is in its share and it can take it; else for the named version."""
        canary = route.choose_canary(parsed.response_id, group)
        if canary is not None:
            try:
                return await self._tokenize(http, parsed, route, canary)
            except (DataError, RemoteError):  # its template has no place for tools, say, or cannot be read
                group.skips_canary = True
        return await self._tokenize(http, parsed, route, route.adapter_ref)

    async def _answer(
        self,
        http: Request,
        prompts: _Prompts[F],
        route: Route,
        group: RequestGroup,
        make_renderer: Callable[[F, CacheHits], Renderer],
    ) -> Response:
        """Sends `prompts` to the replicas, and renders their tokens. Raises _OtherCallError before anything is sent to
        the client."""
        stats: RequestStats = http.state.stats
        formatted = prompts.formatted
        requests = prompts.requests

        async def check_version() -> None:
            if group.version in (None, prompts.ref):
                return
            tokenizers = await route.model.get_tokenizers()
            if await asyncio.to_thread(tokenizers.open_version, route.name, group.version) != prompts.version:
                raise _OtherCallError

        filters = select_completion_filters(self._settings.filters)
        builders = [formatted.make_builder(prompt, filters) for _, prompt in requests]
        streams = [
            _decode_stream(route.model.stream(request, group), builder, stats, check_version)
            for (request, _), builder in zip(requests, builders, strict=True)
        ]
        max_concurrent = route.model.settings.max_concurrent_completions
        deltas = merge_streams(
            http,
            streams,
            max_concurrent=max_concurrent,
            timeout_s=self._settings.limits.answer_timeout_s,
            get_allowance_s=route.model.get_start_allowance_s,
        )
        stats.exit_stack.push_async_callback(deltas.aclose)

        renderer = make_renderer(formatted, CacheHits(builders, formatted.request.n))
        headers = ignored_header(formatted.ignored)
        if not formatted.request.stream:
            is_slow = formatted.request.num_logprobs is not None or formatted.request.num_prompt_logprobs is not None
            response = await render_body(renderer, len(streams), deltas, stats, is_slow=is_slow)
            headers |= make_version_header(route, group.version)
            return Response(response, media_type="application/json", headers=headers)

        # Awaited before the response starts, so that an error before the first token is an HTTP status, not an event.
        first = await anext(deltas)
        headers |= make_version_header(route, group.version)
        events = stream_events(renderer, len(streams), deltas, stats, first=first)
        return StreamingResponse(events, media_type="text/event-stream", headers=headers)

    async def _read_request(self, http: Request, parse: Callable[[object], _ParsedRequest[F]]) -> _ParsedRequest[F]:
        """Reads the body within the size limits, and parses it."""
        limits = self._settings.limits
        # The body names the model, so while it is read, any of the base models may be meant.
        with_images = any(model.takes_images for model in self._router.models)
        content = await read_body(http, limits, with_images=with_images)
        if len(content) > MAX_INLINE_SIZE:
            self._intake.check_threads()

        def parse_checked() -> _ParsedRequest[F]:
            check_text_length(content, limits)  # spares parsing a body that is too long even without its `data:` URLs
            parsed = parse(parse_body(content))
            check_text_length(content, limits, parsed.images)  # again, now that it is known which bytes are images
            return replace(parsed, num_bytes=len(content))

        return await self._intake.run_by_size(http, len(content), parse_checked)

    async def _tokenize(self, http: Request, parsed: _ParsedRequest[F], route: Route, ref: str | None) -> _Prompts[F]:
        """The request as the version `ref` of the route's model gets it. Raises LmrayError."""
        tokenizers = await route.model.get_tokenizers()
        version = await self._intake.open_version(http, route, ref)

        def make_format() -> F:
            formatted = parsed.make_format(version, route.model.settings.call_defaults)
            formatted.id = parsed.response_id
            return formatted

        def build(formatted: F) -> _Prompts[F]:
            return _Prompts(ref, version, formatted, self._build_requests(http, formatted, route, tokenizers.base))

        if not parsed.images:
            route_key = (route.model.name, route.adapter, ref)
            if route_key in self._warm_routes and self._is_quick_to_tokenize(parsed, version):
                return build(make_format())

            self._intake.check_threads()
            built = await self._intake.run_in_thread(http, lambda: build(make_format()))
            self._warm_routes.add(route_key)
            return built

        self._intake.check_threads()
        # Reading images is asynchronous, so it comes between two turns on a thread.
        formatted = await self._intake.run_in_thread(http, make_format)
        assert isinstance(formatted, ChatFormat)
        processor = None
        if route.model.image_processor:
            processor = get_image_processor(formatted.tokenizer)
        images = await await_unless_disconnected(http, self._images.read(parsed.images, processor))
        formatted.set_images(images)
        return await self._intake.run_in_thread(http, lambda: build(formatted))

    def _is_quick_to_tokenize(self, parsed: _ParsedRequest[F], version: TrainedVersion) -> bool:
        """Whether the work is bounded by a small body. That of a grammar or a prompt filter is not."""
        supplied = self._settings.call_defaults.choose_system_message(version.call) or ""
        if version.question is not None:
            supplied = version.question.preamble
        if parsed.num_bytes + len(supplied) > MAX_INLINE_SIZE or select_prompt_filters(self._settings.filters):
            return False
        return not parsed.request.may_have_grammar

    def _build_requests(
        self, http: Request, formatted: ApiFormat, route: Route, tokenizer: PreTrainedTokenizerBase
    ) -> EngineRequests:
        """Builds the engine requests, in time proportional to the prompts. Raises RequestError and HttpError."""
        formatted.request.check_grammars()

        stats: RequestStats = http.state.stats
        interval_s, hold_s = _choose_pacing(formatted.request, route.model.settings, has_key=bool(stats.key))
        make_requests = partial(
            make_engine_requests,
            formatted,
            route.adapter,
            route.model.settings.max_length,
            cache_salt=make_cache_salt(formatted.request, stats.key),
            session=name_session(formatted, http.headers.get(SESSION_HEADER, "")),
            stream_interval_s=interval_s,
            first_token_hold_s=hold_s,
        )
        requests = make_requests()

        filters = PromptFilters(self._settings.filters, tokenizer)
        # Tokenizing comes first because it rejects an overlong prompt, which bounds the text that filters search.
        if filters.redact(formatted, stats):
            requests = make_requests()
        prompts = [prompt for _, prompt in requests[:: formatted.request.n]]  # a prompt's `n` requests are adjacent
        filters.check(formatted, prompts, stats)
        return requests


def _choose_pacing(request: GenerationRequest, settings: GatewaySettings, *, has_key: bool) -> tuple[float, float]:
    """The `stream_interval_s` and the `first_token_hold_s` of the engine requests for `request`."""
    if request.stream or request.may_end_early or select_completion_filters(settings.filters):
        return settings.stream_interval_s, 0.0

    # The first token is never held for long: until it arrives, the request looks as if it waited for a replica.
    if has_key:  # tokens that have not arrived when the client disconnects are not charged to its key
        return UNSTREAMED_HOLD_S, UNSTREAMED_HOLD_S
    return math.inf, UNSTREAMED_HOLD_S


async def _decode_stream(
    events: AsyncGenerator[TokenEvent, None],
    decoder: CompletionBuilder,
    stats: RequestStats,
    on_first_event: Callable[[], Awaitable[None]],
) -> AsyncGenerator[Delta, None]:
    """Decodes `events` into deltas up to the finish reason. Closing it, or a stop string, cancels the request."""
    previous_s = None
    async with aclosing(events):
        async for event in events:
            if previous_s is None:
                await on_first_event()
            previous_s = stats.record_event(event, previous_s)

            # Decoding a whole prompt or a long completion would block the event loop.
            if event.prompt_logprobs is not None or len(event.earlier_ids) > MAX_INLINE_TOKENS:
                deltas = await asyncio.to_thread(decoder.push_joined, event)
            else:
                deltas = decoder.push_joined(event)

            finish_reason = deltas[-1].finish_reason
            if finish_reason is not None:  # tokens after a stop string do not count, whichever message they came in
                stats.num_completion_tokens -= event.num_tokens - sum(delta.num_tokens for delta in deltas)
                stats.finish_reasons.add(finish_reason)

            for delta in deltas:
                stats.record_matches("answers", delta.filter_matches)
                yield delta
            if finish_reason is not None:
                return
    raise RemoteError("endpoint", "the token stream ended without a finish reason")

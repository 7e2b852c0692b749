"""The gateway: a FastAPI app that serves the OpenAI API over a `Backend`.

Runs in one process or in a Serve deployment, and handles tokens, text, keys and errors, independent of the engine. CORS
is off on purpose: pages of other origins get no access.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any, TypeVar

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse, Response, StreamingResponse
from transformers import PreTrainedTokenizerBase

from lmray import __version__
from lmray.config.endpoint import HttpLimits
from lmray.data.filters.base import TextFilter
from lmray.engines.base import Request as EngineRequest
from lmray.engines.base import TokenEvent
from lmray.errors import LmrayError, RemoteError, did_you_mean
from lmray.models.vision.processor import get_image_processor
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.fleet.retry import RequestGroup
from lmray.serve.http.body import check_text_length, parse_body, read_body
from lmray.serve.http.disconnect import await_unless_disconnected, merge_streams
from lmray.serve.http.keyring import Keyring
from lmray.serve.http.middleware import add_error_handling
from lmray.serve.http.page import add_page
from lmray.serve.http.prompt_filters import PromptFilters
from lmray.serve.http.quotas import RateLimiters
from lmray.serve.http.rendering import ChoicesRenderer, Renderer, render_body, stream_events
from lmray.serve.http.request_stats import RequestStats
from lmray.serve.keys import ApiKey
from lmray.serve.monitoring.metrics import GatewayMetrics
from lmray.serve.openapi import openapi_document
from lmray.serve.protocol.completion import Backend, CompletionBuilder, Delta, TokenizedPrompt
from lmray.serve.protocol.failures import HttpError, RequestError, error_body, to_http_error
from lmray.serve.protocol.fields import ignored_header
from lmray.serve.protocol.filters import select_completion_filters
from lmray.serve.protocol.formats import ApiFormat, ChatFormat, CompletionFormat, make_engine_requests
from lmray.serve.protocol.guided import check_grammar
from lmray.serve.protocol.images import ImageReader
from lmray.serve.protocol.openai import ChatRequest, CompletionRequest, parse_request
from lmray.serve.responses.rendering import ResponseRenderer
from lmray.serve.responses.translation import ChatTranslation, ResponsesFormat

T = TypeVar("T")
F = TypeVar("F", bound=ApiFormat)
NUM_TOKENIZER_THREADS = 4
"""Threads that parse bodies and tokenize prompts."""
MAX_LISTED_MODELS = 20
"""Model names listed in an error message."""


@dataclass(frozen=True)
class GatewaySettings:
    """Settings of a gateway."""

    model: str
    """The base model's name in requests."""
    max_length: int
    """The engine's maximum sequence length, prompt plus completion, in tokens."""
    keys: tuple[ApiKey, ...] = ()
    """Accepted API keys. Empty: no key is required. Keys from `read_keys` are reloaded from their file."""
    limits: HttpLimits = field(default_factory=HttpLimits)
    filters: tuple[TextFilter, ...] = ()
    aliases: Callable[[], Mapping[str, tuple[str, str]]] = dict
    """Accepted but unlisted adapter names: `NAME@STAGE` -> name and stage."""
    sends_request_id: bool = True
    """Whether responses carry `x-request-id`; off if a proxy in front adds it."""
    tokenizers: Mapping[str, PreTrainedTokenizerBase] = field(default_factory=dict)
    """Tokenizers of adapters with their own chat template, by name."""
    page: bool = True
    """Whether to serve the chat page at `/` and its `/load` route."""
    max_concurrent_completions: int = 32
    """Concurrent completions per request."""
    separate_reasoning: bool = False
    supports_images: bool = True
    """Whether the engine takes images, given a model that does."""
    allowed_image_hosts: tuple[str, ...] = ()


def make_app(backend: Backend, tokenizer: PreTrainedTokenizerBase, settings: GatewaySettings) -> FastAPI:
    """Builds the app with the `/v1` routes, `/health`, `/ready`, `/metrics` and `/openapi.json`."""
    app = FastAPI(docs_url=None, redoc_url=None, openapi_url=None)
    gateway = _Gateway(backend, tokenizer, settings)
    app.state.metrics, app.state.keyring = gateway.metrics, gateway.keyring
    app.add_api_route("/health", _health, methods=["GET"])
    app.add_api_route("/openapi.json", gateway.openapi, methods=["GET"])
    app.add_api_route("/ready", gateway.ready, methods=["GET"])
    app.add_api_route("/metrics", gateway.metrics_page, methods=["GET"])
    app.add_api_route("/v1/models", gateway.models, methods=["GET"])
    app.add_api_route("/v1/models/{name:path}", gateway.model, methods=["GET"])
    app.add_api_route("/v1/chat/completions", gateway.chat, methods=["POST"])
    app.add_api_route("/v1/completions", gateway.complete, methods=["POST"])
    app.add_api_route("/v1/responses", gateway.respond, methods=["POST"])
    if settings.page:
        add_page(app, backend, gateway.metrics, gateway.check_metrics_access)
    add_error_handling(app, metrics=gateway.metrics, sends_request_id=settings.sends_request_id)
    return app


async def _health() -> dict[str, str]:
    return {"status": "alive"}


class _Gateway:
    def __init__(self, backend: Backend, tokenizer: PreTrainedTokenizerBase, settings: GatewaySettings):
        self._backend, self._tokenizer, self._settings = backend, tokenizer, settings
        self._created = int(time.time())
        self._filters = PromptFilters(settings.filters, tokenizer)
        self._images = ImageReader(settings.limits, settings.allowed_image_hosts)
        self._processor = get_image_processor(tokenizer) if settings.supports_images else None
        self._takes_images = self._processor is not None and settings.limits.max_images > 0
        self.keyring = Keyring(settings.keys)
        self._rate_limiters = RateLimiters(settings.keys, time.monotonic)
        self._executor = ThreadPoolExecutor(NUM_TOKENIZER_THREADS, thread_name_prefix="lmray-tokenize")
        for text_filter in settings.filters:
            text_filter.open_stream().push("a.b@example.com", last=True)  # warm-up
        tokenizer("")  # the first call may change its settings, which is not thread-safe
        self._document = openapi_document(version=__version__, has_keys=bool(settings.keys))
        self.metrics = GatewayMetrics()

    async def openapi(self) -> Response:
        return JSONResponse(self._document)

    async def ready(self) -> Response:
        """200 if a request would be served, else 503 with the reason. An endpoint scaled to zero is ready."""
        try:
            await self._backend.ready()
            names = await self._list_names()
        except LmrayError as error:
            return JSONResponse(to_http_error(error).body, 503)
        return JSONResponse({"status": "ready"} | ({} if self._settings.keys else {"models": list(names)}))

    async def metrics_page(self, http: Request) -> Response:
        self.check_metrics_access(http)
        return Response(await self.metrics.render(), media_type="text/plain; version=0.0.4; charset=utf-8")

    def check_metrics_access(self, http: Request) -> None:
        """Raises HttpError (403) for a key that may not read metrics."""
        key = self._authenticate(http)
        if key is not None and not key.metrics:
            raise HttpError(403, error_body("this key may not read metrics", code="not_allowed"))

    async def models(self, http: Request) -> dict[str, Any]:
        key = self._authenticate(http)
        return {"object": "list", "data": [self._model_card(*item) for item in (await self._list_names(key)).items()]}

    async def model(self, http: Request, name: str) -> dict[str, Any]:
        key = self._authenticate(http)
        adapter, _ = await self._resolve_model(name, key)
        return self._model_card(name, adapter)

    async def chat(self, http: Request) -> Response:
        def parse(body: Any) -> ChatFormat:
            request = parse_request(ChatRequest, body, self._settings.limits)
            tokenizer = self._get_tokenizer(request.model)
            return ChatFormat(request, tokenizer, separate_reasoning=self._settings.separate_reasoning)

        return await self._generate(http, parse)

    async def complete(self, http: Request) -> Response:
        def parse(body: Any) -> CompletionFormat:
            request = parse_request(CompletionRequest, body)
            return CompletionFormat(request, self._get_tokenizer(request.model))

        return await self._generate(http, parse)

    async def respond(self, http: Request) -> Response:
        translation: ChatTranslation | None = None

        def parse(body: Any) -> ResponsesFormat:
            nonlocal translation
            translation = ChatTranslation(body, self._settings.limits)
            return ResponsesFormat(translation, self._get_tokenizer(translation.request.model))

        try:
            return await self._generate(http, parse, ResponseRenderer)
        except RequestError as error:
            raise (translation.rename_error(error) if translation else error) from None

    def _get_tokenizer(self, model: str) -> PreTrainedTokenizerBase:
        """The tokenizer for `model`; the base model's if the name is unknown."""
        plain = model.removeprefix(f"{self._settings.model}:")
        adapter, _ = self._settings.aliases().get(plain, (plain, ""))
        return self._settings.tokenizers.get(adapter, self._tokenizer)

    async def _generate(
        self, http: Request, parse: Callable[[Any], F], make_renderer: Callable[[F], Renderer] = ChoicesRenderer
    ) -> Response:
        """Handles a completion request. Request rate limits apply before the body is read, token rate limits after a
        worker thread has tokenized the prompts."""
        key, stats, limits = self._authenticate(http), http.state.stats, self._settings.limits
        charge_prompt = stats.exit_stack.enter_context(
            self._rate_limiters.admit(key, lambda: stats.num_completion_tokens)
        )
        api = await self._read_request(http, parse)
        adapter, stage = await self._resolve_model(api.request.model, key)
        stats.model = adapter or self._settings.model
        if isinstance(api, ChatFormat) and (sources := api.request.image_sources):
            processor = self._processor and get_image_processor(api.tokenizer)
            api.set_images(await await_unless_disconnected(http, self._images.read(sources, processor)))
        requests = await self._run_in_thread(http, lambda: self._build_requests(api, adapter, stats))
        num_prompt_tokens = sum(len(request.prompt_ids) for request, _ in requests) // api.request.n
        charge_prompt(num_prompt_tokens)
        stats.record_submission(num_prompt_tokens)
        filters, group = select_completion_filters(self._settings.filters), RequestGroup(stage, stats.key)
        streams = [
            _decode_stream(self._stream(request, group), api.make_builder(prompt, filters), stats)
            for request, prompt in requests
        ]
        max_concurrent = self._settings.max_concurrent_completions
        deltas = merge_streams(http, streams, max_concurrent=max_concurrent, timeout_s=limits.answer_timeout_s)
        stats.exit_stack.push_async_callback(deltas.aclose)
        renderer, headers = make_renderer(api), ignored_header(api.ignored)
        if not api.request.stream:
            is_slow = api.request.num_logprobs is not None or api.request.num_prompt_logprobs is not None
            response = await render_body(renderer, len(streams), deltas, stats, is_slow=is_slow)
            return Response(response, media_type="application/json", headers=headers)
        first = await anext(deltas)  # an error before the first token becomes an HTTP status, not an event
        events = stream_events(renderer, len(streams), deltas, stats, first=first)
        return StreamingResponse(events, media_type="text/event-stream", headers=headers)

    async def _read_request(self, http: Request, parse: Callable[[Any], F]) -> F:
        limits = self._settings.limits
        content = await read_body(http, limits, with_images=self._takes_images)

        def parse_checked() -> F:
            check_text_length(content, limits)
            api = parse(parse_body(content))
            check_text_length(content, limits, api.request.image_sources)
            return api

        return await self._run_in_thread(http, parse_checked)

    def _stream(self, request: EngineRequest, group: RequestGroup) -> AsyncGenerator[TokenEvent, None]:
        """Only a fleet routes and retries; any other backend is a single engine."""
        backend = self._backend
        return backend.stream(request, group) if isinstance(backend, Fleet) else backend.stream(request)

    async def _run_in_thread(self, http: Request, work: Callable[[], T]) -> T:
        """Runs `work` on a tokenizer thread. Raises ClientDisconnectedError once the client disconnects."""
        return await await_unless_disconnected(http, asyncio.get_running_loop().run_in_executor(self._executor, work))

    def _build_requests(
        self, api: ApiFormat, adapter: str | None, stats: RequestStats
    ) -> list[tuple[EngineRequest, TokenizedPrompt]]:
        """Builds the engine requests, in time proportional to the prompts. Raises RequestError and HttpError."""
        check_grammar(api.request.grammar, where=api.request.grammar_field)
        max_length, salt = self._settings.max_length, stats.key  # or timing would leak other keys' prompts
        requests = make_engine_requests(api, adapter, max_length, cache_salt=salt)
        if self._filters.redact(api, stats):  # after the first pass, which rejects a prompt too long to search
            requests = make_engine_requests(api, adapter, max_length, cache_salt=salt)
        self._filters.check(api, [prompt for _, prompt in requests[:: api.request.n]], stats)
        return requests

    async def _list_names(self, key: ApiKey | None = None) -> dict[str, str | None]:
        """Every `model` that `key` may request -> its adapter; None is the base model."""
        base = self._settings.model
        names: dict[str, str | None] = {base: None}
        for adapter in await self._backend.adapters():
            names |= {adapter: adapter, f"{base}:{adapter}": adapter}
        return {name: adapter for name, adapter in names.items() if key is None or key.can_access(adapter or base)}

    async def _resolve_model(self, model: str, key: ApiKey | None) -> tuple[str | None, str]:
        """The adapter (None: the base model) and the stage that `model` names. Raises HttpError."""
        base, adapters = self._settings.model, await self._backend.adapters()  # also refreshes the aliases
        plain = model.removeprefix(f"{base}:")
        adapter, stage = (None, "") if model == base else self._settings.aliases().get(plain, (plain, ""))
        if (adapter is None or adapter in adapters) and (key is None or key.can_access(adapter or base)):
            return adapter, stage
        names = await self._list_names(key)
        if key is not None and key.models:  # a restricted key must not learn whether the model exists
            message = f"this key may not use `{model}`; allowed: {_format_names(names) or 'no served model'}"
            raise HttpError(403, error_body(message, code="model_not_allowed", param="model"))
        hint = did_you_mean(model, names)
        message = f"unknown model `{model}`; available: {_format_names(names)}" + (f"; {hint}" if hint else "")
        raise HttpError(404, error_body(message, code="model_not_found", param="model"))

    def _model_card(self, name: str, adapter: str | None) -> dict[str, Any]:
        parent = self._settings.model if adapter else None
        card = {"id": name, "object": "model", "created": self._created, "owned_by": "lmray", "parent": parent}
        return card | ({"supports_images": True} if self._takes_images else {})

    def _authenticate(self, http: Request) -> ApiKey | None:
        """The request's key; None if none is required. Raises HttpError (401) for a missing or wrong key."""
        stats: RequestStats = http.state.stats
        stats.path = http.scope["route"].path
        if not self._settings.keys:  # the keys at startup decide: a file emptied since admits nobody
            return None
        scheme, _, given = http.headers.get("authorization", "").partition(" ")
        key = self.keyring.find(given.strip()) if scheme.lower() == "bearer" else None
        if key is None:
            message = "wrong API key" if given else "no API key; send `Authorization: Bearer KEY`"
            raise HttpError(401, error_body(message, code="invalid_api_key"), {"WWW-Authenticate": "Bearer"})
        stats.key = key.name
        return key


def _format_names(names: Iterable[str]) -> str:
    first, more = list(names)[:MAX_LISTED_MODELS], len(list(names)) - MAX_LISTED_MODELS
    return ", ".join(first) + (f" and {more} more" if more > 0 else "")


async def _decode_stream(
    events: AsyncGenerator[TokenEvent, None], decoder: CompletionBuilder, stats: RequestStats
) -> AsyncGenerator[Delta, None]:
    """Decodes `events` into deltas up to the finish reason. Closing it, or a stop string, cancels the request."""
    previous_s = None
    async with aclosing(events):
        async for event in events:
            previous_s = stats.record_event(event, previous_s)
            is_slow = event.prompt_logprobs is not None  # decoding a whole prompt would block the event loop
            delta = await asyncio.to_thread(decoder.push, event) if is_slow else decoder.push(event)
            stats.record_matches("answers", delta.filter_matches)
            yield delta
            if delta.finish_reason is not None:
                return
    raise RemoteError("endpoint", "the token stream ended without a finish reason")

"""The gateway: a FastAPI app that serves the OpenAI API over the `Backend` of each base model.

Runs in one process or in a Serve deployment, and handles tokens, text, keys and errors, independent of the engine. CORS
is off on purpose: pages of other origins get no access.

A request is authenticated and admitted, then parsed, and its `model` is resolved to a `Route`: a base model with an
adapter, not a path of the app. Its prompts are tokenized and charged, the replicas stream tokens, and a renderer turns
those into the reply; `_Gateway._generate` has these steps. The middleware keeps each request's `RequestStats` in
`http.state.stats`.
"""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Generic, TypeVar

import numpy as np
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse, Response, StreamingResponse
from transformers import PreTrainedTokenizerBase

from lmray import __version__
from lmray.engines.base import Request as EngineRequest
from lmray.engines.base import TokenEvent
from lmray.errors import LmrayError, RemoteError
from lmray.models.pooling.spec import LABELS, PoolingTask
from lmray.models.vision.processor import get_image_processor
from lmray.serve.fleet.retry import RequestGroup
from lmray.serve.http.auth import Authenticator
from lmray.serve.http.body import check_text_length, parse_body, read_body
from lmray.serve.http.disconnect import await_unless_disconnected, merge_streams
from lmray.serve.http.middleware import add_error_handling
from lmray.serve.http.origin import find_foreign_header, make_foreign_error
from lmray.serve.http.overload import LoadShedder
from lmray.serve.http.page import add_page
from lmray.serve.http.prompt_filters import PromptFilters
from lmray.serve.http.quotas import RateLimiters
from lmray.serve.http.rendering import ChoicesRenderer, Renderer, render_body, stream_events
from lmray.serve.http.request_stats import RequestStats
from lmray.serve.http.routed_model import ModelTokenizers, RoutedModel
from lmray.serve.http.routing import ModelRouter, Route
from lmray.serve.http.settings import GatewaySettings
from lmray.serve.keys import ApiKey
from lmray.serve.models import team_models
from lmray.serve.monitoring.metrics import GatewayMetrics
from lmray.serve.openapi import openapi_document
from lmray.serve.protocol.completion import Backend, CompletionBuilder, Delta, TokenizedPrompt
from lmray.serve.protocol.failures import RequestError, to_http_error
from lmray.serve.protocol.fields import SESSION_HEADER, VERSION_HEADER, ignored_header
from lmray.serve.protocol.filters import select_completion_filters, select_prompt_filters
from lmray.serve.protocol.formats import ApiFormat, ChatFormat, CompletionFormat, make_engine_requests, name_session
from lmray.serve.protocol.guided import check_grammar
from lmray.serve.protocol.images import ImageReader, ImageSource
from lmray.serve.protocol.openai import ChatRequest, CompletionRequest, GenerationRequest, parse_request
from lmray.serve.protocol.pooling import ROUTES, EmbeddingRequest, PoolingRequest, RerankRequest
from lmray.serve.responses.rendering import ResponseRenderer
from lmray.serve.responses.translation import ChatTranslation, ResponsesFormat
from lmray.serve.shared import flush_documents

T = TypeVar("T")
F = TypeVar("F", bound=ApiFormat)
EngineRequests = list[tuple[EngineRequest, TokenizedPrompt]]
NUM_TOKENIZER_THREADS = 4
"""Threads that parse bodies and tokenize prompts."""
NUM_POOLING_PARTS = 8
"""A request to an embedder or a reranker is split into batches; this many of them are at the replicas at a time."""
MAX_INLINE_SIZE = 2048
"""Work on up to this many bytes or numbers runs on the event loop: it takes less time than the switch to a thread."""
MAX_INLINE_TOKENS = 512
"""An event with more tokens than this, such as a whole long completion, is decoded on a thread."""
UNSTREAMED_HOLD_S = 1.0
"""Time for which a replica holds back the tokens of a response that is not streamed, where they cannot wait for the
last. A shorter completion is one message."""


@dataclass(frozen=True)
class _ParsedRequest(Generic[F]):
    """A request whose model, and so its tokenizer, is not resolved yet."""

    request: GenerationRequest
    make_format: Callable[[PreTrainedTokenizerBase], F]
    images: Sequence[ImageSource] = ()
    num_bytes: int = 0
    """The size of its body."""


def make_app(backend: Backend, tokenizer: PreTrainedTokenizerBase, settings: GatewaySettings) -> FastAPI:
    """Builds the app of `make_routed_app` for a single base model."""
    model = RoutedModel(backend, settings, lambda: ModelTokenizers(tokenizer, settings.tokenizers))
    model.load()
    return make_routed_app(ModelRouter([model]))


def make_routed_app(
    router: ModelRouter, rate_limiters: RateLimiters | None = None, *, has_console: bool = False
) -> FastAPI:
    """Builds the app with the `/v1` routes, `/health`, `/ready`, `/metrics` and `/openapi.json`. Other routes find
    `auth`, `router`, `metrics` and the `openapi` document in `app.state`. Default rate limiters: this app's own.
    `has_console`: the chat page links to `/console/`, which the caller adds."""
    app = FastAPI(docs_url=None, redoc_url=None, openapi_url=None)
    settings = router.models[0].settings  # keys, limits and filters are the same for all base models
    gateway = _Gateway(router, settings, rate_limiters or RateLimiters(settings.keys))

    app.state.auth = gateway.auth
    app.state.keyring = gateway.auth.keyring
    app.state.router = router
    app.state.metrics = gateway.metrics
    app.state.openapi = openapi_document(version=__version__, has_keys=gateway.auth.has_keys)

    app.add_api_route("/health", _health, methods=["GET"])
    app.add_api_route("/openapi.json", _openapi, methods=["GET"])
    app.add_api_route("/ready", gateway.ready, methods=["GET"])
    app.add_api_route("/metrics", gateway.metrics_page, methods=["GET"])
    app.add_api_route("/v1/models", gateway.models, methods=["GET"])
    app.add_api_route("/v1/models/{name:path}", gateway.model, methods=["GET"])
    app.add_api_route("/v1/chat/completions", gateway.chat, methods=["POST"])
    app.add_api_route("/v1/completions", gateway.complete, methods=["POST"])
    app.add_api_route("/v1/responses", gateway.respond, methods=["POST"])
    app.add_api_route(ROUTES["embed"], gateway.embed, methods=["POST"])
    app.add_api_route(ROUTES["rerank"], gateway.rerank, methods=["POST"])

    app.router.on_shutdown.append(flush_documents)
    app.router.on_shutdown.append(gateway.auth.close)
    if settings.page:
        add_page(app, router, gateway.metrics, gateway.auth.require_metrics, has_console=has_console)
    add_error_handling(app, metrics=gateway.metrics, sends_request_id=settings.sends_request_id)
    return app


async def _health() -> dict[str, str]:
    return {"status": "alive"}


async def _openapi(http: Request) -> Response:
    document = http.app.state.openapi
    prefix = http.scope.get("root_path")
    if prefix:  # the document's paths do not include the prefix under which the app is mounted
        document = document | {"servers": [{"url": prefix}]}
    return JSONResponse(document)


async def resolve_model(http: Request, name: str, key: ApiKey | None) -> Route:
    """Finds the route of the model `name`, and raises as `ModelRouter.resolve` does. On an endpoint without keys, also
    raises HttpError (403) if another web site asks for a fine-tuned model."""
    # Such a model has learned a team's files, and without keys any page in the user's browser could ask it.
    if key is None and name.startswith(team_models.PREFIX):
        problem = find_foreign_header(http.headers)
        if problem is not None:
            raise make_foreign_error(problem, "a fine-tuned model")
    return await http.app.state.router.resolve(name, key)


def check_task(route: Route, task: PoolingTask | None) -> None:
    """Raises RequestError unless the model of `route` has `task`; None is generation."""
    pooling = route.model.settings.pooling
    model_task = pooling.task if pooling else None
    if model_task == task:
        return

    found = f"`{route.label}` is {_describe_task(model_task)}"
    raise RequestError("model", found, allowed=_describe_task(task), hint=f"it answers at `{ROUTES[model_task]}`")


def _describe_task(task: PoolingTask | None) -> str:
    """What an error message calls a model with `task`."""
    return LABELS[task] if task else "a language model"


class _Gateway:
    """The handlers of the app's routes, and the state that their requests share."""

    def __init__(self, router: ModelRouter, settings: GatewaySettings, rate_limiters: RateLimiters):
        self._router = router
        self._settings = settings
        self._created = int(time.time())
        self._images = ImageReader(settings.limits, settings.allowed_image_hosts)
        self.auth = Authenticator(settings.keys)
        self._rate_limiters = rate_limiters
        self._executor = ThreadPoolExecutor(NUM_TOKENIZER_THREADS, thread_name_prefix="lmray-tokenize")
        self._shedder = LoadShedder()
        self._warm_routes: set[tuple[str, str | None, str | None]] = set()
        """The base model, adapter and version of each route whose chat template has been read and compiled."""

        # A warm-up, so that the first request does not pay for a filter's first use. The text is one that the filter
        # `pii` matches, so that its recognizers run too.
        for text_filter in settings.filters:
            text_filter.open_stream().push("a.b@example.com", last=True)

        self.metrics = GatewayMetrics()

    async def ready(self) -> Response:
        """200 if a request to any base model would be served, else 503 with the reason. One scaled to zero is ready."""
        try:
            await self._router.ready()
            names = await self._router.list_models(None, with_fine_tuned=False)
        except LmrayError as error:
            return JSONResponse(to_http_error(error).body, 503)

        if self.auth.has_keys:  # this route asks for no key, so it must not reveal the names
            return JSONResponse({"status": "ready"})
        return JSONResponse({"status": "ready", "models": list(names)})

    async def metrics_page(self, http: Request) -> Response:
        self.auth.require_metrics(http)
        return Response(await self.metrics.render(), media_type="text/plain; version=0.0.4; charset=utf-8")

    async def models(self, http: Request) -> dict[str, Any]:
        key = self.auth.authenticate(http)
        is_foreign = key is None and find_foreign_header(http.headers) is not None  # as in `resolve_model`
        routes = await self._router.list_models(key, with_fine_tuned=not is_foreign)
        cards = [self._make_model_card(name, route) for name, route in routes.items()]
        return {"object": "list", "data": cards}

    async def model(self, http: Request, name: str) -> dict[str, Any]:
        key = self.auth.authenticate(http)
        route = await resolve_model(http, name, key)
        return self._make_model_card(name, route)

    async def chat(self, http: Request) -> Response:
        def parse(body: Any) -> _ParsedRequest[ChatFormat]:
            request = parse_request(ChatRequest, body, self._settings.limits)
            make_format = partial(ChatFormat, request, separate_reasoning=self._settings.separate_reasoning)
            return _ParsedRequest(request, make_format, request.image_sources)

        return await self._generate(http, parse)

    async def complete(self, http: Request) -> Response:
        def parse(body: Any) -> _ParsedRequest[CompletionFormat]:
            request = parse_request(CompletionRequest, body)
            return _ParsedRequest(request, partial(CompletionFormat, request))

        return await self._generate(http, parse)

    async def respond(self, http: Request) -> Response:
        # `parse` makes it, maybe on a tokenizer thread, and an error after that needs it here.
        translation: ChatTranslation | None = None

        def parse(body: Any) -> _ParsedRequest[ResponsesFormat]:
            nonlocal translation
            translation = ChatTranslation(body, self._settings.limits)
            chat = translation.chat
            return _ParsedRequest(chat, partial(ResponsesFormat, translation), chat.image_sources)

        try:
            return await self._generate(http, parse, ResponseRenderer)
        except RequestError as error:
            if translation:  # the error names a field of the chat request, which the client never sent
                raise translation.rename_error(error) from None
            raise

    async def embed(self, http: Request) -> Response:
        return await self._pool(http, EmbeddingRequest)

    async def rerank(self, http: Request) -> Response:
        return await self._pool(http, RerankRequest)

    async def _admit(self, http: Request) -> tuple[ApiKey | None, Callable[[int], Awaitable[None]]]:
        """Authenticates the request and applies its key's request limits. Returns the key, and a function that applies
        its token limits, to be called with the number of prompt tokens once that is known."""
        key = self.auth.authenticate(http)
        stats: RequestStats = http.state.stats
        if self._settings.sheds_load:  # before the key's limits, so that a refused request uses none of them
            with self.metrics.shed.count_exceptions():
                self._shedder.check_loop()

        # Gateways share their counts. Catching up with the others may wait; the decision itself does not, so that no
        # other request comes between its check and its count.
        await self._rate_limiters.prepare_admit(key)
        admission = self._rate_limiters.admit(key, lambda: stats.num_completion_tokens)
        # On the request's exit stack, because a streamed response outlives its handler.
        charge = stats.exit_stack.enter_context(admission)

        async def charge_prompt(num_prompt_tokens: int) -> None:
            await self._rate_limiters.prepare_charge(key)
            charge(num_prompt_tokens)
            stats.record_submission(num_prompt_tokens)

        return key, charge_prompt

    async def _pool(self, http: Request, kind: type[PoolingRequest]) -> Response:
        """Handles a request to an embedder or a reranker. If one input is refused, none is run."""
        key, charge_prompt = await self._admit(http)
        stats: RequestStats = http.state.stats
        limits = self._settings.limits

        content = await read_body(http, limits)
        if len(content) > MAX_INLINE_SIZE:
            self._check_threads()
        request = await self._run_by_size(http, len(content), lambda: parse_request(kind, parse_body(content)))

        route = await resolve_model(http, request.model, key)
        model = route.model
        stats.model = route.label
        check_task(route, kind.task)

        tokenizers = await model.get_tokenizers()
        filters = PromptFilters(self._settings.filters, tokenizers.base)
        encoder = model.encoder  # read only now: it is set when the tokenizers are loaded
        assert encoder is not None
        rewrite = None
        if self._settings.filters:
            rewrite = partial(filters.filter_text, stats=stats, param=kind.field)
        encode = partial(
            request.make_engine_requests,
            encoder,
            limits,
            max_length=model.settings.max_length,
            size=model.settings.max_inputs_per_call,
            rewrite=rewrite,
        )
        batches = await self._run_by_size(http, len(content), encode)

        num_tokens = sum(len(batch.prompt_ids) for batch in batches)
        await charge_prompt(num_tokens)
        outputs = await self._run_pooling_batches(http, model, batches)

        usage = {"prompt_tokens": num_tokens, "total_tokens": num_tokens}
        served_name = model.name
        if model.settings.versions:  # vectors of different versions cannot be compared
            served_name += f"@{model.settings.versions[0]}"

        def render() -> str:
            return json.dumps(request.render(outputs, encoder.spec) | {"model": served_name, "usage": usage})

        body = await self._run_by_size(http, outputs.size, render)
        headers = ignored_header(request.ignored_fields()) | _make_version_header(route)
        return Response(body, media_type="application/json", headers=headers)

    async def _run_pooling_batches(
        self, http: Request, model: RoutedModel, batches: Sequence[EngineRequest]
    ) -> np.ndarray:
        """Runs `batches` on the replicas, and returns a row of outputs for each input, in the order of the inputs.
        Raises LmrayError if an output is not finite."""
        stats: RequestStats = http.state.stats
        timeout_s = self._settings.limits.answer_timeout_s
        group = RequestGroup(key=stats.key)
        if len(batches) == 1 and model.batcher.takes(batches[0]):
            streams = [model.batcher.stream(batches[0])]
        else:
            streams = [model.stream(batch, group) for batch in batches]
        events = merge_streams(
            http,
            streams,
            max_concurrent=NUM_POOLING_PARTS,
            timeout_s=timeout_s,
            get_allowance_s=model.get_start_allowance_s,
        )
        stats.exit_stack.push_async_callback(events.aclose)

        buffers = [b""] * len(batches)
        async for index, event in events:  # batches finish in any order
            buffers[index] = event.outputs
        # There are no tokens, so the time until all outputs are here counts as the time to first token.
        stats.record_event(TokenEvent("", None), None)

        num_inputs = sum(len(batch.pooling.lengths) for batch in batches if batch.pooling)
        outputs = np.frombuffer(b"".join(buffers), np.float32).reshape(num_inputs, -1)
        if not np.isfinite(outputs).all():  # JSON has neither NaN nor infinity
            raise LmrayError(model.name, "the model's outputs are not finite", hint="set `model.dtype: float32`")
        return outputs

    async def _generate(
        self,
        http: Request,
        parse: Callable[[Any], _ParsedRequest[F]],
        make_renderer: Callable[[F], Renderer] = ChoicesRenderer,
    ) -> Response:
        """Handles a completion request. Request rate limits apply before the body is read, token rate limits after the
        prompts are tokenized."""
        key, charge_prompt = await self._admit(http)
        stats: RequestStats = http.state.stats
        limits = self._settings.limits

        parsed = await self._read_request(http, parse)
        route = await resolve_model(http, parsed.request.model, key)
        stats.model = route.label
        check_task(route, None)

        formatted, requests = await self._tokenize(http, parsed, route)
        # Each prompt is in `n` engine requests, but is charged once.
        num_prompt_tokens = sum(len(request.prompt_ids) for request, _ in requests) // formatted.request.n
        await charge_prompt(num_prompt_tokens)

        filters = select_completion_filters(self._settings.filters)
        group = RequestGroup(route.stage, stats.key)
        streams = [
            _decode_stream(route.model.stream(request, group), formatted.make_builder(prompt, filters), stats)
            for request, prompt in requests
        ]
        max_concurrent = route.model.settings.max_concurrent_completions
        deltas = merge_streams(
            http,
            streams,
            max_concurrent=max_concurrent,
            timeout_s=limits.answer_timeout_s,
            get_allowance_s=route.model.get_start_allowance_s,
        )
        stats.exit_stack.push_async_callback(deltas.aclose)

        renderer = make_renderer(formatted)
        headers = ignored_header(formatted.ignored)
        if not formatted.request.stream:
            is_slow = formatted.request.num_logprobs is not None or formatted.request.num_prompt_logprobs is not None
            response = await render_body(renderer, len(streams), deltas, stats, is_slow=is_slow)
            headers |= _make_version_header(route, group.version)
            return Response(response, media_type="application/json", headers=headers)

        # Awaited before the response starts, so that an error before the first token is an HTTP status, not an event.
        first = await anext(deltas)
        headers |= _make_version_header(route, group.version)
        events = stream_events(renderer, len(streams), deltas, stats, first=first)
        return StreamingResponse(events, media_type="text/event-stream", headers=headers)

    async def _read_request(self, http: Request, parse: Callable[[Any], _ParsedRequest[F]]) -> _ParsedRequest[F]:
        """Reads the body within the size limits, and parses it."""
        limits = self._settings.limits
        # The body names the model, so while it is read, any of the base models may be meant.
        with_images = any(model.takes_images for model in self._router.models)
        content = await read_body(http, limits, with_images=with_images)
        if len(content) > MAX_INLINE_SIZE:
            self._check_threads()

        def parse_checked() -> _ParsedRequest[F]:
            check_text_length(content, limits)  # spares parsing a body that is too long even without its `data:` URLs
            parsed = parse(parse_body(content))
            check_text_length(content, limits, parsed.images)  # again, now that it is known which bytes are images
            return replace(parsed, num_bytes=len(content))

        return await self._run_by_size(http, len(content), parse_checked)

    async def _tokenize(self, http: Request, parsed: _ParsedRequest[F], route: Route) -> tuple[F, EngineRequests]:
        """The request in its format, with the tokenizer of `route`, and its engine requests. Raises LmrayError."""
        tokenizers = await route.model.get_tokenizers()

        def make_format() -> F:
            return parsed.make_format(tokenizers.select(route.adapter or route.model.name))

        def build(formatted: F) -> tuple[F, EngineRequests]:
            return formatted, self._build_requests(http, formatted, route, tokenizers.base)

        if not parsed.images:
            route_key = (route.model.name, route.adapter, route.version)
            if route_key in self._warm_routes and self._is_quick_to_tokenize(parsed):
                return build(make_format())

            self._check_threads()
            built = await self._run_in_thread(http, lambda: build(make_format()))
            self._warm_routes.add(route_key)
            return built

        self._check_threads()
        # Reading images is asynchronous, so it comes between two turns on a thread.
        formatted = await self._run_in_thread(http, make_format)
        assert isinstance(formatted, ChatFormat)
        processor = None
        if route.model.image_processor:
            processor = get_image_processor(formatted.tokenizer)
        images = await await_unless_disconnected(http, self._images.read(parsed.images, processor))
        formatted.set_images(images)
        return await self._run_in_thread(http, lambda: build(formatted))

    def _is_quick_to_tokenize(self, parsed: _ParsedRequest[F]) -> bool:
        """Whether the work is bounded by a small body. That of a grammar or a prompt filter is not."""
        if parsed.num_bytes > MAX_INLINE_SIZE or select_prompt_filters(self._settings.filters):
            return False
        return not parsed.request.may_have_grammar

    def _check_threads(self) -> None:
        """Raises CapacityError if the tokenizer threads are far behind. Only for a request that has not been tokenized
        or charged, and whose images have not been read: a retry would repeat that."""
        if self._settings.sheds_load:
            with self.metrics.shed.count_exceptions():
                self._shedder.check_threads()

    async def _run_by_size(self, http: Request, size: int, work: Callable[[], T]) -> T:
        """Runs `work`, which handles `size` bytes or numbers: on the event loop if they are few, else on a thread."""
        if size <= MAX_INLINE_SIZE:
            return work()
        return await self._run_in_thread(http, work)

    async def _run_in_thread(self, http: Request, work: Callable[[], T]) -> T:
        """Runs `work` on a tokenizer thread. Raises ClientDisconnectedError once the client disconnects."""
        future = self._executor.submit(work)
        self._shedder.track_work(future)
        return await await_unless_disconnected(http, asyncio.wrap_future(future))

    def _build_requests(
        self, http: Request, formatted: ApiFormat, route: Route, tokenizer: PreTrainedTokenizerBase
    ) -> EngineRequests:
        """Builds the engine requests, in time proportional to the prompts. Raises RequestError and HttpError."""
        check_grammar(formatted.request.grammar, where=formatted.request.grammar_field)

        stats: RequestStats = http.state.stats
        interval_s, hold_s = _choose_pacing(formatted.request, route.model.settings, has_key=bool(stats.key))
        make_requests = partial(
            make_engine_requests,
            formatted,
            route.adapter,
            route.model.settings.max_length,
            cache_salt=stats.key,  # with a shared prefix cache, timing would leak other keys' prompts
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

    def _make_model_card(self, name: str, route: Route) -> dict[str, Any]:
        """The object that describes the model `name` in `/v1/models`."""
        model = route.model
        card: dict[str, Any] = {
            "id": name,
            "object": "model",
            "created": route.created or self._created,
            "owned_by": route.team or "lmray",
            "parent": model.name if route.adapter else None,
        }
        if model.settings.pooling is not None:
            card["task"] = model.settings.pooling.task
        if route.version is not None:
            card["version"] = route.version
        if model.takes_images:
            card["supports_images"] = True
        return card


def _choose_pacing(request: GenerationRequest, settings: GatewaySettings, *, has_key: bool) -> tuple[float, float]:
    """The `stream_interval_s` and the `first_token_hold_s` of the engine requests for `request`."""
    if request.stream or request.may_end_early or select_completion_filters(settings.filters):
        return settings.stream_interval_s, 0.0

    # The first token is never held for long: until it arrives, the request looks as if it waited for a replica.
    if has_key:  # tokens that have not arrived when the client disconnects are not charged to its key
        return UNSTREAMED_HOLD_S, UNSTREAMED_HOLD_S
    return math.inf, UNSTREAMED_HOLD_S


def _make_version_header(route: Route, adapter: str | None = None) -> dict[str, str]:
    """Names the version that answers. `adapter`: the `NAME@VERSION` that the fleet chose, which may be a canary or a
    fallback. Models with their own replicas have one version for as long as this gateway runs."""
    version = route.version if adapter is None else adapter.partition("@")[2]
    return {} if version is None else {VERSION_HEADER: version}


async def _decode_stream(
    events: AsyncGenerator[TokenEvent, None], decoder: CompletionBuilder, stats: RequestStats
) -> AsyncGenerator[Delta, None]:
    """Decodes `events` into deltas up to the finish reason. Closing it, or a stop string, cancels the request."""
    previous_s = None
    async with aclosing(events):
        async for event in events:
            previous_s = stats.record_event(event, previous_s)

            # Decoding a whole prompt or a long completion would block the event loop.
            if event.prompt_logprobs is not None or len(event.earlier_ids) > MAX_INLINE_TOKENS:
                deltas = await asyncio.to_thread(decoder.push_joined, event)
            else:
                deltas = decoder.push_joined(event)

            has_ended = deltas[-1].finish_reason is not None
            if has_ended:  # tokens after a stop string do not count, whichever message they came in
                stats.num_completion_tokens -= event.num_tokens - sum(delta.num_tokens for delta in deltas)

            for delta in deltas:
                stats.record_matches("answers", delta.filter_matches)
                yield delta
            if has_ended:
                return
    raise RemoteError("endpoint", "the token stream ended without a finish reason")

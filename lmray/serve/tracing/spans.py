"""The spans of a request. Needs `lmray[tracing]`.

    chat MODEL        gateway: the HTTP request, with the `gen_ai` attributes
      attempt         gateway: a call to a replica, for one completion or one batch of inputs; a retry is another
        queue         gateway: until prefill starts, as in the metric of the queue time
        engine        replica: from the submission to its engine until the last token

Attributes hold numbers, ids and the names of what is served. An error is recorded by its class or status, because its
message may quote a prompt. The tracer provider and the context are never the global ones, which Ray Serve may use.
"""

from __future__ import annotations

import os
import re
import socket
import threading
import time
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager
from dataclasses import replace
from typing import Any

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import Span, SpanKind, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from lmray import __version__
from lmray.inference.engines.base import Request, TokenEvent
from lmray.serve.models.canaries import to_response_id

Stream = Callable[[Request], AsyncGenerator[TokenEvent, None]]
MAX_TRACED_ATTEMPTS = 16
"""The attempts of one HTTP request that get spans. It may have a thousand prompts."""
FLUSH_TIMEOUT_S = 5.0
"""The longest wait for the collector when a process stops."""
OPERATIONS = {
    "/v1/chat/completions": "chat",
    "/v1/responses": "chat",
    "/v1/completions": "text_completion",
}
"""The `gen_ai.operation.name` of the routes that generate text. Any other route's is the end of its path."""
MAX_HEADER_LENGTH = 512
MAX_TRACESTATE_MEMBERS = 32
_TRACESTATE_MEMBER = re.compile(
    r"([a-z][a-z0-9_*/-]{0,255}|[a-z0-9][a-z0-9_*/-]{0,240}@[a-z][a-z0-9_*/-]{0,13})=[ -+\--<>-~]{1,256}"
)
_PROPAGATOR = TraceContextTextMapPropagator()


class Tracer:
    """Makes the spans of one gateway or replica. A thread sends them in batches, and drops what the collector does not
    take."""

    def __init__(self, endpoint: str, role: str):
        self._provider = TracerProvider(resource=_make_resource(endpoint, role), shutdown_on_exit=False)
        self._provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
        self._tracer = self._provider.get_tracer("lmray", __version__)

    def start_request(self, method: str, route: str, headers: Mapping[str, str]) -> RequestTrace:
        """Continues the trace that `headers` name, or starts one if they name no valid one."""
        return RequestTrace(self._tracer, method, route, _extract_parent(headers))

    async def trace_engine(self, submit: Stream, request: Request) -> AsyncGenerator[TokenEvent, None]:
        """`submit(request)` within a span, if the gateway has sampled the request."""
        parent = _extract_parent({"traceparent": request.traceparent})
        span: Span = trace.INVALID_SPAN
        if trace.get_current_span(parent).get_span_context().trace_flags.sampled:
            span = self._tracer.start_span("engine", parent, SpanKind.SERVER)
            request = replace(request, traceparent=_format_traceparent(span))

        started_s = time.perf_counter()
        recorder = _SpanRecorder([span], request)
        with recorder.recording():
            async with aclosing(submit(request)) as events:
                async for event in events:
                    if not recorder.has_started:
                        if event.prefill_s is None:  # or the gateway would take an embedder's work for a wait
                            event = replace(event, prefill_s=time.perf_counter() - started_s)
                        span.add_event("first_token")
                        span.set_attribute("lmray.prefill_s", event.prefill_s or 0.0)
                    recorder.count(event)
                    yield event

    def close(self) -> None:
        """Sends the remaining spans. The SDK's own wait for a dead collector would be 30 s."""
        closing = threading.Thread(target=self._provider.shutdown, name="lmray-flush-spans", daemon=True)
        closing.start()
        closing.join(FLUSH_TIMEOUT_S)


class RequestTrace:
    """The gateway's part in the trace of one HTTP request."""

    def __init__(self, tracer: trace.Tracer, method: str, route: str, parent: Context):
        self._tracer = tracer
        self._route = route
        self._operation = OPERATIONS.get(route) or route.rpartition("/")[2]
        attributes = {
            "http.request.method": method,
            "http.route": route,
            "gen_ai.operation.name": self._operation,
            "gen_ai.provider.name": "lmray",
        }
        self._span = tracer.start_span(self._operation, parent, SpanKind.SERVER, attributes)
        self._attributes: dict[str, Any] = {}
        """Set when the span ends. A joined request's attempt may go on after that."""
        self._num_attempts = 0

    def end(
        self,
        *,
        request_id: str,
        model: str,
        status: int,
        num_prompt_tokens: int,
        num_completion_tokens: int,
        finish_reasons: Sequence[str],
    ) -> None:
        """`model` is empty unless the request names one that is served."""
        attributes = self._attributes
        attributes["http.response.status_code"] = status
        attributes["lmray.request_id"] = request_id
        attributes["lmray.num_attempts"] = self._num_attempts
        if model:
            self._span.update_name(f"{self._operation} {model}")
            attributes["gen_ai.request.model"] = model
        if self._num_attempts:
            attributes["gen_ai.usage.input_tokens"] = num_prompt_tokens
            attributes["gen_ai.usage.output_tokens"] = num_completion_tokens
        if finish_reasons:
            attributes["gen_ai.response.finish_reasons"] = finish_reasons

        if status >= 400:
            attributes["error.type"] = str(status)
        if status >= 500:  # by the conventions, a client's error is not the server span's
            self._span.set_status(StatusCode.ERROR)
        self._span.set_attributes(attributes)
        self._span.end()

    async def trace_attempt(
        self, stream: Stream, request: Request, joined: Sequence[RequestTrace] = ()
    ) -> AsyncGenerator[TokenEvent, None]:
        """`stream(request)` within an attempt's spans. The traces that are `joined` with this one get them too. The
        engine's span can be in one trace only, so the others link to its parent."""
        traces = (self, *joined)
        started_ns = time.time_ns()
        attempts = [span for one in traces if (span := one._start_attempt(request, started_ns)) is not None]
        if attempts:
            traceparent = _format_traceparent(attempts[0])
        else:  # without the header, a server behind the replica would start a trace of its own
            traceparent = _format_traceparent(self._span, is_sampled=False)
        for span in attempts[1:]:
            span.add_link(attempts[0].get_span_context())

        recorder = _SpanRecorder(attempts, request)
        with recorder.recording():
            try:
                async with aclosing(stream(replace(request, traceparent=traceparent))) as events:
                    async for event in events:
                        if not recorder.has_started:
                            self._add_queue_spans(attempts, started_ns, event.held_s + (event.prefill_s or 0.0))
                            for one in traces:
                                one._record_version(request, event)
                        recorder.count(event)
                        yield event
            finally:
                if not recorder.has_started:
                    self._add_queue_spans(attempts, started_ns, 0.0)

    def _start_attempt(self, request: Request, started_ns: int) -> Span | None:
        """None if the request is not sampled, or has enough spans."""
        self._num_attempts += 1
        if self._num_attempts > MAX_TRACED_ATTEMPTS or not self._span.is_recording():
            return None

        if self._num_attempts == 1 and self._route in OPERATIONS:
            self._attributes["gen_ai.request.max_tokens"] = request.sampling.max_tokens
            self._attributes["gen_ai.request.temperature"] = request.sampling.temperature
            self._attributes["gen_ai.request.top_p"] = request.sampling.top_p
            if self._route.endswith("/completions"):  # the Responses API has ids of its own
                self._attributes["gen_ai.response.id"] = to_response_id(request.id)
        return self._tracer.start_span("attempt", _to_context(self._span), SpanKind.CLIENT, start_time=started_ns)

    def _add_queue_spans(self, attempts: Sequence[Span], started_ns: int, ended_ago_s: float) -> None:
        """The replica reports durations, so the clocks of the two nodes need not agree."""
        ended_ns = max(started_ns, time.time_ns() - round(ended_ago_s * 1e9))
        for attempt in attempts:
            self._tracer.start_span("queue", _to_context(attempt), start_time=started_ns).end(ended_ns)

    def _record_version(self, request: Request, first: TokenEvent) -> None:
        version = request.adapter or first.version or ""
        if "@" in version:  # a model from outside the registry has only its source, such as a path
            self._attributes["gen_ai.response.model"] = version


class _SpanRecorder:
    """Records the outcome of one engine request in `spans`. Its attributes are not those of `gen_ai`, whose tokens a
    backend would add up over all spans of a trace."""

    def __init__(self, spans: Sequence[Span], request: Request):
        self._spans = spans
        self._request = request
        self._num_tokens = 0
        self._num_cached_tokens = 0
        self._finish_reason: str | None = None
        self.has_started = False

    def count(self, event: TokenEvent) -> None:
        self.has_started = True
        self._num_tokens += event.num_tokens
        self._num_cached_tokens = max(self._num_cached_tokens, event.num_cached_tokens)
        self._finish_reason = event.finish_reason

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Ends the spans with the block."""
        error_type = None
        try:
            yield
        except Exception as error:
            error_type = type(error).__name__
            raise
        finally:
            self._end(error_type)

    def _end(self, error_type: str | None) -> None:
        request = self._request
        attributes: dict[str, Any] = {
            "lmray.engine_request_id": request.id,
            "lmray.prompt_tokens": len(request.prompt_ids),
            "lmray.cached_tokens": self._num_cached_tokens,
            "lmray.completion_tokens": self._num_tokens,
        }
        if request.adapter is not None:
            attributes["lmray.adapter"] = request.adapter
        if request.num_joined > 1:
            attributes["lmray.num_joined"] = request.num_joined
        if error_type is None:  # a stream is closed early by a stop string, a timeout, or a client that has left
            attributes["lmray.finish_reason"] = self._finish_reason or "abort"
        else:
            attributes["error.type"] = error_type

        for span in self._spans:
            span.set_attributes(attributes)
            if error_type is not None:
                span.set_status(StatusCode.ERROR)
            span.end()


def _make_resource(endpoint: str, role: str) -> Resource:
    """What describes this process. The environment's attributes overrule these."""
    defaults = {
        "service.version": __version__,
        "host.name": socket.gethostname(),
        "process.pid": os.getpid(),
        "lmray.endpoint": endpoint,
        "lmray.role": role,
    }
    resource = Resource(defaults).merge(Resource.create())
    if str(resource.attributes["service.name"]).startswith("unknown_service"):
        return resource.merge(Resource({"service.name": endpoint}))
    return resource


def _extract_parent(headers: Mapping[str, str]) -> Context:
    """The caller's context; empty without a valid `traceparent`. The SDK gets no header that it would complain of, so
    that a client cannot write to the log."""
    carrier = {"traceparent": headers.get("traceparent", "")[:MAX_HEADER_LENGTH]}
    state = headers.get("tracestate", "")
    if _is_valid_tracestate(state):
        carrier["tracestate"] = state
    return _PROPAGATOR.extract(carrier, Context())


def _is_valid_tracestate(state: str) -> bool:
    if len(state) > MAX_HEADER_LENGTH:
        return False
    members = [member.strip(" \t") for member in state.split(",")]
    return len(members) <= MAX_TRACESTATE_MEMBERS and all(map(_TRACESTATE_MEMBER.fullmatch, members))


def _to_context(parent: Span) -> Context:
    return trace.set_span_in_context(parent, Context())


def _format_traceparent(span: Span, *, is_sampled: bool = True) -> str:
    context = span.get_span_context()
    flags = context.trace_flags
    if not is_sampled:
        flags &= ~trace.TraceFlags.SAMPLED
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{flags:02x}"

"""An OTLP collector on loopback, for tests of traces."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

TRACE_ID = "0af7651916cd43dd8448eb211c80319c"
CALLER_ID = "b7ad6b7169203331"
TRACEPARENT = f"00-{TRACE_ID}-{CALLER_ID}-01"


@dataclass(frozen=True)
class Span:
    name: str
    trace_id: str
    id: str
    parent_id: str
    start_ns: int
    end_ns: int
    has_failed: bool
    state: str
    links: list[str]
    attributes: dict[str, Any]
    resource: dict[str, Any]


class Collector:
    def __init__(self) -> None:
        self.url = ""
        self.bodies: list[bytes] = []
        self.authorizations: list[str | None] = []
        self.is_called = threading.Event()
        self.responds = threading.Event()
        """Cleared, the collector hangs."""
        self.responds.set()

    def find(self, name: str = "") -> list[Span]:
        """The spans whose names start with `name`, in the order of their starts."""
        spans = [span for body in list(self.bodies) for span in _decode(body) if span.name.startswith(name)]
        return sorted(spans, key=lambda span: span.start_ns)


def clear_variables(patch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.startswith("OTEL_"):
            patch.delenv(name)


@contextmanager
def collect_spans(patch: pytest.MonkeyPatch) -> Iterator[Collector]:
    """Runs a collector, and points the environment at it through `patch`."""
    collector = Collector()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["content-length"]))
            collector.is_called.set()
            collector.responds.wait()
            if self.path == "/v1/traces":
                collector.bodies.append(body)
                collector.authorizations.append(self.headers["authorization"])
            self.send_response(200)
            self.end_headers()

        def log_message(self, *arguments: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
        collector.url = f"http://127.0.0.1:{server.server_port}"
        clear_variables(patch)
        patch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url)
        patch.setenv("no_proxy", "127.0.0.1")
        try:
            yield collector
        finally:
            collector.responds.set()
            server.shutdown()


def _decode(body: bytes) -> Iterator[Span]:
    for process in ExportTraceServiceRequest.FromString(body).resource_spans:
        for scope in process.scope_spans:
            for span in scope.spans:
                yield Span(
                    name=span.name,
                    trace_id=span.trace_id.hex(),
                    id=span.span_id.hex(),
                    parent_id=span.parent_span_id.hex(),
                    start_ns=span.start_time_unix_nano,
                    end_ns=span.end_time_unix_nano,
                    has_failed=span.status.code == span.status.STATUS_CODE_ERROR,
                    state=span.trace_state,
                    links=[link.span_id.hex() for link in span.links],
                    attributes={pair.key: _unwrap(pair.value) for pair in span.attributes},
                    resource={pair.key: _unwrap(pair.value) for pair in process.resource.attributes},
                )


def _unwrap(value: Any) -> Any:
    kind = value.WhichOneof("value")
    if kind == "array_value":
        return [_unwrap(item) for item in value.array_value.values]
    return getattr(value, kind)

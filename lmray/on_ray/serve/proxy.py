"""What stands between clients and gateways: HAProxy in Ray Serve's high-throughput mode, or else Ray Serve's own proxy.
Both get a send timeout, and repeat a request whose gateway died."""

from __future__ import annotations

import os
import socket
from collections import deque
from typing import TYPE_CHECKING

from ray import serve as ray_serve
from ray.serve.exceptions import RayServeException
from starlette.middleware import Middleware

from lmray.config.endpoint import Http, HttpLimits
from lmray.on_ray import private
from lmray.serve.http.flow_control import FlowControlMiddleware
from lmray.serve.http.slow_clients import SendTimeoutMiddleware

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send


LOOPBACK = "127.0.0.1"
ALL_INTERFACES = "0.0.0.0"
CONTROLLER_CALLBACK = "lmray.on_ray.serve.controller.customize"
HAPROXY_VARIABLE = "RAY_SERVE_ENABLE_HA_PROXY"
OPTIMIZED_VARIABLE = "RAY_SERVE_THROUGHPUT_OPTIMIZED"
HIGH_THROUGHPUT_ENVIRONMENT = {
    HAPROXY_VARIABLE: "1",
    OPTIMIZED_VARIABLE: "1",
    # Logs stay where they are, and are written at once.
    "RAY_SERVE_LOG_TO_STDERR": "1",
    "RAY_SERVE_REQUEST_PATH_LOG_BUFFER_SIZE": "1",
    # Images and embeddings exceed gRPC's 4 MiB.
    private.MAX_MESSAGE_VARIABLE: str(2**31 - 1),
    # gRPC would send calls between nodes to the machine's `http_proxy`.
    "no_grpc_proxy": "0.0.0.0/0,::/0",
    # HAProxy repeats a refused connection elsewhere, so a gateway that stops need not listen for Ray's 30 s.
    private.MIN_DRAINING_VARIABLE: "2",
    # An old HAProxy process that finishes a long stream still knows the old ports, which no other endpoint may get.
    private.PORT_QUARANTINE_VARIABLE: "7200",
    # They cost a line of log for each request, and the gateways count the same.
    private.HAPROXY_METRICS_VARIABLE: "0",
}
SEND_TIMEOUT_VARIABLE = "LMRAY_SEND_TIMEOUT_S"
REPEATED_POSTS = ("/v1/chat/completions", "/v1/completions", "/v1/responses", "/v1/decisions")
"""The POST routes that change nothing, below any route prefix."""
MAX_BODY_BYTES = 32 * 2**20
"""A larger body is not retained, and its request is not repeated."""


def should_use_haproxy(host: str, *, is_local: bool, has_one_node: bool) -> bool:
    """On a Ray that lmray started unless the environment says no, and on another cluster if it says yes: there, a
    firewall may close the gateways' ports.

    Each gateway listens at `host`. HAProxy looks for those of its own node on loopback, and for the others at their
    nodes' addresses, so it finds all of them only with the hosts below."""
    if os.environ.get(HAPROXY_VARIABLE, str(int(is_local))) != "1" or not private.can_run_haproxy():
        return False
    return host == ALL_INTERFACES or (host == LOOPBACK and has_one_node)


def build_controller_environment(http: Http, *, use_haproxy: bool) -> dict[str, str]:
    """Environment variables for the Serve controller, which proxies and replicas inherit. They overrule the nodes'."""
    environment = build_proxy_environment(http.limits) | {private.CONTROLLER_CALLBACK_VARIABLE: CONTROLLER_CALLBACK}
    if not use_haproxy:
        return environment | {HAPROXY_VARIABLE: "0", OPTIMIZED_VARIABLE: "0", private.DIRECT_INGRESS_VARIABLE: "0"}

    # Ray's fixed port for the proxy that holds requests while no gateway runs would collide with another Ray's.
    port = os.environ.get(private.FALLBACK_PORT_VARIABLE) or str(_find_free_port(http.host))
    return environment | HIGH_THROUGHPUT_ENVIRONMENT | {private.FALLBACK_PORT_VARIABLE: port}


def _find_free_port(host: str) -> int:
    with socket.socket() as probe:
        probe.bind((host, 0))
        return probe.getsockname()[1]


def build_proxy_environment(limits: HttpLimits) -> dict[str, str]:
    """The variables that give a proxy its middleware and its send timeout."""
    call = f"{build_middlewares.__module__}.{build_middlewares.__qualname__}"
    return {private.PROXY_CALLBACK_VARIABLE: call, SEND_TIMEOUT_VARIABLE: str(limits.send_timeout_s)}


def build_middlewares() -> list[Middleware]:
    """Called by Ray Serve in each of its own proxies, and behind HAProxy in each gateway. Later ones wrap earlier ones,
    and the send timeout needs uvicorn's `send`."""
    middlewares = [Middleware(FlowControlMiddleware)]
    if not _is_in_replica():
        middlewares.append(Middleware(FailoverMiddleware))
    middlewares.append(Middleware(SendTimeoutMiddleware, send_timeout_s=float(os.environ[SEND_TIMEOUT_VARIABLE])))
    return middlewares


def _is_in_replica() -> bool:
    try:
        ray_serve.get_replica_context()
    except RayServeException:
        return False
    return True


class FailoverMiddleware:
    """ASGI middleware around Ray Serve's proxy, which returns without a response if the replica dies. There is one
    repetition only, so that a request that crashes gateways does not crash all of them."""

    def __init__(self, app: ASGIApp):
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        method = scope.get("method")
        if method != "GET" and not (method == "POST" and scope["path"].endswith(REPEATED_POSTS)):
            await self._app(scope, receive, send)
            return
        attempt = _Attempt(receive, send)
        await self._app(dict(scope), attempt.receive, attempt.send)  # the proxy adds the route prefix to the scope
        if attempt.messages is not None:
            await self._app(scope, attempt.replay, send)


class _Attempt:
    """The first attempt of a request."""

    def __init__(self, receive: Receive, send: Send):
        self._receive = receive
        self._send = send
        self._num_bytes = 0
        self.messages: deque[Message] | None = deque()
        """What the client has sent; None once the request cannot be repeated."""

    async def receive(self) -> Message:
        message = await self._receive()
        self._num_bytes += len(message.get("body", b""))
        if message["type"] != "http.request" or self._num_bytes > MAX_BODY_BYTES:
            self.messages = None
        elif self.messages is not None:
            self.messages.append(message)
        return message

    async def send(self, message: Message) -> None:
        self.messages = None
        await self._send(message)

    async def replay(self) -> Message:
        return self.messages.popleft() if self.messages else await self._receive()

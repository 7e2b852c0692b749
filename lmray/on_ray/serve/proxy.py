"""Middleware for Ray Serve's HTTP proxies, which hold the client connections and have no send timeout of their own."""

from __future__ import annotations

import os

from starlette.middleware import Middleware

from lmray.config.endpoint import HttpLimits
from lmray.on_ray.private import PROXY_CALLBACK_VARIABLE
from lmray.on_ray.serve.failover import FailoverMiddleware
from lmray.serve.http.flow_control import FlowControlMiddleware
from lmray.serve.http.slow_clients import SendTimeoutMiddleware

SEND_TIMEOUT_VARIABLE = "LMRAY_SEND_TIMEOUT_S"


def build_proxy_environment(limits: HttpLimits) -> dict[str, str]:
    """Environment variables for the Serve controller, which the proxies inherit."""
    call = f"{build_middlewares.__module__}.{build_middlewares.__qualname__}"
    return {PROXY_CALLBACK_VARIABLE: call, SEND_TIMEOUT_VARIABLE: str(limits.send_timeout_s)}


def build_middlewares() -> list[Middleware]:
    """Called by Ray Serve in each proxy. Later ones wrap earlier ones, and the send timeout needs uvicorn's `send`."""
    return [
        Middleware(FlowControlMiddleware),
        Middleware(FailoverMiddleware),
        Middleware(SendTimeoutMiddleware, send_timeout_s=float(os.environ[SEND_TIMEOUT_VARIABLE])),
    ]

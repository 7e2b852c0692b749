"""Refuses requests that another web site has caused, which an endpoint without keys cannot tell by a key.

A page of any origin can make a browser send requests to loopback, and by DNS rebinding read the responses too. The
first kind carries a foreign `Origin`, the second a foreign `Host`.
"""

from __future__ import annotations

import re

from fastapi.responses import JSONResponse
from starlette.datastructures import Headers
from starlette.types import ASGIApp, Receive, Scope, Send

from lmray.common.proxies import is_loopback
from lmray.inference.protocol.failures import error_body
from lmray.serve.http.auth import Authenticator

_HOST = re.compile(r"(?:\[(?P<v6>[0-9a-f:.]+)\]|(?P<name>[a-z0-9.]+))(?::[0-9]{1,5})?")


class LoopbackGuard:
    """ASGI middleware that answers 403 to every request from another origin or under another name, for as long as the
    endpoint has no keys. It may get its first key while it runs."""

    def __init__(self, app: ASGIApp, *, auth: Authenticator):
        self._app = app
        self._auth = auth

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        problem = None
        if scope["type"] == "http" and not self._auth.has_keys:
            problem = _find_foreign_header(Headers(scope=scope))
        if problem is None:
            await self._app(scope, receive, send)
            return

        hint = "call it as http://127.0.0.1:PORT, or give it keys: `lmray keys create`, or `http.api_keys_file`"
        message = f"{problem}; without API keys, this server answers only under a loopback name\n  hint: {hint}"
        await JSONResponse(error_body(message, code="not_allowed"), 403)(scope, receive, send)


def _find_foreign_header(headers: Headers) -> str | None:
    """The header that shows a request to come from another web site, in words."""
    host = ",".join(headers.getlist("host")).lower()
    match = _HOST.fullmatch(host)
    if match is None or not is_loopback(match["v6"] or match["name"]):
        return f"the `Host` header is {host[:100]!r}"
    for origin in headers.getlist("origin"):
        if origin.lower() not in (f"http://{host}", f"https://{host}"):
            return f"the `Origin` header is {origin[:100]!r}"
    return None

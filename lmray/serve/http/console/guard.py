"""Keeps other web sites away from an endpoint that has no keys.

A page of any origin can make a browser send requests to loopback, and by DNS rebinding read the responses too. The
first kind carries a foreign `Origin`, the second a foreign `Host`.
"""

from __future__ import annotations

import re
from ipaddress import ip_address
from typing import Any

from fastapi.responses import JSONResponse
from starlette.datastructures import Headers

from lmray.serve.protocol.failures import HttpError, error_body

GUARDED_PATHS = ("/console", "/v1/files", "/v1/uploads", "/v1/fine_tuning", "/v1/batches")
"""Inference routes are not among them: released clients reach those through proxies, under any name. The gateway
guards only the fine-tuned models there, which have learned the files."""
_HOST = re.compile(r"(?:\[(?P<v6>[0-9a-f:.]+)\]|(?P<name>[a-z0-9.]+))(?::[0-9]{1,5})?")


class LoopbackGuard:
    """ASGI middleware that answers 403 to a request for `GUARDED_PATHS` from another origin or under another name."""

    def __init__(self, app: Any):
        self._app = app

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        problem = find_foreign_header(Headers(scope=scope)) if scope["type"] == "http" and _is_guarded(scope) else None
        if problem is None:
            await self._app(scope, receive, send)
            return
        await JSONResponse(make_foreign_error(problem, "this route").body, 403)(scope, receive, send)


def make_foreign_error(problem: str, what: str) -> HttpError:
    hint = "open it as http://127.0.0.1:PORT, or set `http.api_keys_file`"
    message = f"{problem}; without API keys, {what} serves only its own pages on loopback\n  hint: {hint}"
    return HttpError(403, error_body(message, code="not_allowed"))


def _is_guarded(scope: Any) -> bool:
    path = scope["path"]  # with or without the route prefix, depending on the server
    return any(one.startswith(GUARDED_PATHS) for one in (path, path.removeprefix(scope.get("root_path", ""))))


def find_foreign_header(headers: Headers) -> str | None:
    """The header that shows a request to come from another web site, in words."""
    host = ",".join(headers.getlist("host")).lower()
    if not _is_loopback(host):
        return f"the `Host` header is {host[:100]!r}"
    for origin in headers.getlist("origin"):
        if origin.lower() not in (f"http://{host}", f"https://{host}"):
            return f"the `Origin` header is {origin[:100]!r}"
    return None


def _is_loopback(host: str) -> bool:
    if (match := _HOST.fullmatch(host)) is None:
        return False
    try:
        return ip_address(match["v6"] or match["name"]).is_loopback
    except ValueError:
        return match["name"] == "localhost"

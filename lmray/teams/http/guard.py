"""Keeps other web sites away from the team service of an endpoint that has no keys."""

from __future__ import annotations

from fastapi.responses import JSONResponse
from starlette.datastructures import Headers
from starlette.types import ASGIApp, Receive, Scope, Send

from lmray.serve.http.origin import find_foreign_header, make_foreign_error

GUARDED_PATHS = ("/console", "/v1/files", "/v1/uploads", "/v1/fine_tuning", "/v1/batches")
"""Inference routes are not among them: apps reach those through proxies, under any name. The gateway
guards only the fine-tuned models there, which have learned the files."""


class LoopbackGuard:
    """ASGI middleware that answers 403 to a request for `GUARDED_PATHS` from another origin or under another name."""

    def __init__(self, app: ASGIApp):
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        problem = None
        # An endpoint may get its first key while it runs.
        if scope["type"] == "http" and _is_guarded(scope) and not scope["app"].state.auth.has_keys:
            problem = find_foreign_header(Headers(scope=scope))
        if problem is None:
            await self._app(scope, receive, send)
            return
        await JSONResponse(make_foreign_error(problem, "this route").body, 403)(scope, receive, send)


def _is_guarded(scope: Scope) -> bool:
    path = scope["path"]  # with or without the route prefix, depending on the server
    return any(one.startswith(GUARDED_PATHS) for one in (path, path.removeprefix(scope.get("root_path", ""))))

"""Serves the console's pages, scripts and style sheets. They reveal nothing about the endpoint and need no key.

The content security policy allows only these files, only this server, and no HTML from text. A report is HTML, so it
is shown in `frame.html`: a sandbox without an origin and without network access, in which no script of a report runs.
"""

from __future__ import annotations

import re
from pathlib import Path

from fastapi import FastAPI, HTTPException
from fastapi.responses import RedirectResponse, Response

from lmray.serve.http.page import STRICT_POLICY, hash_inline, make_security_headers

FOLDER = Path(__file__).with_name("static")
MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
FRAME = "frame.html"
POLICY = STRICT_POLICY | dict.fromkeys(("script-src", "style-src", "frame-src"), "'self'")


def add_assets(app: FastAPI) -> None:
    """Adds `/console/` and its files to `app`."""
    files = {path.name: path.read_text(encoding="utf-8") for path in FOLDER.iterdir() if path.suffix in MEDIA_TYPES}
    headers, frame_headers = map(make_security_headers, (POLICY, _make_frame_policy(files[FRAME])))

    async def redirect() -> Response:
        return RedirectResponse("console/")  # relative, as the endpoint may have a route prefix

    async def index() -> Response:
        return await asset("index.html")

    async def asset(name: str) -> Response:
        if name not in files:
            raise HTTPException(404)
        media_type = MEDIA_TYPES[Path(name).suffix]
        return Response(files[name], media_type=media_type, headers=frame_headers if name == FRAME else headers)

    for path, route in (("/console", redirect), ("/console/", index), ("/console/{name}", asset)):
        app.add_api_route(path, route, methods=["GET"], include_in_schema=False)


def _make_frame_policy(html: str) -> dict[str, str]:
    [script] = re.findall(r"<script>(.*?)</script>", html, re.DOTALL)
    return {
        "sandbox": "allow-scripts",
        "default-src": "'none'",
        "script-src": hash_inline(script),
        "style-src": "'unsafe-inline'",
        "img-src": "data:",
        "base-uri": "'none'",
        "form-action": "'none'",
        "frame-ancestors": "'self'",
    }

"""The chat page at `/`: talks to one or two of the endpoint's models, and shows the load from `/load`.

One self-contained page without a build step. Model output is untrusted, so the content security policy allows only this
page's script and style, only this server, and no HTML from text.
"""

from __future__ import annotations

import base64
import hashlib
import re
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from fastapi import FastAPI, Request
from fastapi.responses import HTMLResponse, JSONResponse, Response

from lmray.serve.http.routing import ModelRouter
from lmray.serve.monitoring.metrics import GatewayMetrics

FILE = Path(__file__).with_name("index.html")
HELPERS = [FILE.with_name("api.js"), FILE.with_name("dom.js")]
"""JavaScript modules, which the console shares with this page."""
STRICT_POLICY = {
    "default-src": "'none'",
    "img-src": "data:",
    "connect-src": "'self'",
    "base-uri": "'none'",
    "form-action": "'none'",
    "frame-ancestors": "'none'",
    "require-trusted-types-for": "'script'",
    "trusted-types": "'none'",
}
"""The content security policy of the endpoint's pages, apart from each one's scripts and styles."""


def read_page() -> str:
    """The page with its style sheet and `HELPERS` inlined."""
    style = FILE.with_name("style.css").read_text(encoding="utf-8")
    helpers = re.sub(r"(?m)^export ", "", "".join(path.read_text(encoding="utf-8") for path in HELPERS))
    html = FILE.read_text(encoding="utf-8").replace("<style></style>", f"<style>\n{style}</style>")
    return html.replace("// api.js and dom.js\n", helpers)


def add_page(
    app: FastAPI,
    backend: ModelRouter,
    metrics: GatewayMetrics,
    check: Callable[[Request], object],
    *,
    has_console: bool = False,
) -> None:
    """Adds `/` and `/load` to `app`. `check` raises for a request that may not see the load. The page itself reveals
    nothing about the endpoint and needs no key."""
    html = read_page()
    if has_console:
        html = html.replace('"console/" hidden', '"console/"')
    headers = build_security_headers(html)

    async def page() -> Response:
        return HTMLResponse(html, headers=headers)

    async def load_now(http: Request) -> Response:
        check(http)
        engines = await backend.stats()
        running = [sample.value for family in metrics.running.collect() for sample in family.samples]
        load = summarize_load(engines, num_requests=int(sum(running)))
        return JSONResponse(load, headers={"Cache-Control": "no-store"})

    app.add_api_route("/", page, methods=["GET"], include_in_schema=False)
    app.add_api_route("/load", load_now, methods=["GET"], include_in_schema=False)


def build_security_headers(html: str) -> Mapping[str, str]:
    [script], [style] = (re.findall(rf"<{name}>(.*?)</{name}>", html, re.DOTALL) for name in ("script", "style"))
    return make_security_headers(STRICT_POLICY | {"script-src": hash_inline(script), "style-src": hash_inline(style)})


def make_security_headers(rules: Mapping[str, str]) -> dict[str, str]:
    """The headers of a page whose content security policy has `rules`."""
    return {
        "Content-Security-Policy": "; ".join(f"{name} {allowed}" for name, allowed in rules.items()),
        "Cache-Control": "no-cache",
        "Referrer-Policy": "no-referrer",
        "X-Content-Type-Options": "nosniff",
    }


def hash_inline(text: str) -> str:
    """The source expression that allows the inline script or style `text`."""
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"


def summarize_load(engines: Sequence[Mapping[str, Any]], *, num_requests: int) -> dict[str, Any]:
    """Sums the stats of all replicas: `replicas running waiting generated_tokens adapters free_blocks num_blocks`, and
    `seen_s`, the time of the poll.

    `num_requests` counts the gateway's unfinished requests, some of which still wait for a replica or a slot in one.
    """

    def total(name: str) -> int:
        return sum(int(engine.get(name, 0)) for engine in engines)

    running = total("running")
    now_s = time.monotonic()
    return {
        "replicas": len(engines),
        "running": running,
        "waiting": max(total("waiting"), num_requests - running),
        "generated_tokens": total("generated_tokens"),
        "adapters": sorted({handle for engine in engines for handle in engine.get("adapters", ())}),
        "free_blocks": total("free_blocks"),
        "num_blocks": total("num_blocks"),
        "seen_s": max((engine.get("seen_s", now_s) for engine in engines), default=now_s),
    }

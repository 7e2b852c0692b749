"""Recognizes requests that another web site has caused, which an endpoint without keys cannot tell by a key.

A page of any origin can make a browser send requests to loopback, and by DNS rebinding read the responses too. The
first kind carries a foreign `Origin`, the second a foreign `Host`.
"""

from __future__ import annotations

import re
from ipaddress import ip_address

from starlette.datastructures import Headers

from lmray.inference.protocol.failures import HttpError, error_body

_HOST = re.compile(r"(?:\[(?P<v6>[0-9a-f:.]+)\]|(?P<name>[a-z0-9.]+))(?::[0-9]{1,5})?")


def make_foreign_error(problem: str, what: str) -> HttpError:
    hint = "open it as http://127.0.0.1:PORT, or give it keys: `lmray keys create`, or `http.api_keys_file`"
    message = f"{problem}; without API keys, {what} serves only its own pages on loopback\n  hint: {hint}"
    return HttpError(403, error_body(message, code="not_allowed"))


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

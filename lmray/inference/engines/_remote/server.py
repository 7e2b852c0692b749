"""HTTP client for an OpenAI-compatible server: calls, streaming, and translation of failures into lmray errors.

Independent of engines. Everything but `fetch_models` runs on one event loop, with aiohttp, which takes a
fraction of the CPU time that httpx does.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import re
import socket
import ssl
import time
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from email.utils import mktime_tz, parsedate_tz
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Literal
from urllib.parse import SplitResult, urlsplit
from urllib.request import getproxies

import aiohttp
import httpx
import pydantic_core

from lmray.common.proxies import find_loopback_host, make_direct_mounts
from lmray.common.redaction import REDACTED, shorten_server_url
from lmray.errors import (
    ArtifactError,
    CapacityError,
    ConfigError,
    ContextLengthError,
    DataError,
    LmrayError,
    RemoteError,
)

SERVER = "the model's server"
"""The location in errors that reach clients, who must not learn the server's address."""
UNTRUSTED = "its certificate cannot be verified"
COMPLETIONS_PATH = "/v1/completions"
GENERATE_PATH = "/inference/v1/generate"
IDLE_TIMEOUT_S = 4.0
"""Time for which an idle connection is kept. uvicorn and Node.js close theirs after 5 s."""
OWN_IDLE_TIMEOUT_S = 60.0
"""The same for a server that this process started, and told to wait longer."""
END_TIMEOUT_S = 0.25
"""Time allowed for the end of a body after its last event."""
RESEND_WITHIN_S = 1.0
"""A reused connection that breaks later than this was not closed for being idle: the server may have begun the work."""
_CONTEXT_LENGTH = re.compile(
    rb"context_length_exceeded|exceed_context_size_error|maximum (context|model) length|model's context length"
)
"""How servers say that a prompt is too long: OpenAI's code, llama.cpp's type, and vLLM's and SGLang's words."""
_CLIENT_ERRORS = (aiohttp.ClientError, TimeoutError)
_BROKEN_CONNECTION = (aiohttp.ServerDisconnectedError, aiohttp.ClientOSError, aiohttp.ClientConnectionResetError)


@dataclass(frozen=True)
class ServerAddress:
    """A server's address and connection settings."""

    url: str
    """The server's base URL, without `/v1`."""
    api_key: str | None = None
    connect_timeout_s: float = 10.0
    read_timeout_s: float = 300.0
    """Maximum time without data, before and during a response."""
    is_subprocess: bool = False
    """Whether this process started the server; proxy settings are then ignored."""
    keep_alive: bool = True
    """Whether connections are reused."""
    socket: str | None = None
    """The Unix socket to connect to, in place of the host in `url`."""
    headers: Mapping[str, str] = field(default_factory=dict, repr=False, hash=False)
    """Further headers of a `ServerClient`'s requests. It follows no redirect, so they reach no other address."""
    ca_bundle: str | None = None
    """A PEM file with CAs that a `ServerClient` trusts besides the usual ones."""

    @property
    def client_options(self) -> dict[str, Any]:
        """The arguments of a blocking httpx client."""
        return {
            "base_url": self.url,
            "headers": {"Authorization": f"Bearer {self.api_key}"} if self.api_key else {},
            "timeout": httpx.Timeout(self.read_timeout_s, connect=self.connect_timeout_s, pool=None),
            "trust_env": not self.is_subprocess,
            "mounts": make_direct_mounts(self.url),
        }


@dataclass(frozen=True)
class Response:
    """A response that has been read whole."""

    status_code: int
    headers: Mapping[str, str]
    content: bytes

    @property
    def text(self) -> str:
        return self.content.decode(errors="replace")

    def json(self) -> Any:
        return _parse_json(self.content)


@dataclass
class _Attempt:
    """One sending of a request."""

    reused_s: float = -math.inf
    """When it took an idle connection, if it did."""


class ServerClient:
    """Async client for one server."""

    def __init__(self, address: ServerAddress):
        self.address = address
        self._headers = {**address.headers, "Content-Type": "application/json"}
        if address.api_key and "@" not in urlsplit(address.url).netloc:  # credentials in the URL take precedence
            self._headers["Authorization"] = f"Bearer {address.api_key}"
        self._sessions: dict[bool, aiohttp.ClientSession] = {}
        """By whether they reuse connections. Each is made at its first use, since it needs the event loop."""
        self._is_closed = False

    async def stream_choices(
        self,
        body: dict[str, Any],
        path: str = COMPLETIONS_PATH,
        *,
        traceparent: str = "",
        on_usage: Callable[[dict[str, Any]], None] | None = None,
    ) -> AsyncGenerator[dict[str, Any], None]:
        """Yield the chunks of a completion's first choice, and call `on_usage` with each `usage` that comes. Closing
        the iterator disconnects. Raises LmrayError."""
        try:
            async with aclosing(self.stream_events(body, path, traceparent=traceparent)) as events:
                async for event in events:
                    if on_usage is not None and (usage := event.get("usage")):
                        on_usage(usage)
                    if event["choices"] or not body["stream"]:
                        yield _get_choice(event)
        except Exception as error:
            raise translate_error(error, self.address.url) from None

    async def stream_events(
        self, body: dict[str, Any], path: str, *, traceparent: str = ""
    ) -> AsyncGenerator[dict[str, Any], None]:
        """Yield the server-sent events of a response, or its whole body unless `body["stream"]`. Closing the iterator
        disconnects. Raises LmrayError."""
        try:
            async with await self._send("POST", path, body, traceparent) as response:
                if response.status != 200:
                    raise self._translate_refusal(path, response.status, await response.read())
                if not body["stream"]:
                    yield _parse_json(await response.read())
                    return

                rest = b""
                while part := await response.content.readany():
                    *lines, rest = (rest + part).split(b"\n")  # only there: text may hold other raw line breaks
                    for line in lines:
                        if not line.startswith(b"data:"):
                            continue
                        data = line.removeprefix(b"data:").strip()
                        if data == b"[DONE]":
                            await _drain(response)
                            return
                        yield self._parse_event(data)
        except Exception as error:
            raise translate_error(error, self.address.url) from None

    async def post(self, path: str, body: dict[str, Any], *, traceparent: str = "") -> Response:
        """Return the response, whatever its status. Raises RemoteError if there is none."""
        try:
            return await self._fetch("POST", path, body, traceparent)
        except _CLIENT_ERRORS as error:
            raise translate_error(error, self.address.url) from None

    async def get_text(self, path: str) -> str | None:
        """The body at `path`, or None on any failure."""
        try:
            response = await self._fetch("GET", path)
        except _CLIENT_ERRORS:
            return None
        return response.text if response.status_code == 200 else None

    async def get_health(self, timeout_s: float) -> Literal["up", "down", "silent"]:
        """`down` if the server refuses connections or reports an error, `silent` if it does not answer."""
        try:
            async with asyncio.timeout(timeout_s):
                response = await self._fetch("GET", "/health")
        except aiohttp.ClientConnectorError:
            return "down"
        except _CLIENT_ERRORS:
            return "silent"
        return "up" if response.status_code == 200 else "down"

    async def list_models(self) -> dict[str, dict[str, Any]]:
        """The server's model cards by name. Raises RemoteError."""
        try:
            return _parse_model_cards(await self._fetch("GET", "/v1/models"), self.address.url)
        except Exception as error:
            raise translate_error(error, self.address.url) from None

    async def close(self) -> None:
        self._is_closed = True
        for session in self._sessions.values():
            await session.close()

    async def _fetch(
        self, method: str, path: str, body: dict[str, Any] | None = None, traceparent: str = ""
    ) -> Response:
        async with await self._send(method, path, body, traceparent) as response:
            return Response(response.status, response.headers, await response.read())

    async def _send(
        self, method: str, path: str, body: dict[str, Any] | None, traceparent: str
    ) -> aiohttp.ClientResponse:
        """Send a request and wait for the response's headers. Leaving the response's block before the end of its body
        disconnects."""
        data = None if body is None else _format_json(body)
        headers = self._headers | {"traceparent": traceparent} if traceparent else self._headers
        attempt = _Attempt()
        try:
            return await self._send_once(method, path, data, headers, attempt, keep_alive=self.address.keep_alive)
        except _BROKEN_CONNECTION as error:
            if time.monotonic() - attempt.reused_s > RESEND_WITHIN_S or isinstance(error, aiohttp.ClientConnectorError):
                raise
        # The server may have closed an idle connection just as it was reused, and then perhaps the others too.
        return await self._send_once(method, path, data, headers, _Attempt(), keep_alive=False)

    async def _send_once(
        self,
        method: str,
        path: str,
        data: bytes | None,
        headers: dict[str, str],
        attempt: _Attempt,
        *,
        keep_alive: bool,
    ) -> aiohttp.ClientResponse:
        if self._is_closed:
            raise aiohttp.ClientConnectionError("the client is closed")
        if keep_alive not in self._sessions:
            self._sessions[keep_alive] = _open_session(self.address, keep_alive=keep_alive)
        session = self._sessions[keep_alive]
        url = f"{self.address.url.rstrip('/')}/{path.lstrip('/')}"

        # aiohttp's read timeout starts only once the body is written, which a hung server may never allow.
        async with asyncio.timeout(self.address.connect_timeout_s + self.address.read_timeout_s):
            return await session.request(
                method, url, data=data, headers=headers, allow_redirects=False, trace_request_ctx=attempt
            )

    def _parse_event(self, data: bytes) -> dict[str, Any]:
        event = _parse_json(data)
        if "error" in event:
            content = json.dumps({"error": event["error"]}).encode()
            raise translate_status(_status_code(event["error"]), content, self.address.url)
        return event

    def _translate_refusal(self, path: str, status: int, content: bytes) -> LmrayError:
        if path == GENERATE_PATH and _parse_message(content) == "Not Found":
            hint = "use vLLM 0.32 or later, with `--enable-scale-out`"
            return RemoteError(SERVER, f"cannot take images: it has no route {path}", hint=hint)
        return translate_status(status, content, self.address.url)


def _open_session(address: ServerAddress, *, keep_alive: bool) -> aiohttp.ClientSession:
    """A session with any number of connections. The environment's proxies and certificates apply as in `fetch_models`;
    aiohttp's `trust_env` has other rules, and reads files for every request."""
    idle_s = None
    if keep_alive:
        idle_s = OWN_IDLE_TIMEOUT_S if address.is_subprocess else IDLE_TIMEOUT_S
    proxy = None if address.is_subprocess else find_proxy(address.url)

    if address.socket is not None:
        connector = aiohttp.UnixConnector(address.socket, limit=0, force_close=not keep_alive, keepalive_timeout=idle_s)
    else:
        uses_tls = any(url.lower().startswith("https:") for url in (address.url, proxy or ""))
        tls = httpx.create_ssl_context() if uses_tls else True
        if isinstance(tls, ssl.SSLContext) and address.ca_bundle is not None:
            tls.load_verify_locations(address.ca_bundle)
        connector = aiohttp.TCPConnector(ssl=tls, limit=0, force_close=not keep_alive, keepalive_timeout=idle_s)
    timeout = aiohttp.ClientTimeout(connect=address.connect_timeout_s, sock_read=address.read_timeout_s)
    cookies = aiohttp.CookieJar(unsafe=True)  # also from an IP address, as a load balancer sets them
    trace = aiohttp.TraceConfig()
    trace.on_connection_reuseconn.append(_note_reuse)
    return aiohttp.ClientSession(
        connector=connector, timeout=timeout, proxy=proxy, cookie_jar=cookies, trace_configs=[trace]
    )


async def _note_reuse(session: aiohttp.ClientSession, context: SimpleNamespace, params: object) -> None:
    context.trace_request_ctx.reused_s = time.monotonic()


async def _drain(response: aiohttp.ClientResponse) -> None:
    """Read the end of a body, without which its connection cannot be reused."""
    if not response.content.is_eof():
        with suppress(*_CLIENT_ERRORS):
            async with asyncio.timeout(END_TIMEOUT_S):
                await response.content.read()


def fetch_models(address: ServerAddress) -> dict[str, dict[str, Any]]:
    """The server's model cards by name (blocking). Raises RemoteError."""
    try:
        with httpx.Client(**address.client_options) as client:
            return _parse_model_cards(client.get("/v1/models", timeout=address.connect_timeout_s), address.url)
    except Exception as error:
        raise translate_error(error, address.url) from None


def read_api_key(path: str | None, field: str = "engine.api_key_file") -> str | None:
    """Read the API key in the file `path`, which the job's `field` names; None without a path."""
    if path is None:
        return None
    try:
        key = Path(path).expanduser().read_text(encoding="utf-8").strip()
    except (OSError, ValueError) as error:
        if re.fullmatch(r"[\w-]{32,}", Path(path).name):  # a pasted key must not reach the log
            found = "names no readable file, and looks like the key itself"
            raise ConfigError(field, found, hint="save the key in a file, and give that file's path") from None
        raise ConfigError(field, f"{path} cannot be read: {error}") from None
    if not key or len(key.split()) != 1:
        raise ConfigError(field, f"{path} does not contain a key", allowed="one key and nothing else")
    return key


def translate_error(error: Exception, url: str) -> LmrayError:
    """Translate the exception of an HTTP call into an lmray error."""
    if isinstance(error, LmrayError):
        return error
    url = shorten_server_url(url)
    if isinstance(
        error, httpx.InvalidURL | httpx.UnsupportedProtocol | aiohttp.InvalidURL | aiohttp.NonHttpUrlClientError
    ):
        return ConfigError("engine.url", f"`{url}` is not a valid URL: {error}", hint="like `http://127.0.0.1:8000`")
    if isinstance(error, httpx.HTTPError):
        return RemoteError(url, f"does not respond: {type(error).__name__}: {error}".rstrip(": "))
    if isinstance(error, _CLIENT_ERRORS):
        return RemoteError(url, f"does not respond: {type(error).__name__}: {_describe_failure(error)}".rstrip(": "))
    if isinstance(error, ValueError | KeyError | IndexError | TypeError | AttributeError):
        return RemoteError(url, f"response does not follow OpenAI's protocol: {type(error).__name__}: {error}")
    return RemoteError(url, f"request failed: {type(error).__name__}: {error}")


def translate_status(status: int, content: bytes, url: str) -> LmrayError:
    """Translate an HTTP error response into an lmray error."""
    message = _parse_message(content)
    shown = shorten_server_url(url)
    if shown != url and (path := urlsplit(url).path.strip("/")):  # a proxy's error may quote the path
        message = message.replace(path, REDACTED)
    match status:
        case 400 | 413 | 422 if _CONTEXT_LENGTH.search(content):
            hint = "shorten the prompt, or ask for fewer tokens"
            return ContextLengthError(SERVER, f"rejected the request: {message}", hint=hint)
        case 400 | 413 | 422:
            return DataError(SERVER, f"rejected the request: {message}")
        case 401 | 403:
            return RemoteError(shown, f"HTTP {status}: {message}", hint="set `engine.api_key_file`")
        case 404:
            return ArtifactError(SERVER, f"did not find the requested resource: {message}")
        case 429 | 503:
            return CapacityError(SERVER, f"is overloaded: {message}", hint="retry in a moment")
    return RemoteError(shown, f"HTTP {status}: {message}")


def parse_retry_after(value: str, *, now: float) -> float:
    """The seconds of a header `Retry-After`, which holds a number or a date; 0 for anything else."""
    with suppress(ValueError):
        return max(0.0, float(value))
    date = parsedate_tz(value)
    return 0.0 if date is None else max(0.0, mktime_tz(date) - now)


def _get_choice(response: dict[str, Any]) -> dict[str, Any]:
    """The first choice, with what `GENERATE_PATH` returns about the prompt beside the choices."""
    choice = response["choices"][0]
    if not isinstance(choice, dict):
        raise TypeError("a choice is not an object")
    for name in ("prompt_token_ids", "prompt_logprobs"):
        if name in response:
            choice.setdefault(name, response[name])
    return choice


def _format_json(body: dict[str, Any]) -> bytes:
    """Raises ValueError for a number that is not finite."""
    with suppress(ValueError):  # for half of a surrogate pair, which JSON allows
        data = pydantic_core.to_json(body)  # several times as fast as `json` for a prompt's ids
        if b"NaN" not in data and b"Infinity" not in data:
            return data
    return json.dumps(body, separators=(",", ":"), allow_nan=False).encode()


def _parse_json(data: bytes) -> Any:
    try:
        return pydantic_core.from_json(data)  # several times as fast as `json`
    except ValueError:  # also for half of a surrogate pair, which JSON allows
        return json.loads(data)


def _describe_failure(error: Exception) -> str:
    """aiohttp's message without the server's address or socket, which clients must not learn."""
    cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return UNTRUSTED
    if isinstance(cause, TimeoutError):
        return "timed out"
    if isinstance(cause, ssl.SSLError | socket.gaierror):
        return cause.strerror or ""
    if isinstance(cause, OSError):
        return os.strerror(cause.errno) if cause.errno else ""
    if isinstance(cause, aiohttp.ClientResponseError):
        return cause.message
    return ""


def _parse_model_cards(response: Response | httpx.Response, url: str) -> dict[str, dict[str, Any]]:
    if response.status_code != 200:
        raise translate_status(response.status_code, response.content, url)
    return {card["id"]: card for card in response.json()["data"]}


def _status_code(error: object) -> int:
    """The HTTP status of an error inside a stream."""
    code = error.get("code") if isinstance(error, dict) else None
    if code == "context_length_exceeded":
        return 400
    return code if isinstance(code, int) else 500


def _parse_message(content: bytes) -> str:
    """The server's error message: in OpenAI's format, FastAPI's, or plain text."""
    text = content.decode(errors="replace")
    try:
        body = json.loads(text)
    except ValueError:
        return text[:300] or "nothing"
    error = body.get("error", body.get("detail", body.get("message"))) if isinstance(body, dict) else body
    return str(error.get("message", error) if isinstance(error, dict) else error)[:300]


# The proxy that the environment sets for a URL, by the rules of httpx, which lmray's other calls follow.


def find_proxy(url: str) -> str | None:
    """The URL in `HTTP_PROXY`, `HTTPS_PROXY` or `ALL_PROXY`, unless `NO_PROXY` exempts `url`, or it leads to this
    machine. Raises ConfigError if it is not an HTTP proxy."""
    if find_loopback_host(url):
        return None
    target = urlsplit(url)
    proxies = getproxies()
    proxy = proxies.get(target.scheme) or proxies.get("all")
    exemptions = [entry.strip().lower() for entry in proxies.get("no", "").split(",")]
    if not proxy or any(_is_exempt(target, entry) for entry in exemptions if entry):
        return None

    if "://" not in proxy:
        return f"http://{proxy}"
    if (scheme := urlsplit(proxy).scheme) not in ("http", "https"):
        hint = f"add `{target.hostname}` to NO_PROXY, or set {target.scheme.upper()}_PROXY"
        raise ConfigError("the environment's proxy", f"has the scheme `{scheme}`", allowed="http, https", hint=hint)
    return proxy


def _is_exempt(target: SplitResult, entry: str) -> bool:
    """`example.com` stands for that host and those below it, `.example.com` only for those below it. An entry may have
    a scheme and a port."""
    host = target.hostname or ""
    if entry in ("*", host):
        return True

    scheme, _, address = entry.rpartition("://")
    name, _, port = address.partition("/")[0].partition(":")
    if scheme not in ("", "all", target.scheme) or port not in ("", str(target.port)):
        return False
    name = name.removeprefix("*")
    return host == name or host.endswith(name if name.startswith(".") else f".{name}")

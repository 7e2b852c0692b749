"""HTTP client for an OpenAI-compatible server: calls, streaming, and translation of failures into lmray errors.

Independent of engines. Everything but `fetch_models` runs on one event loop.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import httpx

from lmray.errors import ArtifactError, CapacityError, ConfigError, DataError, LmrayError, RemoteError

SERVER = "the model's server"
"""The location in errors that reach clients, who must not learn the server's address."""
COMPLETIONS_PATH = "/v1/completions"
GENERATE_PATH = "/inference/v1/generate"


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

    @property
    def client_options(self) -> dict[str, Any]:
        return {
            "base_url": self.url,
            "headers": {"Authorization": f"Bearer {self.api_key}"} if self.api_key else {},
            "timeout": httpx.Timeout(self.read_timeout_s, connect=self.connect_timeout_s, pool=None),
            "limits": httpx.Limits(max_connections=None, max_keepalive_connections=None if self.keep_alive else 0),
            "trust_env": not self.is_subprocess,
        }


class ServerClient:
    """Async client for one server."""

    def __init__(self, address: ServerAddress):
        self.address = address
        options = address.client_options
        if address.socket is not None:
            options["transport"] = httpx.AsyncHTTPTransport(uds=address.socket, limits=options["limits"])
        self._client = httpx.AsyncClient(**options)

    async def stream_choices(
        self, body: dict[str, Any], path: str = COMPLETIONS_PATH
    ) -> AsyncGenerator[dict[str, Any], None]:
        """Yield the chunks of a completion's first choice. Closing the iterator disconnects. Raises LmrayError."""
        try:
            async with aclosing(self.stream_events(body, path)) as events:
                async for event in events:
                    if event["choices"] or not body["stream"]:
                        yield _get_choice(event)
        except Exception as error:
            raise translate_error(error, self.address.url) from None

    async def stream_events(self, body: dict[str, Any], path: str) -> AsyncGenerator[dict[str, Any], None]:
        """Yield the server-sent events of a response, or its whole body unless `body["stream"]`. Closing the iterator
        disconnects. Raises LmrayError."""
        try:
            async with self._client.stream("POST", path, json=body) as response:
                if response.status_code != 200:
                    content = await response.aread()
                    if path == GENERATE_PATH and _parse_message(content) == "Not Found":
                        hint = "use vLLM 0.32 or later, with `--enable-scale-out`"
                        raise RemoteError(SERVER, f"cannot take images: it has no route {path}", hint=hint)
                    raise translate_status(response.status_code, content, self.address.url)
                if not body["stream"]:
                    yield json.loads(await response.aread())
                    return
                async with aclosing(_parse_events(response)) as events:
                    async for event in events:
                        if "error" in event:
                            content = json.dumps({"error": event["error"]}).encode()
                            raise translate_status(_status_code(event["error"]), content, self.address.url)
                        yield event
        except Exception as error:
            raise translate_error(error, self.address.url) from None

    async def post(self, path: str, body: dict[str, Any]) -> httpx.Response:
        """Return the response, whatever its status. Raises RemoteError if there is none."""
        try:
            return await self._client.post(path, json=body)
        except httpx.HTTPError as error:
            raise translate_error(error, self.address.url) from None

    async def get_text(self, path: str) -> str | None:
        """The body at `path`, or None on any failure."""
        try:
            response = await self._client.get(path)
        except httpx.HTTPError:
            return None
        return response.text if response.status_code == 200 else None

    async def get_health(self, timeout_s: float) -> Literal["up", "down", "silent"]:
        """`down` if the server refuses connections or reports an error, `silent` if it does not answer."""
        try:
            response = await self._client.get("/health", timeout=timeout_s)
        except httpx.ConnectError:
            return "down"
        except httpx.HTTPError:
            return "silent"
        return "up" if response.status_code == 200 else "down"

    async def list_models(self) -> dict[str, dict[str, Any]]:
        """The server's model cards by name. Raises RemoteError."""
        try:
            return _parse_model_cards(await self._client.get("/v1/models"), self.address.url)
        except Exception as error:
            raise translate_error(error, self.address.url) from None

    async def close(self) -> None:
        await self._client.aclose()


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
        raise ConfigError(field, f"{path} cannot be read: {error}") from None
    if not key or len(key.split()) != 1:
        raise ConfigError(field, f"{path} does not contain a key", allowed="one key and nothing else")
    return key


def translate_error(error: Exception, url: str) -> LmrayError:
    """Translate the exception of an HTTP call into an lmray error."""
    if isinstance(error, LmrayError):
        return error
    if isinstance(error, httpx.InvalidURL | httpx.UnsupportedProtocol):
        return ConfigError("engine.url", f"`{url}` is not a valid URL: {error}", hint="like `http://127.0.0.1:8000`")
    if isinstance(error, httpx.HTTPError):
        return RemoteError(url, f"does not respond: {type(error).__name__}: {error}".rstrip(": "))
    if isinstance(error, ValueError | KeyError | IndexError | TypeError | AttributeError):
        return RemoteError(url, f"response does not follow OpenAI's protocol: {type(error).__name__}: {error}")
    return RemoteError(url, f"request failed: {type(error).__name__}: {error}")


def translate_status(status: int, content: bytes, url: str) -> LmrayError:
    """Translate an HTTP error response into an lmray error."""
    message = _parse_message(content)
    match status:
        case 400 | 413 | 422:
            return DataError(SERVER, f"rejected the request: {message}")
        case 401 | 403:
            return RemoteError(url, f"HTTP {status}: {message}", hint="set `engine.api_key_file`")
        case 404:
            return ArtifactError(SERVER, f"did not find the requested resource: {message}")
        case 429 | 503:
            return CapacityError(SERVER, f"is overloaded: {message}", hint="retry in a moment")
    return RemoteError(url, f"HTTP {status}: {message}")


def _get_choice(response: dict[str, Any]) -> dict[str, Any]:
    """The first choice, with what `GENERATE_PATH` returns about the prompt beside the choices."""
    prompt = {name: response[name] for name in ("prompt_token_ids", "prompt_logprobs") if name in response}
    return prompt | response["choices"][0]


async def _parse_events(response: httpx.Response) -> AsyncGenerator[dict[str, Any], None]:
    """Parse server-sent events until `[DONE]`. Splits at newlines only: text may hold other raw line breaks."""
    rest = b""
    async for part in response.aiter_bytes():
        *lines, rest = (rest + part).split(b"\n")
        for line in lines:
            data = line.strip().removeprefix(b"data:").strip()
            if data == b"[DONE]":
                return
            if line.startswith(b"data:"):
                yield json.loads(data)


def _parse_model_cards(response: httpx.Response, url: str) -> dict[str, dict[str, Any]]:
    if response.status_code != 200:
        raise translate_status(response.status_code, response.content, url)
    return {card["id"]: card for card in response.json()["data"]}


def _status_code(error: Any) -> int:
    """The HTTP status of an error inside a stream."""
    code = error.get("code") if isinstance(error, dict) else None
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

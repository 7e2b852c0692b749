"""A minimal streaming chat client for an OpenAI-compatible endpoint.

It does without the library `openai`, which is slow to import, and sends its environment variables to any host.
"""

from __future__ import annotations

import json
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

import httpx

from lmray.common.proxies import make_direct_mounts
from lmray.errors import RemoteError

CONNECT_TIMEOUT_S = 10.0
READ_TIMEOUT_S = 300.0
RETRYABLE_STATUSES = (408, 409, 425, 429)
"""4xx statuses that may succeed on a retry."""


class RequestRejectedError(RemoteError):
    """The endpoint rejected the request as invalid; a retry would fail again."""

    exit_code = 2


@dataclass(frozen=True)
class ChatDelta:
    """The content of one streamed event."""

    text: str = ""
    finish_reason: str | None = None
    usage: Mapping[str, int] | None = None
    reasoning: str = ""


def stream_chat(url: str, model: str, messages: Sequence[Mapping[str, Any]], **options: Any) -> Iterator[str]:
    """Streams only the text of `stream_chat_events`."""
    return (delta.text for delta in stream_chat_events(url, model, messages, **options))


def stream_chat_events(
    url: str,
    model: str,
    messages: Sequence[Mapping[str, Any]],
    *,
    api_key: str | None = None,
    max_tokens: int | None = None,
    temperature: float | None = 0.0,
) -> Generator[ChatDelta, None, None]:
    """Streams the response of `model` at `url` (with or without `/v1`); the last event may carry the usage. Closing the
    generator closes the connection, which cancels the request.

    Raises RemoteError if the server fails or is unreachable, and RequestRejectedError for an invalid request.
    """
    body = {"model": model, "messages": list(messages), "stream": True}
    body |= {"temperature": temperature} if temperature is not None else {}
    body |= {"stream_options": {"include_usage": True}}
    body |= {"max_tokens": max_tokens} if max_tokens is not None else {}
    timeout = httpx.Timeout(READ_TIMEOUT_S, connect=CONNECT_TIMEOUT_S)
    route = f"{_base_url(url)}/v1/chat/completions"
    headers = _headers(api_key)
    with (
        _translate_errors(url),
        httpx.Client(timeout=timeout, mounts=make_direct_mounts(url)) as client,
        client.stream("POST", route, json=body, headers=headers) as response,
    ):
        _check_status(response, url)
        for line in _read_lines(response):
            data = line.removeprefix("data:").strip() if line.startswith("data:") else ""
            if data == "[DONE]":
                return
            if data:
                yield _parse_event(json.loads(data), url)


def list_models(url: str, *, api_key: str | None = None) -> list[str]:
    """Names of the models at `url`. Raises as `stream_chat_events`."""
    return list(describe_models(url, api_key=api_key))


def describe_models(url: str, *, api_key: str | None = None) -> dict[str, dict[str, Any]]:
    """The entries of `/v1/models` at `url`, by name. Raises as `stream_chat_events`."""
    with _translate_errors(url), httpx.Client(timeout=CONNECT_TIMEOUT_S, mounts=make_direct_mounts(url)) as client:
        response = client.get(f"{_base_url(url)}/v1/models", headers=_headers(api_key))
        _check_status(response, url)
        return {entry["id"]: entry for entry in response.json()["data"]}


def has_recorded_call(url: str, model: str, *, api_key: str | None = None) -> bool:
    """Whether `model` is a trained version, which brings its own decoding. Raises RemoteError if nothing responds."""
    with _translate_errors(url), httpx.Client(timeout=CONNECT_TIMEOUT_S, mounts=make_direct_mounts(url)) as client:
        response = client.get(f"{_base_url(url)}/v1/models/{quote(model)}", headers=_headers(api_key))
        return response.is_success and "call" in response.json()  # other servers may lack the route


@contextmanager
def _translate_errors(url: str) -> Iterator[None]:
    try:
        yield
    except (httpx.HTTPError, httpx.InvalidURL) as error:
        hint = "is the endpoint up? `lmray run configs/serve/demo.yaml` starts one"
        raise RemoteError(url, f"does not respond: {error}", hint=hint) from None
    except (ValueError, KeyError, IndexError, TypeError) as error:
        hint = "give the address of an OpenAI-compatible endpoint"
        raise RemoteError(url, f"does not follow the OpenAI protocol: {error}", hint=hint) from None


def _headers(api_key: str | None) -> dict[str, str]:
    return {"Authorization": f"Bearer {api_key}"} if api_key else {}


def _check_status(response: httpx.Response, url: str) -> None:
    """Raises RemoteError with the server's message for any status but 200."""
    if response.status_code == 200:
        return
    text = response.read().decode(errors="replace")
    try:
        message = json.loads(text)["error"]["message"]
    except (ValueError, KeyError, TypeError):
        message = text[:200] or "empty response"
    hint = "put an API key into LMRAY_API_KEY or a file" if response.status_code == 401 else None
    is_rejected = 400 <= response.status_code < 500 and response.status_code not in RETRYABLE_STATUSES
    error_class = RequestRejectedError if is_rejected else RemoteError
    raise error_class(url, f"HTTP {response.status_code}: {message}", hint=hint)


def _read_lines(response: httpx.Response) -> Iterator[str]:
    """`iter_lines` would also split at characters such as U+2028, which JSON leaves unescaped in a model's text."""
    rest = ""
    for part in response.iter_text():
        *lines, rest = (rest + part).split("\n")
        yield from lines
    yield rest


def _parse_event(event: dict[str, Any], url: str) -> ChatDelta:
    if "error" in event:
        raise RemoteError(url, f"the response was interrupted: {event['error']['message']}")
    if not event["choices"]:
        return ChatDelta(usage=event.get("usage"))
    choice = event["choices"][0]
    delta = choice["delta"]
    reasoning = delta.get("reasoning_content") or delta.get("reasoning") or ""  # the second is vLLM's name
    return ChatDelta(delta.get("content") or "", choice.get("finish_reason"), event.get("usage"), reasoning)


def _base_url(url: str) -> str:
    return url.rstrip("/").removesuffix("/v1")

"""A judge behind OpenAI's chat completions API, which needs no local tokenizer."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlsplit

from lmray.engines._remote.server import ServerAddress, ServerClient, read_api_key, translate_status
from lmray.errors import ConfigError, DataError, RemoteError
from lmray.tasks._judge.config import ChatServer, JudgeConfig
from lmray.tasks._judge.prompts import escape_control_tokens


class RateLimitError(RemoteError):
    """The server is rate limiting or overloaded."""

    retry_after_s = 0.0


class ChatJudge:
    """Sends each prompt as one user message."""

    def __init__(self, config: JudgeConfig, server: ChatServer):
        url = server.url.rstrip("/").removesuffix("/chat/completions")
        self._url = url if urlsplit(url).path else f"{url}/v1"
        self._key = read_server_key(server)
        self._client = ServerClient(ServerAddress(self._url, self._key, read_timeout_s=server.timeout_s))
        body = {"model": config.model, "temperature": 0, "max_tokens": config.max_tokens, **server.extra_body}
        self._body = {name: value for name, value in body.items() if value is not None}
        self.max_concurrency = server.max_concurrency

    async def ask(self, prompt: str) -> tuple[str, bool]:
        """The reply, and whether it is truncated. Raises ConfigError if no request can succeed, DataError if this one
        cannot, and RemoteError if a retry may."""
        messages = [{"role": "user", "content": escape_control_tokens(prompt)}]
        response = await self._client.post("chat/completions", self._body | {"messages": messages})
        if response.status_code != 200:
            raise self._make_error(response)
        try:
            choice = response.json()["choices"][0]
            text = choice["message"].get("content") or ""
            return text.strip(), choice.get("finish_reason") == "length"
        except (ValueError, LookupError, TypeError, AttributeError):
            raise RemoteError(self._url, f"broken JSON: {self._hide_key(response.text)[:80]!r}") from None

    async def close(self) -> None:
        await self._client.close()

    def _make_error(self, response: Any) -> Exception:
        status = response.status_code
        found = translate_status(status, self._hide_key(response.text).encode(), self._url).found
        if status in (429, 503):
            error = RateLimitError(self._url, f"HTTP {status}, {found}")
            after = response.headers.get("retry-after", "")
            error.retry_after_s = float(after) if after.isdecimal() else 0.0
            return error
        if status in (400, 413, 422):
            return DataError(self._url, found)
        if status in (408, 409) or status >= 500:
            return RemoteError(self._url, found)
        hint = "check `server.api_key_file`" if status in (401, 403) else "check `server.url` and the judge's `model`"
        return ConfigError(f"judge at {self._url}", found, hint=hint)

    def _hide_key(self, text: str) -> str:
        return text.replace(self._key, "***") if self._key else text


def read_server_key(server: ChatServer) -> str | None:
    return read_api_key(server.api_key_file, "judge: server.api_key_file")

"""The client of OpenAI's chat completions API, for judges, baselines and teachers. It needs no local tokenizer."""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from lmray.common.logs import get_logger
from lmray.common.redaction import list_header_secrets, shorten_server_url
from lmray.components.tasks._judge.config import ChatServer, JudgeConfig
from lmray.components.tasks._judge.prompts import escape_control_tokens
from lmray.components.tasks._judge.providers import (
    REPLACEMENTS,
    ProviderError,
    describe_adaptation,
    parse_error,
    read_ending,
)
from lmray.errors import ConfigError, DataError, LmrayError, RemoteError
from lmray.inference.engines._remote.server import (
    UNTRUSTED,
    Response,
    ServerAddress,
    ServerClient,
    parse_retry_after,
    read_api_key,
    translate_status,
)
from lmray.store.storage.target import CA_VARIABLES, check_ca_bundle, read_headers_file

MIN_SECRET_CHARS = 12
"""A shorter key is a placeholder such as `none`, which a right answer may contain."""
LIMIT_FIELDS = ("max_tokens", "max_completion_tokens")
LIMIT_FACTOR = 4
MIN_RAISED_TOKENS = 512
"""A server's hidden reasoning counts against the limit, and takes hundreds of tokens even before a short answer."""
MAX_RAISED_TOKENS = 8192
"""A model that never ends its reply uses up every limit, and each token is paid for."""
OWN_HEADERS = ("content-type", "content-length", "transfer-encoding")
"""These describe a request's body, so a file's values for them are ignored."""
_CREDENTIAL_HEADER = re.compile(
    r"(key|token|auth|jwt)$|(^|-)(key|apikey|token|auth|jwt|pass|pat)(-|$)"
    r"|authoriz|authentic|bearer|secret|cookie|passw|passphrase|credential|signature"
)
_PLAIN_HEADER = re.compile(r"-(id|name|alias|type|user|email)$|(idempotency|cache|routing|partition)-key$")
logger = get_logger(__name__)


class RateLimitError(RemoteError):
    """The server is rate limiting or overloaded."""

    retry_after_s = 0.0


class ForbiddenError(ConfigError):
    """HTTP 403 or a rarer 4xx. It is about the settings, or comes from a firewall that blocks one request's text."""


@dataclass(frozen=True)
class ChatReply:
    """What a server answered. The field names are keys in the cache of replies."""

    text: str
    is_truncated: bool = False
    is_refusal: bool = False
    """Whether the server marked the reply as refused or filtered. `text` is then its reason."""
    functions: Sequence[Mapping[str, object]] = ()
    """The `name` and the `arguments` of each tool call."""
    prompt_tokens: int | None = None
    """None if the server does not say."""
    completion_tokens: int | None = None
    adapted: Sequence[str] = ()
    """The parameters that the server rejected, and that were renamed or left out to get this reply."""
    is_from_error: bool = False
    """Whether only the words of an error make this a refusal. The account or the settings may be its real cause."""
    unknown_reason: str | None = None
    """The finish reason, if lmray does not know it. The reply may then be unfinished."""
    is_unchecked: bool = False
    """Whether it was cached without a check of its finish reason, so that a filter may have stopped it."""


class ChatClient:
    """Sends requests to one server. `role`, such as `judge`, names the server in errors. `api_key` takes the place
    of the server's key file."""

    def __init__(self, server: ChatServer, role: str, api_key: str | None = None):
        address = read_server_address(server, role, api_key)
        self._server = server
        self._url = shorten_server_url(server.base_url)  # for messages
        self._where = f"{role} at {self._url}"
        self._client = ServerClient(address)
        self._rejected = set[str]()

        # A right answer may contain a header's value, such as a team's name, so replies lose only the credentials.
        keys = [address.api_key] if address.api_key else []
        credentials = [value for name, value in address.headers.items() if _is_credential(name, value)]
        self._hidden_in_errors = keys + list_header_secrets(address.headers.values())
        self._hidden_in_replies = [
            secret for secret in keys + list_header_secrets(credentials) if len(secret) >= MIN_SECRET_CHARS
        ]

    async def complete(self, body: Mapping[str, object]) -> ChatReply:
        """Sends `body`, and sends it again without each parameter of REPLACEMENTS that the server rejects. Later
        requests go without those parameters at once. What `extra_body` sets is never left out.

        Raises:
            ConfigError: No request can succeed.
            DataError: This request cannot succeed.
            RemoteError: A retry may succeed.
        """
        rejected = self._rejected & body.keys()
        fixed = {name for name in self._server.extra_body if not REPLACEMENTS.get(name)}
        while True:
            sent = _adapt_body(body, rejected)
            response = await self._post(sent)
            error = parse_error(response.status_code, response.text)
            if error is None or error.is_filtered:
                break
            name = error.find_rejected_parameter(sent.keys() - fixed)
            if name is None:
                break
            rejected.add(name)

        # Only a reply shows that the parameters were the cause. An error may name `temperature` as a tool's argument.
        reply = self._read_response(response, error, get_token_limit(sent))
        for name in sorted(rejected - self._rejected):
            logger.warning(f"{self._where}: {describe_adaptation(name)}")
        self._rejected |= rejected
        return replace(reply, adapted=tuple(sorted(rejected)))

    async def close(self) -> None:
        await self._client.close()

    async def _post(self, body: dict[str, object]) -> Response:
        try:
            return await self._client.post("chat/completions", body)
        except RemoteError as error:
            if UNTRUSTED not in error.found:
                raise
            hint = "set `server.ca_bundle` to the PEM file of the CA that signed it, and use the host name that it has"
            raise ConfigError(self._where, UNTRUSTED, hint=hint) from None

    def _read_response(self, response: Response, error: ProviderError | None, max_tokens: int | None) -> ChatReply:
        if error is not None and error.is_filtered:
            return ChatReply(
                self._translate(response, 400).found, is_refusal=True, is_from_error=not error.has_filter_code
            )
        if error is not None and error.is_truncated:
            return ChatReply("", is_truncated=True)
        if error is not None:
            raise self._make_error(response, error)

        try:
            return self._parse_reply(_hide(response.text, self._hidden_in_replies), max_tokens)
        except (ValueError, LookupError, TypeError, AttributeError):
            found = f"broken JSON: {_hide(response.text, self._hidden_in_errors)[:80]!r}"
            raise RemoteError(self._url, found) from None

    def _parse_reply(self, content: str, max_tokens: int | None) -> ChatReply:
        response = json.loads(content)
        choice = response["choices"][0]
        usage = {name: count for name, count in (response.get("usage") or {}).items() if isinstance(count, int)}
        reason = choice.get("finish_reason")
        native_reason = choice.get("native_finish_reason")
        ending = read_ending(reason, native_reason)
        if ending == "failed":
            raise RemoteError(self._url, f"the reply ended with `{native_reason or reason}`")

        # Some gateways lose the finish reason, and some write `stop` for `length`. A reply that stops beyond the
        # limit is from a server that does not apply it.
        if ending in ("finished", "unknown") and max_tokens is not None:
            num_tokens = usage.get("completion_tokens", 0)
            if num_tokens == max_tokens or (num_tokens > max_tokens and not reason):
                ending = "truncated"

        message = choice["message"] if ending == "finished" else choice.get("message") or {}
        text = message.get("refusal") or message.get("content") or ""
        if isinstance(text, list):
            text = "".join(part["text"] for part in text if part["type"] == "text")
        if ending == "refused":
            text = f"the reply ended with `{native_reason or reason}`. {text}"
        return ChatReply(
            text.strip().encode("utf-8", "replace").decode(),
            is_truncated=ending == "truncated",
            is_refusal=ending == "refused" or bool(message.get("refusal")),
            functions=[call["function"] for call in message.get("tool_calls") or ()],
            prompt_tokens=usage.get("prompt_tokens"),
            completion_tokens=usage.get("completion_tokens"),
            unknown_reason=(native_reason or reason) if ending == "unknown" else None,
        )

    def _make_error(self, response: Response, error: ProviderError) -> LmrayError:
        status = error.status
        retry_after_s = parse_retry_after(response.headers.get("retry-after", ""), now=time.time())
        if error.is_spent_quota(retry_after_s=retry_after_s):
            found = f"the account's quota or credit is spent: {self._translate(response, 400).found}"
            hint = "add credit, raise the quota or wait until it is renewed; the same command then resumes"
            return ConfigError(self._where, found, hint=hint)

        if error.is_blocked_account and not retry_after_s:
            found = f"the account or resource is blocked: {self._translate(response, 400).found}"
            hint = "have the provider lift the block; the same command then resumes"
            return ConfigError(self._where, found, hint=hint)

        translated = self._translate(response, status)
        found = translated.found
        if status in (429, 503, 529) or (status >= 500 and retry_after_s):
            limited = RateLimitError(self._url, found if found.startswith("HTTP") else f"HTTP {status}, {found}")
            limited.retry_after_s = retry_after_s
            return limited
        if isinstance(translated, DataError):
            return translated
        if status in (408, 409) or status >= 500:
            return RemoteError(self._url, found)

        hint = self._server.azure_hint or "check `server.url` and the name in `model`"
        if status in (401, 403):
            hint = "check `server.api_key_file` and `server.headers_file`"
        error_type = ForbiddenError if error.may_concern_row else ConfigError
        return error_type(self._where, found, hint=hint)

    def _translate(self, response: Response, status: int) -> LmrayError:
        """The server's message, without secrets, as the error that `status` stands for."""
        return translate_status(status, _hide(response.text, self._hidden_in_errors).encode(), self._url)


class ChatJudge:
    """Sends each prompt as one user message."""

    def __init__(self, config: JudgeConfig, server: ChatServer):
        self._client = ChatClient(server, "judge")
        self._body = server.make_body({"model": config.model, "temperature": 0, "max_tokens": config.max_tokens})
        self._raised_limits = list_raised_limits(server, config.max_tokens)
        self.max_concurrency = server.max_concurrency

    async def ask(self, prompt: str) -> ChatReply:
        """Asks again with higher limits while the reply is cut off. Raises like `ChatClient.complete`."""
        body = self._body | {"messages": [{"role": "user", "content": escape_control_tokens(prompt)}]}
        reply = await self._client.complete(body)
        for limit in self._raised_limits:
            if not reply.is_truncated:
                break
            try:
                reply = await self._client.complete(body | {"max_tokens": limit})
            except DataError:  # the server has no room for this limit, so the cut-off reply stands
                break
        return reply

    async def close(self) -> None:
        await self._client.close()


def get_token_limit(body: Mapping[str, object]) -> int | None:
    limits = [body.get(name) for name in LIMIT_FIELDS]
    return min((limit for limit in limits if isinstance(limit, int) and limit > 0), default=None)


def list_raised_limits(server: ChatServer, limit: int) -> list[int]:
    """The token limits with which a reply that was cut off at `limit` is requested again, in turn. There are none if
    `server.extra_body` sets or removes the limit, which then is the user's to change."""
    if "max_tokens" in server.extra_body or server.extra_body.get("max_completion_tokens") is not None:
        return []
    limits = []
    while limit < MAX_RAISED_TOKENS:
        limit = min(max(LIMIT_FACTOR * limit, MIN_RAISED_TOKENS), MAX_RAISED_TOKENS)
        limits.append(limit)
    return limits


def read_server_key(server: ChatServer, role: str = "judge") -> str | None:
    return read_api_key(server.api_key_file, f"{role}: server.api_key_file")


def read_server_address(server: ChatServer, role: str, api_key: str | None = None) -> ServerAddress:
    """Reads the files that `server` names, and sends nothing. Raises ConfigError if a file is missing or invalid."""
    key = api_key or read_server_key(server, role)

    headers = {}
    if server.headers_file is not None:
        where = f"{role}: server.headers_file"
        hint = "give the path of a file with a line `Name: value` for each header"
        given = read_headers_file(os.path.expanduser(server.headers_file), where, hint=hint)
        headers = {name: value for name, value in given.items() if name.lower() not in OWN_HEADERS}
        if key and "authorization" in map(str.lower, headers):
            hint = "remove that line, or `server.api_key_file`"
            raise ConfigError(where, "sets `Authorization`, which also carries the API key", hint=hint)

    ca_bundle = _find_ca_bundle(server, role)
    return ServerAddress(server.base_url, key, read_timeout_s=server.timeout_s, headers=headers, ca_bundle=ca_bundle)


def _find_ca_bundle(server: ChatServer, role: str) -> str | None:
    """The job's CA bundle, or else the environment's, which the commands of a connected laptop use as well."""
    hint = "put the certificate of your company's CA there"
    if server.ca_bundle is not None:
        path = os.path.expanduser(server.ca_bundle)
        check_ca_bundle(path, f"{role}: server.ca_bundle `{path}`", hint=hint)
        return path

    if not server.url.lower().startswith("https:"):
        return None
    for name in CA_VARIABLES:
        if os.path.isfile(path := os.environ.get(name, "")):
            check_ca_bundle(path, f"{name} `{path}`", hint=hint)
            return path
    return None


def _is_credential(header: str, value: str) -> bool:
    if value.lower().startswith("bearer "):
        return True
    name = header.lower().replace("_", "-")
    return bool(_CREDENTIAL_HEADER.search(name)) and not _PLAIN_HEADER.search(name)


def _adapt_body(body: Mapping[str, object], rejected: set[str]) -> dict[str, object]:
    adapted = {name: value for name, value in body.items() if name not in rejected}
    for name in rejected:
        if replacement := REPLACEMENTS[name]:
            adapted.setdefault(replacement, body[name])
    return adapted


def _hide(content: str, secrets: Sequence[str]) -> str:
    """`content` without `secrets`, also in the forms that JSON gives them."""
    for secret in sorted(secrets, key=len, reverse=True):
        escaped = json.dumps(secret)[1:-1]
        for form in (escaped.replace("/", "\\/"), escaped, secret):
            content = content.replace(form, "***")
    return content

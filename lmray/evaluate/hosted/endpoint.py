"""An lmray endpoint as a chat server: which versions it serves, and the replies of exactly one version."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from typing import TypeVar
from urllib.parse import quote

import httpx
from pydantic import BaseModel, ValidationError

from lmray.common.proxies import make_direct_mounts
from lmray.components.tasks._judge.chat import ChatClient, ChatReply
from lmray.components.tasks._judge.config import ChatServer
from lmray.components.tasks._judge.providers import ProviderError
from lmray.components.tasks._judge.session import MAX_LISTED
from lmray.config import Document, decode
from lmray.errors import ConfigError, DataError, RemoteError
from lmray.evaluate.hosted.requests import ChatRequest
from lmray.evaluate.hosted.session import ChatSession
from lmray.inference.engines._remote.server import Response, translate_status
from lmray.inference.protocol.fields import VERSION_HEADER
from lmray.store.artifacts.stages import STAGES
from lmray.store.metrics.counter import ProgressCounter

Body = TypeVar("Body", bound=BaseModel)
ROLE = "endpoint"
CARD_TIMEOUT_S = 60.0
REPLY_TIMEOUT_S = 1800.0
"""A reply has no token limit, and may have to wait for a model that was scaled to zero."""
URL_HINT = "give the URL of a running lmray endpoint with its route prefix, as `lmray endpoints list` shows it"
KEY_HINT = "add `--api-key-file FILE` with a key that may use the model; on a cluster, that is a file of the head"
FAILURE_HINT = "remove the cause, and check again; the endpoint's log has the errors of its replicas"


class ServedModel(BaseModel):
    """What a check reads of a model's card. The card has more fields."""

    id: str
    version: str | None = None
    task: str | None = None
    supports_images: bool = False


class _ModelList(BaseModel):
    data: list[ServedModel]


class _UnknownNameError(ConfigError):
    """The endpoint has no such model or route."""


@dataclass(frozen=True)
class _VersionedReply(ChatReply):
    version: str | None = None


class _VersionedClient(ChatClient):
    """Adds to `failures` each error after which the session may try again."""

    def __init__(self, server: ChatServer, api_key: str | None, failures: list[str]):
        super().__init__(server, ROLE, api_key)
        self._failures = failures

    async def complete(self, body: Mapping[str, object]) -> ChatReply:
        try:
            return await super().complete(body)
        except RemoteError as error:
            self._failures.append(error.found)
            raise

    def _read_response(
        self, response: Response, error: ProviderError | None, max_tokens: int | None
    ) -> _VersionedReply:
        # An answer that does not end meets the gateway's timeout. A retry would take as long, or hide that answer.
        if response.status_code == httpx.codes.GATEWAY_TIMEOUT:
            raise DataError(ROLE, self._translate(response, response.status_code).found)
        # An endpoint's finish reason is right, also for an answer that ends at the limit.
        reply = super()._read_response(response, error, None)
        return _VersionedReply(**asdict(reply), version=response.headers.get(VERSION_HEADER))


class LiveEndpoint:
    """The endpoint at `url`, which may end with `/v1`."""

    def __init__(self, url: str, api_key: str | None, storage: str | None):
        self.url = url.rstrip("/").removesuffix("/v1")
        self.other_versions = Counter[str]()
        """How many requests were answered by each version that was not asked for, such as a canary."""
        self.retried_failures: list[str] = []
        self._server = decode(ChatServer, Document(ROLE, {"url": f"{self.url}/v1", "timeout_s": REPLY_TIMEOUT_S}))
        self._key = api_key
        self._storage = storage

    def list_models(self) -> list[ServedModel]:
        """The models that the key may use. Raises ConfigError if the request is refused, and else RemoteError."""
        return self._get("models", _ModelList).data

    def read_model(self, name: str) -> ServedModel:
        """Raises as `list_models`."""
        return self._get(f"models/{quote(name)}", ServedModel)

    def ask(self, model: ServedModel, requests: Sequence[ChatRequest], label: str) -> list[ChatReply]:
        """Returns the replies of `model.version` to `requests`, and shows the progress under `label`.

        Raises:
            RemoteError: A request has failed, or that version no longer answers.
        """
        replies = self._send(model.id, requests, label)

        strays = [row for row, reply in enumerate(replies) if not _is_from(reply, model)]
        if strays:
            self.other_versions.update(replies[row].version or "unnamed" for row in strays)
            again = self._send(self._find_stage_name(model), [requests[row] for row in strays], f"{label}, again")
            for row, reply in zip(strays, again, strict=True):
                replies[row] = reply

        versions = {reply.version for reply in replies if not _is_from(reply, model)}
        versions.add(self.read_model(model.id).version)
        if others := sorted(version or "an unnamed version" for version in versions - {model.version}):
            found = f"`{model.id}` was version {model.version}, but went to {', '.join(others)} during the check"
            raise RemoteError(self.url, found, hint="check again when its promotion or update has finished")
        return list(replies)

    def _find_stage_name(self, model: ServedModel) -> str:
        """The name under which `model.version` answers without a canary's share, if there is such a name."""
        for stage in (*STAGES, model.version):
            try:
                staged = self.read_model(f"{model.id}@{stage}")
            except _UnknownNameError:
                continue
            if staged.version == model.version:
                return staged.id
        return model.id

    def _send(self, name: str, requests: Sequence[ChatRequest], label: str) -> list[_VersionedReply]:
        # Each row is a sample of its own, or the session would send equal rows only once.
        named = [replace(one, fields={**one.fields, "model": name}, sample=(row,)) for row, one in enumerate(requests)]
        client = _VersionedClient(self._server, self._key, self.retried_failures)
        session = ChatSession(self._server, ROLE, storage=self._storage, uses_cache=False, client=client)
        try:
            with closing(session), ProgressCounter(label, len(named), unit="rows") as counter:
                outcomes = session.ask(named, lambda done, total: counter.update(done))
        except (ConfigError, RemoteError) as error:  # the session's hints name fields of an evaluation job
            raise RemoteError(self.url, f"{label}: {error.found}", hint=FAILURE_HINT) from None

        if failed := [row for row, outcome in enumerate(outcomes) if outcome.failure]:
            places = ", ".join(requests[row].prompt.where for row in failed[:MAX_LISTED])
            found = f"{label}: {len(failed)} of {len(outcomes)} rows got no answer, such as {places}"
            found += f"; the first failed with: {outcomes[failed[0]].reply.text}"
            raise RemoteError(self.url, found, allowed="none, as the report has scored them all", hint=FAILURE_HINT)

        replies = []
        for outcome in outcomes:
            assert isinstance(outcome.reply, _VersionedReply)
            replies.append(outcome.reply)
        return replies

    def _get(self, path: str, body: type[Body]) -> Body:
        url = f"{self._server.base_url}/{path}"
        headers = {"Authorization": f"Bearer {self._key}"} if self._key else {}
        try:
            with httpx.Client(mounts=make_direct_mounts(url)) as client:
                response = client.get(url, headers=headers, timeout=CARD_TIMEOUT_S)
        except httpx.HTTPError as error:
            raise RemoteError(url, f"does not respond: {self._hide_key(str(error))}", hint=URL_HINT) from None

        status = response.status_code
        if status != 200:
            found = self._hide_key(translate_status(status, response.content, url).found)
            if status == 401:
                raise ConfigError(url, found, hint=KEY_HINT)
            if status == 403:  # a key that is limited to some models gets this for every unknown name
                raise _UnknownNameError(url, found, hint=KEY_HINT)
            if status == 404:
                raise _UnknownNameError(url, found, hint=None if "model_not_found" in response.text else URL_HINT)
            raise RemoteError(url, found, hint=FAILURE_HINT)
        try:
            return body.model_validate_json(response.content)
        except ValidationError:
            raise RemoteError(url, "does not follow OpenAI's protocol", hint=URL_HINT) from None

    def _hide_key(self, text: str) -> str:
        return text.replace(self._key, "***") if self._key else text


def _is_from(reply: _VersionedReply, model: ServedModel) -> bool:
    """A filter refuses a prompt before any version gets it, so that refusal counts for every version."""
    return reply.version == model.version or (reply.version is None and reply.is_refusal)

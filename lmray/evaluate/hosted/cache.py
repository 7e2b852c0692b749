"""The replies of chat servers, kept in the store so that no run, on any node, pays for one twice.

Each reply is a key of its own and is written as it arrives, so a kill loses only the requests in flight.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from urllib.parse import quote

from lmray.common.logs import get_logger
from lmray.components.tasks._judge.chat import LIMIT_FIELDS, ChatReply, get_token_limit
from lmray.components.tasks._judge.config import ChatServer
from lmray.evaluate.hosted.requests import ChatRequest
from lmray.store.storage.files import sha256_json
from lmray.store.storage.store import MAX_CONCURRENT_READS, open_store
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.scoring import upgrade_cached_reply

FOLDER = "chat-replies"
REPLY_FIELDS = ("text", "is_truncated", "is_refusal", "functions", "prompt_tokens", "completion_tokens")
"""The fields of a `ChatReply` that hold the server's answer. What lmray knows about it is stored beside them."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class ReplyKey:
    """Identifies a request. The token limit is kept apart, so that a higher one repeats only what was cut off."""

    stem: str
    max_tokens: int | None

    @property
    def any_limit(self) -> str:
        """The store's key for a reply that ended by itself."""
        return f"{self.stem}.json"

    @property
    def this_limit(self) -> str:
        """The store's key for a reply that holds only under `max_tokens`."""
        return f"{self.stem}-{self.max_tokens or 0}.json"


class ReplyCache:
    """The replies of one server."""

    def __init__(self, server: ChatServer, storage: str | None):
        self._server = server
        self._store = open_store(storage)
        host = quote(server.host.replace(":", "-"), safe="").replace("%", "")
        self._folder = f"{FOLDER}/{host}"

    @property
    def location(self) -> str:
        """The folder of this server's replies, for messages."""
        return f"{self._store.location}/{self._folder}"

    def make_key(self, request: ChatRequest) -> ReplyKey:
        body = request.make_body(self._server)
        max_tokens = get_token_limit(body)
        for name in LIMIT_FIELDS:
            body.pop(name, None)
        digest = sha256_json([self._server.base_url, body, request.sample])
        return ReplyKey(f"{self._folder}/{digest[:2]}/{digest}", max_tokens)

    def find_all(self, keys: Iterable[ReplyKey]) -> dict[ReplyKey, ChatReply]:
        """The replies that there are for `keys`. An outage of the store raises OSError, and is never a miss."""
        distinct = list(dict.fromkeys(keys))
        with ThreadPoolExecutor(MAX_CONCURRENT_READS) as pool:
            replies = zip(distinct, pool.map(self._find, distinct), strict=True)
            return {key: reply for key, reply in replies if reply is not None}

    def put(self, key: ReplyKey, reply: ChatReply) -> None:
        entry = {
            "reply": {name: getattr(reply, name) for name in REPLY_FIELDS},
            "max_tokens": key.max_tokens,
            "adapted": reply.adapted,
            "unknown_reason": reply.unknown_reason,
            "is_unchecked": reply.is_unchecked,
        }
        content = json.dumps(with_format(entry)).encode()
        self._store.put(key.this_limit if reply.is_truncated else key.any_limit, content)

    def _find(self, key: ReplyKey) -> ChatReply | None:
        return self._read(key.any_limit, key.max_tokens) or self._read(key.this_limit, key.max_tokens)

    def _read(self, path: str, max_tokens: int | None) -> ChatReply | None:
        """The reply at `path`, if it is known to fit into `max_tokens`."""
        content = self._store.get(path)
        if content is None:
            return None
        try:
            entry = upgrade_cached_reply(json.loads(content), f"{self._store.location}/{path}")
            reply = ChatReply(
                **entry["reply"],
                adapted=tuple(entry["adapted"]),
                unknown_reason=entry["unknown_reason"],
                is_unchecked=entry["is_unchecked"],
            )
            bounds = [count for count in (entry["max_tokens"], reply.completion_tokens) if count]
        except (ValueError, TypeError, KeyError):
            logger.warning(f"{self._store.location}/{path} is corrupt, so its request is sent again")
            return None

        if reply.is_truncated:
            return reply if max_tokens == entry["max_tokens"] else None
        return reply if max_tokens is None or any(count <= max_tokens for count in bounds) else None

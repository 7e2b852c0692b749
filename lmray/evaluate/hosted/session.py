"""Gets many replies of a chat server: from the cache, or by concurrent requests that keep to its rate limit."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from lmray.common.logs import get_logger
from lmray.components.tasks._judge.chat import ChatClient, ChatReply
from lmray.components.tasks._judge.config import ChatServer
from lmray.components.tasks._judge.pool import REJECTED, UNANSWERED, Outcome, PendingRequest, RequestPool
from lmray.evaluate.hosted.cache import ReplyCache, ReplyKey
from lmray.evaluate.hosted.requests import ChatRequest
from lmray.evaluate.hosted.usage import ADAPTED_PREFIX

RESUME_HINT = "the same command then sends only the requests that have no reply yet"
HINTS = {
    REJECTED: "if the reason names a parameter, change it in `server.extra_body`, as in "
    "`{response_format: null}` or `{max_tokens: 4096}`; if it is about a row, shorten or remove it. "
    "A changed synthesis job needs `--restart`, which keeps the cached replies",
    UNANSWERED: f"check the server, lower `server.max_concurrency` or raise `server.timeout_s`; {RESUME_HINT}",
}
logger = get_logger(__name__)


class ChatSession:
    """A worker's requests to one server. `role`, such as `teacher`, names the server in messages. Without
    `uses_cache`, no reply is read from the store or written to it. With `makes_training_data`, a reply with an unknown
    finish reason is a refusal, since half an answer must not pass for a whole one."""

    def __init__(
        self,
        server: ChatServer,
        role: str,
        *,
        storage: str | None,
        uses_cache: bool = True,
        client: ChatClient | None = None,
        makes_training_data: bool = False,
    ):
        self.where = f"{role} at {server.host}"
        self._server = server
        self._client = client or ChatClient(server, role)
        self._uses_cache = uses_cache
        self._makes_training_data = makes_training_data
        self._warnings = set[str]()
        self._cache = ReplyCache(server, storage)
        self._loop = asyncio.Runner()
        self._pool = RequestPool[dict[str, object]](
            self._client.complete, self.where, max_concurrency=server.max_concurrency, hints=HINTS
        )

    def ask(
        self, requests: Sequence[ChatRequest], progress: Callable[[int, int], None] = lambda done, total: None
    ) -> list[Outcome]:
        """Equal requests are sent once. Raises the errors of `RequestPool.send_all`."""
        keys = [self._cache.make_key(request) for request in requests]
        cached = self._find_cached(keys)
        if self._pool.control is None:
            answered = {key for key, reply in cached.items() if not reply.is_refusal}
            bodies = (one.make_body(self._server) for key, one in zip(keys, requests, strict=True) if key in answered)
            self._pool.control = next(bodies, None)

        known = {key: Outcome(reply, is_cached=True) for key, reply in cached.items()}
        if missing := {key: request for key, request in zip(keys, requests, strict=True) if key not in known}:
            progress(0, len(missing))
            known |= self._loop.run(self._send_all(missing, progress))

        outcomes = []
        for key in keys:
            outcomes.append(known[key])
            known[key] = replace(known[key], is_cached=True)  # a duplicate costs nothing
        return outcomes

    def close(self) -> None:
        self._loop.run(self._client.close())
        self._loop.close()

    def _find_cached(self, keys: Sequence[ReplyKey]) -> dict[ReplyKey, ChatReply]:
        found = self._cache.find_all(keys) if self._uses_cache else {}
        cached = {key: reply for key, reply in found.items() if self._is_reusable(reply)}
        if self._makes_training_data and any(reply.is_unchecked for reply in cached.values()):
            self._warn_once(
                "replies are reused that were cached without a check of their finish reason. One that a filter has "
                "stopped, such as with Gemini's `RECITATION`, counts as whole; hint: if this server has such a filter, "
                f"delete {self._cache.location} and run with `--restart`, which pays for its replies again"
            )
        return cached

    def _is_reusable(self, reply: ChatReply) -> bool:
        """A refusal or an empty reply whose cause is only guessed must not outlast that cause."""
        if reply.unknown_reason is not None:
            return bool(reply.text or reply.functions) and not self._makes_training_data
        return not reply.is_from_error

    def _refuse_if_unfinished(self, outcome: Outcome) -> Outcome:
        reason = outcome.reply.unknown_reason
        if reason is None or not self._makes_training_data:
            return outcome
        self._warn_once(f"replies with the unknown finish reason `{reason}` may be unfinished, and count as refused")
        text = f"the reply ended with `{reason}`. {outcome.reply.text}"
        return Outcome(replace(outcome.reply, text=text, is_refusal=True))

    def _warn_once(self, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            logger.warning(f"{self.where}: {message}")

    async def _send_all(
        self, requests: Mapping[ReplyKey, ChatRequest], progress: Callable[[int, int], None]
    ) -> dict[ReplyKey, Outcome]:
        outcomes = dict[ReplyKey, Outcome]()

        async def keep(key: ReplyKey, outcome: Outcome) -> None:
            if outcome.failure is None and self._uses_cache and self._is_reusable(outcome.reply):
                await asyncio.to_thread(self._cache.put, key, outcome.reply)
            outcomes[key] = self._refuse_if_unfinished(outcome)
            progress(len(outcomes), len(requests))

        # A body may hold images, so each is made only when its turn comes.
        pending = (PendingRequest(key, request.make_body(self._server)) for key, request in requests.items())
        await self._pool.send_all(pending, keep)
        return outcomes


def describe_requests(requests: Sequence[ChatRequest], server: ChatServer, storage: str | None) -> str:
    """For a plan: how many of `requests` would be sent now, and where. Sends nothing."""
    cache = ReplyCache(server, storage)
    keys = set(map(cache.make_key, requests))
    num_cached = len(cache.find_all(keys))
    return f"{len(keys) - num_cached} requests go to {server.host}; {num_cached} replies are cached"


def count_usage(outcomes: Iterable[Outcome]) -> Counter[str]:
    """The counts that `lmray.evaluate.hosted.usage.describe_usage` reads."""
    counts = Counter[str]()
    for outcome in outcomes:
        reply = outcome.reply
        if outcome.failure is not None:
            counts["failed"] += 1
            continue
        counts["refused"] += reply.is_refusal
        counts["truncated"] += reply.is_truncated
        counts.update(ADAPTED_PREFIX + name for name in reply.adapted)
        if outcome.is_cached:
            counts["cached"] += 1
            counts["cached_tokens"] += (reply.prompt_tokens or 0) + (reply.completion_tokens or 0)
        else:
            counts["new"] += 1
            counts["prompt_tokens"] += reply.prompt_tokens or 0
            counts["completion_tokens"] += reply.completion_tokens or 0
            counts["without_usage"] += reply.prompt_tokens is None or reply.completion_tokens is None
    return counts

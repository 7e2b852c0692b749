"""Gets many replies of a chat server: from the cache, or by concurrent requests that keep to its rate limit."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from lmray.common.logs import get_logger
from lmray.components.tasks._judge.chat import ChatClient, ChatReply, RateLimitError
from lmray.components.tasks._judge.config import ChatServer
from lmray.components.tasks._judge.session import BACKOFF_S, MAX_CONSECUTIVE_FAILURES, REJECTED, UNANSWERED
from lmray.errors import ConfigError, ContextLengthError, DataError, LmrayError, RemoteError
from lmray.evaluate.hosted.cache import ReplyCache, ReplyKey
from lmray.evaluate.hosted.requests import ChatRequest
from lmray.inference.engines._gather import gather_or_cancel
from lmray.store.storage.files import sha256_json

MAX_RETRY_AFTER_S = 600.0
"""If a server asks for a longer wait, the run ends rather than hold its worker."""
RESUME_HINT = "the same command then sends only the requests that have no reply yet"
HINTS = {
    REJECTED: "if the reason names a parameter, change it in `server.extra_body`, as in "
    "`{temperature: null, max_tokens: null, max_completion_tokens: 4096}`; if it is about a row, shorten or remove it. "
    "A changed synthesis job needs `--restart`, which keeps the cached replies",
    UNANSWERED: f"check the server, lower `server.max_concurrency` or raise `server.timeout_s`; {RESUME_HINT}",
}
logger = get_logger(__name__)


@dataclass(frozen=True)
class Outcome:
    """What became of one request."""

    reply: ChatReply
    """After a failure, its text is the error."""
    failure: str | None = None
    """REJECTED or UNANSWERED."""
    is_cached: bool = False


class ChatSession:
    """A worker's requests to one server. `role`, such as `teacher`, names the server in messages. Without
    `uses_cache`, no reply is read from the store or written to it."""

    def __init__(
        self,
        server: ChatServer,
        role: str,
        *,
        storage: str | None,
        uses_cache: bool = True,
        client: ChatClient | None = None,
    ):
        self.where = f"{role} at {server.host}"
        self._server = server
        self._client = client or ChatClient(server, role)
        self._uses_cache = uses_cache
        self._cache = ReplyCache(server, storage)
        self._loop = asyncio.Runner()
        self._pauses = set[asyncio.Task[None]]()
        self._fatal: LmrayError | None = None
        self._num_replies = 0
        self._failed_in_a_row = set[str]()  # digests of bodies, so that the samples of one prompt count once

    def ask(
        self, requests: Sequence[ChatRequest], progress: Callable[[int, int], None] = lambda done, total: None
    ) -> list[Outcome]:
        """Equal requests are sent once. Raises RemoteError if the server is down, and ConfigError if it refuses the
        key, the model or every request."""
        keys = [self._cache.make_key(request) for request in requests]
        cached = self._cache.find_all(keys) if self._uses_cache else {}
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

    async def _send_all(
        self, requests: Mapping[ReplyKey, ChatRequest], progress: Callable[[int, int], None]
    ) -> dict[ReplyKey, Outcome]:
        outcomes = dict[ReplyKey, Outcome]()
        pending = iter(requests)

        async def work() -> None:
            for key in pending:
                outcome = await self._send(requests[key].make_body(self._server))
                if outcome is None:
                    return
                if outcome.failure is None and self._uses_cache:
                    await asyncio.to_thread(self._cache.put, key, outcome.reply)
                outcomes[key] = outcome
                progress(len(outcomes), len(requests))

        # A fatal error waits for the requests in flight, since their replies are paid for.
        await gather_or_cancel(work() for _ in range(self._server.max_concurrency))
        if self._fatal is not None:
            raise self._fatal
        return outcomes

    async def _send(self, body: Mapping[str, object]) -> Outcome | None:
        """Sends one request, with retries. None after a fatal error."""
        backoff = iter(BACKOFF_S)
        num_replies = self._num_replies
        while await self._wait_for_turn():
            try:
                reply = await self._client.complete(body)
            except ConfigError as error:
                self._fatal = error
            except DataError as error:
                return self._give_up(body, error, REJECTED)
            except RemoteError as error:
                if isinstance(error, RateLimitError) and error.retry_after_s:
                    self._pause_all(error)
                if isinstance(error, RateLimitError) and self._num_replies > num_replies:
                    # The server works, and other requests have used up its limit.
                    backoff = iter(BACKOFF_S)
                    num_replies = self._num_replies
                if (backoff_s := next(backoff, None)) is None:
                    return self._give_up(body, error, UNANSWERED)
                await asyncio.sleep(backoff_s)
            else:
                self._num_replies += 1
                self._failed_in_a_row.clear()
                return Outcome(reply)
        return None

    async def _wait_for_turn(self) -> bool:
        """Waits out every `Retry-After`, and returns whether requests may still be sent."""
        while self._pauses and self._fatal is None:
            done, _ = await asyncio.wait(self._pauses)
            self._pauses -= done
        return self._fatal is None

    def _pause_all(self, error: RateLimitError) -> None:
        """A rate limit is the account's, so it holds back all requests, and not only the one that met it."""
        found = f"asks to wait for {error.retry_after_s:.0f} s: {error.found}"
        if error.retry_after_s > MAX_RETRY_AFTER_S:
            self._fatal = RemoteError(self.where, found, hint=f"wait for that long; {RESUME_HINT}")
            return
        if not self._pauses:
            logger.info(f"{self.where} {found}")
        self._pauses.add(asyncio.create_task(asyncio.sleep(error.retry_after_s)))

    def _give_up(self, body: Mapping[str, object], error: LmrayError, failure: str) -> Outcome:
        """Rejections count even after replies, since some APIs answer HTTP 400 once an account has no credit."""
        is_too_long = isinstance(error, ContextLengthError) or (failure == REJECTED and "too long" in error.found)
        if not is_too_long:
            self._failed_in_a_row.add(sha256_json(body))
        if len(self._failed_in_a_row) >= MAX_CONSECUTIVE_FAILURES:
            found = f"{len(self._failed_in_a_row)} requests in a row failed, the last with: {error.found}"
            error_type = ConfigError if failure == REJECTED else RemoteError
            self._fatal = error_type(self.where, found, hint=HINTS[failure])
        return Outcome(ChatReply(error.found), failure)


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
        if outcome.is_cached:
            counts["cached"] += 1
            counts["cached_tokens"] += (reply.prompt_tokens or 0) + (reply.completion_tokens or 0)
        else:
            counts["new"] += 1
            counts["prompt_tokens"] += reply.prompt_tokens or 0
            counts["completion_tokens"] += reply.completion_tokens or 0
            counts["without_usage"] += reply.prompt_tokens is None or reply.completion_tokens is None
    return counts

"""Turns completions into judgments: their prompts, a run's cache of replies, and failures by reason."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from lmray.components.tasks._judge.chat import ChatJudge, ChatReply
from lmray.components.tasks._judge.config import JudgeConfig
from lmray.components.tasks._judge.engine import EngineJudge, find_judge_model
from lmray.components.tasks._judge.plan import hash_judge, hide_credentials, name_judge
from lmray.components.tasks._judge.pool import REJECTED, UNANSWERED, Outcome, PendingRequest, RequestPool
from lmray.components.tasks._judge.prompts import MAX_RATING, MIN_RATING, JudgeItem, make_prompts, parse_verdict
from lmray.config import dump_for_run_key
from lmray.data.reasoning import split_reasoning
from lmray.errors import DataError, RemoteError
from lmray.store.storage.files import sha256_json

REPLIES = "judge-replies.jsonl"
"""The cache of replies in a run folder."""
MAX_LISTED = 3
UNPARSABLE = "unparsable"
TRUNCATED = "truncated"
HINTS = {
    UNPARSABLE: "use a stronger judge, or raise its `max_unparsed`",
    TRUNCATED: "raise the judge's `max_tokens`, or set `explain: false`",
    REJECTED: "see the reason; the judge's `engine.max_length` or `server.extra_body` may need a change",
    UNANSWERED: "lower `server.max_concurrency` or raise `server.timeout_s`; the same command then resumes",
}


@dataclass(frozen=True)
class Reply:
    """What the judge made of one prompt."""

    text: str
    """The judge's text, or an error message."""
    failure: str | None
    adapted: Sequence[str] = ()


@dataclass(frozen=True)
class Judgment:
    """The outcome for one completion."""

    where: str
    score: float | None
    """The score, from 0 to 1: the scaled rating, or the mean over both orders of 1 for a win and 0.5 for a tie."""
    failure: str | None = None
    """Why there is no score."""
    verdicts: tuple[str | None, ...] = ()
    replies: tuple[str, ...] = ()
    """The judge's text or an error message for each prompt, in the order of `verdicts`."""

    @property
    def is_consistent(self) -> bool | None:
        """Whether both orders had the same outcome; None without two verdicts."""
        if self.score is None or len(self.verdicts) != 2:
            return None
        return {*self.verdicts} in ({"a", "b"}, {"tie"})

    def describe_failure(self) -> str:
        reply = next(text for text, verdict in zip(self.replies, self.verdicts, strict=True) if verdict is None)
        return f"{self.failure}: {reply if len(reply) <= 160 else reply[:80] + ' ... ' + reply[-80:]!r}"


class JudgeSession:
    """A judge that starts with its first request. Replies are appended to the file `cache`, and read from it.

    The store's cache of replies is not used: a reward's completions are new at every step, and would only fill it.
    """

    def __init__(self, config: JudgeConfig, *, storage: str | None, device: str, cache: Path | None = None):
        self._config = config
        self._storage = storage
        self._device = device
        self._path = cache
        self.adapted = set[str]()
        """The parameters that the server rejected, and that were renamed or left out for the replies so far."""
        fields = dump_for_run_key(config)
        settings = [fields[name] for name in ("server", "engine", "quantization", "max_tokens")]
        if config.url is None and (chat := find_judge_model(config, storage).resolved.chat):
            settings.append(chat.to_record())
        self._identity = sha256_json([hash_judge(config, storage), settings])
        self._cached = _read_replies(cache) if cache else {}
        self._judge: ChatJudge | EngineJudge | None = None
        self._pool: RequestPool[str] | None = None
        self._loop = asyncio.Runner()

    def judge(
        self, items: Sequence[JudgeItem], progress: Callable[[int, int], None] = lambda done, total: None
    ) -> list[Judgment]:
        """Raises the errors of `RequestPool.send_all`, and those of loading a model."""
        prompts = [make_prompts(self._config, item) for item in items]
        replies = dict[str, Reply]()
        missing = dict[str, str]()
        for item, group in zip(items, prompts, strict=True):
            for prompt in group:
                if cached := self._cached.get(self._make_key(prompt)):
                    replies[prompt] = cached
                else:
                    missing[prompt] = item.example.where

        if missing:
            progress(0, len(missing))
            pool = self._open_pool()
            if pool.control is None:
                pool.control = next(iter(replies), None)
            replies |= self._loop.run(self._ask_all(pool, missing, progress))
        for reply in replies.values():
            self.adapted.update(reply.adapted)
        return [_decide(item, [replies[text] for text in group]) for item, group in zip(items, prompts, strict=True)]

    def ask_once(self, prompt: str) -> ChatReply:
        """The reply to one prompt, without retries or the cache. Raises like `ChatClient.complete`."""
        return self._loop.run(self._start().ask(prompt))

    def close(self) -> None:
        if self._judge is not None:
            self._loop.run(self._judge.close())
            self._judge = None
            self._pool = None
        self._loop.close()

    def _start(self) -> ChatJudge | EngineJudge:
        if self._judge is None and self._config.server is not None:
            self._judge = ChatJudge(self._config, self._config.server)
        elif self._judge is None:
            self._judge = EngineJudge(self._config, storage=self._storage, device=self._device)
        return self._judge

    def _open_pool(self) -> RequestPool[str]:
        if self._pool is None:
            judge = self._start()
            self._pool = RequestPool(
                judge.ask,
                f"judge {name_judge(self._config)}",
                max_concurrency=judge.max_concurrency,
                hints=HINTS,
                starts_with_trial=self._config.url is not None,
            )
        return self._pool

    def _make_key(self, prompt: str) -> str:
        return sha256_json([self._identity, prompt])

    async def _ask_all(
        self, pool: RequestPool[str], rows: Mapping[str, str], progress: Callable[[int, int], None]
    ) -> dict[str, Reply]:
        """The reply to each prompt in `rows`, whose values are the places of the prompts' rows."""
        replies = dict[str, Reply]()

        async def keep(prompt: str, outcome: Outcome) -> None:
            reply = _read_outcome(outcome)
            replies[prompt] = reply
            if self._path is not None and reply.failure in (None, TRUNCATED):
                with self._path.open("a", encoding="ascii") as file:  # the line feed ends a torn line
                    file.write("\n" + json.dumps([self._make_key(prompt), reply.text, reply.failure, *reply.adapted]))
            progress(len(replies), len(rows))

        await pool.send_all((PendingRequest(prompt, prompt, row) for prompt, row in rows.items()), keep)
        return replies


def _read_outcome(outcome: Outcome) -> Reply:
    reply = outcome.reply
    text = reply.text.encode("utf-8", "replace").decode()
    if outcome.failure is not None:
        return Reply(hide_credentials(text), outcome.failure)
    if reply.is_refusal:
        return Reply(f"refused: {text}", REJECTED)
    return Reply(text, TRUNCATED if reply.is_truncated else None, reply.adapted)


def _decide(item: JudgeItem, replies: Sequence[Reply]) -> Judgment:
    where = item.example.where
    texts = tuple(reply.text for reply in replies)
    verdicts = tuple(_read_verdict(reply, is_pairwise=item.opponent is not None) for reply in replies)
    if None in verdicts:
        return Judgment(where, None, replies[verdicts.index(None)].failure or UNPARSABLE, verdicts, texts)
    if item.opponent is None:
        score = (int(str(verdicts[0])) - MIN_RATING) / (MAX_RATING - MIN_RATING)
    else:  # without verdicts, both sides are equal
        wins = [
            0.5 if verdict == "tie" else float(verdict == own) for verdict, own in zip(verdicts, "ab", strict=False)
        ]
        score = sum(wins) / 2 if wins else 0.5
    return Judgment(where, score, None, verdicts, texts)


def _read_verdict(reply: Reply, *, is_pairwise: bool) -> str | None:
    """A truncated reply has none: its conclusion is missing, and what precedes it may be a quotation."""
    return None if reply.failure else parse_verdict(split_reasoning(reply.text)[1], is_pairwise=is_pairwise)


def _read_replies(path: Path) -> dict[str, Reply]:
    if not path.is_file():
        return {}
    replies = dict[str, Reply]()
    for line in path.read_bytes().split(b"\n"):
        with suppress(ValueError, TypeError):
            key, text, failure, *adapted = json.loads(line)
            replies[key] = Reply(text, failure, adapted)
    return replies


def describe_failures(judgments: Sequence[Judgment]) -> str | None:
    """The completions without a verdict, counted by reason and with the first rows named; None if there are none."""
    failed = [judgment for judgment in judgments if judgment.score is None]
    if not failed:
        return None
    reasons = ", ".join(f"{count} {reason}" for reason, count in Counter(item.failure for item in failed).most_common())
    places = [*dict.fromkeys(item.where for item in failed)]
    rows = ", ".join(places[:MAX_LISTED]) + (", ..." if len(places) > MAX_LISTED else "")
    first = failed[0].describe_failure()
    return f"{len(failed)} of {len(judgments)} completions got no verdict ({reasons}): {rows}; the first is {first}"


def check_failures(config: JudgeConfig, judgments: Sequence[Judgment], *, kept: str = "") -> None:
    """Raises DataError, or RemoteError if the server is to blame, if more than `max_unparsed` of the `judgments` have
    no score. `kept` tells where the completions are."""
    reasons = Counter(judgment.failure for judgment in judgments if judgment.failure)
    if reasons and reasons.total() / len(judgments) > config.max_unparsed:
        ((reason, _),) = reasons.most_common(1)
        raise (RemoteError if reason == UNANSWERED else DataError)(
            f"judge {name_judge(config)}",
            str(describe_failures(judgments)),
            allowed=f"up to {config.max_unparsed:.0%} (`max_unparsed`)",
            hint="; ".join(filter(None, [HINTS[reason], kept])),
        )

"""Compares replies with the oracle and with each other, and counts the results."""

from __future__ import annotations

import json
import re
from collections import Counter
from dataclasses import dataclass, field

from tests.drawn_endpoints.answers import Answer
from tests.drawn_endpoints.client import COMPLETIONS, DECISIONS, Reply, Request
from tests.drawn_endpoints.oracle import TOLERANCE, Oracle, Prediction
from tests.drawn_endpoints.tickets import FUNCTION, LABELS, Json
from tests.drawn_endpoints.versions import Version

VALID_RECORDS = [{"team": label} for label in LABELS]
VALID_CALLS = [
    f"<tool_call>\n{json.dumps({'name': FUNCTION, 'arguments': record})}\n</tool_call>" for record in VALID_RECORDS
]


@dataclass
class Outcome:
    phase: str = "training"
    checked: Counter[str] = field(default_factory=Counter)
    failed: Counter[str] = field(default_factory=Counter)
    problems: dict[str, str] = field(default_factory=dict)
    """The first failure of each check."""
    seen: Counter[str] = field(default_factory=Counter)
    """How often something happened that the checks depend on, such as a tool call or a tie."""

    def check(self, name: str, found: object, expected: object, context: object = "") -> bool:
        self.checked[name] += 1
        if found == expected:
            return True
        self.failed[name] += 1
        self.problems.setdefault(name, f"{self.phase}: found {found!r}, expected {expected!r}; {context}")
        return False


@dataclass(frozen=True)
class Served:
    """The versions that may answer under one name."""

    staged: tuple[Version, ...]
    """The version in the stage. While the stage moves, both the old and the new version."""
    canary: Version | None = None

    def find(self, reply: Reply) -> Version | None:
        for version in (*self.staged, self.canary):
            if version is not None and version.id == reply.version:
                return version
        return None


def check_reply(outcome: Outcome, served: Served, request: Request, reply: Reply) -> None:
    """Compares `reply` with the oracle of the version that its header names."""
    body = request.body
    if reply.status != 200:
        # That a canary cannot take a request is no reason to refuse it.
        may_refuse = any(version.oracle.refuses(body) for version in served.staged)
        outcome.check("status", reply.status, 400 if may_refuse else 200, (reply.error, request))
        outcome.seen["refusals"] += 1
        return

    version = served.find(reply)
    if not outcome.check("version", version is not None, True, (reply.version, request)):
        return
    oracle = version.oracle
    if not outcome.check("status", reply.status, 400 if oracle.refuses(body) else 200, request):
        return

    outcome.check("choices", len(reply.answers), body.get("n", 1), request)
    outcome.check("usage", reply.num_total_tokens, reply.num_prompt_tokens + reply.num_answer_tokens, request)
    outcome.seen["tool_calls"] += sum(len(answer.calls) for answer in reply.answers)
    outcome.seen["reasonings"] += sum(bool(answer.reasoning.strip()) for answer in reply.answers)
    _check_schemas(outcome, request, reply)
    outcome.check("prompt", reply.num_prompt_tokens, len(oracle.encode(body)), request)

    if not oracle.samples(body) and "response_format" not in body:
        prediction = oracle.predict(body)
        outcome.seen["ties"] += prediction.has_tie
        if is_certain(oracle, body, prediction):
            _check_prediction(outcome, request, reply, prediction, "label" if oracle.decides(body) else "text")


def is_certain(oracle: Oracle, body: Json, prediction: Prediction) -> bool:
    """Whether no other greedy answer is right. A strict tool's grammar changes a call that would be malformed."""
    if prediction.has_tie:
        return False
    if oracle.decides(body) or not _has_strict_tool(body):
        return True
    text = re.sub(r"\A<think>[^<]*</think>\n\n", "", prediction.text)
    return text in VALID_CALLS or "<" not in text


def check_same(outcome: Outcome, name: str, request: Request, reply: Reply, other: Reply) -> None:
    """Two replies of one version to equivalent requests are equal. A request that samples has a seed."""
    if reply.status == other.status == 200 and reply.version == other.version:
        outcome.check(name, _summarize(reply), _summarize(other), request)


def _summarize(reply: Reply) -> list[object]:
    summary: list[object] = [reply.num_prompt_tokens, reply.num_answer_tokens]
    for answer in reply.answers:
        # A stream has sent the white space before a call by the time that it sees the call.
        content = answer.content.strip() if answer.calls else answer.content
        summary.append((content, answer.reasoning, answer.calls, answer.is_cut))
    return summary


def _check_prediction(outcome: Outcome, request: Request, reply: Reply, prediction: Prediction, name: str) -> None:
    expected = prediction.answer
    outcome.check("usage", reply.num_answer_tokens, prediction.num_tokens * len(reply.answers), request)
    for answer in reply.answers:
        if request.route == COMPLETIONS:
            outcome.check(name, answer.content, expected.content, request)
        else:
            outcome.check(name, answer.parts, expected.parts, request)
        outcome.check("finish_reason", answer.is_cut, expected.is_cut, request)
        if request.route == DECISIONS or "logprobs" in request.body:
            context = (answer.logprobs, expected.logprobs, request)
            outcome.check("logprobs", _has_logprobs_of(answer, expected), True, context)


def _has_logprobs_of(answer: Answer, expected: Answer) -> bool:
    # The token that ends a turn is not part of the text, and need not be listed.
    if len(expected.logprobs) - len(answer.logprobs) not in (0, 1):
        return False
    pairs = zip(answer.logprobs, expected.logprobs, strict=False)
    return all(abs(found - wanted) < TOLERANCE for found, wanted in pairs)


def _check_schemas(outcome: Outcome, request: Request, reply: Reply) -> None:
    body = request.body
    for answer in reply.answers:
        if _has_strict_tool(body):
            for arguments in answer.calls:
                outcome.check("schema", arguments in VALID_RECORDS, True, (arguments, request))

        is_whole = not answer.is_cut and "stop" not in body
        if "response_format" in body and is_whole and not answer.calls:
            outcome.check("schema", _is_valid_record(answer.content), True, (answer.content, request))


def _is_valid_record(text: str) -> bool:
    try:
        return json.loads(text) in VALID_RECORDS
    except ValueError:
        return False


def _has_strict_tool(body: Json) -> bool:
    return any(tool["function"].get("strict") for tool in body.get("tools", []))

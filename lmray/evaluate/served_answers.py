"""Compares the answers of an endpoint with the answers that a report has scored.

The rows are sent as an app sends them. That ordinary call is judged. If answers differ, the rows are sent again with
the report's whole call, which tells the endpoint's defaults from its engine and weights.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, stdev
from typing import Literal

from lmray.components.tasks._judge.chat import ChatReply
from lmray.components.tasks._labels import LabelTask
from lmray.components.tasks.base import Task
from lmray.components.tasks.json_match import JsonMatch, is_fenced_json
from lmray.data.base import Example, Prompt
from lmray.data.reasoning import split_reasoning
from lmray.evaluate.answer_shares import measure_answer_shares
from lmray.evaluate.headline import choose_headline_metric
from lmray.evaluate.hosted.requests import ChatRequest
from lmray.evaluate.servers import read_answer, score_answer
from lmray.inference.protocol.tool_formats import parse_tool_calls
from lmray.models.call import ModelCall, supply_system_message
from lmray.store.metrics.names import ANSWER_SHARES, CUT_OFF

CallName = Literal["app", "as_scored"]
"""`app` sends only a row's own messages and tools. `as_scored` adds the report's temperature and token limit and the
shared system message, and turns the repetition penalty off."""
Verdict = Literal["same", "close", "worse", "different"]
AskFn = Callable[[Sequence[ChatRequest], CallName], list[ChatReply]]
EXACT_LABEL = "exact_label"
"""The share of answers that are the right label and nothing else. Accuracy forgives the text around a label."""
BARE_JSON = "bare_json"
"""The share of answers that are the right JSON without a code fence, which `json_match` forgives."""
ROUNDING = 1e-9
NUM_NOISE_GROUPS = 20
NUM_STANDARD_ERRORS = 3
"""With 20 groups, a sampled score falls that far below another sample of the same model once in about 270 checks."""


@dataclass(frozen=True)
class ScoredRows:
    """The rows that a report has scored, with its answers and the tasks that score their text."""

    examples: Sequence[Example]
    answers: Sequence[str]
    tasks: Sequence[Task]
    max_new_tokens: int
    cut_off: float | None = None
    """The share of the answers that ended at that limit, if the report has it."""


@dataclass(frozen=True)
class Difference:
    """A row that the endpoint answers otherwise than the report."""

    row: str
    """`file:row`."""
    prompt: str
    """The last turn only, since a system message may be confidential."""
    expected: str
    report: str
    endpoint: str


@dataclass(frozen=True)
class CallResult:
    """The endpoint's answers to all rows, called in one way."""

    metrics: dict[str, float]
    num_same: int
    num_continued: int
    """Answers that go on where the scoring's token limit has cut off the report's answer."""
    num_truncated: int
    """Answers that ended at a token limit, or at the end of the context."""
    differences: list[Difference]


@dataclass(frozen=True)
class AnswerComparison:
    """The names of the fields, also of the nested fields, are keys in the output of `--json`."""

    verdict: Verdict
    """`different`: answers differ, and the report's score is 0, so that the endpoint's score cannot be lower."""
    metric: str
    """The score that has decided the verdict."""
    tolerance: float
    noise: float | None
    """If answers are sampled, how much further `metric` may fall by chance. None for greedy answers."""
    num_rows: int
    report: dict[str, float]
    calls: dict[CallName, CallResult]

    @property
    def has_passed(self) -> bool:
        return self.verdict in ("same", "close")


def compare_answers(rows: ScoredRows, call: ModelCall | None, ask: AskFn, *, tolerance: float) -> AnswerComparison:
    """Gets the endpoint's answers to `rows`, and scores them and the report's answers by the same code.

    Args:
        call: What the version records of its call, if it has a record.
        ask: Returns a reply to each request, or raises.
        tolerance: By how much a score may fall below the report's score, as a fraction of that score.
    """
    call = call or _infer_call(rows)
    names: list[CallName] = ["app", "as_scored"]
    if rows.examples[0].question is not None:  # nothing in a request changes a decision
        names = ["app"]

    replies: dict[CallName, list[ChatReply]] = {}
    cut_rows = set[int]()
    for name in names:
        requests = [_make_request(example, name, call, rows.max_new_tokens) for example in rows.examples]
        replies[name] = ask(requests, name)
        same_rows = [row for row, reply in enumerate(replies[name]) if _is_same(reply, rows.answers[row])]
        # A report does not say which answers its limit has cut off. Without this evidence, an engine that misses the
        # stop token would seem to continue them.
        if name != "app":
            cut_rows.update(row for row in same_rows if replies[name][row].is_truncated)
        if len(same_rows) == len(requests):
            break

    report = _compute_metrics(rows, [split_reasoning(answer)[1] for answer in rows.answers])
    if rows.cut_off is not None:
        report[CUT_OFF] = rows.cut_off
    calls: dict[CallName, CallResult] = {name: _compare_call(rows, replies[name], cut_rows) for name in replies}
    noise = {} if call.temperature is None else _measure_noise(rows, replies["app"])
    verdict, metric = _judge(report, calls["app"], tolerance, noise)
    return AnswerComparison(verdict, metric, tolerance, noise.get(metric), len(rows.examples), report, calls)


def _infer_call(rows: ScoredRows) -> ModelCall:
    """The call of a version that has recorded none, as far as its scored rows tell."""
    first_turns = [example.messages[0] for example in rows.examples]
    messages = {turn["content"] if turn["role"] == "system" else None for turn in first_turns}
    shared = messages.pop() if len(messages) == 1 else None
    return ModelCall(decoding="greedy", system_message=shared)


def _make_request(example: Example, name: CallName, call: ModelCall, max_new_tokens: int) -> ChatRequest:
    turns = example.prompt
    fields: dict[str, object] = {}
    if name == "as_scored":
        fields["temperature"] = call.scored_temperature
        fields["max_tokens"] = max_new_tokens
        fields["repetition_penalty"] = 1.0
    elif len(turns) > 1 and turns[0]["role"] == "system" and turns[0]["content"] == call.system_message:
        # An endpoint supplies nothing to a conversation that has a later system message.
        is_supplied = len(supply_system_message(turns[1:], call.system_message)) == len(turns)
        if is_supplied:
            turns = turns[1:]
    return ChatRequest(Prompt(turns, example.where, tools=example.tools), fields)


def _is_same(reply: ChatReply, stored: str) -> bool:
    """A report has tool calls as the model writes them, and an endpoint returns them parsed."""
    if reply.is_refusal:
        return False
    expected = ChatReply(stored)
    if reply.functions:
        _, calls = parse_tool_calls(split_reasoning(stored)[1])
        expected = ChatReply(stored, functions=[call["function"] for call in calls])
    return read_answer(reply) == read_answer(expected)


def _compare_call(rows: ScoredRows, replies: Sequence[ChatReply], cut_rows: set[int]) -> CallResult:
    texts = []
    differences = []
    num_continued = 0
    for row, (example, stored, reply) in enumerate(zip(rows.examples, rows.answers, replies, strict=True)):
        reported = split_reasoning(stored)[1]
        if _is_same(reply, stored):
            texts.append(reported)  # so that the form of a tool call changes no score
            continue

        text = read_answer(reply)
        texts.append(text)
        # The limit may have cut a character in two.
        if row in cut_rows and text and text.startswith(reported.strip().rstrip("\N{REPLACEMENT CHARACTER}")):
            num_continued += 1
            continue
        shown = f"(refused) {reply.text}" if reply.is_refusal else text
        prompt = example.prompt[-1]["content"]
        differences.append(Difference(example.where, prompt, example.completion, reported.strip(), shown))

    return CallResult(
        metrics=_compute_metrics(rows, texts, [reply.is_truncated for reply in replies]),
        num_same=len(replies) - num_continued - len(differences),
        num_continued=num_continued,
        num_truncated=sum(reply.is_truncated for reply in replies),
        differences=differences,
    )


def _compute_metrics(
    rows: ScoredRows, texts: Sequence[str], are_cut_off: Sequence[bool] | None = None
) -> dict[str, float]:
    pairs = list(zip(rows.examples, texts, strict=True))
    metrics = {}
    for task in rows.tasks:
        scored = [score_answer(task, example, text) for example, text in pairs]
        metrics |= {f"eval.{name}": value for name, value in task.aggregate(scored).items()}
    if any(isinstance(task, LabelTask) for task in rows.tasks):
        metrics[EXACT_LABEL] = fmean(text.strip() == example.completion.strip() for example, text in pairs)
    for task in rows.tasks:
        if isinstance(task, JsonMatch):
            bare = [task.score(example, text)["json_match"] for example, text in pairs if not is_fenced_json(text)]
            metrics[BARE_JSON] = sum(bare) / len(pairs)

    if rows.examples[0].question is None:  # a decision is always one of its labels
        for name, share in measure_answer_shares(rows.tasks, rows.examples, texts, are_cut_off).items():
            metrics.setdefault(f"eval.{name}", share)
    return metrics


def _measure_noise(rows: ScoredRows, replies: Sequence[ChatReply]) -> dict[str, float]:
    """By metric, how far two samples of the same model may differ. The standard error is that of batch means, which
    also suits a metric that is no mean of rows, such as BLEU."""
    num_groups = min(NUM_NOISE_GROUPS, len(replies))
    changes: dict[str, list[float]] = {}
    for start in range(num_groups):
        group = replace(rows, examples=rows.examples[start::num_groups], answers=rows.answers[start::num_groups])
        reported = _compute_metrics(group, [split_reasoning(answer)[1] for answer in group.answers])
        served = _compare_call(group, replies[start::num_groups], set()).metrics
        for name in reported.keys() & served.keys():
            changes.setdefault(name, []).append(served[name] - reported[name])

    return {
        name: NUM_STANDARD_ERRORS * stdev(values) / math.sqrt(len(values)) if len(values) > 1 else abs(values[0])
        for name, values in changes.items()
    }


def _judge(
    report: Mapping[str, float], result: CallResult, tolerance: float, noise: Mapping[str, float]
) -> tuple[Verdict, str]:
    """The verdict, and the metric that has decided it."""
    main = choose_headline_metric(report) or min(report.keys() - ANSWER_SHARES.keys())
    for metric in (main, EXACT_LABEL, BARE_JSON):
        if metric not in report:
            continue
        lowest = report[metric] * (1 - tolerance) - noise.get(metric, 0.0)
        if result.metrics[metric] < lowest - ROUNDING:
            return "worse", metric

    if not result.differences:
        return "same", main
    if report[main] == 0:
        return "different", main
    return "close", main

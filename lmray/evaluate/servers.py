"""Chat servers as targets of an evaluation: their prompts, and the scores of their replies.

A server is mostly the baseline that another model must reach. So whatever would lower its score without being its own
answer is mended or ends the run: a reply that was cut off is requested again with a higher limit, and a failed request
or too many rows without an answer leave the server without a score.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial

from lmray.common.logs import get_logger
from lmray.components.recipes.base import find_user_text, replace_user_text
from lmray.components.tasks._judge.chat import ChatReply, list_raised_limits
from lmray.components.tasks._judge.session import MAX_LISTED, REJECTED, UNANSWERED
from lmray.components.tasks._labels import LabelTask, ask_for_label, read_asked_label
from lmray.components.tasks._words import split_words
from lmray.components.tasks.base import ScoredExample, Task
from lmray.components.tasks.decision import Decision
from lmray.data.base import Example, Prompt
from lmray.data.chat.tool_calls import read_calls
from lmray.data.reasoning import split_reasoning
from lmray.errors import DataError, RemoteError
from lmray.evaluate.answer_shares import measure_answer_shares
from lmray.evaluate.completions import CompletionRecord, sample_evenly
from lmray.evaluate.evaluator import TargetResult
from lmray.evaluate.hosted.requests import ChatRequest
from lmray.evaluate.hosted.session import HINTS, ChatSession, Outcome, count_usage, describe_requests
from lmray.evaluate.hosted.usage import ServerUsage, describe_counts
from lmray.evaluate.prepare import PreparedEvaluation, select_shortest
from lmray.job import EvaluateJob, Target
from lmray.store.metrics.progress_state import ProgressCallback

MAX_WITHOUT_ANSWER = 0.2
"""Above this fraction of rows without a readable answer, a score measures the prompt and not the model."""
logger = get_logger(__name__)


class ServerTarget:
    """One target with a `server`."""

    def __init__(self, job: EvaluateJob, target: Target, prepared: PreparedEvaluation):
        assert target.server is not None
        self.label = target.label
        self._job = job
        self._target = target
        self._server = target.server
        self._where = f"target `{target.label}` at {target.server.host}"
        self._tasks = [task.for_examples(prepared.held_out.examples) for task in job.evaluate.tasks]
        self._examples = sample_evenly(prepared.held_out.examples, job.evaluate.max_examples)
        self._shots = select_shortest(prepared.few_shot_pool, target.num_fewshot)

    def describe(self) -> str:
        """The line of the plan. Sends nothing."""
        requests = describe_requests(self._make_requests(), self._server, self._job.storage)
        return f"server     {self.label}, {self._target.model}: {requests}"

    def evaluate(self, progress: ProgressCallback) -> TargetResult:
        """Raises RemoteError, ConfigError or DataError unless the replies are a fair measure of the server."""
        with closing(ChatSession(self._server, f"target `{self.label}`", storage=self._job.storage)) as session:
            outcomes = session.ask(self._make_requests(), partial(progress, f"{self.label}: requests"))
            self._check_requests(outcomes)
            outcomes, discarded = self._ask_again(session, outcomes, progress)
        self._check_requests(outcomes)

        # A word of an error must not pass for an answer.
        replies = [replace(one.reply, is_refusal=True) if one.failure else one.reply for one in outcomes]
        answers = list(map(self._read_scored_answer, self._examples, replies))
        unanswered = [row for row, reply in enumerate(replies) if not self._is_answer(self._examples[row], reply)]
        self._check_answers(outcomes, unanswered)
        if rejected := [row for row, outcome in enumerate(outcomes) if outcome.failure]:
            found = self._describe_rows("were rejected, and count as wrong", rejected, outcomes)
            logger.warning(f"{self._where}: {found}")

        # Every reply was paid for, but only a row's last reply tells what became of that row.
        counts = count_usage([*outcomes, *discarded])
        of_rows = count_usage(outcomes)
        for name in ("refused", "failed", "truncated"):
            counts[name] = of_rows[name]
        counts["without_answer"] = len(unanswered) - counts["refused"] - counts["failed"]
        usage = ServerUsage(model=str(self._target.model), host=self._server.host, counts=dict(counts))

        tasks = [task for task in self._tasks if not task.is_deferred]
        scores = tuple((task, tuple(map(partial(score_answer, task), self._examples, answers))) for task in tasks)
        metrics = {f"eval.{name}": value for task, items in scores for name, value in task.aggregate(items).items()}
        are_cut_off = [reply.is_truncated for reply in replies]
        for name, share in measure_answer_shares(tasks, self._examples, answers, are_cut_off).items():
            metrics.setdefault(f"eval.{name}", share)

        records = []
        for row, (example, reply) in enumerate(zip(self._examples, replies, strict=True)):
            text = f"(refused) {reply.text}" if reply.is_refusal else read_answer(reply)
            of_row = {name: value for _, items in scores for name, value in items[row].scores.items()}
            records.append(replace(CompletionRecord.from_example(example, text), scores=of_row))
        return TargetResult(metrics, tuple(records), scores, usage=usage)

    def _make_requests(self) -> list[ChatRequest]:
        args = self._job.evaluate
        fields = {"model": self._target.model, "temperature": args.temperature, "max_tokens": args.max_new_tokens}
        return [ChatRequest(self._make_prompt(example), fields) for example in self._examples]

    def _ask_again(
        self, session: ChatSession, outcomes: Sequence[Outcome], progress: ProgressCallback
    ) -> tuple[list[Outcome], list[Outcome]]:
        """Requests the cut-off replies again, with ever higher limits.

        Returns:
            The outcome of each row, and the other outcomes, whose tokens were paid for too.
        """
        outcomes = list(outcomes)
        discarded = []
        requests = self._make_requests()
        rows = [row for row, outcome in enumerate(outcomes) if outcome.reply.is_truncated]
        for limit in list_raised_limits(self._server, self._job.evaluate.max_new_tokens):
            if not rows:
                break
            logger.info(f"{self._where}: {len(rows)} replies were cut off, and are requested with {limit} tokens")
            raised = [replace(requests[row], fields={**requests[row].fields, "max_tokens": limit}) for row in rows]
            repeated = session.ask(raised, partial(progress, f"{self.label}: requests with {limit} tokens"))

            still_cut_off = []
            for row, outcome in zip(rows, repeated, strict=True):
                if outcome.failure == REJECTED:  # the server has no room for this limit, so the cut-off reply stands
                    discarded.append(outcome)
                    continue
                discarded.append(outcomes[row])
                outcomes[row] = outcome
                if outcome.reply.is_truncated:
                    still_cut_off.append(row)
            rows = still_cut_off
        return outcomes, discarded

    def _make_prompt(self, example: Example) -> Prompt:
        turns = example.prompt
        text = find_user_text(turns)
        if text and (labels := self._list_labels(example)):
            if example.question is not None:
                text = f"{example.question.instructions}\n\n{text}"
            turns = replace_user_text(turns, ask_for_label(text, labels))

        # Many servers take a system message only at the start, so the few-shot examples follow it, without their own.
        system = turns[:1] if turns and turns[0]["role"] == "system" else ()
        turns = turns[len(system) :]
        if self._target.system is not None:
            system = ({"role": "system", "content": self._target.system},)
        few_shot = [turn for shot in self._shots for turn in shot.messages if turn["role"] != "system"]
        return Prompt((*system, *few_shot, *turns), example.where, tools=example.tools)

    def _list_labels(self, example: Example) -> tuple[str, ...]:
        """Empty unless a task scores labels."""
        if example.question is not None:
            return example.question.labels
        return next((task.labels for task in self._tasks if isinstance(task, LabelTask)), ())

    def _read_scored_answer(self, example: Example, reply: ChatReply) -> str:
        """Empty for an unfinished reply that does not begin with a label: a label in its midst may be one that the
        server was about to rule out."""
        text = read_answer(reply)
        labels = self._list_labels(example)
        if not (reply.is_truncated and labels):
            return text
        words = split_words(text)
        return text if any(words[: len(label)] == label for label in map(split_words, labels)) else ""

    def _is_answer(self, example: Example, reply: ChatReply) -> bool:
        """Whether the reply is right or wrong, and not unreadable. An unfinished reply can only give a label."""
        if reply.is_truncated and not self._list_labels(example):
            return False
        text = self._read_scored_answer(example, reply)
        return bool(text) and all(task.can_read(example, text) for task in self._tasks)

    def _check_requests(self, outcomes: Sequence[Outcome]) -> None:
        if failed := [row for row, outcome in enumerate(outcomes) if outcome.failure == UNANSWERED]:
            found = self._describe_rows("got no reply", failed, outcomes)
            raise RemoteError(self._where, found, allowed="none, as they would lower its score", hint=HINTS[UNANSWERED])

        rejected = [row for row, outcome in enumerate(outcomes) if outcome.failure == REJECTED]
        if len(rejected) > MAX_WITHOUT_ANSWER * len(outcomes):
            found = self._describe_rows("were rejected", rejected, outcomes)
            raise DataError(self._where, found, allowed=f"up to {MAX_WITHOUT_ANSWER:.0%}", hint=HINTS[REJECTED])

    def _check_answers(self, outcomes: Sequence[Outcome], unanswered: Sequence[int]) -> None:
        if len(unanswered) <= MAX_WITHOUT_ANSWER * len(outcomes):
            return
        num_cut_off = sum(outcomes[row].reply.is_truncated for row in unanswered)
        if 2 * num_cut_off > len(unanswered):
            hint = "ask for a short answer in the target's `system`, or set a higher limit in `server.extra_body`"
            hint += "; only replies that were cut off are requested again"
        else:
            hint = "explain the task and the form of its answer in the target's `system`, or name another model"
        names = " or ".join(f"`{task.name}`" for task in self._tasks)
        problem = f"were rejected or refused, or got a reply that is empty, cut off or unreadable for {names}"
        found = self._describe_rows(problem, unanswered, outcomes)
        raise DataError(self._where, found, allowed=f"up to {MAX_WITHOUT_ANSWER:.0%}", hint=hint)

    def _describe_rows(self, problem: str, rows: Sequence[int], outcomes: Sequence[Outcome]) -> str:
        places = ", ".join(self._examples[row].where for row in rows[:MAX_LISTED])
        first = outcomes[rows[0]].reply.text[:300]
        counts = describe_counts(count_usage(outcomes))
        return f"{len(rows)} of {len(outcomes)} rows {problem}, such as {places}; the first got {first!r}. {counts}"


def list_server_targets(job: EvaluateJob, prepared: PreparedEvaluation) -> list[ServerTarget]:
    return [ServerTarget(job, target, prepared) for target in job.targets if target.server is not None]


def read_answer(reply: ChatReply) -> str:
    """The text that is scored. Tool calls are written as in `Example.completion`, without the words beside them."""
    if reply.is_refusal:  # a word of its reason must not pass for a label
        return ""
    if not reply.functions:
        return split_reasoning(reply.text)[1].strip()
    try:
        calls = [call["function"] for call in read_calls(list(reply.functions), "")]
    except DataError:  # malformed arguments are a wrong answer
        calls = list(reply.functions)
    return json.dumps(calls[0] if len(calls) == 1 else calls, ensure_ascii=False)


def _find_choice(example: Example, text: str) -> str | None:
    """The label of a decision that `text` names. `Yes` names the choice `true`."""
    assert example.question is not None
    return read_asked_label(text, example.question.labels)


def score_answer(task: Task, example: Example, text: str) -> ScoredExample:
    if isinstance(task, Decision):
        return task.score_label(example, _find_choice(example, text))
    return ScoredExample(example.completion, text, task.score(example, text), task.statistics(example, text))

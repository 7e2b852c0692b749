"""The digest of a score: of the rows that it was measured on, and of how they were scored.

Two scores are comparable only if their digests are equal. The model and its chat template are what is compared, so they
are no part of a digest. A loss is per token, so its digest also covers the supervised tokens.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from lmray.components.tasks._judge.config import JudgeConfig
from lmray.components.tasks._judge.plan import hash_judge
from lmray.components.tasks.base import Task
from lmray.components.tasks.retention import Retention
from lmray.config import dump_for_run_key
from lmray.data.base import Example
from lmray.data.caching.digests import hash_splits
from lmray.data.images.files import drop_embedded
from lmray.data.tokenization.tokenize import TokenizedExample
from lmray.evaluate.evaluator import EvalData
from lmray.evaluate.retention import tokenize_retention
from lmray.job import EvaluateArgs
from lmray.store.artifacts.evaluations import SCORING_RULES, make_digest
from lmray.store.storage.files import sha256_json
from lmray.store.upgrade.sections import to_digest_form

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

ALL_SCORING_RULES = range(1, SCORING_RULES + 1)
"""For a caller that asks only whether a stored score is of the same rows."""


def hash_scores(
    metrics: Iterable[str],
    args: EvaluateArgs,
    held_out: EvalData,
    tokenizer: PreTrainedTokenizerBase,
    *,
    stop_token_ids: Sequence[int] = (),
    shots: Sequence[Example] = (),
    opponent: Sequence[str | int | None] = (),
    storage: str | None = None,
    rules: int = SCORING_RULES,
) -> dict[str, str]:
    """The digest of each of `metrics`, which the tasks of `args` reported. `shots`: the few-shot examples. `opponent`
    identifies the model with whose completions a judge compares. `rules` is the version of the scoring rules."""
    digests: list[tuple[Task, str]] = []
    for task in args.tasks:
        parts = _list_inputs(task, args, held_out, tokenizer, stop_token_ids)
        if task.needs in ("answers", "choices"):
            parts.append(hash_splits([shots]))
        if isinstance(task, JudgeConfig):
            parts.append(hash_judge(task, storage))
        if task.needs_base:
            parts.append(opponent)
        parts += _list_rules(task, rules)
        digests.append((task, make_digest(parts)))

    def select_digest(name: str) -> str:
        if own := [digest for task, digest in digests if task.reports(name)]:
            return own[0]
        # A score that no task lists, such as a standard error, may depend on the inputs of any task.
        of_share = [digest for task, digest in digests if task.reports_share(name)]
        return make_digest(sorted(of_share or [digest for _, digest in digests]))

    return {name: select_digest(name) for name in metrics}


def hash_answer_score(task: Task, args: EvaluateArgs, examples: Sequence[Example], rules: int = SCORING_RULES) -> str:
    """The digest that `hash_scores` gives a score of answers or decisions, without few-shot examples or a judge."""
    parts = [_dump_task(task), *_list_row_inputs(task, args, examples)]
    if task.needs == "answers":
        parts.append(hash_splits([()]))
    return make_digest([*parts, *_list_rules(task, rules)])


def hash_loss(held_out: EvalData) -> str:
    """The digest of the per-token loss, whether the task `loss` or a validation pass of training measured it."""
    return make_digest(_list_loss_inputs(held_out))


def _dump_task(task: Task) -> dict[str, object]:
    return to_digest_form("tasks", dump_for_run_key(task))


def _list_rules(task: Task, rules: int) -> list[object]:
    """The first rules have no version in a digest."""
    return [f"rules {rules}"] if task.generates and rules > 1 else []


def _list_inputs(
    task: Task,
    args: EvaluateArgs,
    held_out: EvalData,
    tokenizer: PreTrainedTokenizerBase,
    stop_token_ids: Sequence[int],
) -> list[object]:
    if task.needs == "loss":
        return _list_loss_inputs(held_out)
    if isinstance(task, Retention):
        return [task.name, _hash_supervised(tokenize_retention(task, tokenizer, stop_token_ids=stop_token_ids))]

    parts: list[object] = [_dump_task(task)]
    if task.needs == "model":  # it brings its own rows, which its settings name
        return parts

    parts += _list_row_inputs(task, args, held_out.as_read or held_out.examples)
    if task.needs == "pooling":  # an embedder also searches among the documents of the training rows
        parts.append(hash_splits([held_out.train]))
    return parts


def _list_row_inputs(task: Task, args: EvaluateArgs, examples: Sequence[Example]) -> list[object]:
    parts: list[object] = [hash_splits([examples]), _hash_columns(examples), args.max_examples]
    if task.generates:
        parts.append(args.max_new_tokens)
    return parts


def _list_loss_inputs(held_out: EvalData) -> list[object]:
    items = (item for row in held_out.rows for item in row)
    return ["loss", hash_splits([held_out.as_read or held_out.examples]), _hash_supervised(items)]


def _hash_supervised(items: Iterable[TokenizedExample]) -> str:
    """Sorted, because packing changes the order of the examples, but not their loss."""
    return sha256_json(sorted(sha256_json(item.labels[item.labels >= 0].tolist()) for item in items))


def _hash_columns(examples: Iterable[Example]) -> str:
    """A task may read any column, for choices, a rubric or an environment."""
    digest = hashlib.sha256()
    for example in examples:
        digest.update(json.dumps(drop_embedded(dict(example.columns)), default=repr).encode())
    return digest.hexdigest()

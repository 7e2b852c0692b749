"""The task `judge`, which scores the completions of all targets after they are generated."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.components.tasks._judge.plan import hash_judge, name_judge
from lmray.components.tasks._judge.prompts import JudgeItem
from lmray.components.tasks._judge.session import REPLIES, JudgeSession, Judgment, check_failures, describe_failures
from lmray.components.tasks.base import ScoredExample
from lmray.components.tasks.judge import Judge
from lmray.data.base import Example
from lmray.data.reasoning import split_reasoning
from lmray.evaluate.completions import CompletionRecord, completions_path, sample_evenly, save_completions
from lmray.evaluate.confidence import reference_label, wilson_interval
from lmray.evaluate.evaluator import TargetResult
from lmray.evaluate.judge_report import SUMMARY, describe_target
from lmray.job import EvaluateArgs
from lmray.store.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.store.storage.files import write_json
from lmray.store.upgrade.formats import with_format

logger = get_logger(__name__)


def judge_targets(
    results: Mapping[str, TargetResult],
    examples: Sequence[Example],
    args: EvaluateArgs,
    *,
    folder: Path,
    storage: str | None,
    device: str,
    progress: ProgressCallback = ignore_progress,
    prefixes: Mapping[str, str] | None = None,
) -> dict[str, TargetResult]:
    """`results` with the judge's scores, if `args` has that task. `prefixes` are those of metrics other than `eval`, by
    label. Writes the completions to `folder` before anything can fail, and `SUMMARY` last. Raises the errors of
    `JudgeSession.judge` and `check_failures`."""
    task = next((task for task in args.tasks if isinstance(task, Judge)), None)
    if task is None:
        return dict(results)
    examples = sample_evenly(examples, args.max_examples)
    reference = reference_label([*results])
    for label, result in results.items():
        save_completions(result.completions, completions_path(folder, label))
    judged = dict[str, TargetResult]()
    summaries = dict[str, Any]()
    with closing(JudgeSession(task, storage=storage, device=device, cache=folder / REPLIES)) as session:
        for label, result in results.items():
            items = map(partial(_make_item, task), examples, result.completions, results[reference].completions)
            judgments = session.judge([*items], partial(progress, f"{label}: judge"))
            judged[label] = _add_judgments(task, result, judgments, prefix=(prefixes or {}).get(label, "eval"))
            save_completions(judged[label].completions, path := completions_path(folder, label))
            check_failures(task, judgments, kept=f"the completions and the judge's replies are in {path}")
            if failures := describe_failures(judgments):
                logger.warning(f"judge: {label}: {failures}. They are left out of its score")
            if not (task.needs_base and label == reference):
                summaries[label] = _summarize(judgments)
    opponent = reference if task.needs_base else task.against and "the reference answer"
    summary: dict[str, Any] = {"judge": name_judge(task), "digest": hash_judge(task, storage), "rubric": task.rubric}
    summary |= {"metric": task.metric, "against": opponent, "targets": summaries}
    if session.adapted:
        summary["adapted"] = sorted(session.adapted)
    write_json(folder / SUMMARY, with_format(summary))
    for label in summaries:
        logger.info(describe_target(summary, label))
    return judged


def _make_item(task: Judge, example: Example, own: CompletionRecord, base: CompletionRecord) -> JudgeItem:
    opponents = {None: None, "reference": example.completion, "base": split_reasoning(base.answer)[1]}
    return JudgeItem(example, split_reasoning(own.answer)[1], opponents[task.against])


def _add_judgments(task: Judge, result: TargetResult, judgments: Sequence[Judgment], *, prefix: str) -> TargetResult:
    records = []
    scored = []
    for record, judgment in zip(result.completions, judgments, strict=True):
        score = {} if judgment.score is None else {task.metric: judgment.score}
        failure = {"judge_failure": judgment.failure} if judgment.failure else {}
        records.append(replace(record, scores=record.scores | score, judge_replies=judgment.replies, **failure))
        consistency = {} if judgment.is_consistent is None else {"judge_consistency": float(judgment.is_consistent)}
        scores = score | consistency | {"judge_unparsed": float(not score)}
        scored.append(ScoredExample(record.expected, record.answer, scores))
    metrics = result.metrics | {f"{prefix}.{name}": value for name, value in task.aggregate(scored).items()}
    return replace(
        result, metrics=metrics, completions=tuple(records), task_scores=(*result.task_scores, (task, tuple(scored)))
    )


def _summarize(judgments: Sequence[Judgment]) -> dict[str, Any]:
    """The summary of `judgments`, of which at least one must have a score."""
    scores = [item.score for item in judgments if item.score is not None]
    low, high = wilson_interval(mean := sum(scores) / len(scores), len(scores))
    return {
        "value": mean,
        "low": low,
        "high": high,
        "num_scored": len(scores),
        "num_identical": sum(not item.verdicts for item in judgments),
        "verdicts": dict(
            sorted(Counter(verdict for item in judgments for verdict in item.verdicts if verdict).items())
        ),
        "consistent": [item.is_consistent for item in judgments].count(True),
        "unparsed": [[redact_urls(item.where), item.describe_failure()] for item in judgments if item.score is None],
    }

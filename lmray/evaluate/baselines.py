"""Scores cheap baselines beside the models: with the same tasks, on the same rows, and with a paired interval.

For labels, they are the most frequent label and a linear classifier. For text and JSON, the baseline is the answer of
the nearest training row. They download nothing, and their work is bounded.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import compress

import numpy as np

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.components.tasks._labels import LabelTask
from lmray.components.tasks.base import ScoredExample, Task
from lmray.components.tasks.decision import Decision
from lmray.data.base import Example
from lmray.data.splitting import fingerprints
from lmray.evaluate.baseline_report import (
    LINEAR_CLASSIFIER,
    MOST_FREQUENT_LABEL,
    NEAREST_ROW,
    Baselines,
    BaselineScores,
    UnseenRows,
    judge_difference,
)
from lmray.evaluate.baseline_rows import (
    MAX_INPUT_CHARS,
    BaselineRows,
    TrainingRow,
    clip_text,
    read_baseline_rows,
)
from lmray.evaluate.completions import sample_evenly
from lmray.evaluate.confidence import TaskScores, summarize_uncertainty
from lmray.evaluate.evaluator import TargetResult
from lmray.evaluate.headline import choose_headline_metric
from lmray.evaluate.prepare import PreparedEvaluation
from lmray.evaluate.suspect_labels import SuspectLabel, rank_suspects
from lmray.job import EvaluateJob

MAX_CHARS = 2_000_000
"""The characters of all inputs that a baseline is fitted on."""
MAX_CHARS_TIMES_LABELS = 200_000_000
"""The classifier makes a pass over the inputs for each label, so its time grows with this product."""
SHORT_INPUT_CHARS = 500
"""What the inputs are cut to if not all rows fit these limits. More rows are worth more than longer ones."""
MAX_LABELS = 1000
logger = get_logger(__name__)


@dataclass
class BaselineOutcome:
    """The comparison, and what its classifier has found among the training rows."""

    details: Baselines = field(default_factory=lambda: Baselines(scores={}, failed={}, notes=[]))
    suspects: list[SuspectLabel] | None = None
    """None if no classifier was fitted."""


@dataclass(frozen=True)
class _Answers:
    """A baseline's answer to each scored row."""

    texts: Sequence[str]
    num_fitted: int
    is_sample: bool


@dataclass(frozen=True)
class _Inputs:
    """What a baseline on n-grams gets to see."""

    rows: Sequence[TrainingRow]
    texts: Sequence[str]
    """The text of each of `rows`, which may be shortened further."""
    queries: Sequence[str]
    is_sample: bool


class _NotApplicableError(Exception):
    """The rows do not suit a baseline. The message says why."""


def scores_answers(task: Task) -> bool:
    """Whether `task` can score an answer that no model gave. A judge could, but each verdict has a price."""
    return isinstance(task, Decision) or (task.needs == "answers" and not task.is_deferred)


def compare_with_baselines(
    train: Sequence[Example],
    scored: Sequence[Example],
    targets: Mapping[str, TaskScores],
    *,
    preferred_metric: str | None = None,
    check_stop: Callable[[], None] = lambda: None,
    find_seen: Callable[[Sequence[Example]], np.ndarray] | None = None,
) -> BaselineOutcome | None:
    """Fits the baselines, and compares each target with them. An error of a baseline is named in the outcome.

    Args:
        train: The training rows. Those with the input of a scored row are left out.
        scored: The rows behind the targets' scores, in their order.
        targets: Each target's tasks with their per-example scores, by label.
        preferred_metric: The metric that decides the verdicts, if the baselines have it.
        check_stop: Is called between the steps. Once it has raised an error, it must raise one at every call.
        find_seen: Returns the Boolean mask of the rows that a target was trained on. These rows are not compared: a
            model could answer them from memory, whereas the baselines are denied their copies.

    Returns:
        None if no task scores answers.
    """
    targets = {label: [pair for pair in scores if scores_answers(pair[0])] for label, scores in targets.items()}
    tasks = [task for task, _ in next(iter(targets.values()))]
    if not tasks or not scored:
        return None

    outcome = BaselineOutcome()
    details = outcome.details
    try:
        if find_seen is not None and (is_seen := find_seen(scored)).any():
            if is_seen.all():
                details["notes"].append(f"There are none, because a model was trained on all {len(scored):,} rows.")
                return outcome
            scored = list(compress(scored, ~is_seen))
            targets = {label: _select_scores(scores, ~is_seen) for label, scores in targets.items()}
            metrics = {label: _aggregate(scores) for label, scores in targets.items()}
            details["unseen"] = UnseenRows(num_rows=len(scored), num_seen=int(is_seen.sum()), metrics=metrics)
        rows = read_baseline_rows(train, scored)
        answerers = _choose_baselines(rows, tasks, scored, outcome, check_stop)
    except Exception as error:
        details["failed"]["baselines"] = describe_failure("the baselines", error)
        return outcome

    for name, answer in answerers.items():
        try:
            answers = answer()
            own = [(task, tuple(map(partial(score_baseline_answer, task), scored, answers.texts))) for task in tasks]
            details["scores"][name] = _compare(own, targets, answers, preferred_metric)
        except _NotApplicableError as reason:
            details["notes"].append(f"There is no {name}, because {reason}.")
        except Exception as error:
            check_stop()  # a request to stop is no failure of the baseline
            details["failed"][name] = describe_failure(f"the {name}", error)
    return outcome


def score_evaluation_baselines(
    job: EvaluateJob, prepared: PreparedEvaluation, results: Mapping[str, TargetResult]
) -> Baselines | None:
    """The entry `baselines` of an evaluation's details. None if the job has no training rows."""
    # `lmray evaluate --data FILE` names its test file as the training data too.
    if job.data is None or job.data.eval is None or job.data.eval.sources == job.data.train:
        return None
    scored = sample_evenly(prepared.held_out.examples, job.evaluate.max_examples)
    targets = {label: result.task_scores for label, result in results.items()}
    find_seen = partial(_find_seen_by_targets, job, prepared)
    outcome = compare_with_baselines(prepared.few_shot_pool, scored, targets, find_seen=find_seen)
    return outcome.details if outcome else None


def _find_seen_by_targets(job: EvaluateJob, prepared: PreparedEvaluation, examples: Sequence[Example]) -> np.ndarray:
    is_seen = np.zeros(len(examples), dtype=bool)
    for target in job.local_targets:
        if prepared.seen_rows.get(target.label):
            is_seen |= fingerprints.find_seen(examples, prepared.trained[target.label])
    return is_seen


def describe_failure(subject: str, error: Exception) -> str:
    """Logs that `subject` has failed, and returns the error as text."""
    text = redact_urls(f"{type(error).__name__}: {error}")
    logger.info(f"baseline   {subject} failed, which leaves the model's own scores as they are: {text}")
    return text


def _choose_baselines(
    rows: BaselineRows,
    tasks: Sequence[Task],
    scored: Sequence[Example],
    outcome: BaselineOutcome,
    check_stop: Callable[[], None],
) -> dict[str, Callable[[], _Answers]]:
    """For each baseline, a function that returns its answers."""
    notes = outcome.details["notes"]
    if rows.num_scored_inputs:
        notes.append(f"Left out: {rows.num_scored_inputs:,} training rows with the input of a scored row.")
    if rows.num_read < rows.num_rows:
        notes.append(f"The baselines read a sample of {rows.num_read:,} of the {rows.num_rows:,} training rows.")

    labels = _list_labels(tasks, scored)
    if not labels:
        return {NEAREST_ROW: partial(_answer_by_nearest_row, rows, notes, check_stop)}

    labeled = _select_labeled(rows.train, labels, is_closed=scored[0].question is not None)
    if len(labeled) < len(rows.train):
        notes.append(f"Left out: {len(rows.train) - len(labeled):,} training rows whose answer is not a label.")
    return {
        MOST_FREQUENT_LABEL: partial(_answer_by_frequency, rows, labeled),
        LINEAR_CLASSIFIER: partial(_answer_by_classifier, rows, labeled, outcome, check_stop),
    }


def _list_labels(tasks: Sequence[Task], scored: Sequence[Example]) -> set[str]:
    """The labels that `tasks` know; empty if they score text."""
    labels = {label for task in tasks if isinstance(task, LabelTask) for label in task.labels}
    if (question := scored[0].question) is not None:
        labels.update(question.labels)
    return labels


def _select_labeled(rows: Sequence[TrainingRow], labels: set[str], *, is_closed: bool) -> list[TrainingRow]:
    """The rows whose answer is a label, since a job may mix them with other conversations.

    Unless the `labels` are a question's, they may be only those of the scored rows. A classifier that knew no others
    would have an advantage over the model, so every answer that is repeated or short counts as a label too.
    """
    known = set(labels)
    if not is_closed:
        max_chars = max(map(len, labels))
        for answer, count in Counter(row.answer for row in rows).most_common():
            if len(known) < MAX_LABELS and (count > 1 or len(answer) <= max_chars):
                known.add(answer)
    return [row for row in rows if row.answer in known]


def _answer_by_frequency(rows: BaselineRows, labeled: Sequence[TrainingRow]) -> _Answers:
    _require_rows(labeled)
    counts = Counter(row.answer for row in labeled)
    label = max(sorted(counts), key=lambda label: counts[label])
    return _Answers([label] * len(rows.queries), len(labeled), rows.num_read < rows.num_rows)


def _answer_by_classifier(
    rows: BaselineRows, labeled: Sequence[TrainingRow], outcome: BaselineOutcome, check_stop: Callable[[], None]
) -> _Answers:
    """Also ranks the suspect labels, into `outcome`."""
    _require_rows(labeled)
    max_chars = min(MAX_CHARS, MAX_CHARS_TIMES_LABELS // len({row.answer for row in labeled}))
    inputs = _limit_inputs(LINEAR_CLASSIFIER, rows, labeled, max_chars, outcome.details["notes"])
    answers = [row.answer for row in inputs.rows]
    if len(set(answers)) < 2:
        raise _NotApplicableError("all training rows have the same label")

    from lmray.evaluate.ngram_models import fit_classifier

    classifier = fit_classifier(inputs.texts, answers, check_stop)
    outcome.suspects = rank_suspects(inputs.rows, classifier.labels, classifier.held_out_scores_NL)
    return _Answers(classifier.predict(inputs.queries), len(inputs.rows), inputs.is_sample)


def _answer_by_nearest_row(rows: BaselineRows, notes: list[str], check_stop: Callable[[], None]) -> _Answers:
    _require_rows(rows.train)
    inputs = _limit_inputs(NEAREST_ROW, rows, rows.train, MAX_CHARS, notes)

    from lmray.evaluate.ngram_models import find_nearest

    nearest = find_nearest(inputs.texts, inputs.queries, check_stop)
    return _Answers([inputs.rows[index].answer for index in nearest], len(inputs.rows), inputs.is_sample)


def _require_rows(rows: Sequence[TrainingRow]) -> None:
    if not rows:
        raise _NotApplicableError("no training row has both a good answer and another input than the scored rows")


def _limit_inputs(
    name: str, rows: BaselineRows, candidates: Sequence[TrainingRow], max_chars: int, notes: list[str]
) -> _Inputs:
    """Returns as many `candidates` as have `max_chars` characters in all. `notes` is told what the baseline `name`
    does not get to see."""
    readable = [row for row in candidates if not row.has_images]
    if len(readable) < len(candidates) / 2:
        raise _NotApplicableError("it cannot see the rows' images")
    if len(readable) < len(candidates):
        notes.append(f"The {name} leaves out {len(candidates) - len(readable):,} training rows with images.")

    input_chars = MAX_INPUT_CHARS
    is_clipped = rows.is_clipped
    if sum(len(row.text) for row in readable) > max_chars:
        input_chars = SHORT_INPUT_CHARS
        is_clipped = any(len(row.text) > input_chars for row in readable)
    if is_clipped:
        notes.append(f"The {name} reads only the first and last {input_chars // 2:,} characters of a long input.")

    texts = []
    num_chars = 0
    for row in readable:
        text = clip_text(row.text, input_chars)
        num_chars += len(text)
        if num_chars > max_chars:
            notes.append(f"The {name} has a sample of only {len(texts):,} rows, and may do better with all.")
            break
        texts.append(text)

    queries = [clip_text(query, input_chars) for query in rows.queries]
    is_sample = len(texts) < len(readable) or rows.num_read < rows.num_rows
    return _Inputs(readable[: len(texts)], texts, queries, is_sample)


def score_baseline_answer(task: Task, example: Example, answer: str) -> ScoredExample:
    """Scores an `answer` that comes without probabilities."""
    if isinstance(task, Decision):
        assert example.question is not None
        return task.score_label(example, answer if answer in example.question.labels else None)
    return ScoredExample(example.completion, answer, task.score(example, answer), task.statistics(example, answer))


def _select_scores(scores: TaskScores, is_selected: np.ndarray) -> list[tuple[Task, Sequence[ScoredExample]]]:
    return [(task, tuple(compress(items, is_selected))) for task, items in scores]


def _aggregate(scores: TaskScores) -> dict[str, float]:
    return {f"eval.{name}": value for task, items in scores for name, value in task.aggregate(items).items()}


def _compare(
    own: TaskScores, targets: Mapping[str, TaskScores], answers: _Answers, preferred_metric: str | None
) -> BaselineScores:
    """The scores `own` of a baseline, and each target's difference from them."""
    metrics = _aggregate(own)
    metric = choose_headline_metric(metrics, preferred_metric) or next(iter(metrics))

    # The bootstrap compares with whatever is called `base`, which may be the label of a target too.
    keys = {label: f"target {label}" for label in targets}
    summary = summarize_uncertainty({"base": own} | {keys[label]: scores for label, scores in targets.items()})
    deltas = {label: summary["deltas"][key] for label, key in keys.items()}
    return BaselineScores(
        metrics=metrics,
        intervals=summary["intervals"]["base"],
        deltas=deltas,
        metric=metric,
        verdicts={label: judge_difference(metric, deltas[label].get(metric)) for label in targets},
        num_fitted=answers.num_fitted,
        is_sample=answers.is_sample,
    )

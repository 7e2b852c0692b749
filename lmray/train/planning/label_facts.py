"""The plan's rows of each label in both splits, and its warnings about gaps."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from lmray.components.tasks._labels import LabelTask
from lmray.data.cells.spellings import find_alike, quote_labels, show_label, split_label_sets
from lmray.data.examples import DatasetSplits
from lmray.data.label_counts import count_labels
from lmray.evaluate.completions import sample_evenly
from lmray.job import TrainJob
from lmray.train.planning.facts import DataFacts, LabelFacts

LINE_CHARS = 100


def summarize_labels(job: TrainJob, examples: DatasetSplits) -> list[LabelFacts]:
    """Empty unless the job treats its completions as labels."""
    question = job.data.question
    tasks = [task for task in job.evaluate.tasks if isinstance(task, LabelTask)]
    is_stratified = job.data.eval is not None and job.data.eval.stratify
    if question is None and not tasks and not is_stratified:
        return []
    train, held_out = examples.label_counts
    if not train or (examples.eval and not held_out):
        return []

    scored = held_out
    if job.evaluate.max_examples is not None and (
        tasks or any(task.needs == "decisions" for task in job.evaluate.tasks)
    ):
        scored = count_labels(sample_evenly(examples.eval, job.evaluate.max_examples))
    labels = question.labels if question else sorted({*train, *held_out}.union(*(task.labels for task in tasks)))
    return [LabelFacts(label=label, train=train[label], eval=held_out[label], scored=scored[label]) for label in labels]


def describe_labels(data: DataFacts) -> list[str]:
    """The lines about labels, if the plan's `data` has any."""
    if not data.labels:
        return []
    lines = ["in the sample, rows to train on / held out:" if data.sample else "rows to train on / held out:"]
    for facts in data.labels:
        entry = f"`{show_label(facts['label'])}` {facts['train']} / {facts['eval']},"
        if len(lines[-1]) + len(entry) > LINE_CHARS:
            lines.append(entry)
        else:
            lines[-1] += f" {entry}"
    lines[-1] = lines[-1].removesuffix(",")
    return [f"labels     {lines[0]}", *(f"           {line}" for line in lines[1:])]


def find_label_warnings(job: TrainJob, data: DataFacts) -> Iterator[str]:
    counts = data.labels
    for gap in _find_gaps(job, counts):
        yield f"in the sample, {gap}" if data.sample else gap

    labels = [facts["label"] for facts in counts]
    for group in find_alike(labels):
        yield f"{quote_labels(group)} are different labels; if they mean the same, merge them in the mapping's `rename`"
    combined = [label for label, parts in split_label_sets(labels).items() if len(parts) > 1]
    if combined and job.data.question is not None:
        yield f"a decision has one label, so cells with several labels are separate choices: {quote_labels(combined)}"


def _find_gaps(job: TrainJob, counts: Sequence[LabelFacts]) -> Iterator[str]:
    split = job.data.eval
    can_stratify = split is not None and split.split is not None and not split.stratify
    hint = "add rows, or split by label with `data.eval.stratify: true`" if can_stratify else "add rows"

    if untrained := [facts["label"] for facts in counts if not facts["train"]]:
        yield f"no training row has the label {quote_labels(untrained)}, which the model cannot learn: {hint}"
    if split is None:
        return
    if untested := [facts["label"] for facts in counts if facts["train"] and not facts["eval"]]:
        yield f"no validation row has the label {quote_labels(untested)}, which the scores will not cover: {hint}"
    if unscored := [facts["label"] for facts in counts if facts["eval"] and not facts["scored"]]:
        yield f"no scored row has the label {quote_labels(unscored)}: raise `evaluate.max_examples`"

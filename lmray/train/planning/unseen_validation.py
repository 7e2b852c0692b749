"""Leaves out of a training's validation set the rows that it trains on, or that its parents were trained on."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from lmray.components.methods.atp import Atp
from lmray.data.caching.examples import deduplicate, find_duplicates, select_examples
from lmray.data.examples import DatasetSplits
from lmray.data.splitting.fingerprints import (
    NO_FINGERPRINTS,
    collect_fingerprints,
    collect_task_fingerprints,
    decode_fingerprints,
    find_seen,
    join_fingerprints,
)
from lmray.evaluate.seen_rows import LEFT_OUT, ON_PURPOSE_HINT, drop_seen
from lmray.inference.episodes.args import EpisodeArgs
from lmray.job import TrainJob
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.fingerprints import read_model_fingerprints
from lmray.store.storage.store import open_store
from lmray.train.initial_adapter import find_initial_adapter


def leave_out_seen(job: TrainJob, examples: DatasetSplits, parents: Sequence[str]) -> DatasetSplits:
    """`examples` without the validation rows that the result will have seen.

    Args:
        parents: The versions that the job's model was made from.

    Raises:
        DataError: Too few rows remain.
    """
    if isinstance(job.method, EpisodeArgs) and job.method.environment:
        examples = _tell_tasks_apart(examples)
    if job.data.score_seen_rows or not examples.eval:
        return examples

    # Every fraction of the data leaves out the same rows, so that the runs of a learning curve can be compared.
    is_seen = find_seen(
        examples.eval, join_fingerprints([_list_own_fingerprints(job, examples), examples.omitted_twins])
    )
    if is_seen.all() and _cannot_be_split(job, examples):
        return examples

    hint = "validate on other rows, or set `data.eval=null`"
    if examples.findings.get("is_split_by_position"):
        hint = "`data.eval.by_content=true` keeps rows with the same input on one side"
    models = ["the model"] if is_seen.any() else []

    artifacts = Artifacts(open_store(job.storage))
    for parent in _list_continued(job, parents):
        is_inherited = find_seen(examples.eval, decode_fingerprints(read_model_fingerprints(artifacts, parent)))
        if is_inherited.any():
            is_seen |= is_inherited
            models.append(f"its parent {parent}")
            hint = "validate on the split of that training or on a file of new rows, or set `data.eval=null`"

    unseen = drop_seen(examples, is_seen, models=" or ".join(models), hint=f"{hint}; {ON_PURPOSE_HINT}")
    if unseen is examples:
        return examples
    left_out = {"rows": unseen.dropped[LEFT_OUT], "scored": len(unseen.eval), "by": " or ".join(models)}
    return replace(unseen, findings={**examples.findings, "overlap": 0, "seen": left_out})


def searches_training_rows(job: TrainJob) -> bool:
    return isinstance(job.method, Atp) and job.method.searches_training_rows


def _tell_tasks_apart(examples: DatasetSplits) -> DatasetSplits:
    """`examples` as an environment knows them. It makes its task from a row's columns, so a few prompts may serve all
    rows."""
    trained = collect_task_fingerprints(examples.train)
    shared_prompts = np.setdiff1d(examples.fingerprints, trained)
    omitted_twins = np.setdiff1d(examples.omitted_twins, shared_prompts)
    findings = {**examples.findings, "overlap": int(find_seen(examples.eval, trained).sum())}
    return replace(examples, fingerprints=trained, omitted_twins=omitted_twins, findings=findings)


def _cannot_be_split(job: TrainJob, examples: DatasetSplits) -> bool:
    """Whether no split would have an unseen row, as when all rows are the same. The scores then gate nothing."""
    split = job.data.eval
    return split is not None and split.split is not None and (split.by_content or len(examples.fingerprints) == 1)


def _list_own_fingerprints(job: TrainJob, examples: DatasetSplits) -> np.ndarray:
    """The fingerprints of the training rows. Empty if the reader has found none of them in the validation set."""
    if not examples.findings.get("overlap"):
        return NO_FINGERPRINTS
    if not job.method.reserved_fraction and not searches_training_rows(job):
        return examples.fingerprints

    # A pruning method does not train on the rows that are in the validation set too.
    rows, _ = deduplicate(examples.train)
    kept = select_examples(rows, ~find_duplicates(examples.eval, rows))
    return collect_fingerprints(kept) if kept else NO_FINGERPRINTS


def _list_continued(job: TrainJob, parents: Sequence[str]) -> list[str | Path]:
    """The versions that the run continues, and the folder of its model, which may lie in another run's folder."""
    continued: list[str | Path] = [*parents]
    if (adapter := find_initial_adapter(job)) is not None:
        continued.append(adapter.ref)
    if (folder := Path(job.model.source).expanduser()).is_dir():
        continued.append(folder)
    return list(dict.fromkeys(continued))

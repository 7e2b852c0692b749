"""Leaves the rows that a model was trained on out of its validation set."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from lmray.common.logs import get_logger
from lmray.data.base import Example
from lmray.data.caching.examples import select_examples
from lmray.data.examples import DatasetSplits
from lmray.data.splitting.fingerprints import decode_fingerprints, find_seen, join_fingerprints
from lmray.errors import ConfigError, DataError
from lmray.evaluate.metric_table import describe_left_out, list_seen_warnings
from lmray.evaluate.versions import list_trained_parts
from lmray.job import EvaluateJob
from lmray.job.evaluate import SEEN_ROWS_FIELD, UNSEEN_ROWS
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.fingerprints import has_fingerprints, read_model_fingerprints, read_trained_rows
from lmray.store.storage.store import open_store

MIN_UNSEEN_ROWS = 30
"""A score needs this many rows that no model was trained on, or half of all rows if that is less."""
LEFT_OUT = "already trained on"
"""The reason under which `DatasetSplits.dropped` counts the validation rows that are left out."""
ON_PURPOSE_HINT = f"`{SEEN_ROWS_FIELD}=true` scores all rows, and such a score gates nothing"
TrainedRows = Mapping[str, np.ndarray]
"""By label, the fingerprints of the rows that a target was trained on. A target is missing if they are not known."""
logger = get_logger(__name__)


def drop_seen(examples: DatasetSplits, is_seen: np.ndarray, *, models: str, hint: str) -> DatasetSplits:
    """Returns `examples` without the validation rows that the Boolean mask `is_seen` marks.

    Raises:
        DataError: Too few rows remain. Its text names the `models` that have seen the rows, and has `hint`.
    """
    num_rows = len(examples.eval)
    num_seen = int(is_seen.sum())
    if not num_seen:
        return examples

    num_needed = min(MIN_UNSEEN_ROWS, math.ceil(num_rows / 2))
    if num_rows - num_seen < num_needed:
        found = f"{models} was trained on {num_seen:,} of the {num_rows:,} rows"
        raise DataError(UNSEEN_ROWS, found, allowed=f"at least {num_needed} unseen rows", hint=hint)

    dropped = {**examples.dropped, LEFT_OUT: num_seen}
    return replace(examples, eval=select_examples(examples.eval, ~is_seen), dropped=dropped)


def read_trained_by_label(job: EvaluateJob) -> TrainedRows:
    """Raises ArtifactError for an unknown version, and for damaged fingerprints."""
    if job.data is None:
        return {}
    artifacts = Artifacts(open_store(job.storage))
    trained = {}
    for target in job.local_targets:
        parts = list_trained_parts(job, target)
        contents = [content for part in parts for content in read_model_fingerprints(artifacts, part)]
        if contents:
            trained[target.label] = decode_fingerprints(contents)
    return trained


def leave_out_seen(job: EvaluateJob, examples: DatasetSplits, trained: TrainedRows) -> DatasetSplits:
    """`examples` without the validation rows that any target, or a model of `job.unseen_by`, was trained on. So all
    targets get the same rows. Raises DataError if too few rows remain."""
    assert job.data is not None
    by_name = _read_unseen_by(job)
    if not job.data.score_seen_rows:
        for label, fingerprints in trained.items():
            if not any(np.array_equal(fingerprints, named) for named in by_name.values()):
                by_name[f"target {label}"] = fingerprints
    elif job.tolerances:
        found = "a score of training rows is no regression check"
        raise ConfigError(SEEN_ROWS_FIELD, found, hint="remove it, or remove `tolerances`")

    is_seen = find_seen(examples.eval, join_fingerprints(by_name.values()))
    if not is_seen.any():
        return examples

    seen = select_examples(examples.eval, is_seen)
    models = " or ".join(name for name, fingerprints in by_name.items() if find_seen(seen, fingerprints).any())
    hint = f"evaluate on a file of new rows, or on the split of the training; {ON_PURPOSE_HINT}"
    if job.unseen_by:
        hint = "compare the versions on a file of new rows"
    unseen = drop_seen(examples, is_seen, models=models, hint=hint)
    logger.warning(describe_left_out(len(seen), len(unseen.eval), models))
    return unseen


def _read_unseen_by(job: EvaluateJob) -> dict[str, np.ndarray]:
    """The fingerprints of each model of `job.unseen_by`, with a warning for the versions that have none."""
    artifacts = Artifacts(open_store(job.storage))
    folders = [name for name in job.unseen_by if Path(name).is_absolute()]
    versions = [name for name in job.unseen_by if name not in folders]

    # As an ancestor, an imported model is a base model. As a rival, it may have been trained on these very rows.
    compared = map(artifacts.find, versions)
    lacking = [version.ref for version in compared if not has_fingerprints(artifacts.store, version)]
    if unknown := sorted({*read_trained_rows(artifacts, versions).unknown, *lacking}):
        logger.warning(describe_unknown(unknown))

    models = [*versions, *map(Path, folders)]
    return {str(model): decode_fingerprints(read_model_fingerprints(artifacts, model)) for model in models}


def describe_unknown(versions: Sequence[str]) -> str:
    found = f"{', '.join(versions)} has no fingerprints of its training rows"
    return f"{found}, so the comparison may include rows that it has seen, which would favor it"


def count_seen(examples: Sequence[Example], trained: TrainedRows) -> dict[str, int]:
    """The number of `examples` that each target was trained on, by label, with a warning for each that has seen any."""
    if not examples:
        return {}
    counts = {label: int(find_seen(examples, fingerprints).sum()) for label, fingerprints in trained.items()}
    for warning in list_seen_warnings(counts, len(examples)):
        logger.warning(warning)
    return counts

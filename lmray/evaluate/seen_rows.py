"""Counts the evaluation rows that a target was trained on, and leaves them out of a comparison of versions."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.data.base import Example
from lmray.data.caching.examples import select_examples
from lmray.data.examples import DatasetSplits
from lmray.data.splitting.fingerprints import decode_fingerprints, find_seen
from lmray.errors import DataError
from lmray.evaluate.metric_table import list_seen_warnings
from lmray.job import EvaluateJob
from lmray.job.evaluate import UNSEEN_BY
from lmray.models.loading.adapters import ResolvedAdapter
from lmray.models.loading.source import ResolvedModel
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.fingerprints import has_fingerprints, read_run_fingerprints, read_trained_rows
from lmray.store.storage.store import open_store

MIN_UNSEEN_ROWS = 30
"""A comparison needs this many rows that no version was trained on, or half of all rows if that is less."""
logger = get_logger(__name__)


def leave_out_seen(job: EvaluateJob, examples: DatasetSplits) -> DatasetSplits:
    """`examples` without the validation rows that a version of `job.unseen_by` was trained on. Raises DataError if too
    few rows remain."""
    if not job.unseen_by:
        return examples
    artifacts = Artifacts(open_store(job.storage))
    trained = read_trained_rows(artifacts, job.unseen_by)

    # As an ancestor, an imported model is a base model. As a rival, it may have been trained on these very rows.
    compared = map(artifacts.find, job.unseen_by)
    lacking = [version.ref for version in compared if not has_fingerprints(artifacts.store, version)]
    if unknown := sorted({*trained.unknown, *lacking}):
        logger.warning(describe_unknown(unknown))
    is_seen = find_seen(examples.eval, decode_fingerprints(trained.contents))
    if not is_seen.any():
        return examples

    num_rows = len(examples.eval)
    num_seen = int(is_seen.sum())
    found = f"{' or '.join(job.unseen_by)} was trained on {num_seen:,} of the {num_rows:,} rows"
    num_needed = min(MIN_UNSEEN_ROWS, math.ceil(num_rows / 2))
    if num_rows - num_seen < num_needed:
        allowed = f"at least {num_needed} unseen rows"
        raise DataError(UNSEEN_BY, found, allowed=allowed, hint="compare the versions on a file of new rows")

    logger.warning(f"{found}, so only the other {num_rows - num_seen:,} are scored")
    return replace(examples, eval=select_examples(examples.eval, ~is_seen))


def describe_unknown(versions: Sequence[str]) -> str:
    found = f"{', '.join(versions)} has no fingerprints of its training rows"
    return f"{found}, so the comparison may include rows that it has seen, which would favor it"


def count_seen(
    job: EvaluateJob,
    examples: Sequence[Example],
    models: Mapping[str, ResolvedModel],
    adapters: Mapping[str, ResolvedAdapter | None],
) -> dict[str, int]:
    """The number of `examples` that each target was trained on, by label, with a warning for each that has seen some. A
    target is missing if nothing is known of its training rows."""
    counts = {}
    for label, model in models.items():
        contents = read_target_fingerprints(job, model, adapters.get(label))
        if contents and examples:
            counts[label] = int(find_seen(examples, decode_fingerprints(contents)).sum())

    for warning in list_seen_warnings(counts, len(examples)):
        logger.warning(warning)
    return counts


def read_target_fingerprints(job: EvaluateJob, model: ResolvedModel, adapter: ResolvedAdapter | None) -> list[bytes]:
    """The encoded fingerprints of the rows that a target was trained on, as far as they are known."""
    versions = list(model.parents)
    folders = [Path(model.source).expanduser()]
    if adapter is not None and Path(adapter.name).expanduser().is_dir():
        folders.append(Path(adapter.name).expanduser())
    elif adapter is not None:
        versions.append(adapter.name)

    contents = list(read_trained_rows(Artifacts(open_store(job.storage)), versions).contents)
    contents += filter(None, (read_run_fingerprints(folder.resolve()) for folder in folders if folder.is_dir()))
    return contents

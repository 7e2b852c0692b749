"""The rows that a run's model sees, and how many of its validation rows are among them."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from lmray.data.base import Example
from lmray.data.caching.examples import deduplicate, find_duplicates, select_examples
from lmray.data.splitting.fingerprints import collect_fingerprints, decode_fingerprints, find_seen, join_fingerprints
from lmray.job import TrainJob
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.fingerprints import read_run_fingerprints, read_trained_rows
from lmray.store.storage.store import open_store
from lmray.train.initial_adapter import find_initial_adapter
from lmray.train.planning.facts import SeenFacts
from lmray.train.planning.prepare import PreparedTraining


def list_parents(job: TrainJob, prepared: PreparedTraining) -> tuple[str, ...]:
    """`NAME@VERSION` of the versions that the run continues."""
    initial_adapter = find_initial_adapter(job)
    if initial_adapter is None:
        return prepared.model.parents
    return (*prepared.model.parents, initial_adapter.ref)


def list_trained(prepared: PreparedTraining) -> np.ndarray:
    """The fingerprints of the turns that the run itself trains on, replayed ones included. Those of a model in another
    run's folder count too, because the registry knows no parent for it."""
    examples = prepared.examples
    trained = examples.fingerprints
    if prepared.num_duplicates:  # a pruning method leaves out the rows that are in the validation set too
        rows, _ = deduplicate(examples.train)
        trained = collect_fingerprints(select_examples(rows, ~find_duplicates(examples.eval, rows)))
    parts = [trained, decode_fingerprints(_read_source_fingerprints(prepared))]
    if prepared.replay is not None:
        parts.append(prepared.replay.fingerprints)
    return join_fingerprints(parts)


def _read_source_fingerprints(prepared: PreparedTraining) -> list[bytes]:
    """The fingerprints of the run in whose folder `model.source` lies, if there is one."""
    folder = Path(prepared.model.source).expanduser()
    content = read_run_fingerprints(folder.resolve()) if folder.is_dir() else None
    return [] if content is None else [content]


def find_seen_rows(job: TrainJob, prepared: PreparedTraining, examples: Sequence[Example]) -> np.ndarray:
    """Boolean mask of the `examples` that the run trains on, or that a version which it continues was trained on."""
    inherited = read_trained_rows(Artifacts(open_store(job.storage)), list_parents(job, prepared))
    return find_seen(examples, join_fingerprints([decode_fingerprints(inherited.contents), list_trained(prepared)]))


def count_seen(job: TrainJob, prepared: PreparedTraining) -> SeenFacts:
    """Counts the validation rows that the run trains on, or that a version which it continues was trained on."""
    validation = prepared.examples.eval
    parents = list_parents(job, prepared)
    inherited = read_trained_rows(Artifacts(open_store(job.storage)), parents)

    of_source = _read_source_fingerprints(prepared)
    if of_source:
        parents += (prepared.model.source,)

    is_inherited = find_seen(validation, decode_fingerprints([*inherited.contents, *of_source]))
    is_seen = is_inherited | find_seen(validation, list_trained(prepared))
    return SeenFacts(
        rows=len(validation),
        seen=int(is_seen.sum()),
        inherited=int(is_inherited.sum()),
        parents=list(parents),
        unknown=list(inherited.unknown),
    )


def describe_seen(facts: SeenFacts | None) -> list[str]:
    """The plan's line. `facts` is None if they were not recorded, as for a job without a validation set."""
    if facts is None:
        return []
    line = f"seen       {facts['seen']} of {facts['rows']} validation rows have an input that the model is trained on"
    if facts["unknown"]:
        line += f"; the rows of {', '.join(facts['unknown'])} are not known"
    return [line]


def find_seen_warnings(facts: SeenFacts | None) -> list[str]:
    """The warning about the versions that the run continues. Its own rows have theirs among the data's warnings."""
    if facts is None or not facts["inherited"]:
        return []
    found = f"{facts['inherited']} of {facts['rows']} validation rows were trained on by {', '.join(facts['parents'])}"
    hint = "validate on the split of that training, or on new rows in `data.eval.sources`"
    return [f"{found}, which this run continues, so its scores will be too good; {hint}"]

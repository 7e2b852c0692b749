"""`scores.json` of a training run: the per-example scores behind its metrics, for a bootstrap across runs."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path

from lmray.common.redaction import redact_urls
from lmray.components.tasks.base import ScoredExample
from lmray.config import Document, decode, dump
from lmray.evaluate.confidence import TaskScores
from lmray.job import EvaluateArgs
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.storage.files import read_json, write_json
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import upgrade_record

SCORES_FILE = "scores.json"


def save_scores(folder: Path, scores: TaskScores) -> None:
    """Writes each task, with its data-dependent settings, and its scored examples."""
    examples = [[asdict(example) for example in scored] for _, scored in scores]
    tasks = [redact_urls(dump(task)) for task, _ in scores]
    write_json(folder / SCORES_FILE, with_format({"tasks": tasks, "examples": examples}))


def read_scores(folder: Path) -> TaskScores:
    """The scores of the run in `folder`. Raises ArtifactError if they are missing or corrupt."""
    path = folder / SCORES_FILE
    stored = upgrade_record(read_json(path, hint=RESTART_HINT), str(path))
    tasks = decode(EvaluateArgs, Document(str(path), {"tasks": stored["tasks"]})).tasks
    return [
        (task, [ScoredExample(**fields | {"statistics": tuple(fields["statistics"])}) for fields in scored])
        for task, scored in zip(tasks, stored["examples"], strict=True)
    ]

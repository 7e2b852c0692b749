"""Digests of a run's validation set, which tell whether the metrics of two runs were measured on the same thing."""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import numpy as np

from lmray.data.caching.digests import hash_splits
from lmray.storage.files import sha256_json
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.record import VALIDATION


@dataclass(frozen=True)
class ValidationDigests:
    """The field names are stored."""

    rows: str
    """The content of all validation rows. Tasks and rewards score these."""
    kept: str
    """Those rows, and which of them are left after tokenization, which drops the over-long ones."""
    tokens: str
    """The tokens of those that are left, and which of the tokens are supervised."""
    order: str
    """The rows that are left, in the order of their per-example values, which packing changes."""

    def to_json(self) -> dict[str, str]:
        return asdict(self)


def hash_validation(prepared: PreparedTraining) -> ValidationDigests:
    # The loss mask belongs to the tokens: it does not change what a task scores.
    unmasked = (replace(example, assistant_only_loss=True) for example in prepared.examples.eval)
    rows = hash_splits([unmasked])

    table = prepared.eval.examples
    kept = sha256_json([rows, table.sources.tolist()])
    order = sha256_json([kept, prepared.eval_sequences.example_indices.tolist()])

    tokens = hashlib.sha256(kept.encode())
    tokens.update(table.lengths.astype(np.int64).tobytes())
    for example in table:
        tokens.update(example.input_ids.tobytes())
        tokens.update(example.labels.tobytes())
    return ValidationDigests(rows, kept, tokens.hexdigest(), order)


def read_validation_digests(run: Path) -> ValidationDigests | None:
    """Those of the run in the folder `run`; None if it has not begun, or is of an earlier release."""
    path = run / VALIDATION
    return ValidationDigests(**json.loads(path.read_bytes())) if path.is_file() else None

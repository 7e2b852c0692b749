"""Digests of a run's validation set, which tell whether the metrics of two runs were measured on the same thing."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from lmray.data.base import Example
from lmray.data.caching.digests import hash_splits, serialize_content
from lmray.data.chat.contents import get_digest
from lmray.store.storage.files import sha256_json
from lmray.store.upgrade.formats import with_format
from lmray.train.record import VALIDATION, read_optional_record

if TYPE_CHECKING:
    from lmray.train.planning.prepare import PreparedTraining


@dataclass(frozen=True)
class ValidationDigests:
    """The field names are stored. An empty digest was not recorded."""

    rows: str
    """The content of all validation rows."""
    kept: str
    """Those rows, and which of them are left after tokenization, which drops the over-long ones."""
    tokens: str
    """The tokens of those that are left, and which of the tokens are supervised."""
    order: str
    """The rows that are left, in the order of their per-example values, which packing changes."""
    answers: str = ""
    """The expected answers of all rows, in order."""
    dialogues: str = ""
    """The content of all rows without their system prompts and questions."""
    origins: str = ""
    """The rows as they are in their sources, before a prompt is made of their columns, with their expected answers."""
    targets: str = ""
    """The tokenizer with its chat template, which rows are left after tokenization, and their supervised tokens."""
    references: str = ""
    """The rows that have a reference answer. If it was not recorded, every completion counted as one."""

    @property
    def identities(self) -> frozenset[str]:
        """Two sets that share one of these are the same rows with the same answers, perhaps after other prompts."""
        return frozenset({self.rows, self.dialogues, self.origins}) - {""}

    @property
    def supervised(self) -> frozenset[str]:
        """Two sets of the same rows that share one of these have their loss over the same tokens."""
        return frozenset({self.tokens, self.targets}) - {""}

    def to_json(self) -> dict[str, Any]:
        """The content of `validation.json`."""
        return with_format(asdict(self))


def hash_validation(prepared: PreparedTraining) -> ValidationDigests:
    from lmray.data.tokenization.cache import hash_tokenizer  # imports torch, unlike a gateway that reads digests

    # The loss mask belongs to the tokens: it does not change what a task scores.
    unmasked = (replace(example, assistant_only_loss=True) for example in prepared.examples.eval)
    rows = hash_splits([unmasked])

    table = prepared.eval.examples
    kept = sha256_json([rows, table.sources.tolist()])
    order = sha256_json([kept, prepared.eval_sequences.example_indices.tolist()])

    tokens = hashlib.sha256(kept.encode())
    tokens.update(table.lengths.astype(np.int64).tobytes())
    targets = hashlib.sha256(sha256_json([hash_tokenizer(prepared.tokenizer), table.sources.tolist()]).encode())
    for example in table:
        tokens.update(example.input_ids.tobytes())
        tokens.update(example.labels.tobytes())
        targets.update(sha256_json(example.labels[example.labels >= 0].tolist()).encode())

    answers, dialogues, origins = _hash_without_prompts(prepared.examples.eval)
    references = rows if prepared.reference_examples is None else hash_splits([prepared.reference_examples])
    return ValidationDigests(
        rows, kept, tokens.hexdigest(), order, answers, dialogues, origins, targets.hexdigest(), references
    )


def _hash_without_prompts(examples: Iterable[Example]) -> tuple[str, str, str]:
    """The digests `answers`, `dialogues` and `origins`."""
    answers = hashlib.sha256(b"answers")
    dialogues = hashlib.sha256(b"dialogues")
    origins = hashlib.sha256(b"origins")
    for example in examples:
        example = replace(example, assistant_only_loss=True, question=None)  # a question is a part of the prompt
        rejected = example.rejected or ()
        dialogue = serialize_content(
            replace(example, messages=_omit_system(example.messages), rejected=_omit_system(rejected))
        )
        answer = serialize_content(replace(example, messages=example.messages[-1:], rejected=rejected[-1:], tools=None))
        answers.update(answer)
        dialogues.update(dialogue)

        # Without columns, only the dialogue tells a row from another with the same answer.
        origins.update(answer if example.columns else dialogue)
        images = [get_digest(image) for image in example.images]
        origins.update(json.dumps([dict(example.columns), images], default=repr).encode())
    return answers.hexdigest(), dialogues.hexdigest(), origins.hexdigest()


def _omit_system(turns: tuple[dict[str, Any], ...]) -> tuple[dict[str, Any], ...]:
    return tuple(turn for turn in turns if turn["role"] != "system")


def read_validation_digests(run: Path) -> ValidationDigests | None:
    """The digests of the run in the folder `run`. None if it has not recorded any, as before it has begun."""
    stored = read_optional_record(run / VALIDATION)
    return None if stored is None else ValidationDigests(**stored)

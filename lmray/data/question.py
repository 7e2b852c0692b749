"""The question of a decision, and what an artifact records of the one that it was trained on."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from lmray.errors import ArtifactError
from lmray.models.chat import DECISION_FILE
from lmray.store.storage.files import sha256_json, write_json

Choice = str | bool
"""A string and a boolean with the same text are different choices."""
MAX_CHOICES = 255
"""OpenAI's limit."""
PROMPT_VERSION = 1
"""Increment when a question gets other codes or another preamble, to invalidate cached tokens."""
NUM_FOLDS = 5


@dataclass(frozen=True)
class Question:
    """What a model is asked about each input."""

    instructions: str
    choices: tuple[Choice, ...]
    descriptions: tuple[str, ...] = ()
    """One for each choice, or none."""
    list_choices: bool = True
    """Whether the prompt lists the choices. Only a model that was trained on them can do without."""

    @cached_property
    def digest(self) -> str:
        return sha256_json([PROMPT_VERSION, self.instructions, self.choices, self.descriptions, self.list_choices])

    @cached_property
    def labels(self) -> tuple[str, ...]:
        """The choices as text."""
        return tuple(map(format_choice, self.choices))


@dataclass(frozen=True)
class Calibration:
    """The temperatures by which the log-probabilities of the choices are divided."""

    temperature: float
    """Fitted on all validation rows. An endpoint applies it."""
    fold_temperatures: Sequence[float]
    """Each fitted without the rows of one fold. An evaluation applies that of a row's fold, so that no row is scored
    with a temperature that it helped to fit, whichever rows it is given."""
    num_rows: int


@dataclass(frozen=True)
class PosedQuestion:
    """A question as one model gets it. An artifact holds that of its training, whose prompt thus never changes."""

    instructions: str
    choices: tuple[Choice, ...]
    codes: tuple[str, ...]
    """For each choice, the text of the one token that stands for it."""
    preamble: str
    """The text before the input."""
    calibration: Calibration | None = None

    @classmethod
    def for_head(cls, question: Question) -> PosedQuestion:
        """The question of an embedder, which has no prompt: its head has an output for each choice."""
        return cls(question.instructions, question.choices, codes=(), preamble="")

    def save(self, folder: Path) -> None:
        write_json(folder / DECISION_FILE, asdict(self))

    @classmethod
    def from_folder(cls, folder: Path) -> PosedQuestion | None:
        """The question that the adapter or model in `folder` was trained on, if any. Raises ArtifactError."""
        path = folder / DECISION_FILE
        return cls.from_json(path.read_bytes(), str(path)) if path.is_file() else None

    @classmethod
    def from_json(cls, content: bytes, where: str) -> PosedQuestion:
        """Raises ArtifactError unless `save` wrote `content`."""
        try:
            fields = json.loads(content)
            calibration = fields["calibration"] and Calibration(**fields["calibration"])
            choices = tuple(fields["choices"])
            return cls(fields["instructions"], choices, tuple(fields["codes"]), fields["preamble"], calibration)
        except (ValueError, TypeError, KeyError) as error:
            raise ArtifactError(where, f"is corrupt: {error!r}", hint="register the model again") from None

    def to_request(self) -> dict[str, Any]:
        """The question as an item of `questions` in a request to `/v1/decisions`."""
        choices = [{"value": choice} for choice in self.choices]
        return {"type": "choice", "instructions": self.instructions, "choices": choices}


def format_choice(choice: Choice) -> str:
    return json.dumps(choice) if isinstance(choice, bool) else choice


def get_fold(text: str) -> int:
    """The fold of the row with the input `text`. It depends on no other row, and duplicates share it."""
    digest = hashlib.sha256(text.encode("utf-8", "surrogatepass")).digest()
    return int.from_bytes(digest[:4]) % NUM_FOLDS

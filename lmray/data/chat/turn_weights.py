"""Marks of turns that are read and not learned.

OpenAI's `weight: 0`, the `loss: false` of ShareGPT's files and ms-swift, axolotl's `train: false`: each becomes
`weight: 0` on the assistant's turn, which no chat template is shown. A turn that is learned has no mark.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from lmray.data.base import Example, Mapping
from lmray.data.values import truth
from lmray.errors import DataError

MARK = "weight"
_MARKS = (MARK, "loss", "train", "training", "train_on_turn", "loss_scale")
_LABELS = ("label", "kto_tag")
_PARTIAL = ("train_detail", "training_detail")
Turn = dict[str, Any]


def read_mark(turn: Turn, where: str) -> dict[str, int]:
    """What `turn`, the assistant's as its row writes it, is marked with: `weight: 0`, or nothing where it is learned.
    Raises DataError for a mark that is neither yes nor no."""
    for key in _PARTIAL:
        if turn.get(key):
            hint = "leave it out to learn the whole turn, or write `train: false` to learn none of it"
            raise DataError(where, f"is to be learned in part (`{key}`)", allowed="whole turns", hint=hint)
    marks = {key: turn[key] for key in _MARKS if turn.get(key) not in (None, "") and turn[key] == turn[key]}  # no NaN
    learned = [_is_learned(value, f"{where}: `{key}`") for key, value in marks.items()]
    return {} if all(learned) else {MARK: 0}


def _is_learned(value: Any, where: str) -> bool:
    if value in (0, 1):
        return bool(value)
    found = {"0": False, "1": True}.get(str(value).strip(), truth(value))
    if found is None:
        hint = "give rows that count for more a source of their own, with a `weight`"
        raise DataError(where, f"is {value!r}", allowed="0 or 1, true or false", hint=hint)
    return found


def is_read_only(turn: Turn) -> bool:
    return turn.get(MARK) == 0


def is_unwanted(example: Example, mapping: Mapping) -> bool:
    """Whether the answer of `example`, which `mapping` made, is labelled as a bad one, as data for KTO has them. Only a
    truth value is such a label, and only where no answer is read from it: classes are numbers or names."""
    if example.text is not None or mapping.name == "preference":
        return False
    bad = [column for column in _LABELS if column in example.columns and truth(example.columns[column]) is False]
    return any(column not in mapping.model_dump().values() for column in bad)


def unmarked(messages: Sequence[Turn]) -> tuple[Turn, ...]:
    """`messages` as they were said."""
    return tuple({key: one[key] for key in one if key != MARK} if MARK in one else one for one in messages)


def up_to_learned(messages: tuple[Turn, ...]) -> tuple[Turn, ...]:
    """`messages` without what follows the last answer that is learned: it would be the context of nothing. All of them
    where none is."""
    if not is_read_only(messages[-1]):
        return messages
    learned = (index for index, one in enumerate(messages) if one["role"] == "assistant" and not is_read_only(one))
    return messages[: max(learned, default=len(messages) - 1) + 1]


def find_label_columns(columns: dict[str, Any]) -> list[str]:
    """Those of a row's columns that say whether its answer is a good one."""
    return [name for name in _LABELS if truth(columns.get(name)) is not None]

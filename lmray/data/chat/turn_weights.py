"""Per-turn loss masks.

OpenAI's `weight: 0`, ShareGPT's and ms-swift's `loss: false`, and axolotl's `train: false` are all normalized to
`weight: 0` on the assistant turn. The chat template never sees it. Supervised turns have no weight.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from lmray.data.base import Example, Mapping
from lmray.data.values import parse_bool
from lmray.errors import DataError

WEIGHT_KEY = "weight"
_FLAG_KEYS = (WEIGHT_KEY, "loss", "train", "training", "train_on_turn", "loss_scale")
_LABEL_COLUMNS = ("label", "kto_tag")
_PARTIAL_MASK_KEYS = ("train_detail", "training_detail")
Turn = dict[str, Any]


def read_weight(turn: Turn, where: str) -> dict[str, int]:
    """`{"weight": 0}` if the raw assistant `turn` is masked, else `{}`. Raises DataError for a non-boolean flag."""
    for key in _PARTIAL_MASK_KEYS:
        if turn.get(key):
            hint = "remove it to train on the whole turn, or set `train: false` to mask the whole turn"
            raise DataError(where, f"has a partial loss mask (`{key}`)", allowed="whole turns", hint=hint)
    # The comparison with itself excludes NaN.
    flags = {key: turn[key] for key in _FLAG_KEYS if turn.get(key) not in (None, "") and turn[key] == turn[key]}
    supervised = [_is_supervised(value, f"{where}: `{key}`") for key, value in flags.items()]
    return {} if all(supervised) else {WEIGHT_KEY: 0}


def _is_supervised(value: object, where: str) -> bool:
    if value in (0, 1):
        return bool(value)
    flag = {"0": False, "1": True}.get(str(value).strip(), parse_bool(value))
    if flag is None:
        hint = "to upweight rows, move them to a separate source with a `weight`"
        raise DataError(where, f"is {value!r}", allowed="0 or 1, true or false", hint=hint)
    return flag


def is_masked(turn: Turn) -> bool:
    return turn.get(WEIGHT_KEY) == 0


def has_false_label(example: Example, mapping: Mapping) -> bool:
    """True if `example` has a false KTO label. Only a boolean counts as one, since classes are numbers or names, and
    only in a column that `mapping` does not read."""
    if example.text is not None or mapping.name == "preference":
        return False
    false_columns = [column for column in _LABEL_COLUMNS if parse_bool(example.columns.get(column)) is False]
    if not false_columns:
        return False
    read = [name for _, value in mapping for name in (value if isinstance(value, tuple) else [value])]
    return any(column not in read for column in false_columns)


def strip_weights(messages: Sequence[Turn]) -> tuple[Turn, ...]:
    return tuple(
        {key: turn[key] for key in turn if key != WEIGHT_KEY} if WEIGHT_KEY in turn else turn for turn in messages
    )


def trim_masked_tail(messages: tuple[Turn, ...]) -> tuple[Turn, ...]:
    """Drops the turns after the last supervised completion. If there is none, `messages` is unchanged."""
    if not is_masked(messages[-1]):
        return messages
    supervised = (at for at, turn in enumerate(messages) if turn["role"] == "assistant" and not is_masked(turn))
    return messages[: max(supervised, default=len(messages) - 1) + 1]


def find_label_columns(columns: dict[str, Any]) -> list[str]:
    return [name for name in _LABEL_COLUMNS if parse_bool(columns.get(name)) is not None]

"""A run's name belongs to what it began as: the same name with other content is refused.

The same model and data, read from another place, are no other content.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from lmray.errors import ConfigError
from lmray.runs.archive import HINT
from lmray.storage.files import read_json

DIGESTED = ("model", "data")
LONGER = ("train.max_steps:", "train.num_train_epochs:")
"""What is changed to train for longer."""
PLACE = "source"
"""Fields of this name say where something lies that a digest stands for."""


def is_same_plan(one: Mapping[str, Any], other: Mapping[str, Any], *, others: Sequence[str] = ()) -> bool:
    """Whether both are plans of one run; they have what `check_same_plan` says."""
    return one["run_key"] == other["run_key"] or _content(one, others) == _content(other, others)


def check_same_plan(
    before: Mapping[str, Any], now: Mapping[str, Any], folder: Path, *, others: Sequence[str] = ()
) -> None:
    """Raises ConfigError where plan `before`, which the run in `folder` began with, is of another run than plan `now`.

    Both have `run_key`, `fields` (those that decide the result, by dotted path), `model` and `data` with a `digest`,
    and the entries `others`. The error names what differs.
    """
    if is_same_plan(before, now, others=others):
        return
    was, fields = before["fields"], now["fields"]
    keys = sorted({*was, *fields})
    changed = [f"{key}: {was.get(key)} -> {fields.get(key)}" for key in keys if was.get(key) != fields.get(key)]
    changed += [f"{part} digest" for part in DIGESTED if before[part]["digest"] != now[part]["digest"]]
    changed += [other for other in others if before[other] != now[other]]
    only_longer = all(change.startswith(LONGER) for change in changed)
    hint = (only_longer and _training_on(now["name"], folder)) or HINT
    raise ConfigError(f"run `{now['name']}`", "is already there with other content: " + "; ".join(changed), hint=hint)


def _training_on(name: str, folder: Path) -> str | None:
    """How to go on from the result of the run in `folder`, where it is done and kept."""
    path = folder / "result.json"
    kept = read_json(path, hint=HINT).get("artifact") if path.is_file() else None
    return kept and f"`name={name}-2 model.source=artifact:{kept}` trains on from its result; {HINT}"


def _content(plan: Mapping[str, Any], others: Sequence[str]) -> list[Any]:
    digests = [plan[part]["digest"] for part in DIGESTED]
    return [_without_places(plan["fields"]), digests, [plan[other] for other in others]]


def _without_places(value: Any) -> Any:
    if isinstance(value, Mapping):
        kept = {key: inner for key, inner in value.items() if key.rpartition(".")[2] != PLACE}
        return {key: _without_places(inner) for key, inner in kept.items()}
    return [_without_places(inner) for inner in value] if isinstance(value, (list, tuple)) else value

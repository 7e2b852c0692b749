"""What a field says of itself beyond its type: that it came later than stored runs, that it holds a path."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from lmray.config.base import Config
from lmray.config.decode import dump


@dataclass(frozen=True)
class Later:
    """The field came after runs were stored without it: at its default it is no part of what identifies a run."""


@dataclass(frozen=True)
class HoldsPath:
    """The field holds a path, which may be relative, or nothing."""

    or_name: bool = False
    """It may be a name as well, of a model or an artifact."""
    names: Collection[str] | None = None
    """Those that are names whatever lies beside the job file. None: every text without a `/`."""
    is_made: bool = False
    """It is written to, and need not be there yet."""


Mark = TypeVar("Mark", Later, HoldsPath)
Place = tuple[str | int, ...]


def marked(value: Any, kind: type[Mark], place: Place = ()) -> Iterator[tuple[Place, Any, Mark]]:
    """Every field of `value`, and of what it holds, that has a mark of `kind`: its place, its value, the mark."""
    if isinstance(value, Config):
        for name, field in type(value).model_fields.items():
            inner = getattr(value, name)
            yield from (((*place, name), inner, mark) for mark in field.metadata if isinstance(mark, kind))
            yield from marked(inner, kind, (*place, name))
    elif isinstance(value, (list, tuple)):
        for index, inner in enumerate(value):
            yield from marked(inner, kind, (*place, index))
    elif isinstance(value, Mapping):
        for key, inner in value.items():
            yield from marked(inner, kind, (*place, key))


def identity(config: Config) -> dict[str, Any]:
    """`dump(config)` as it was before some fields came `Later`: without those of them that are at their default."""
    tree = dump(config)
    for place, value, _ in marked(config, Later):
        holder, plain = config, tree
        for key in place[:-1]:
            holder = getattr(holder, str(key)) if isinstance(holder, Config) else holder[key]
            plain = plain[key]  # type: ignore[index]
        if value == type(holder).model_fields[str(place[-1])].get_default(call_default_factory=True):
            del plain[str(place[-1])]
    return tree

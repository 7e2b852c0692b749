"""Field annotations: fields left out of the run key at their default, and fields that hold a path or name code."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from lmray.config.base import Config
from lmray.config.decode import dump_for_hash
from lmray.config.tree import STORED_KEYS


@dataclass(frozen=True)
class OmitDefaultFromRunKey:
    """The field was added after runs were stored without it, so its default is left out of the run key."""


@dataclass(frozen=True)
class OmitFromRunKey(OmitDefaultFromRunKey):
    """Marks a field, in `Annotated`, that does not affect the result. A run resumes even if the field has changed."""


@dataclass(frozen=True)
class HoldsPath:
    """Marks a field, in `Annotated`, that holds a path. The path may be relative, and the field may be empty."""

    or_name: bool = False
    """The value may also be the name of a model or an artifact."""
    names: Collection[str] | None = None
    """The values that count as names even if such a file lies beside the job file. None means every value
    without a `/`."""
    is_output: bool = False
    """The path is an output and need not exist yet."""


@dataclass(frozen=True)
class HoldsCode:
    """Marks a field, in `Annotated`, that names the user's code as `MODULE:NAME`, or holds a tuple of such names."""


Mark = TypeVar("Mark", OmitDefaultFromRunKey, HoldsPath, HoldsCode)
Place = tuple[str | int, ...]


def find_annotated(value: object, kind: type[Mark], place: Place = ()) -> Iterator[tuple[Place, Any, Mark]]:
    """Key path, value and annotation of every field annotated with `kind`, recursively."""
    if isinstance(value, Config):
        for name, field in type(value).model_fields.items():
            if kind is HoldsPath and value.is_name_on_server(name):
                continue
            inner = getattr(value, name)
            yield from (((*place, name), inner, mark) for mark in field.metadata if isinstance(mark, kind))
            yield from find_annotated(inner, kind, (*place, name))
    elif isinstance(value, (list, tuple)):
        for index, inner in enumerate(value):
            yield from find_annotated(inner, kind, (*place, index))
    elif isinstance(value, Mapping):
        for key, inner in value.items():
            yield from find_annotated(inner, kind, (*place, key))


def dump_for_run_key(config: Config) -> dict[str, Any]:
    """`dump(config)` without the `OmitFromRunKey` fields, and the `OmitDefaultFromRunKey` ones at their default."""
    tree = dump_for_hash(config)
    for place, value, mark in reversed([*find_annotated(config, OmitDefaultFromRunKey)]):  # inner fields first
        holder = config
        plain = tree
        for key in place[:-1]:
            holder = getattr(holder, str(key)) if isinstance(holder, Config) else holder[key]
            plain = plain[key]  # type: ignore[index]
        name = str(place[-1])
        default = type(holder).model_fields[name].get_default(call_default_factory=True)
        if isinstance(mark, OmitFromRunKey) or value == default:
            key = name if name in plain else STORED_KEYS.get(name, name)
            plain.pop(key, None)  # a job's dump has no `priority` at its default
    return tree

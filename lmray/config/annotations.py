"""Field annotations: fields that do not affect the result, and fields that hold a path or name code."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from pydantic import Field

from lmray.config.base import Config
from lmray.config.decode import dump
from lmray.config.tree import remove_value


@dataclass(frozen=True)
class OmitFromRunKey:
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


CHOSEN = Field(json_schema_extra={"$comment": "chosen by the plan"})
"""Marks a field, in `Annotated`, that the plan chooses if a job leaves it out. Its default stands in until then."""

Mark = TypeVar("Mark", OmitFromRunKey, HoldsPath, HoldsCode)
Place = tuple[str | int, ...]


def join_place(place: Place) -> str:
    """The dotted key of `place`."""
    return ".".join(map(str, place))


def walk_fields(value: object, place: Place = ()) -> Iterator[tuple[Place, Config, str]]:
    """Key path, section and name of every field, recursively. A field comes before the fields within it."""
    if isinstance(value, Config):
        for name in type(value).model_fields:
            yield (*place, name), value, name
            yield from walk_fields(getattr(value, name), (*place, name))
    elif isinstance(value, (list, tuple)):
        for index, inner in enumerate(value):
            yield from walk_fields(inner, (*place, index))
    elif isinstance(value, Mapping):
        for key, inner in value.items():
            yield from walk_fields(inner, (*place, key))


def find_annotated(value: object, kind: type[Mark]) -> Iterator[tuple[Place, Any, Mark]]:
    """Key path, value and annotation of every field annotated with `kind`, recursively."""
    on_server: Place | None = None
    for place, section, name in walk_fields(value):
        if kind is HoldsPath and section.is_name_on_server(name):
            on_server = place
        if on_server is not None and place[: len(on_server)] == on_server:  # nothing within that field is a path
            continue
        for mark in type(section).model_fields[name].metadata:
            if isinstance(mark, kind):
                yield place, getattr(section, name), mark


def dump_for_run_key(config: Config) -> dict[str, Any]:
    """`dump(config)` without the `OmitFromRunKey` fields."""
    tree = dump(config)
    for place, _, _ in find_annotated(config, OmitFromRunKey):
        remove_value(tree, place)
    return tree

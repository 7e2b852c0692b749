"""Short forms, such as `model: NAME` for `model: {source: NAME}`.

A short form means exactly its long form, also in an override and over a parent file. So trees are expanded before they
are merged: `model=NAME` keeps the `dtype` of the file, and `model.dtype=float32` keeps the file's `model: NAME`.
"""

from __future__ import annotations

import types
import typing
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

from pydantic import GetCoreSchemaHandler, GetJsonSchemaHandler, model_validator
from pydantic_core import CoreSchema, core_schema

from lmray.config.base import ClassSelector, ComponentConfig, Config
from lmray.config.plugins import allow_loaded_plugins
from lmray.config.tree import Document, Path_, get_value, merge, set_value

JSON_TYPES = ("string", "number", "array")


@dataclass(frozen=True, kw_only=True)
class ShortForm:
    """For each JSON type, the field that a value of that type sets if it stands in place of the section."""

    string: str | None = None
    number: str | None = None
    array: str | None = None
    example: str
    """The section's forms, for an error."""

    def find_field(self, value: object) -> str | None:
        if isinstance(value, str):
            return self.string
        if isinstance(value, list | tuple):
            return self.array
        return self.number if type(value) in (int, float) else None


class ShortSection(Config):
    """A section that may be written as the value of one of its fields."""

    short_form: ClassVar[ShortForm]

    @classmethod
    def expand_short_form(cls, value: object) -> dict[str, Any] | None:
        """The fields that `value` stands for. None if it is no short form."""
        field = cls.short_form.find_field(value)
        return None if field is None else {field: value}

    @model_validator(mode="before")
    @classmethod
    def _expand(cls, value: object):
        return cls.expand_short_form(value) or value

    @classmethod
    def __get_pydantic_json_schema__(cls, schema: CoreSchema, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        short_forms = [{"type": name} for name in JSON_TYPES if getattr(cls.short_form, name)]
        return {"anyOf": [*short_forms, super().__get_pydantic_json_schema__(schema, handler)]}


@dataclass(frozen=True)
class OneOrMore:
    """Marks a tuple of sections, in `Annotated`, whose only item may be written without the list."""

    def __get_pydantic_core_schema__(self, source: type, handler: GetCoreSchemaHandler) -> CoreSchema:
        return core_schema.no_info_before_validator_function(_to_list, handler(source))

    def __get_pydantic_json_schema__(self, schema: CoreSchema, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        several = handler(schema)
        return {"anyOf": [several["items"], several]}


def _to_list(value: object) -> object:
    return [value] if _is_item(value) else value


def _is_item(value: object) -> bool:
    """An override with an index makes a mapping if there is no list yet. That is an error, and no item."""
    if isinstance(value, Mapping):
        return not any(str(key).isdigit() for key in value)
    return isinstance(value, str | Config)


def expand_short_forms(cls: type[Config], document: Document) -> Document:
    """`document`, which describes a `cls`, with long forms only. What is invalid stays as it is."""
    lines = dict(document.lines)
    with allow_loaded_plugins():  # only decoding may import one
        tree = _expand(cls, (), document.tree, (), lines)
    return Document(document.source, tree, lines)


def _expand(annotation: Any, marks: Sequence[object], value: Any, place: Path_, lines: dict[Path_, str]) -> Any:
    """The long form of `value`, which lies at `place` and has the type `annotation`. Updates `lines`."""
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin is Annotated:
        return _expand(arguments[0], [*marks, *arguments[1:]], value, place, lines)
    if origin in (typing.Union, types.UnionType):
        for option in arguments:
            value = _expand(option, marks, value, place, lines)
        return value

    if origin is tuple and OneOrMore() in marks and _is_item(value):
        _move_lines(lines, place, 0)
        value = [value]
    if origin is tuple and isinstance(value, list):
        return [_expand(arguments[0], (), item, (*place, index), lines) for index, item in enumerate(value)]
    if origin is dict and isinstance(value, dict):
        return {key: _expand(arguments[1], (), item, (*place, key), lines) for key, item in value.items()}

    selector = next((mark for mark in marks if isinstance(mark, ClassSelector)), None)
    cls = selector.select_class(value) if selector else annotation
    if origin is None and isinstance(cls, type) and issubclass(cls, Config):
        return _expand_section(cls, value, place, lines)
    return value


def _expand_section(cls: type[Config], value: Any, place: Path_, lines: dict[Path_, str]) -> Any:
    if issubclass(cls, ShortSection) and (fields := cls.expand_short_form(value)):
        _move_lines(lines, place, next(iter(fields)))
        value = fields
    if not isinstance(value, dict):
        return value

    section = dict(value)
    for name in section.keys() & cls.model_fields.keys():
        field = cls.model_fields[name]
        section[name] = _expand(field.annotation, field.metadata, section[name], (*place, name), lines)
    return section


def _move_lines(lines: dict[Path_, str], place: Path_, key: str | int) -> None:
    """The value at `place` has moved below `key`. Its line also tells the folder in which a relative path lies."""
    within = {path: line for path, line in lines.items() if path[: len(place)] == place}
    for path in within.keys() - {place}:
        del lines[path]
    for path, line in within.items():
        lines[(*place, key, *path[len(place) :])] = line


def to_short_forms(value: object, tree: Any) -> Any:
    """`tree`, a dump of `value`, with each part in its shortest form. `value` is a config or the value of a field."""
    if isinstance(value, tuple) and isinstance(tree, list):
        return [to_short_forms(item, dumped) for item, dumped in zip(value, tree, strict=True)]
    if isinstance(value, dict) and isinstance(tree, dict):
        return {key: to_short_forms(value.get(key), dumped) for key, dumped in tree.items()}
    if not isinstance(value, Config) or not isinstance(tree, dict):
        return tree

    section = dict(tree)
    for name in tree.keys() & type(value).model_fields.keys():
        section[name] = to_short_forms(getattr(value, name), tree[name])
        if OneOrMore() in type(value).model_fields[name].metadata and len(section[name]) == 1:
            section[name] = section[name][0]
    if len(section) != 1:
        return section

    (only,) = section.values()
    if isinstance(value, ComponentConfig):  # the dump of a component always has its name
        return only
    if isinstance(value, ShortSection) and value.expand_short_form(only) == section:
        return only
    return section


def merge_documents(cls: type[Config], base: Document, over: Document) -> Document:
    """`over` merged over `base`, which both describe a `cls`."""
    base = expand_short_forms(cls, base)

    # `over` may lack the `kind` or the `name` that selects a section's class, so it is expanded beside `base`.
    over = expand_short_forms(cls, Document(over.source, merge(base.tree, over.tree), over.lines))
    return Document(over.source, merge(base.tree, over.tree), base.lines | over.lines)


def set_field(cls: type[Config], document: Document, path: Sequence[str], value: object, origin: str) -> Document:
    """Like `set_value`, for a `document` that describes a `cls`. Both it and `value` may have short forms."""
    document = expand_short_forms(cls, document)
    changed = expand_short_forms(cls, set_value(document, path, value, origin))
    return set_value(document, path, get_value(changed.tree, path), origin)

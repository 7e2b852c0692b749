"""Decoding a plain tree into a frozen config and back, with all problems of a file in one error."""

from __future__ import annotations

import types
import typing
from collections.abc import Sequence
from typing import Any, TypeVar

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from lmray.common.redaction import redact_urls
from lmray.config.base import ClassSelector, ComponentConfig, Config
from lmray.config.plugins import allow_loaded_plugins
from lmray.config.reader import parse_value
from lmray.config.tree import Document, Path_, get_value, set_value
from lmray.errors import ConfigError, Problem, did_you_mean

T = TypeVar("T", bound=Config)
BOUNDS = {
    "greater_than": ("gt", "greater than"),
    "greater_than_equal": ("ge", "greater than or equal to"),
    "less_than": ("lt", "less than"),
    "less_than_equal": ("le", "less than or equal to"),
}
"""Pydantic's error type -> the bound's attribute in field metadata, and its wording."""


def decode(cls: type[T], document: Document) -> T:
    """`document` as a `cls`. Raises ConfigError with every problem: line, dotted path, found, allowed, hint.
    Imports no plug-in, except within `allow_plugins`."""
    with allow_loaded_plugins():
        try:
            return cls.model_validate(document.tree)
        except ValidationError as error:
            errors = [one for one in error.errors(include_url=False) if not _is_secondary(one)]
            raise ConfigError.of([_to_problem(cls, document, one) for one in errors]) from None


def dump(config: Config) -> dict[str, Any]:
    """The plain tree of `config`, with JSON types only and every default written out. Only a field that is left to the
    plan or the device is missing. `decode` gives the same values again, all of which then count as written."""
    return config.model_dump(mode="json")


def dump_written(config: Config) -> dict[str, Any]:
    """The plain tree of the fields that were set in `config`, like a file that a user has written. `decode` inverts
    it, so this is the form in which to copy, change or send a job."""
    return config.model_dump(mode="json", exclude_unset=True)


def open_sections(tree: dict[str, Any], config: Config, place: Sequence[str | int]) -> None:
    """Adds the sections on the way to `place` that `tree`, the written form of `config`, leaves to their defaults. A
    change at `place` then applies to those defaults."""
    section: Any = config
    plain: Any = tree
    for key in place:
        if isinstance(section, Config) and key in type(section).model_fields and isinstance(plain, dict):
            section = getattr(section, str(key))
            if isinstance(section, Config):
                plain.setdefault(key, dump_written(section))
        elif isinstance(section, tuple) and str(key).isdigit() and int(key) < len(section):
            section = section[int(key)]
        else:
            section = section.get(key) if isinstance(section, dict) else None
        plain = get_value(plain, [str(key)])


def with_overrides(document: Document, overrides: Sequence[str]) -> Document:
    """`document` with each `a.b=value` applied. Raises ConfigError for text without `=` or with an empty key."""
    for override in overrides:
        key, equals, text = override.partition("=")
        parts = tuple(key.strip().split("."))
        if not equals or not all(parts):
            raise ConfigError(
                f"override `{override}`", "is not `key=value`", hint="write it like `train.learning_rate=2e-4`"
            )
        origin = f"override `{override}`"
        document = set_value(document, parts, parse_value(text, origin), origin)
    return document


def _is_secondary(error: ErrorDetails) -> bool:
    """Pydantic counts valid items only, so it calls a list too short when one of its items is wrong."""
    context = error.get("ctx") or {}
    return error["type"] == "too_short" and len(error["input"]) >= context["min_length"]


def _to_problem(cls: type[BaseModel], document: Document, error: ErrorDetails) -> Problem:
    path = tuple(error["loc"])
    where = f"{document.where(path)}: {'.'.join(map(str, path))}" if path else document.source
    context = error.get("ctx") or {}
    if error["type"] == "extra_forbidden":
        owner = _find_class_at(cls, document.tree, path[:-1])
        known = _list_keys(owner) if owner else ()
        return Problem(where, "unknown key", ", ".join(known) or None, did_you_mean(str(path[-1]), known))
    if error["type"] == "missing":
        return Problem(where, "is missing", None, f"add `{path[-1]}:`")
    if error["type"] == "value_error":
        found, _, hint = str(context.get("error", error["msg"])).partition("; hint: ")
        return Problem(where, found, None, hint or None)
    if error["type"] in ("member", "name"):
        found = error["msg"] if error["type"] == "member" else f"{error['input']!r} is {error['msg']}"
        return Problem(where, found, context.get("allowed") or None, context.get("hint") or None)
    allowed = error["msg"].removeprefix("Input should be ")
    if error["type"] == "model_type" and (owner := _find_class_at(cls, document.tree, path)) is not None:
        allowed = f"a mapping with {', '.join(_list_keys(owner))}"
    if error["type"] in BOUNDS and path and (owner := _find_class_at(cls, document.tree, path[:-1])) is not None:
        field = owner.model_fields.get(str(error["loc"][-1]))
        ends = _describe_bounds([field.annotation, *field.metadata]) if field else []
        allowed = " and ".join(dict.fromkeys(ends)) or allowed
    return Problem(where, f"found {_format_value(error['input'])}", allowed)


def _describe_bounds(parts: Sequence[Any]) -> list[str]:
    """The bounds of a numeric field, in words."""
    found = []
    for part in parts:
        ends = [(words, getattr(part, sign, None)) for sign, words in BOUNDS.values()]
        found += [f"{words} {end:g}" for words, end in ends if isinstance(end, float)]
        found += [f"{words} {end}" for words, end in ends if isinstance(end, int)]
        found += _describe_bounds(
            [*typing.get_args(part), *getattr(part, "__metadata__", ()), *getattr(part, "metadata", ())]
        )
    return found


def _format_value(value: object) -> str:
    text = redact_urls(repr(value))  # before the cut, after which a URL is not recognized
    return f"{text if len(text) <= 60 else text[:57] + '...'} ({type(value).__name__})"


def _list_keys(cls: type[BaseModel]) -> tuple[str, ...]:
    fields = tuple(cls.model_fields)
    return ("name", *fields) if issubclass(cls, ComponentConfig) else fields


def _find_class_at(cls: type[BaseModel] | None, tree: object, path: Path_) -> type[BaseModel] | None:
    """The config class that decodes the mapping at `path` of `tree`."""
    is_key = False
    for depth, key in enumerate(path):
        if isinstance(key, int) or is_key:
            is_key = False
            continue  # the item's class was found when the field's was
        field = cls.model_fields.get(key) if cls is not None else None
        if field is None:
            return None
        value = get_value(tree, [str(part) for part in path[: depth + 1]])
        is_key = isinstance(value, dict) and typing.get_origin(field.annotation) is dict
        if is_key or isinstance(value, list):
            value = get_value(value, [str(part) for part in path[depth + 1 : depth + 2]])
        cls = _find_field_class([field.annotation, *field.metadata], value)
    return cls


def _find_field_class(parts: Sequence[Any], value: object) -> type[BaseModel] | None:
    for part in parts:
        if isinstance(part, ClassSelector):
            return part.select_class(value)
    for part in parts:
        if isinstance(part, type) and not isinstance(part, types.GenericAlias) and issubclass(part, BaseModel):
            return part
        inner = [*typing.get_args(part), *getattr(part, "__metadata__", ())]
        if inner and (found := _find_field_class(inner, value)) is not None:
            return found
    return None

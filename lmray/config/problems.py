"""Turns pydantic's errors into the problems of a job file: where, what was found, what is allowed, and a hint."""

from __future__ import annotations

import types
import typing
from collections.abc import Sequence
from typing import Any

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from lmray.common.redaction import redact_urls
from lmray.config.base import ClassSelector, ComponentConfig
from lmray.config.tree import Document, Path_, get_value
from lmray.errors import Problem, did_you_mean

BOUNDS = {
    "greater_than": ("gt", "greater than"),
    "greater_than_equal": ("ge", "greater than or equal to"),
    "less_than": ("lt", "less than"),
    "less_than_equal": ("le", "less than or equal to"),
}
"""Pydantic's error type -> the bound's attribute in field metadata, and its wording."""


def list_problems(cls: type[BaseModel], document: Document, error: ValidationError) -> list[Problem]:
    """The problems for which `document` is no `cls`."""
    details = [one for one in error.errors(include_url=False) if not _is_secondary(one)]
    return [_to_problem(cls, document, one) for one in details]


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

"""Turns pydantic's errors into the problems of a job file: where, what was found, what is allowed, and a hint."""

from __future__ import annotations

import types
import typing
from collections.abc import Sequence
from typing import Any

import yaml
from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from lmray.common.redaction import redact_urls
from lmray.config.base import ClassSelector, Component, ComponentConfig
from lmray.config.short_forms import ShortSection
from lmray.config.tree import Document, Path_, get_value
from lmray.errors import Problem, did_you_mean

MAX_LISTED_KEYS = 12
"""A section with more keys is not listed in an error."""
MAX_VALUE_CHARS = 60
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
        return _describe_unknown_key(cls, document, path, where)
    if error["type"] == "missing":
        section = _find_class_at(cls, document.tree, path)
        allowed = section.short_form.example if section and issubclass(section, ShortSection) else None
        return Problem(where, "is missing", allowed, f"add `{path[-1]}:`")
    if error["type"] == "value_error":
        found, _, hint = str(context.get("error", error["msg"])).partition("; hint: ")
        return Problem(where, found, None, hint or None)
    if error["type"] in ("member", "name"):
        found = error["msg"] if error["type"] == "member" else f"{error['input']!r} is {error['msg']}"
        return Problem(where, found, context.get("allowed") or None, context.get("hint") or None)
    allowed = error["msg"].removeprefix("Input should be ")
    if error["type"] == "model_type" and (owner := _find_class_at(cls, document.tree, path)) is not None:
        allowed = _give_example(owner)
    if error["type"] == "tuple_type":
        is_item = isinstance(error["input"], str | int | float) and len(str(error["input"])) <= MAX_VALUE_CHARS
        allowed = f"a list, like `{redact_urls(_to_flow([error['input']]))}`" if is_item else "a list, like `[A, B]`"
    if error["type"] in BOUNDS and path and (owner := _find_class_at(cls, document.tree, path[:-1])) is not None:
        field = owner.model_fields.get(str(error["loc"][-1]))
        ends = _describe_bounds([field.annotation, *field.metadata]) if field else []
        allowed = " and ".join(dict.fromkeys(ends)) or allowed
    return Problem(where, f"found {_format_value(error['input'])}", allowed)


def _describe_unknown_key(cls: type[BaseModel], document: Document, path: Path_, where: str) -> Problem:
    owner = _find_class_at(cls, document.tree, path[:-1])
    if owner is None:
        return Problem(where, "unknown key")

    key = str(path[-1])
    known = _list_keys(owner)
    hint = did_you_mean(key, known) or _find_abbreviated(key, known)
    hint = _find_inner_key(owner, document, path) or hint or _find_other_component(cls, document, path)
    if len(known) <= MAX_LISTED_KEYS:
        return Problem(where, "unknown key", ", ".join(known) or None, hint)
    return Problem(where, "unknown key", None, hint or "docs/reference.md lists the fields of each section")


def _find_abbreviated(key: str, known: Sequence[str]) -> str | None:
    """A hint naming the keys for which `key` may stand, as `lr` and `epochs` do."""
    names = [name for name in known if "".join(word[:1] for word in name.split("_")) == key or key[:1] == name]
    names = names or [name for name in known if f"_{key}_" in f"_{name}_"]
    return f"did you mean {' or '.join(f'`{name}`' for name in names[:3])}?" if names else None


def _find_inner_key(owner: type[BaseModel], document: Document, path: Path_) -> str | None:
    """A hint for a key that belongs one level further in, such as `learning_rate` at the top of a job."""
    for name, field in owner.model_fields.items():
        value = get_value(document.tree, [*map(str, path[:-1]), name])
        inner = _find_field_class([field.annotation, *field.metadata], field.default if value is None else value)
        if inner is not None and path[-1] in inner.model_fields:
            return f"it belongs under `{name}`, like `{name}: {{{path[-1]}: ...}}`"
    return None


def _find_other_component(cls: type[BaseModel], document: Document, path: Path_) -> str | None:
    """A hint for a field of another implementation, such as a pruning ratio beside `method: sft`."""
    key = path[-1]
    holder = _find_class_at(cls, document.tree, path[:-2])
    field = holder.model_fields.get(str(path[-2])) if holder and len(path) > 1 else None
    component = next((mark for mark in field.metadata if isinstance(mark, Component)), None) if field else None
    if component is None:
        return None

    kind = component.component_type
    names = [name for name in kind.names() if key in kind.load(name).model_fields]
    return f"it is a field of {' and '.join(f'`{name}`' for name in names)}; set `name` to that" if names else None


def _give_example(section: type[BaseModel]) -> str:
    """How `section` is written: by its own example, or with its first fields that have a plain default."""
    if issubclass(section, ShortSection):
        return section.short_form.example
    fields = section.model_fields
    required = {name: "VALUE" for name, field in fields.items() if field.is_required()}
    defaults = [(name, field.default) for name, field in fields.items() if isinstance(field.default, str | int | float)]
    return f"a mapping, like `{_to_flow(required or dict(defaults[:2]))}`"


def _to_flow(value: object) -> str:
    return yaml.safe_dump(value, default_flow_style=True, allow_unicode=True, sort_keys=False).strip()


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
    return f"{text if len(text) <= MAX_VALUE_CHARS else text[: MAX_VALUE_CHARS - 3] + '...'} ({type(value).__name__})"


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

"""Decoding a plain tree into a frozen config and back, with all problems of a file in one error."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeVar

from pydantic import ValidationError

from lmray.config.base import Config
from lmray.config.plugins import allow_loaded_plugins
from lmray.config.problems import list_problems
from lmray.config.reader import parse_value
from lmray.config.short_forms import expand_short_forms, set_field
from lmray.config.tree import Document, get_value
from lmray.errors import ConfigError

T = TypeVar("T", bound=Config)


def decode(cls: type[T], document: Document) -> T:
    """`document` as a `cls`. Raises ConfigError with every problem: line, dotted path, found, allowed, hint.
    Imports no plug-in, except within `allow_plugins`."""
    with allow_loaded_plugins():
        try:
            return cls.model_validate(document.tree)
        except ValidationError as error:
            document = expand_short_forms(cls, document)  # the places of the errors are those of the long forms
            raise ConfigError.of(list_problems(cls, document, error)) from None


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


def with_overrides(document: Document, overrides: Sequence[str], cls: type[Config] = Config) -> Document:
    """`document` with each `a.b=value` applied. Both may have the short forms of `cls`. Raises ConfigError for text
    without `=` or with an empty key."""
    for override in overrides:
        key, equals, text = override.partition("=")
        parts = tuple(key.strip().split("."))
        if not equals or not all(parts):
            raise ConfigError(
                f"override `{override}`", "is not `key=value`", hint="write it like `train.learning_rate=2e-4`"
            )
        origin = f"override `{override}`"
        document = set_field(cls, document, parts, parse_value(text, origin), origin)
    return document

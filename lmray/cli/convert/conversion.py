"""A conversion in progress: the job so far, and the account of every key of the other tool's config.

A key is translated, has no effect, or is unsupported. One that no rule mentions is unsupported.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any, TypeVar

from lmray.cli.convert.tool_config import ToolConfig
from lmray.config.reader import parse_value
from lmray.errors import ConfigError, did_you_mean

T = TypeVar("T")
_OFF = ("false", "no", "n", "f", "off", "none", "0", "0.0", "", "[]", "{}")


@dataclass(frozen=True)
class Tables:
    """A tool's rules for the keys that its code does not translate. Rows list keys or wildcards, between spaces."""

    defaults: Mapping[str, Any] = field(default_factory=dict)
    no_effect: Mapping[str, str] = field(default_factory=dict)
    """Keys -> why they do not change what is learned."""
    unsupported: Mapping[str, str] = field(default_factory=dict)
    """Keys -> the nearest alternative. They have no effect while they are off, or, as `key=VALUE`, at that value."""
    aliases: Mapping[str, str] = field(default_factory=dict)
    """A key of Hugging Face's `TrainingArguments` -> the tool's name for it."""

    def __or__(self, other: Tables) -> Tables:
        return Tables(
            *({**mine, **theirs} for mine, theirs in zip(vars(self).values(), vars(other).values(), strict=True))
        )


class Conversion:
    """Reads the keys of `config`, and collects the job's fields. Reading a key does not account for it."""

    def __init__(self, config: ToolConfig, tables: Tables):
        self.config = config
        self.tables = tables
        self.defaults = dict(tables.defaults)
        self.fields = dict[str, Any]()
        """The job, by dotted key."""
        self.origins = dict[str, list[str]]()
        """The config's keys that each field comes from."""
        self.comments = dict[str, str]()
        self.no_effect = dict[str, str]()
        """Key -> the reason."""
        self.unsupported = dict[str, str]()
        """Key -> the nearest alternative."""
        self.differences = list[str]()
        self._looked_up = set[str]()

    def _resolve(self, key: str) -> str:
        return self.tables.aliases.get(key, key)

    def where(self, key: str) -> str:
        return self.config.lines.get(self._resolve(key), self.config.source)

    def has(self, key: str) -> bool:
        self._looked_up.add(self._resolve(key))
        return self.config.values.get(self._resolve(key)) is not None

    def get(self, key: str, default: object = None) -> Any:
        """The config's value, else the tool's default, else `default`."""
        return self.config.values[self._resolve(key)] if self.has(key) else self.defaults.get(key, default)

    def require(self, key: str) -> Any:
        if self.get(key) is None:
            hint = f"add `{key}`; only training configs are converted"
            raise ConfigError(self.config.source, f"has no `{key}`, which {self.config.tool} needs to train", hint=hint)
        return self.get(key)

    def is_on(self, key: str) -> bool:
        """Whether the value is set and not false, zero or empty, in any spelling of YAML 1.1 or argparse."""
        return str(self.get(key)).lower() not in _OFF

    def get_number(self, key: str, default: float = 0) -> Any:
        """Raises ConfigError if the value is not a number."""
        value = self.get(key, default)
        try:
            number = float(str(value))
        except ValueError:
            number = math.nan
        if not math.isfinite(number):
            raise ConfigError(f"{self.where(key)}: {self._resolve(key)}", f"found {value!r}", allowed="a number")
        if isinstance(value, int | float):
            return value
        return int(number) if number.is_integer() else number

    def get_names(self, key: str) -> list[str]:
        """A list, or a text with commas."""
        value = self.get(key, [])
        return [
            name
            for item in (value if isinstance(value, list) else str(value).split(","))
            if (name := str(item).strip())
        ]

    def open(self, key: str) -> list[str]:
        """Replaces a mapping or list by its items under dotted keys, which are accounted for one by one."""
        value = self.config.values.get(key)
        if not value or not isinstance(value, dict | list):
            return []
        items = {
            f"{key}.{name}": item for name, item in (value.items() if isinstance(value, dict) else enumerate(value))
        }
        del self.config.values[key]
        self.config.values |= items
        return list(items)

    def put(self, field: str, value: object, *keys: str, comment: str = "") -> None:
        """Sets a field of the job, as the translation of `keys`, or of the tool's default if it has none of them."""
        self.fields[field] = value
        self.origins[field] = [*self.origins.get(field, ()), *map(self._resolve, filter(self.has, keys))]
        self.comments[field] = comment

    def copy(self, fields: Mapping[str, str]) -> None:
        """Translates keys whose value stays the same: key -> field."""
        for key, name in fields.items():
            if self.get(key) is not None:
                self.put(name, self.get(key), key)

    def copy_flags(self, fields: Mapping[str, str]) -> None:
        for key, name in fields.items():
            if self.has(key) or self.is_on(key):
                self.put(name, self.is_on(key), key)

    def choose(self, key: str, choices: Mapping[str, T], instead: str = "") -> T | None:
        """The choice for the key's value. If there is none, the key is unsupported."""
        if (value := self.get(key)) is not None and str(value) not in choices:
            self.refuse(key, instead or f"one of {', '.join(choices)}")
        return choices.get(str(value))

    def ignore(self, patterns: str, reason: str) -> None:
        """Accounts for the remaining keys that match as having no effect."""
        for key in self._list_remaining():
            if any(fnmatchcase(key, self._resolve(pattern)) for pattern in patterns.split()):
                self.no_effect[key] = reason

    def refuse(self, key: str, instead: str) -> None:
        self.unsupported.setdefault(self._resolve(key), instead)

    def note(self, difference: str) -> None:
        """Reports a way in which the job differs from the config although its keys are translated."""
        if difference not in self.differences:
            self.differences.append(difference)

    def _list_remaining(self) -> list[str]:
        accounted = {*self.no_effect, *self.unsupported, *(key for keys in self.origins.values() for key in keys)}
        return [key for key in self.config.values if key not in accounted]

    def account_for_rest(self) -> None:
        """Applies the tables to the keys that are not accounted for."""
        self.no_effect |= {key: "empty" for key in self._list_remaining() if self.config.values[key] in (None, [], {})}
        for patterns, instead in self.tables.unsupported.items():
            for key in self._list_remaining():
                for pattern, has_value, neutral in (item.partition("=") for item in patterns.split()):
                    if not fnmatchcase(key, pattern):
                        continue
                    if self._equals(key, neutral) if has_value else not self.is_on(key):
                        self.no_effect[key] = "off, or at its default"
                    else:
                        self.refuse(key, instead)
        for patterns, reason in self.tables.no_effect.items():
            self.ignore(patterns, reason)
        rows = (*self.tables.no_effect, *self.tables.unsupported, *self._looked_up)
        known = {item.partition("=")[0] for row in rows for item in row.split() if "*" not in item}
        for key in self._list_remaining():
            suggestion = did_you_mean(key, known - {key})
            self.refuse(key, f"none, as lmray does not know this key{f'; {suggestion}' if suggestion else ''}")

    def _equals(self, key: str, text: str) -> bool:
        value = parse_value(text, key)
        return self.is_on(key) if value is True else self.get(key) == value

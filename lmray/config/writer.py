"""Writing job files: values that `reader` reads back unchanged."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import yaml

from lmray.config import Config, Document, with_overrides
from lmray.config.reader import FLOAT, parse_value
from lmray.config.tree import get_value
from lmray.errors import ConfigError

MAX_INLINE_CHARS = 90


@dataclass(frozen=True)
class Scaffold:
    """A generated job file, with the findings to show to the user."""

    text: str
    findings: tuple[str, ...]


class _Dumper(yaml.SafeDumper):
    """Quotes every string that would be read as another type, and keeps each on one line."""

    def ignore_aliases(self, data: object) -> bool:
        """A list that occurs twice is written twice, and not as an anchor."""
        return True


def _represent_str(dumper: _Dumper, value: str) -> yaml.Node:
    return dumper.represent_scalar("tag:yaml.org,2002:str", value, style=None if _is_plain(value) else '"')


def _is_plain(value: str) -> bool:
    try:
        return parse_value(value, "") == value
    except ConfigError:
        return False


_Dumper.add_representer(str, _represent_str)


class _BlockDumper(yaml.SafeDumper):
    """Also quotes a string such as `12e3`, which is text to PyYAML and a number to `reader`."""


_BlockDumper.add_implicit_resolver("tag:yaml.org,2002:float", FLOAT, list("-+.0123456789"))


def to_yaml(tree: object, *, width: int | None = None) -> str:
    """`tree` (JSON types) as a file that both `reader` and plain PyYAML read back unchanged."""
    return yaml.dump(tree, Dumper=_BlockDumper, allow_unicode=True, sort_keys=False, width=width)


def to_inline_yaml(value: object) -> str:
    """`value` (JSON types) as one line of YAML that is valid anywhere in a file."""
    listed = yaml.dump([value], Dumper=_Dumper, default_flow_style=True, allow_unicode=True, sort_keys=False, width=1e9)
    return listed.rstrip()[1:-1]


def format_yaml_lines(tree: Mapping[str, Any]) -> Iterator[str]:
    """YAML with each short value on one line, and the longer ones as blocks."""
    for key, value in tree.items():
        name = to_inline_yaml(key)
        inline = to_inline_yaml(value)
        if len(inline) <= MAX_INLINE_CHARS:
            yield f"{name}: {inline}"
        elif isinstance(value, dict):
            yield f"{name}:"
            yield from (f"  {line}" for line in format_yaml_lines(value))
        elif isinstance(value, list) and all(item and isinstance(item, dict) for item in value):
            yield f"{name}:"
            for item in value:
                first, *rest = format_yaml_lines(item)
                yield f"  - {first}"
                yield from (f"    {line}" for line in rest)
        else:
            yield f"{name}: {inline}"


def expand_overrides(cls: type[Config], overrides: Sequence[str]) -> list[str]:
    """`overrides` of a `cls`, with `model=NAME` as `model.source=NAME`, and so on for each short form of a section.
    Raises ConfigError for a malformed override."""
    expanded = []
    for override in overrides:
        key = override.partition("=")[0].strip()
        empty = Document("command line", {})
        written = get_value(with_overrides(empty, [override]).tree, key.split("."))
        value = get_value(with_overrides(empty, [override], cls).tree, key.split("."))
        if value == written:
            expanded.append(override)
        elif isinstance(value, dict):
            expanded += [f"{key}.{name}={to_inline_yaml(inner)}" for name, inner in value.items()]
        else:
            expanded.append(f"{key}={to_inline_yaml(value)}")
    return expanded

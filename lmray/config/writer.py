"""Writing job files: a commented template filled with values that `reader` reads back unchanged."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from string import Template

import yaml

from lmray.config import Config, Document, with_overrides
from lmray.config.reader import parse_value
from lmray.config.tree import get_value
from lmray.errors import ConfigError


@dataclass(frozen=True)
class Scaffold:
    """A generated job file, with the findings to show to the user."""

    text: str
    findings: tuple[str, ...]


class _Dumper(yaml.SafeDumper):
    """Quotes every string that would be read as another type, and keeps each on one line."""


def _represent_str(dumper: _Dumper, value: str) -> yaml.Node:
    return dumper.represent_scalar("tag:yaml.org,2002:str", value, style=None if _is_plain(value) else '"')


def _is_plain(value: str) -> bool:
    try:
        return parse_value(value, "") == value
    except ConfigError:
        return False


_Dumper.add_representer(str, _represent_str)


def to_inline_yaml(value: object) -> str:
    """`value` (JSON types) as one line of YAML that is valid anywhere in a file."""
    listed = yaml.dump([value], Dumper=_Dumper, default_flow_style=True, allow_unicode=True, sort_keys=False, width=1e9)
    return listed.rstrip()[1:-1]


def fill_template(template: str, **values: object) -> str:
    """`template` with each `$name` replaced by its value as inline YAML."""
    return Template(template).substitute({name: to_inline_yaml(value) for name, value in values.items()})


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


def apply_overrides(text: str, overrides: Sequence[str]) -> str:
    """The generated job file `text` with each `a.b=value` applied. What stays the same keeps its comments. Raises
    ConfigError for a malformed override."""
    if not overrides:
        return text
    before = parse_value(text, "the draft")
    after = with_overrides(Document("the draft", before), overrides).tree
    lines = text.removesuffix("\n").split("\n")  # a file name may hold other line separators
    return "".join(f"{line}\n" for line in _rewrite_section(lines, before, after, indent=""))


def _rewrite_section(
    lines: Sequence[str], before: Mapping[str, object], after: Mapping[str, object], indent: str
) -> Iterator[str]:
    """Yields the lines of a section, which has its keys at `indent`, with the values `after` instead of `before`."""
    blocks: dict[str, list[str]] = {}
    for line in lines:
        if match := re.match(rf"{indent}(\w+):", line):
            blocks[match[1]] = [line]
        elif blocks:
            blocks[next(reversed(blocks))].append(line)
        else:
            yield line

    for key in dict.fromkeys([*blocks, *after]):
        if key not in after:
            continue
        old = before.get(key)
        new = after[key]
        block = blocks.get(key, [])
        is_nested = bool(block) and block[0].partition("#")[0].strip() == f"{key}:"
        if block and new == old:
            yield from block
        elif is_nested and isinstance(old, dict) and isinstance(new, dict) and new:
            yield block[0]
            yield from _rewrite_section(block[1:], old, new, f"{indent}  ")
        elif is_nested and isinstance(new, list) and new:
            yield block[0]
            yield from (f"{indent}  - {to_inline_yaml(item)}" for item in new)
        else:
            yield f"{indent}{to_inline_yaml(key)}: {to_inline_yaml(new)}"

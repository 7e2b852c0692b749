"""Writing job files: a commented template filled with values that `reader` reads back unchanged."""

from __future__ import annotations

from dataclasses import dataclass
from string import Template

import yaml

from lmray.config.reader import parse_value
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

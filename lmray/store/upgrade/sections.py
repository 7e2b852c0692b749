"""The sections of jobs as lmray 0.5.0 had them. Up to that release, no default of a field ever changed.

`sections.json` has an entry for each section, such as `DataSpec`, and for each component and kind of job, such as
`methods.sft` and `jobs.train`. The table describes the past, so it is never updated:

- `defaults`: the default of each field that has one.
- `parts`: the fields that hold sections. Each names its section or its type of component, after `*` if the field maps
  names to sections.
- `later`: the fields that came after the first release. At its default, such a field was left out of every digest.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

Tree = dict[str, Any]

_UNDUMPED = {
    "ChatServer": ("headers_file", "ca_bundle"),
    "DataSource": ("filter",),
    "EvalData": ("by_content", "stratify"),
    "mappings.columns": ("choices", "rename"),
    "mappings.decision": ("rename",),
    "recipes.label": ("labels",),
}
"""The fields that even a whole dump lacked at their default, as far as a stored digest covers them."""


@dataclass(frozen=True)
class Section:
    name: str
    defaults: Mapping[str, Any] = field(default_factory=dict)
    parts: Mapping[str, str] = field(default_factory=dict)
    later: tuple[str, ...] = ()

    def copy_default(self, name: str) -> Any:
        return deepcopy(self.defaults[name])

    def spell_out_default(self, name: str) -> Any:
        """The default of the field `name`, with all fields of the sections in it."""
        default = self.copy_default(name)
        for _, section, fields in walk_sections(self.parts.get(name, ""), default):
            fields.update(deepcopy(dict(section.defaults)) | fields)
        return default


@cache
def _read_table() -> dict[str, Section]:
    entries = json.loads(Path(__file__).with_name("sections.json").read_bytes())
    return {name: Section(name, **entry) for name, entry in entries.items()}


def find_section(part: str, tree: Mapping[str, Any]) -> Section:
    """Returns the entry for `tree`, which is a `part` such as `DataSpec` or `methods`. A plug-in's entry is empty."""
    table = _read_table()
    member = tree.get("kind" if part == "jobs" else "name")
    return table.get(part) or table.get(f"{part}.{member}") or Section(part)


def walk_sections(part: str, value: object, key: str = "") -> Iterator[tuple[str, Section, Tree]]:
    """Yields each section in `value` with its dotted key and its entry, outer sections first. The caller may change a
    section before the sections in it are visited."""
    if isinstance(value, list):
        for index, item in enumerate(value):
            yield from walk_sections(part, item, f"{key}{index}.")
    elif isinstance(value, dict) and part.startswith("*"):
        for name, item in value.items():
            yield from walk_sections(part[1:], item, f"{key}{name}.")
    elif isinstance(value, dict):
        section = find_section(part, value)
        yield key, section, value
        for name, inner_part in section.parts.items():
            yield from walk_sections(inner_part, value.get(name), f"{key}{name}.")


def to_digest_form(part: str, tree: Tree, *, is_whole: bool = False) -> Tree:
    """Returns `tree`, a dump of `part`, as the digests of scores have always covered it.

    Stored scores can be compared with new scores only if equal settings keep their digest. What is left out are fixed
    values and not today's defaults, so a changed default changes the digest, as it changes the score.

    Args:
        is_whole: Whether `tree` comes from `dump`, and not from `dump_for_run_key`.
    """
    reduced = deepcopy(tree)
    for _, section, fields in walk_sections(part, reduced):
        names = _UNDUMPED.get(section.name, ()) if is_whole else section.later
        for name in names:
            if name in fields and fields[name] == section.spell_out_default(name):
                del fields[name]
        if section.name == "mappings.columns" and "choices" not in fields:
            fields.pop("first_index", None)
        if section.name == "EvaluateArgs" and not fields.get("temperature"):  # 0.5.0 scored greedily, without the field
            fields.pop("temperature", None)
    return reduced

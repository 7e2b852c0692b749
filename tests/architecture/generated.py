"""The generated parts of the docs. `python -m tests.architecture.generated` rewrites them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

from lmray.component_types import COMPONENT_TYPES
from lmray.config.writer import to_inline_yaml
from lmray.job import KINDS
from lmray.serve.keys import ApiKey
from lmray.store.metrics.names import METRICS
from tests.architecture.advanced_fields import ADVANCED_FIELDS
from tests.architecture.cli_page import render_cli
from tests.architecture.markup import join_blocks, render_table, to_line
from tests.architecture.python_page import render_python
from tests.architecture.source import ROOT
from tests.architecture.support_matrix import render_support_matrix
from tests.families import render_family_matrix

INTRO = """# Job fields and metrics

Every field of a [job file](../configs/README.md) and of a [keys file](#keys-file), and every metric. Start at the kind
of your job, such as [train](#kind-train) or [serve](#kind-serve), and follow the links to its sections. Fields that are
rarely needed stand in a second table. `python -m tests.architecture.generated` writes this page from the code; these
commands print the same descriptions:

```sh
lmray schema train     # the JSON schema of a kind of job
lmray show adapters    # the implementations of a component type
```
"""
FIELD_HEAD = ("field", "type", "default", "meaning")
KEY_SUMMARY = """If an [endpoint's](serving.md) `http.api_keys_file` ends in `.yaml`, `.yml` or `.json`, the file has a
list `keys`, whose entries have these fields. Names and hashes must be unique. A limit of `null` means no limit. An
entry of `http.admin_keys_file` takes only `name`, `sha256` and `metrics`."""


def list_options(schema: dict[str, Any], defs: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """The alternatives of `schema`, with references resolved."""
    if "$ref" in schema:
        yield from list_options(defs[schema["$ref"].rpartition("/")[2]], defs)
    elif "anyOf" in schema:
        yield from (inner for option in schema["anyOf"] for inner in list_options(option, defs))
    else:
        yield schema


def describe_type(schema: dict[str, Any], defs: dict[str, Any], sections: dict[str, Any]) -> str:
    """The type in words. Adds the sections that it links to to `sections`."""
    parts = []
    for option in list_options(schema, defs):
        if "oneOf" in option:
            names = set(option["oneOf"][-1].get("enum", ()))
            key = next((key for key, kind in COMPONENT_TYPES.items() if set(kind.names()) <= names), None)
            parts.append(f"one of [{key}](#{key})" if key else "[plug-in](extending.md)")
        elif "properties" in option and "kind" in option["properties"]:
            kind = option["properties"]["kind"]["const"]
            parts.append(f"[{kind} job](#kind-{kind})")
        elif "properties" in option:
            sections.setdefault(option["title"], (option, defs))
            parts.append(f"[{option['title']}](#{option['title'].lower()}-section)")
        elif "enum" in option or "const" in option:
            parts += [f"`{to_inline_yaml(value)}`" for value in option.get("enum") or [option["const"]]]
        elif option.get("items") or option.get("prefixItems"):
            parts.append(f"list of {describe_type(option.get('items') or option['prefixItems'][0], defs, sections)}")
        elif isinstance(values := next(iter(option.get("patternProperties", {}).values()), None), dict) or isinstance(
            values := option.get("additionalProperties"), dict
        ):
            parts.append(f"mapping to {describe_type(values, defs, sections)}")
        else:
            signs = {"minimum": "≥", "exclusiveMinimum": ">", "maximum": "≤", "exclusiveMaximum": "<"}
            bounds = [f"{sign} {option[key]}" for key, sign in signs.items() if key in option]
            name = {"object": "mapping", "array": "list"}.get(kind := option.get("type", "any"), kind)
            parts.append(" ".join([name, *bounds]))
    return ", ".join(dict.fromkeys(parts))


@dataclass(frozen=True)
class FieldRow:
    name: str
    type: str
    default: str
    meaning: str


@dataclass(frozen=True)
class FieldTable:
    """The fields of a kind of job, a section or a component."""

    heading: str
    summary: str
    rows: tuple[FieldRow, ...]


def describe_default(field: dict[str, Any]) -> str:
    """Empty for a section with its own defaults."""
    default = field.get("default", {})
    if "$comment" in field:
        return f"[chosen](defaults.md), else `{to_inline_yaml(default)}`"
    if isinstance(default, dict):
        default = default.get("name", {})
    return "" if default == {} else f"`{to_inline_yaml(default)}`"


def read_table(heading: str, schema: dict[str, Any], defs: dict[str, Any], sections: dict[str, Any]) -> FieldTable:
    rows = []
    for name, field in schema.get("properties", {}).items():
        if name != "kind":
            default = "required" if name in schema.get("required", ()) else describe_default(field)
            rows.append(FieldRow(name, describe_type(field, defs, sections), default, field.get("description", "")))
    return FieldTable(heading, schema.get("description", "").partition("\n\n")[0], tuple(rows))


def read_key_tables() -> list[FieldTable]:
    """The fields of an entry in a keys file, followed by the entry's sections."""
    schema = ApiKey.model_json_schema()
    sections: dict[str, Any] = {}
    entry = read_table("API key", schema, schema["$defs"], sections)

    tables = [replace(entry, summary=KEY_SUMMARY)]
    for title, (section, defs) in sections.items():
        tables.append(read_table(f"{title} section", section, defs, {}))
    return tables


@cache
def read_tables() -> dict[str, list[FieldTable]]:
    """The tables of the reference, by chapter."""
    sections: dict[str, Any] = {}

    def read(heading: str, cls: Any) -> FieldTable:
        schema = cls.model_json_schema()
        return read_table(heading, schema, schema.get("$defs", {}), sections)

    jobs = [read(f"kind: {kind}", cls) for kind, cls in KINDS.items()]
    components = {
        key: [read(f"{key}: {name}", component_type.load(name)) for name in component_type.names()]
        for key, component_type in COMPONENT_TYPES.items()
    }
    found: dict[str, FieldTable] = {}
    while title := next((title for title in sections if title not in found), None):
        found[title] = read_table(f"{title} section", *sections[title], sections)
    return {"Jobs": jobs, "Sections": list(found.values()), **components, "Keys file": read_key_tables()}


def render_fields(table: FieldTable) -> str:
    usual, advanced = [], []
    for row in table.rows:
        rows = advanced if row.name in ADVANCED_FIELDS.get(table.heading, ()) else usual
        rows.append((f"`{row.name}`", row.type, row.default, row.meaning))
    rest = ("Rarely needed:", render_table(FIELD_HEAD, advanced)) if advanced else ()
    return join_blocks(f"### {table.heading}", to_line(table.summary), render_table(FIELD_HEAD, usual), *rest)


def render_reference() -> str:
    blocks = [INTRO]
    for chapter, tables in read_tables().items():
        blocks += [f"## {chapter}", *map(render_fields, tables)]
    rows = [(f"`{name}`", metric.unit, metric.help) for name, metric in METRICS.items()]
    metrics = render_table(("metric", "unit", "meaning"), rows)
    return join_blocks(*blocks, "## Metrics", "`base.X` is `eval.X` of the base model.", metrics)


def render_pages() -> dict[Path, str]:
    models = ROOT / "docs" / "models.md"
    tables = {"support matrix": render_support_matrix(), "test matrix": render_family_matrix()}
    marker = r"(?s)(<!-- generated: ([\w ]+) -->\n).*?(?=<!-- end -->)"
    text = re.sub(marker, lambda match: match[1] + tables[match[2]], models.read_text(encoding="utf-8"))
    pages = {"reference.md": render_reference(), "cli.md": render_cli(), "python.md": render_python()}
    return {models: text} | {ROOT / "docs" / name: page for name, page in pages.items()}


if __name__ == "__main__":
    for path, text in render_pages().items():
        if not path.exists() or path.read_text(encoding="utf-8") != text:
            path.write_text(text, encoding="utf-8")

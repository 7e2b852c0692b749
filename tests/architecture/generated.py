"""The generated parts of the docs. `python -m tests.architecture.generated` rewrites them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from lmray.components import COMPONENT_TYPES
from lmray.config.tree import YAML_NAMES, to_yaml_names
from lmray.config.writer import to_inline_yaml
from lmray.job import KINDS
from lmray.metrics.names import METRICS
from lmray.models.architectures import render_support_matrix
from tests.architecture.source import ROOT
from tests.families import render_family_matrix

INTRO = """# Reference

Every job field and metric. `python -m tests.architecture.generated` writes this page from the code; these commands
print the same:

```sh
lmray schema train     # the JSON schema of a kind of job
lmray show adapters    # the implementations of a component type
```
"""


def to_cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")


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


def render_fields(heading: str, schema: dict[str, Any], defs: dict[str, Any], sections: dict[str, Any]) -> str:
    rows = []
    for name, field in schema.get("properties", {}).items():
        if name in YAML_NAMES or name == "kind":
            continue
        default = to_yaml_names(field.get("default", {}))
        if isinstance(default, dict):
            default = default.get("name", {})
        shown = (
            "required"
            if name in schema.get("required", ())
            else ""
            if default == {}
            else f"`{to_inline_yaml(default)}`"
        )
        cells = (f"`{name}`", describe_type(field, defs, sections), shown, field.get("description", ""))
        rows.append(f"| {' | '.join(map(to_cell, cells))} |\n")
    summary = " ".join(schema.get("description", "").partition("\n\n")[0].split())
    table = "| field | type | default | meaning |\n|---|---|---|---|\n" + "".join(rows) if rows else ""
    return "\n".join(filter(None, (f"### {heading}\n", summary and f"{summary}\n", table)))


def render_reference() -> str:
    sections: dict[str, Any] = {}

    def render(heading: str, cls: Any) -> str:
        schema = cls.model_json_schema()
        return render_fields(heading, schema, schema.get("$defs", {}), sections)

    jobs = [render(f"kind: {kind}", cls) for kind, cls in KINDS.items()]
    components = []
    for key, component_type in COMPONENT_TYPES.items():
        components.append(f"## {key}\n")
        components += [render(f"{key}: {name}", component_type.load(name)) for name in component_type.names()]
    rendered: dict[str, str] = {}
    while title := next((title for title in sections if title not in rendered), None):
        rendered[title] = render_fields(f"{title} section", *sections[title], sections)
    metrics = "".join(f"| `{name}` | {metric.unit} | {to_cell(metric.help)} |\n" for name, metric in METRICS.items())
    metrics = "`base.X` is `eval.X` of the base model.\n\n| metric | unit | meaning |\n|---|---|---|\n" + metrics
    parts = [INTRO, "## Jobs\n", *jobs, "## Sections\n", *rendered.values(), *components, "## Metrics\n", metrics]
    return "\n".join(parts)


def render_pages() -> dict[Path, str]:
    models = ROOT / "docs" / "models.md"
    tables = {"support matrix": render_support_matrix(), "test matrix": render_family_matrix()}
    marker = r"(?s)(<!-- generated: ([\w ]+) -->\n).*?(?=<!-- end -->)"
    text = re.sub(marker, lambda match: match[1] + tables[match[2]], models.read_text(encoding="utf-8"))
    return {ROOT / "docs" / "reference.md": render_reference(), models: text}


if __name__ == "__main__":
    for path, text in render_pages().items():
        path.write_text(text, encoding="utf-8")

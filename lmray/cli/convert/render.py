"""Writes a conversion as a commented job file."""

from __future__ import annotations

import re
import textwrap
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from lmray.cli.convert.conversion import Conversion
from lmray.config.writer import to_inline_yaml

SECTIONS = (
    "kind",
    "name",
    "model",
    "data",
    "method",
    "adapter",
    "sharding",
    "train",
    "resources",
    "output",
    "report_to",
)
COMMENT_COLUMN = 48
WIDTH = 120
_SECRET = re.compile(r"(?<!eos_)(?<!bos_)token$|secret|passw|key$|webhook|credential|^env\b|kwargs", re.IGNORECASE)


def make_tree(c: Conversion) -> dict[str, Any]:
    tree = dict[str, Any]()
    for field in sorted(c.fields, key=lambda field: SECTIONS.index(field.partition(".")[0])):
        *parents, last = field.split(".")
        section = tree
        for parent in parents:
            section = section.setdefault(parent, {})
        section[last] = c.fields[field]
    return tree


def format_setting(c: Conversion, key: str) -> str:
    """`key: value` of the config, without a value that may be secret."""
    if key not in c.config.values:
        return key
    value = to_inline_yaml(c.config.values[key])
    return f"{key}: {'...' if _SECRET.search(key) or re.search('(?i)secret|passw|api_key|://[^/]*@', value) else value}"


def render_job(c: Conversion) -> str:
    lines = [
        *_wrap(f"Converted from {c.config.source} ({c.config.tool}). Comments name the keys that a value comes from.")
    ]
    lines += _render_section(c, make_tree(c), "")
    by_reason = defaultdict[str, list[str]](list)
    for key, reason in c.no_effect.items():
        by_reason[reason].append(key)
    unsupported = [f"{format_setting(c, key)}. Nearest: {instead}" for key, instead in c.unsupported.items()]
    for title, items in (
        ("UNSUPPORTED, so this job learns something else:", unsupported),
        (f"Differences from {c.config.tool}:", c.differences),
        ("No effect here:", [f"{', '.join(keys)} ({reason})" for reason, keys in by_reason.items()]),
    ):
        lines += (
            ["", f"# {title}", *(line for item in items for line in _wrap(item, "#   ", "#     "))] if items else []
        )
    return "\n".join(lines) + "\n"


def _render_section(c: Conversion, section: dict[str, Any], prefix: str) -> Iterator[str]:
    indent = "  " * prefix.count(".")
    for key, value in section.items():
        field = prefix + key
        if field not in c.fields and value.keys() != {"name"}:
            yield f"{indent}{key}:"
            yield from _render_section(c, value, f"{field}.")
            continue
        field, value = (field, value) if field in c.fields else (f"{field}.name", value["name"])
        head = f" {to_inline_yaml(value)}"
        body = []
        if isinstance(value, list) and value and isinstance(value[0], dict):
            head = ""
            body = [f"- {to_inline_yaml(item)}" for item in value]
        elif isinstance(value, str) and _is_block(value):
            head = " |-"
            body = value.split("\n")
        line = f"{indent}{key}:{head}"
        comment = _describe_origin(c, field)
        yield f"{line:<{COMMENT_COLUMN - 2}}  # {comment}" if comment else line
        yield from (f"{indent}  {text}" for text in body)


def _is_block(text: str) -> bool:
    """Whether `text` has several lines that a literal block keeps as they are."""
    return "\n" in text and text == text.strip() and text.replace("\n", "").isprintable()


def _describe_origin(c: Conversion, field: str) -> str:
    keys = ", ".join(dict.fromkeys(c.origins[field]))
    comment = c.comments[field]
    if not (keys or comment or field in ("kind", "name", "output.artifact")):
        return f"{c.config.tool}'s default"
    return to_one_line(": ".join(filter(None, (keys, comment))))


def to_one_line(text: str) -> str:
    return "".join(character if character.isprintable() else " " for character in text)


def _wrap(text: str, first: str = "# ", rest: str = "# ") -> list[str]:
    return textwrap.wrap(
        to_one_line(text),
        WIDTH,
        initial_indent=first,
        subsequent_indent=rest,
        break_long_words=False,
        break_on_hyphens=False,
    )

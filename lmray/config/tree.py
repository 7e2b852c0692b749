"""A plain tree with the source line of each key, and merging of trees."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from lmray.errors import ConfigError

Path_ = tuple[str | int, ...]
_COMPONENTS_WITH_DEFAULT = ("method", "adapter", "sharding", "engine")
"""Merged over `engine: vllm`, the mapping `{max_length: 512}` must keep that name, or it would mean the default."""
_REPLACED_IN_EVAL = {
    "sources": ("split", "by", "by_prompt", "by_content", "stratify"),
    "split": ("sources",),
    "by": ("by_prompt",),
    "by_prompt": ("by", "by_content"),
    "by_content": ("by_prompt",),
}
"""A way to validate in `data.eval` -> the keys of the ways that it cannot be combined with."""


@dataclass
class Document:
    """A decoded YAML tree; `lines` maps a dotted path (as a tuple) to `file:line`."""

    source: str
    tree: dict[str, Any]
    lines: dict[Path_, str] = field(default_factory=dict)

    def where(self, path: Path_) -> str:
        """`file:line` of `path`, or of its closest parent in the file."""
        for end in range(len(path), 0, -1):
            if path[:end] in self.lines:
                return self.lines[path[:end]]
        return self.source

    def folder(self, path: Path_) -> Path | None:
        """The folder of the file that sets `path`, else of the document; None if that is not a file."""
        files = (Path(re.sub(r":\d+$", "", place)) for place in (self.where(path), self.source))
        return next((file.parent for file in files if file.is_file()), None)


def merge(base: object, over: object) -> Any:
    """`over` merged over `base`. A mapping with another `name` selects another implementation, so it replaces the old
    one."""
    if not (isinstance(base, dict) and isinstance(over, dict)):
        return over
    if "name" in over and "name" in base and over["name"] != base["name"] and not _is_job(base):
        return over
    return base | {key: _merge_at(base, key, value) for key, value in over.items()}


def _is_job(tree: dict[str, Any]) -> bool:
    return "kind" in tree


def set_value(document: Document, path: Sequence[str], value: object, origin: str) -> Document:
    """A copy of `document` in which dotted `path` holds `value`; messages name `origin` in place of a line."""
    leaf: Any = value
    for depth in range(len(path) - 1, -1, -1):
        key = path[depth]
        parent = get_value(document.tree, path[:depth])
        if isinstance(parent, list):
            leaf = _replace_item(parent, key, leaf, origin)
        else:
            section = {"name": parent} if isinstance(parent, str) else {}  # `adapter: lora`, then `adapter.r=4`
            merged = leaf if depth < len(path) - 1 else _merge_at(parent, key, leaf)
            if isinstance(parent, dict):
                section = _drop_replaced(path[depth - 1], parent, {key: merged}) if depth else parent
            leaf = section | {key: merged}
    lines = {where: line for where, line in document.lines.items() if where[: len(path)] != tuple(path)}
    return Document(document.source, leaf, {**lines, tuple(path): origin})


def _merge_at(parent: object, key: str, value: object) -> Any:
    if not isinstance(parent, dict) or key not in parent:
        return value
    if key in _COMPONENTS_WITH_DEFAULT and isinstance(parent[key], str) and isinstance(value, dict):
        return merge({"name": parent[key]}, value)
    if isinstance(parent[key], dict) and isinstance(value, dict):
        return merge(_drop_replaced(key, parent[key], value), value)
    return value


def _drop_replaced(name: str, section: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    """The `section` called `name`, without the way to validate that `changes` choose another in place of."""
    if name != "eval":
        return section
    replaced = {old for key, value in changes.items() if value for old in _REPLACED_IN_EVAL.get(key, ())}
    return {key: value for key, value in section.items() if key not in replaced}


def get_value(tree: object, path: Sequence[str]) -> Any:
    """The value of `tree` at `path`, or None."""
    for key in path:
        if isinstance(tree, list):
            tree = tree[int(key)] if key.isdigit() and int(key) < len(tree) else None
        else:
            tree = tree.get(key) if isinstance(tree, dict) else None
    return tree


def remove_value(tree: object, path: Path_) -> None:
    """Removes the key at `path` from `tree`, if it is there."""
    section = get_value(tree, [str(key) for key in path[:-1]])
    if isinstance(section, dict):
        section.pop(path[-1], None)


def _replace_item(items: list, key: str, value: object, origin: str) -> list:
    if not key.isdigit() or int(key) >= len(items):
        hint = None if key.isdigit() else f"name the item first, like `0.{key}`"
        found = f"`{key}` is not an index of a list of {len(items)}"
        raise ConfigError(origin, found, allowed=f"0 to {len(items) - 1}", hint=hint)
    return [value if index == int(key) else item for index, item in enumerate(items)]

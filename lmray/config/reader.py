"""Reads a YAML file and its `extends:` parent into a plain tree with the line of each key.

`2e-4` is a number, `on` and `yes` are strings, and a duplicate key is an error. Environment variables are not expanded.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import yaml
from yaml.reader import ReaderError

from lmray.config.base import Config
from lmray.config.other_tools import check_not_other_tool
from lmray.config.shipped import find_job
from lmray.config.short_forms import merge_documents, set_field
from lmray.config.tree import Document, Path_, get_value
from lmray.errors import ConfigError

CHECK = "check indentation, brackets and quotes"
# Limits of a job file; nodes and depth are counted with aliases expanded.
MAX_BYTES = 2**20
MAX_NODES = 100_000
MAX_DEPTH = 64
FLOAT = re.compile(r"^[-+]?(?:\d+\.\d*|\.\d+|\d+(?=[eE]))(?:[eE][-+]?\d+)?$")
_SEPARATING = re.compile(r"^[ \t]*(?:#.*)?$|\S.*", re.MULTILINE)
"""Blank lines, comments, and what follows a line's indentation."""


class _Loader(yaml.SafeLoader):
    """YAML 1.2 scalars and tabs on PyYAML's safe loader."""

    def __init__(self, text: str):
        super().__init__(text)
        self._spaced = _SEPARATING.sub(lambda found: found[0].replace("\t", " "), text) + "\0"
        self.num_nodes = 0
        self.allows_duplicates = False

    def peek(self, index: int = 0) -> str:
        """The scanner sees a space for a tab that does not indent; values are still taken from the text itself."""
        return self._spaced[self.pointer + index]


_Loader.yaml_implicit_resolvers = {
    first: [(tag, pattern) for tag, pattern in resolvers if tag.endswith(":null")]
    for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
}
_Loader.add_implicit_resolver("tag:yaml.org,2002:int", re.compile(r"^[-+]?(?:0|[1-9]\d*)$"), list("-+0123456789"))
_Loader.add_implicit_resolver("tag:yaml.org,2002:bool", re.compile(r"^(?:true|false|True|False)$"), list("tTfF"))
_Loader.add_implicit_resolver("tag:yaml.org,2002:float", FLOAT, list("-+.0123456789"))


class Reading(NamedTuple):
    """What the reader must know of jobs, which lie above it. The defaults are for any other YAML file."""

    convert: Callable[[Document], Document] = lambda document: document
    """Is applied to each file as it is read, before the file is merged with others."""
    find_class: Callable[[dict[str, Any]], type[Config]] = lambda tree: Config
    """The class that has the short forms of a tree."""


PLAIN = Reading()


def read_document(path: str | Path, reading: Reading = PLAIN) -> Document:
    """Reads `path` and merges it over its parent, if any. Raises ConfigError if it is unreadable."""
    return _read(find_job(Path(path), path), (), reading)


def extend_document(document: Document, reading: Reading = PLAIN) -> Document:
    """Merges a job that has no file over its parents, which it names from the working directory."""
    return _resolve_extends(document, Path("job.yaml"), (), reading)


def parse_value(text: str, origin: str) -> Any:
    """The value of a command-line override `key=TEXT`, read as YAML would read it. Raises ConfigError at `origin`."""
    try:
        loader = _Loader(text)
        node = loader.get_single_node()
        return None if node is None else _to_tree(node, (), Document(origin, {}), loader)
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        reason = getattr(error, "problem", None) or error
        raise ConfigError(origin, f"malformed YAML: {reason}", hint="quote it as your shell and YAML need it") from None


def _read(path: Path, children: tuple[Path, ...], reading: Reading) -> Document:
    text = read_config_text(path)
    if not children:
        check_not_other_tool(text, path)
    document = reading.convert(parse_document(text, str(path)))
    return _resolve_extends(document, path, (*children, path.resolve()), reading)


def read_config_text(path: Path) -> str:
    """The text of a job file or another config. Raises ConfigError if it is unreadable or too large."""
    try:
        with open(path, encoding="utf-8") as file:
            text = file.read(MAX_BYTES + 1)
    except UnicodeDecodeError as error:
        raise ConfigError(str(path), f"is not UTF-8 at byte {error.start}", hint="save it as UTF-8") from None
    except OSError as error:
        raise ConfigError(str(path), f"cannot be read: {error.strerror}", hint="give the path of a job file") from None
    if len(text) > MAX_BYTES:
        raise ConfigError(str(path), "is too large for a job file", allowed="1 MiB", hint="is it the data file?")
    return text


def parse_document(text: str, path: str, *, allow_duplicates: bool = False) -> Document:
    """The YAML mapping `text` of the file `path`. With `allow_duplicates`, the last of equal keys wins, as in PyYAML.
    Raises ConfigError."""
    document = Document(path, {})
    loader = _make_loader(text, path)
    loader.allows_duplicates = allow_duplicates
    try:
        node = loader.get_single_node()
        document.tree = _to_tree(node, (), document, loader) if node is not None else {}
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        where = f"{path}:{mark.line + 1}" if mark else path
        problem = str(error.problem)
        found = f"{error.context}, {problem}" if problem.startswith("but ") else problem
        refers = mark is not None and any("${" in line for line in text.splitlines()[mark.line : mark.line + 1])
        hint = 'write a reference in quotes, like "${steps.train.artifact}"' if refers else CHECK
        raise ConfigError(where, f"malformed YAML: {found}", hint=hint) from None
    except (yaml.YAMLError, ValueError) as error:
        raise ConfigError(path, f"malformed YAML: {error}") from None
    except RecursionError:
        raise _make_depth_error(f"{path}:{loader.line + 1}") from None
    finally:
        loader.dispose()
    if not isinstance(document.tree, dict):
        raise ConfigError(path, "a job file is a mapping of keys to values", hint="start it with `kind: train`")
    return document


def _make_loader(text: str, path: str) -> _Loader:
    try:
        return _Loader(text)
    except ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        found = f"malformed YAML: contains the control character {chr(error.character)!r}"
        raise ConfigError(f"{path}:{line}", found, hint="remove it") from None


def _make_depth_error(where: str) -> ConfigError:
    found = "malformed YAML: a value is nested too deeply, or contains itself"
    return ConfigError(where, found, allowed=f"{MAX_DEPTH} levels", hint="remove the alias, or the brackets")


def _to_tree(node: yaml.Node, path: Path_, document: Document, loader: _Loader, *, depth: int = 0) -> Any:
    where = document.lines.setdefault(path, f"{document.source}:{node.start_mark.line + 1}")
    loader.num_nodes += 1
    if loader.num_nodes > MAX_NODES:
        raise ConfigError(where, "has too many values once its aliases are expanded", allowed=f"{MAX_NODES:,}")
    if depth > MAX_DEPTH:
        raise _make_depth_error(where)
    if isinstance(node, yaml.SequenceNode):
        return [_to_tree(one, (*path, at), document, loader, depth=depth + 1) for at, one in enumerate(node.value)]
    if not isinstance(node, yaml.MappingNode):
        return _construct_scalar(node, loader, where)
    tree = dict[str, Any]()
    merged = list[yaml.Node]()
    for key_node, value_node in node.value:
        here = f"{document.source}:{key_node.start_mark.line + 1}"
        if not isinstance(key_node, yaml.ScalarNode):
            raise ConfigError(here, "malformed YAML: a key is a list or a mapping", hint=CHECK)
        key = str(_construct_scalar(key_node, loader, here))
        if key == "<<" and key_node.style is None:
            merged += value_node.value if isinstance(value_node, yaml.SequenceNode) else [value_node]
            continue
        if key in tree and not loader.allows_duplicates:
            raise ConfigError(
                here, f"`{key}` is given twice", hint=f"it is already set at {document.lines[(*path, key)]}"
            )
        document.lines[(*path, key)] = here
        tree[key] = _to_tree(value_node, (*path, key), document, loader, depth=depth + 1)
    for one in merged:  # a mapping's own keys win, then those of the earlier one
        if not isinstance(one, yaml.MappingNode):
            raise ConfigError(where, "`<<` can only merge a mapping", hint="write `<<: *ANCHOR`")
        other = Document(document.source, {})
        tree = _to_tree(one, path, other, loader, depth=depth + 1) | tree
        document.lines = other.lines | document.lines
    return tree


def _construct_scalar(node: yaml.Node, loader: _Loader, where: str) -> Any:
    try:
        return loader.construct_object(node, deep=True)
    except (LookupError, AttributeError, TypeError):  # PyYAML's own, for a value that does not fit its tag
        raise ConfigError(where, f"malformed YAML: the value does not fit its tag `{node.tag}`", hint=CHECK) from None


def _resolve_extends(document: Document, path: Path, children: tuple[Path, ...], reading: Reading) -> Document:
    """Resolves `extends:` at the top level, in a nested `job:` and in pipeline steps, where a file name means the same.
    A child's value replaces its parent's, and mappings merge. Then applies each step's `changes:`."""
    for prefix in ((), ("job",), ("fine_tuning", "job")):
        _merge_parent(document, prefix, path, children, reading)

    steps = document.tree.get("steps")
    if not isinstance(steps, dict):
        return document
    for name in steps:
        step = document.tree["steps"][name]  # the changes of an earlier step have copied the tree
        if isinstance(step, dict):
            if isinstance(step.get("job"), str):
                step["job"] = {"extends": step["job"]}
            _merge_parent(document, ("steps", name, "job"), path, children, reading)
            document = _apply_changes(document, name, reading.find_class(document.tree))
    return document


def _merge_parent(
    document: Document, prefix: tuple[str, ...], path: Path, children: tuple[Path, ...], reading: Reading
) -> None:
    holder = get_value(document.tree, prefix)
    if not isinstance(holder, dict) or "extends" not in holder:
        return
    name = str(holder.pop("extends"))
    parent = find_job(path.parent / name, name)
    if parent.resolve() in children:
        raise ConfigError(document.where((*prefix, "extends")), f"`extends: {parent}` leads back to this file")
    if not parent.is_file():
        raise ConfigError(document.where((*prefix, "extends")), f"`extends` names a file that does not exist: {parent}")
    base = _read(parent, children, reading)
    own_lines = {where[len(prefix) :]: line for where, line in document.lines.items() if where[: len(prefix)] == prefix}
    merged = merge_documents(reading.find_class(base.tree | holder), base, Document(document.source, holder, own_lines))

    document.lines |= {prefix + where: line for where, line in merged.lines.items()}
    if prefix:
        get_value(document.tree, prefix[:-1])[prefix[-1]] = merged.tree
    else:
        document.tree = merged.tree


def _apply_changes(document: Document, name: str, cls: type[Config]) -> Document:
    step = document.tree["steps"][name]
    place = ("steps", name, "changes")
    changes = step.pop("changes", None)
    if changes is None:
        return document
    if not isinstance(changes, dict) or not isinstance(step.get("job"), dict):
        found = "changes nothing: the step has no `job`" if isinstance(changes, dict) else "is not a mapping"
        hint = "write it like `changes: {train.max_steps: 20}`, beside `job`"
        raise ConfigError(f"{document.where(place)}: {'.'.join(place)}", found, hint=hint)
    for key, value in changes.items():
        path = ("steps", name, "job", *key.split("."))
        document = set_field(cls, document, path, value, document.where((*place, key)))
    return document

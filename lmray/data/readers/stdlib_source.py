"""The `python:MODULE` source: texts from Python's standard library, which every machine has.

The module is parsed, never imported or run. Its top-level dict literals of names to texts become rows; for example,
`pydoc_data.topics` holds the language reference.
"""

from __future__ import annotations

import ast
import re
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from lmray.data.base import DataRow
from lmray.errors import DataError, did_you_mean

PREFIX = "python:"
_MODULE = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*")


def find_module_file(source: str) -> Path:
    """The source file of the module. Raises DataError if it is not in the standard library."""
    where, name = f"data source `{source}`", source.removeprefix(PREFIX)
    allowed = "modules of the standard library, like `python:pydoc_data.topics`"
    if not _MODULE.fullmatch(name) or name.partition(".")[0] not in sys.stdlib_module_names:
        hint = did_you_mean(name.partition(".")[0], sys.stdlib_module_names)
        raise DataError(where, f"`{name}` is not a module of the standard library", allowed=allowed, hint=hint)
    base = Path(sysconfig.get_path("stdlib"), *name.split("."))
    for path in (base.with_suffix(".py"), base / "__init__.py"):
        if path.is_file():
            return path
    raise DataError(where, f"`{name}` has no source in this Python's library", allowed=allowed)


def read_module_texts(source: str, path: Path) -> Iterator[DataRow]:
    """One row per text of the module, with the columns `name` and `text`. Raises DataError if there is none."""
    texts = _find_texts(ast.parse(path.read_bytes()))
    if not texts:
        where = f"data source `{source}`"
        raise DataError(where, "assigns no mapping of names to texts", hint="only dict literals are read")
    for number, (name, text) in enumerate(texts.items(), 1):
        yield DataRow(f"{source}:{number}", {"name": name, "text": text})


def _find_texts(tree: ast.Module) -> dict[str, str]:
    """Merges all top-level `{"name": "text"}` literals."""
    texts: dict[str, str] = {}
    for node in tree.body:
        value = _eval_dict(node.value) if isinstance(node, (ast.Assign, ast.AnnAssign)) else None
        if isinstance(value, dict) and all(isinstance(item, str) for pair in value.items() for item in pair):
            texts |= value
    return texts


def _eval_dict(node: ast.expr | None) -> Any:
    try:
        return ast.literal_eval(node) if isinstance(node, ast.Dict) else None
    except (ValueError, TypeError):  # not a pure literal, or an unhashable key
        return None

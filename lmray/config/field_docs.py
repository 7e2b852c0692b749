"""Field docstrings of configs, read from the source on demand: running a job needs none."""

from __future__ import annotations

import ast
import inspect
import textwrap
from functools import cache


def list_own_fields(cls: type) -> set[str]:
    """The names that `cls` itself annotates. An annotation may name a type that is imported only for checking."""
    from annotationlib import Format, get_annotations  # the Python of a remote command may lack it

    return set(get_annotations(cls, format=Format.FORWARDREF))


@cache
def read_field_docs(cls: type) -> dict[str, str]:
    """Field name -> docstring, from `cls` or its nearest base that declares the field."""
    docs: dict[str, str] = {}
    for base in reversed(cls.__mro__):
        declared = list_own_fields(base)
        docs = {name: text for name, text in docs.items() if name not in declared}
        if declared and hasattr(base, "model_fields"):
            docs |= _parse_docstrings(base)
    return docs


def _parse_docstrings(cls: type) -> dict[str, str]:
    try:
        (tree,) = ast.parse(textwrap.dedent(inspect.getsource(cls))).body
    except (OSError, TypeError):  # defined without source, as in a notebook
        return {}
    assert isinstance(tree, ast.ClassDef)
    return {
        field.target.id: inspect.cleandoc(below.value.value)
        for field, below in zip(tree.body, tree.body[1:], strict=False)
        if isinstance(field, ast.AnnAssign) and isinstance(field.target, ast.Name)
        if isinstance(below, ast.Expr) and isinstance(below.value, ast.Constant) and isinstance(below.value.value, str)
    }

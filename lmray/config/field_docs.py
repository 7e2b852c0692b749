"""The strings under a config's fields, read from the source when somebody asks for them: a job that runs needs none."""

from __future__ import annotations

import ast
import inspect
import textwrap
from functools import cache


@cache
def field_strings(cls: type) -> dict[str, str]:
    """Field -> the string under it, in `cls` or the nearest class that it is of."""
    found: dict[str, str] = {}
    for one in reversed(cls.__mro__):
        own = vars(one).get("__annotations__", {})
        found = {name: text for name, text in found.items() if name not in own}
        if own and hasattr(one, "model_fields"):
            found |= _under(one)
    return found


def _under(cls: type) -> dict[str, str]:
    try:
        (tree,) = ast.parse(textwrap.dedent(inspect.getsource(cls))).body
    except (OSError, TypeError):  # made where there is no source
        return {}
    assert isinstance(tree, ast.ClassDef)
    return {
        field.target.id: inspect.cleandoc(below.value.value)
        for field, below in zip(tree.body, tree.body[1:], strict=False)
        if isinstance(field, ast.AnnAssign) and isinstance(field.target, ast.Name)
        if isinstance(below, ast.Expr) and isinstance(below.value, ast.Constant) and isinstance(below.value.value, str)
    }

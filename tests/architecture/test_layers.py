"""Rules for imports that import-linter cannot express."""

from __future__ import annotations

import ast
import re
from graphlib import TopologicalSorter

import pytest

from tests.architecture.source import (
    assert_none,
    imported,
    name_of,
    nodes_of,
    python_files,
    tree_of,
)


def test_import_module_hides_no_cycle():
    """import-linter sees import statements only."""
    graph: dict[str, set[str]] = {}
    for path in python_files("lmray"):
        names = graph[name_of(path).removesuffix(".py").removesuffix("/__init__").replace("/", ".")] = set()
        for node in nodes_of(tree_of(path)):
            if isinstance(node, ast.ImportFrom):
                names |= {f"{node.module}.{alias.name}" for alias in node.names}
            if isinstance(node, ast.Call) and "import_module" in ast.unparse(node.func):
                names |= {str(arg.value) for arg in node.args if isinstance(arg, ast.Constant)}
    graph = {module: {n if n in graph else n.rpartition(".")[0] for n in names} for module, names in graph.items()}
    graph["lmray"] = set()
    TopologicalSorter(graph).prepare()


@pytest.mark.parametrize(
    ("internals", "home"),
    [
        (r"ray\b.*(\._|\.(experimental|dashboard|v2)\b)", "lmray/on_ray/private.py"),
        (r"transformers\.", "lmray/models/transformers_internals.py"),
        (r"(peft|accelerate)\.", "lmray/models/peft_internals.py"),
    ],
)
def test_internals_of_a_library_are_imported_in_one_module(internals, home):
    odd = [
        f"{name_of(path)}: line {node.lineno}: {name}"
        for path in python_files("lmray", "jobs")
        if name_of(path) != home
        for node in nodes_of(tree_of(path))
        for name in imported(node)
        if re.match(internals, name)
    ]
    assert_none(odd, f"hint: use a public API, or add it to {home} with a probe")

"""Rules for imports that import-linter cannot express."""

from __future__ import annotations

import ast
import re
from graphlib import TopologicalSorter

import pytest
import torch

from tests.architecture.source import (
    ROOT,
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
        (r"torch\b.*\._", "lmray/torch_internals.py"),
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


def test_private_attributes_of_torch_are_used_in_one_module():
    """Those that are reached from `torch`, those of its modules and tensors, and any that the one module uses."""
    home = ROOT / "lmray/torch_internals.py"
    known = {node.attr for node in nodes_of(tree_of(home)) if isinstance(node, ast.Attribute)}
    known |= {*dir(torch.nn.Module()), *dir(torch.Tensor)}

    def is_private(node: ast.AST) -> bool:
        if isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] == "torch":
            return any(alias.name.startswith("_") for alias in node.names)
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            return re.match(r"(torch[\w.]*\.|aten::)_[^_]", node.value) is not None
        if not isinstance(node, ast.Attribute) or not re.match("_[^_]", node.attr):
            return False
        owner = ast.unparse(node.value)
        return owner.partition(".")[0] in ("torch", "dist", "F") or (owner != "self" and node.attr in known)

    odd = []
    for path in set(python_files("lmray", "jobs")) - {home}:
        nodes = nodes_of(tree_of(path))
        own = {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
        for node in filter(is_private, nodes):
            if getattr(node, "attr", None) not in own:
                odd.append(f"{name_of(path)}: line {node.lineno}: {ast.unparse(node)}")
    assert_none(sorted(odd), f"hint: use a public API, or add it to {name_of(home)} with a probe")

"""Imports go down only, and Ray lives in one layer."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from graphlib import TopologicalSorter

from tests.architecture.source import (
    ROOT,
    assert_none,
    imported,
    name_of,
    nodes_of,
    python,
    python_files,
    read_layers,
    tree_of,
)

RAY_MAY_BE_IMPORTED_IN = ("lmray/on_ray/", "jobs/", "tests/on_ray/", "tests/e2e/", "tests/cluster/", "tests/bench/")


def test_the_contracts_of_pyproject_hold():
    code = "from importlinter.cli import lint_imports_command as run; run()"
    done = python(code, "--no-logo", "--no-cache", "--config", str(ROOT / "pyproject.toml"))
    assert done.returncode == 0, f"import-linter:\n{done.stdout}{done.stderr}"


def test_the_layers_are_in_the_order_of_the_design():
    heights = {name: -height for height, layer in enumerate(read_layers()) for name in layer}
    order = "units errors components config ops models data methods job evaluate train sweep on_ray cli __main__"
    found = [heights[name] for name in order.split()]
    assert found == sorted(found)
    assert heights["train"] == heights["serve"] < heights["generate"]
    assert heights["testing"] == heights["on_ray"]


def test_import_module_hides_no_cycle():
    """import-linter sees import statements only. The exceptions are those of its contracts."""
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
    graph["lmray.launcher.kinds"] = {name for name in graph["lmray.launcher.kinds"] if "on_ray" not in name}
    TopologicalSorter(graph).prepare()


def imports_ray(tree: ast.Module) -> Iterator[str]:
    """`line N: module` of every import of Ray, also by `import_module` or `__import__`."""
    for node in nodes_of(tree):
        names = imported(node)
        if isinstance(node, ast.Call):
            names = [arg.value for arg in node.args if isinstance(arg, ast.Constant) and isinstance(arg.value, str)]
        found = [name for name in names if name.partition(".")[0] == "ray"]
        if found and (not isinstance(node, ast.Call) or "import" in ast.unparse(node.func)):
            yield f"line {node.lineno}: {found[0]}"


def test_ray_is_imported_in_its_layer_only():
    below = [
        one for one in python_files("lmray", "jobs", "tests") if not name_of(one).startswith(RAY_MAY_BE_IMPORTED_IN)
    ]
    assert below
    odd = [f"{name_of(path)}: {one}" for path in below for one in imports_ray(tree_of(path))]
    assert_none(odd, "hint: ask the context")


def test_the_rule_sees_every_way_to_import_ray():
    code = 'import ray\nfrom ray.data import x\nimport_module("ray.serve")\nimportlib.import_module("ray")\n'
    code += 'def f():\n    __import__("ray")\nimport rays\nopen("ray")'
    assert sorted(one[:6] for one in imports_ray(ast.parse(code))) == [f"line {number}" for number in (1, 2, 3, 4, 6)]


def test_private_parts_of_ray_are_imported_in_one_module():
    odd = [
        f"{name_of(path)}: line {node.lineno}: {name}"
        for path in python_files("lmray", "jobs")
        if name_of(path) != "lmray/on_ray/private.py"
        for node in nodes_of(tree_of(path))
        for name in imported(node)
        if name.startswith("ray.") and re.search(r"\._|\.(experimental|dashboard|v2)\b", name)
    ]
    assert_none(odd, "hint: use a public API, or add it to lmray/on_ray/private.py with a test")

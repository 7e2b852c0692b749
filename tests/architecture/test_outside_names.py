"""Files outside the package name its modules and functions, where neither an import nor pyright would notice a rename:
manifests, the unit file, the Dockerfile, dashboards, configs, scripts and benchmarks."""

from __future__ import annotations

import ast
import inspect
import pkgutil
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from lmray.on_ray.jobs.tracking import MANAGER_KEY
from tests.architecture.source import ROOT, assert_none, name_of, nodes_of, text_files, tree_of

DOTTED_NAME = re.compile(r"(?<![\w./-])lmray(?:\.[A-Za-z_]\w*)+(?::[A-Za-z_]\w*)?")
NOT_PYTHON = {"lmray.service", "lmray.yaml", MANAGER_KEY}
MISSING = object()


def resolve(name: str) -> object:
    try:
        return pkgutil.resolve_name(name)
    except ImportError, AttributeError:
        return MISSING


def check_text(text: str) -> Iterator[str]:
    plain = text.replace("[.]", ".")  # in the unit file's patterns
    for name in sorted(set(DOTTED_NAME.findall(plain)) - NOT_PYTHON):
        if resolve(name) is MISSING:
            yield f"{name} does not exist"


def check_python(tree: ast.Module) -> Iterator[str]:
    """Imports from lmray and its tests, attributes of what they bind, calls of it, and names in strings."""
    nodes = nodes_of(tree)
    imports = dict(list_imports(nodes))
    for name in imports.values():
        if resolve(name) is MISSING:
            yield f"{name} does not exist"

    def find_name(node: ast.expr) -> str | None:
        first, dot, rest = ast.unparse(node).partition(".")
        if first in imports and re.fullmatch(r"[\w.]*", rest):
            return imports[first] + dot + rest
        return None

    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield from check_text(node.value)
        elif isinstance(node, ast.Attribute) and (name := find_name(node)) and resolve(name) is MISSING:
            yield f"{name} does not exist"
        elif isinstance(node, ast.Call) and (name := find_name(node.func)):
            yield from check_call(name, node)


def list_imports(nodes) -> Iterator[tuple[str, str]]:
    """The local and the full name of what is imported from this repository's packages."""
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] in ("lmray", "tests"):
            yield from ((alias.asname or alias.name, f"{node.module}.{alias.name}") for alias in node.names)
        elif isinstance(node, ast.Import):
            for alias in node.names:
                if alias.name.partition(".")[0] == "lmray":
                    yield alias.asname or alias.name, alias.name


def check_call(name: str, call: ast.Call) -> Iterator[str]:
    function = resolve(name)
    keywords = [keyword.arg for keyword in call.keywords]
    is_splatted = None in keywords or any(isinstance(argument, ast.Starred) for argument in call.args)
    if is_splatted or not (inspect.isfunction(function) or inspect.isclass(function)):
        return
    try:
        inspect.signature(function).bind(*call.args, **dict.fromkeys(keywords))
    except TypeError as error:
        yield f"{name} cannot be called so: {error}"
    except ValueError:  # a class that inherits its constructor from C has no signature
        pass


def check_sibling_imports(path: Path) -> Iterator[str]:
    """Benchmarks import each other by bare names. They are only read here, since some import a peer's library."""
    for node in nodes_of(tree_of(path)):
        if not isinstance(node, ast.ImportFrom) or node.module is None:
            continue
        for folder in {path.parent, ROOT / "benchmarks"}:
            sibling = folder / f"{node.module.replace('.', '/')}.py"
            if sibling.is_file():
                defined = list_bound_names(tree_of(sibling))
                yield from (f"{node.module}.{one.name} does not exist" for one in node.names if one.name not in defined)


def list_bound_names(tree: ast.Module) -> set[str]:
    names = {node.name for node in tree.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)}
    names |= {node.id for node in nodes_of(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    return names | {node.asname or node.name for node in nodes_of(tree) if isinstance(node, ast.alias)}


def check_file(path: Path) -> list[str]:
    if path.suffix == ".py":
        return [*check_python(tree_of(path)), *check_sibling_imports(path)]
    return list(check_text(path.read_text(encoding="utf-8")))


def test_every_name_outside_the_package_resolves():
    # Tests are run, and the manual's pages have their own rules (test_readme.py).
    paths = [
        path for path in text_files() if not name_of(path).startswith(("lmray/", "tests/")) and path.suffix != ".md"
    ]
    assert ROOT / "cluster/kuberay/base/cluster.yaml" in paths and ROOT / "benchmarks/train.py" in paths
    assert_none(f"{name_of(path)}: {problem}" for path in paths for problem in check_file(path))


@pytest.mark.parametrize(
    "text",
    [
        "- {name: CALLBACK, value: lmray.on_ray.serve.proxy.gone}",
        "import_path: lmray.on_ray.application:gone",
        "pgrep -f 'lmray[.]gone'",
        "python -m lmray.gone run",
    ],
)
def test_the_rule_sees_a_missing_name_in_text(text):
    (problem,) = check_text(text)
    assert "gone" in problem


@pytest.mark.parametrize(
    "code",
    [
        "from lmray.job import gone",
        "import lmray\nlmray.gone()",
        "from lmray import job\njob.TrainJob.gone",
        "from lmray.store.storage.files import write_json\nwrite_json(1, 2, gone=3)",
        "patch('lmray.train.trainer.gone')",
    ],
)
def test_the_rule_sees_a_missing_name_in_python(code):
    (problem,) = check_python(ast.parse(code))
    assert "gone" in problem

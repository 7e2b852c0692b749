"""`docs/python.md`: the public Python names, from their source and docstrings."""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator
from importlib import import_module
from typing import Any

import lmray
import lmray.errors
import lmray.plugins
from lmray.component_types import PLUGIN_TYPES
from lmray.config import ComponentConfig, Config, RenamedFields
from lmray.job import KINDS
from tests.architecture.markup import join_blocks, render_table, to_line

INTRO = """# Python API

The public names, which stay stable between releases. `python -m tests.architecture.generated` writes this page from the
code. [The guide](python-guide.md) shows how to run a job from Python, and [extending lmray](extending.md) how to
write a plug-in.
"""
ENTRY_POINTS = """## Entry points

These names are stable too, since scripts and manifests refer to them.

| module | names |
|---|---|
| `lmray.cli`, `lmray.cli.app` | `main` and `app`: the command line |
| `lmray.on_ray.application` | `endpoint`: builds the Ray Serve application of a serving job |
| `lmray.federate.flower.server`, `lmray.federate.flower.client` | `app`: Flower's ServerApp and ClientApp |
"""
NOTES = {
    "lmray": "`lmray.__version__` is the release. `import lmray` loads neither PyTorch nor Ray.",
    "lmray.job": "`load` and these classes are also names of `lmray`. "
    "`KINDS` maps the `kind` of a job file to its subclass of `Job`:",
    "lmray.plugins": "The base classes of plug-ins come first, then the types that their hooks take and return. A "
    "subclass must implement the members marked as required. A tensor's suffix gives its shape: B sequences, T tokens, "
    "E examples, N supervised tokens, P pairs or prompts, K completions of a prompt; O outputs, I inputs, r rank.",
    "lmray.testing.contracts": "The contract tests of the built-in components, to run on your own plug-in.",
    "lmray.testing.tiny": "Tiny random models, which a test builds without a download.",
    "lmray.testing.jobs": "Tiny data and jobs for tests.",
}
"""What stands below a module's heading."""
MEMBER_HEAD = ("member", "meaning")
SECTION = re.compile(r"^((?:Args|Attributes|Returns|Yields|Raises):(?:\n+ .*)+)", re.MULTILINE)
"""A section of a docstring in Google's style: its title, and the indented lines below the title."""
ENTRY = re.compile(r"(?P<name>[\w.*]+(?:, [\w.*]+)*):\s(?P<text>.+)", re.DOTALL)


def _list_defined(module: str) -> list[str]:
    """The functions and classes that `module` defines, without the private ones."""
    values = {name: value for name, value in vars(import_module(module)).items() if callable(value)}
    return [name for name, value in values.items() if value.__module__ == module and name[0] != "_"]


def list_public_names() -> dict[str, list[str]]:
    """By module. Of the plug-ins' names, the base classes come first."""
    bases = [kind.base.rpartition(".")[2] for kind in PLUGIN_TYPES.values()]
    errors = [name for name in _list_defined("lmray.errors") if name.endswith("Error")]
    skipped = {"__version__", "Job", *(cls.__name__ for cls in KINDS.values())}  # these stand below `lmray.job`
    return {
        "lmray": sorted(set(lmray.__all__) - skipped, key=lambda name: (name[0].isupper(), name)),
        "lmray.job": ["Job"],
        "lmray.context": ["Result"],
        "lmray.on_ray.jobs": ["Run", "submit"],
        "lmray.errors": errors,
        "lmray.plugins": [*bases, *(name for name in lmray.plugins.__all__ if name not in bases)],
        "lmray.testing.contracts": _list_defined("lmray.testing.contracts"),
        "lmray.testing.tiny": _list_defined("lmray.testing.tiny"),
        "lmray.testing.jobs": _list_defined("lmray.testing.jobs"),
        "lmray.serve.openapi": ["openapi_document"],
    }


def _parse(value: Any) -> Any:
    """The source is read instead of the object, whose `repr` depends on the versions of libraries."""
    return ast.parse(textwrap.dedent(inspect.getsource(value))).body[0]


def render_docstring(docstring: str) -> list[str]:
    """Returns a docstring as Markdown blocks. An indented paragraph is code, unless it belongs to a section."""
    blocks = []
    for index, part in enumerate(SECTION.split(docstring)):
        if index % 2:
            blocks += _render_section(part)
            continue
        for paragraph in re.split(r"\n\n(?=\S)|(?<=:)\n\n", part.strip("\n")):
            is_code = paragraph.startswith(" ")
            blocks.append(f"```text\n{textwrap.dedent(paragraph)}\n```" if is_code else to_line(paragraph))
    return [block for block in blocks if block]


def _render_section(section: str) -> list[str]:
    """Renders `Returns:` and `Yields:` as a paragraph, and the other sections as a list of their entries."""
    title, _, body = section.partition(":\n")
    if title in ("Returns", "Yields"):
        return [f"**{title}:** {to_line(body)}"]

    items = []
    for entry in re.split(r"\n(?=\S)", textwrap.dedent(body).strip()):
        match = ENTRY.fullmatch(entry)
        if match is None:
            raise ValueError(f"`{entry}` in `{title}:` is not `name: text`; hint: indent an entry's further lines")
        items.append(f"- `{match['name']}`: {to_line(match['text'])}")
    return [f"**{title}:**", "\n".join(items)]


def render_members(members: Iterable[tuple[str, str]]) -> list[str]:
    """Renders pairs of a declaration and its docstring as a table.

    A cell cannot hold a list, so a method whose docstring has sections gets its own heading below the table.
    """
    rows = []
    blocks = []
    for declared, docstring in members:
        if SECTION.search(docstring) and "(" in declared:
            blocks += [f"#### {declared.partition('(')[0]}", f"```text\n{declared}\n```", *render_docstring(docstring)]
        else:
            rows.append((f"`{declared}`", docstring))
    return [render_table(MEMBER_HEAD, rows), *blocks]


def _format_signature(node: ast.FunctionDef | ast.AsyncFunctionDef) -> str:
    arguments = re.sub(r"^(self|cls)(, |$)", "", ast.unparse(node.args))
    arguments = re.sub(r"(: [^=]+)=", r"\1 = ", arguments)
    return f"{node.name}({arguments})" + (f" -> {ast.unparse(node.returns)}" if node.returns else "")


def _format_type(annotation: ast.expr) -> str:
    """Without validation metadata."""
    if isinstance(annotation, ast.Subscript) and ast.unparse(annotation.value) == "Annotated":
        return _format_type(annotation.slice.elts[0])  # type: ignore[attr-defined]
    if isinstance(annotation, ast.BinOp):
        return f"{_format_type(annotation.left)} | {_format_type(annotation.right)}"
    return ast.unparse(annotation)


def _list_members(tree: ast.ClassDef) -> Iterator[tuple[str, str, str]]:
    """Name, declaration and description of a class's attributes, properties and methods."""
    for node, below in zip(tree.body, [*tree.body[1:], None], strict=True):
        if isinstance(node, ast.AnnAssign):
            name = ast.unparse(node.target)
            is_documented = isinstance(below, ast.Expr) and isinstance(getattr(below.value, "value", None), str)
            has_plain_default = node.value is not None and not isinstance(node.value, ast.Call)
            default = f" = {ast.unparse(node.value)}" if has_plain_default else ""
            yield name, f"{name}: {_format_type(node.annotation)}{default}", below.value.value if is_documented else ""
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            decorators = {ast.unparse(one) for one in node.decorator_list}
            is_property = bool(decorators & {"property", "cached_property"})
            declared = f"{node.name}: {ast.unparse(node.returns)}" if is_property else _format_signature(node)
            notes = ["Required."] * ("abstractmethod" in decorators) + ["Property."] * is_property
            yield node.name, declared, " ".join([*notes, ast.get_docstring(node) or ""])


def _render_description(own: ast.ClassDef, inherited: list[ast.ClassDef]) -> list[str]:
    """Renders the class's docstring, followed by the docstring of each base that the class's docstring names."""
    docstring = ast.get_docstring(own) or ""
    blocks = render_docstring(docstring)
    for base in inherited:
        if f"`{base.name}`" in docstring:
            blocks += render_docstring(ast.get_docstring(base) or "")
    return blocks


def _render_class(cls: type, places: dict[Any, str]) -> list[str]:
    """Renders the class's description, its members, and the members of its lmray bases that have no entry."""
    ours = [base for base in cls.__mro__[1:] if base.__module__.startswith("lmray.")]
    parent = next((base for base in ours if base in places and base is not Config), None)
    skipped = {*(parent.__mro__ if parent else ()), Config, ComponentConfig, RenamedFields}
    inherited = [_parse(base) for base in ours if base not in skipped]
    own = _parse(cls)
    members: dict[str, tuple[str, str]] = {}
    for tree in [own, *inherited]:
        for name, declared, meaning in _list_members(tree):
            if name == "__init__":
                members.setdefault(name, (declared.replace(name, cls.__name__).removesuffix(" -> None"), meaning))
            elif name[0] != "_":
                members.setdefault(name, (declared, meaning))
    return [
        *_render_description(own, inherited),
        f"Subclass of {_link(places[parent])}." if parent else "",
        *render_members(members.values()),
    ]


def _link(path: str) -> str:
    return f"[`{path}`](#{path.replace('.', '').lower()})"


def render_python() -> str:
    modules = {
        module: {f"{module}.{name}": getattr(import_module(module), name) for name in names}
        for module, names in list_public_names().items()
    }
    places: dict[Any, str] = {}
    for values in modules.values():
        for path, value in values.items():
            places.setdefault(value, path)
    blocks = [INTRO]
    for module, values in modules.items():
        blocks += [f"## {module}", NOTES.get(module, "")]
        if module == "lmray.job":
            rows = [(f"[`{kind}`](reference.md#kind-{kind})", f"`{cls.__name__}`") for kind, cls in KINDS.items()]
            blocks.append(render_table(("kind", "class"), rows))
        for path, value in values.items():
            blocks.append(f"### {path}")
            if places[value] != path:
                blocks.append(f"The same as {_link(places[value])}.")
            elif inspect.isclass(value):
                blocks += _render_class(value, places)
            else:
                node = _parse(value)
                blocks += [f"```text\n{_format_signature(node)}\n```", *render_docstring(ast.get_docstring(node) or "")]
    return join_blocks(*blocks, ENTRY_POINTS)

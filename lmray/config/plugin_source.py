"""The source code of a plug-in: which modules belong to it, their files, and their digest. Imports none of them.

A module inside a regular package stands for that whole package; one in a namespace package only for itself.
"""

from __future__ import annotations

import ast
import hashlib
import os
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import cache
from importlib import invalidate_caches
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, resolve_name
from itertools import accumulate
from pathlib import Path, PurePath


def find_source(module: str) -> ModuleSpec | None:
    """The outermost regular package that holds `module`, else the module; None if it has no file."""
    with suppress(ImportError, ValueError):
        for name in accumulate(module.split("."), "{}.{}".format):
            if (spec := find_spec(name)) is None or spec.origin is not None:
                return spec if spec is not None and spec.has_location else None
    return None


def get_root(spec: ModuleSpec) -> Path:
    """The folder on `sys.path` from which `spec` is imported."""
    depth = spec.name.count(".") + (spec.submodule_search_locations is not None)
    return Path(str(spec.origin)).absolute().parents[depth]


def list_files(spec: ModuleSpec, pattern: str = "*.py") -> dict[PurePath, Path]:
    """The file of a module, or a package's files that match `pattern`, by their path below an import root."""
    origin = Path(str(spec.origin))
    place = PurePath(*spec.name.split("."))
    if spec.submodule_search_locations is None:
        return {place.with_name(origin.name): origin}
    files = {file.relative_to(origin.parent): file for file in origin.parent.rglob(pattern) if file.is_file()}
    return {
        place / inner: files[inner]
        for inner in sorted(files)
        if not any(part.startswith(".") or part == "__pycache__" for part in inner.parts)
    }


def hash_sources(specs: Iterable[ModuleSpec]) -> str:
    """Digest of the Python files of `specs`, wherever they lie."""
    digest = hashlib.sha256()
    for place, file in sorted(item for spec in specs for item in list_files(spec).items()):
        digest.update(place.as_posix().encode() + b"\0" + hashlib.sha256(file.read_bytes()).digest())
    return f"sha256:{digest.hexdigest()[:16]}"


def add_working_directory() -> None:
    """Makes the modules of the working directory importable. It comes last, so that its files hide no library."""
    if os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())


def hash_code(reference: str) -> str:
    """Digest of the source behind `MODULE:NAME`, by the rules for plug-ins. Empty for code of lmray or of the standard
    library, and for a module that has no file or cannot be found."""
    module = reference.partition(":")[0]
    if module.partition(".")[0] in ("lmray", "__main__", *sys.stdlib_module_names):
        return ""
    add_working_directory()
    invalidate_caches()  # the file may be newer than this process
    source = find_source(module)
    if source is None:
        return ""

    root = get_root(source).resolve()
    is_installed = root.name in ("site-packages", "dist-packages")
    return hash_sources([source] if is_installed else follow_imports(source, [root, Path.cwd().resolve()]))


def follow_imports(first: ModuleSpec, folders: Collection[Path]) -> list[ModuleSpec]:
    """`first` and all that it imports from `folders`, directly or not."""
    found = {first.name: first}
    waiting = [first]
    while waiting:
        for name in {name for item in list_files(waiting.pop()).items() for name in _list_imports(*item)}:
            if name.partition(".")[0] in ("lmray", "__main__", *sys.stdlib_module_names):
                continue
            spec = find_source(name)
            if spec is not None and spec.name not in found and get_root(spec).resolve() in folders:
                found[spec.name] = spec
                waiting.append(spec)
    return [found[name] for name in sorted(found)]


@cache
def imports_plugin_api(cls: type) -> bool:
    """Whether the module of `cls`, or that of one of its base classes outside lmray, imports `lmray.plugins`."""
    modules = {base.__module__ for base in cls.__mro__ if not base.__module__.startswith(("lmray.", "pydantic."))}
    files = [Path(file) for name in modules if (file := getattr(sys.modules.get(name), "__file__", None))]
    names = (name for file in files if file.is_file() for name in _list_imports(PurePath(file.name), file))
    return any(f"{name}.".startswith("lmray.plugins.") for name in names)


def _list_imports(place: PurePath, file: Path) -> Iterator[str]:
    """What the import statements of `file` may name, also those inside functions."""
    try:
        tree = ast.parse(file.read_bytes())
    except (SyntaxError, ValueError):  # it cannot be imported either
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            with suppress(ImportError):
                module = resolve_name("." * node.level + (node.module or ""), ".".join(place.parent.parts))
                yield from (f"{module}.{alias.name}" for alias in node.names)

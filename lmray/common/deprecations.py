"""Deprecated names: an import hook that serves the old names in `renamed.json`, with a DeprecationWarning.

The table has five parts:

- `packages`: old path -> new path of a top-level package or module that moved whole. The old path, and every path below
  it, gives the same module object as the new path. This part applies first, so the other parts use the new paths.
- `modules`: old module -> new module.
- `names`: module -> old name -> `module:name`.
- `members`: module -> class -> old attribute -> new attribute.
- `keywords`: module -> class -> old argument of the constructor -> new argument.
"""

from __future__ import annotations

import json
import os
import sys
import warnings
from collections.abc import Sequence
from functools import cache, wraps
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any


@cache
def read_table() -> dict[str, dict[str, Any]]:
    with open(os.path.join(os.path.dirname(__file__), "renamed.json"), encoding="utf-8") as file:
        return json.load(file)


def _warn(old: str, new: str) -> None:
    warnings.warn(f"{old} was renamed to {new}", DeprecationWarning, stacklevel=3)


class Finder:
    """The entry of `sys.meta_path`. It leaves modules without old names to the ordinary import machinery."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not name.startswith("lmray."):
            return None
        table = read_table()
        package = "lmray." + name.split(".")[1]
        if package in table["packages"]:
            return _find_same_module(name, table["packages"][package] + name.removeprefix(package))

        if name in table["modules"]:
            return ModuleSpec(name, _MovedLoader(), is_package=True)  # type: ignore[arg-type]

        # A moved module is a package, so `python -m OLD` looks for `OLD.__main__`.
        parent, _, child = name.rpartition(".")
        if child == "__main__" and parent in table["modules"]:
            return ModuleSpec(name, _MainLoader(table["modules"][parent]))  # type: ignore[arg-type]

        if not any(name in table[part] for part in ("names", "members", "keywords")):
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _AliasLoader(name, spec.loader.path)
        return spec


def _find_same_module(old: str, new: str) -> ModuleSpec | None:
    """A spec that imports the module `new` under the name `old`, or None if `new` does not exist."""
    new_spec = find_spec(new)
    if new_spec is None:
        return None

    spec = ModuleSpec(old, _SameModuleLoader(new), origin=new_spec.origin)  # type: ignore[arg-type]
    spec.submodule_search_locations = new_spec.submodule_search_locations
    return spec


class _MovedLoader:
    """Loads a moved module as an empty one that forwards to its successor."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        successor = read_table()["modules"][module.__name__]
        _warn(module.__name__, successor)
        _add_old_names(module, successor)


class _MainLoader:
    """Loads the `__main__` of a moved module, which runs its successor as the program."""

    def __init__(self, successor: str):
        self.successor = successor

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        """Does nothing: an import must not start the program."""

    def get_code(self, name: str) -> CodeType:
        """The code that `python -m` runs."""
        source = f"import runpy; runpy.run_module({self.successor!r}, run_name='__main__', alter_sys=True)"
        return compile(source, f"<{name}>", "exec")


class _SameModuleLoader(_MainLoader):
    """Gives an old path the module of its new path, so that both paths share classes, state and patches."""

    def exec_module(self, module: ModuleType) -> None:
        if module.__name__ in read_table()["packages"]:
            _warn(module.__name__, self.successor)
        # An import returns what `sys.modules` holds afterwards, and drops the empty `module`.
        sys.modules[module.__name__] = import_module(self.successor)


class _AliasLoader(SourceFileLoader):
    """Loads a module from its source, then adds the old names of its contents."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        if module.__name__ in read_table()["names"]:
            _add_old_names(module)
        for name, members in read_table()["members"].get(module.__name__, {}).items():
            if name in vars(module):
                _add_old_members(vars(module)[name], members)
        for name, keywords in read_table()["keywords"].get(module.__name__, {}).items():
            _add_old_keywords(vars(module)[name], keywords)


def _add_old_names(module: ModuleType, successor: str | None = None) -> None:
    names = read_table()["names"].get(module.__name__, {})

    def get(name: str) -> Any:
        if name in names:
            home, _, new = names[name].partition(":")
            _warn(f"{module.__name__}.{name}", f"{home}.{new}")
            return getattr(import_module(home), new)
        if successor and name == "__all__":
            return [*names, *(key for key in vars(import_module(successor)) if not key.startswith("_"))]
        if successor and not name.startswith("__"):
            return getattr(import_module(successor), name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = get


class _OldMember:
    """A descriptor that forwards an attribute's old name to its new one."""

    def __init__(self, label: str, new: str):
        self.label = label
        self.new = new

    def __get__(self, instance: object, owner: type) -> Any:
        _warn(self.label, self.new)
        return getattr(owner if instance is None else instance, self.new)

    def __set__(self, instance: object, value: object) -> None:
        _warn(self.label, self.new)
        setattr(instance, self.new, value)


def _add_old_members(cls: Any, members: dict[str, str]) -> None:
    def forward_overrides(subclass: type, **options: object) -> None:
        """Makes a subclass's override of an old name count for the new name. Otherwise it would be ignored."""
        super(cls, subclass).__init_subclass__(**options)
        if subclass.__module__.startswith("lmray."):
            return
        for old in members.keys() & vars(subclass).keys():
            _warn(f"{cls.__name__}.{old}", members[old])
            setattr(subclass, members[old], vars(subclass)[old])

    for old, new in members.items():
        setattr(cls, old, _OldMember(f"{cls.__name__}.{old}", new))
    if "__init_subclass__" not in vars(cls):
        cls.__init_subclass__ = classmethod(forward_overrides)


def _add_old_keywords(cls: Any, keywords: dict[str, str]) -> None:
    """Lets the constructor take its renamed arguments under their old names too."""
    original_init = cls.__init__

    @wraps(original_init)
    def init(self: object, *args: object, **given: object) -> None:
        for old in keywords.keys() & given.keys():
            _warn(f"{cls.__name__}({old}=)", keywords[old])
            # The old name wins, because `dataclasses.replace` passes the previous value under the new one.
            given[keywords[old]] = given.pop(old)
        original_init(self, *args, **given)

    cls.__init__ = init

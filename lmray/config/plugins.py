"""Plug-ins: components from outside lmray, named by an installed package's entry point or as `MODULE:CLASS`.

Loading one runs its code. So `decode` accepts only those that this process has loaded already, unless its caller says
with `allow_plugins` that the text is the user's own.
"""

from __future__ import annotations

import inspect
import re
import sys
import traceback
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, reduce
from importlib import import_module, invalidate_caches
from importlib.machinery import PathFinder
from importlib.metadata import EntryPoint, EntryPoints, entry_points
from typing import Any, Literal

from lmray.common.logs import get_logger
from lmray.component_types import PLUGIN_TYPES, ComponentType
from lmray.config.field_docs import list_own_fields
from lmray.config.installation import describe_full_install, is_client_only
from lmray.config.places import list_job_folders
from lmray.config.plugin_source import find_source, follow_imports, get_root, hash_sources, imports_plugin_api
from lmray.errors import ConfigError, did_you_mean

logger = get_logger(__name__)

REFERENCE = r"^\w+(\.\w+)*:\w+(\.\w+)*$"
"""`MODULE:CLASS`."""
DIGEST_KEY = "plugin_digest"
"""Stands beside a plug-in's `name` in a dumped job, and so in every run key and cache key."""
RESERVED_FIELDS = ("name", DIGEST_KEY, "source")
"""The resume check skips fields called `source`, whose content it compares instead."""


@dataclass(frozen=True)
class Plugin:
    """A loaded plug-in, with all that another process needs to load the same code."""

    group: str
    """The entry point group of its component type."""
    name: str
    """The plug-in's name in a job: that of its entry point, else `reference`."""
    reference: str
    """`MODULE:CLASS` of its definition."""
    modules: tuple[str, ...]
    """The modules and packages of its source."""
    digest: str
    roots: tuple[str, ...]
    """The folders that they were imported from."""
    is_local: bool
    """Whether it is from the working directory or the job file's folder."""
    distribution: tuple[str, str] | None
    """Name and version of the package that has its entry point."""


_Permission = frozenset[str] | Literal["any", "loaded"]
_PERMISSION = ContextVar[_Permission | None]("plug-ins that a job may name", default=None)
_PLUGINS: dict[type, Plugin] = {}
_CLASSES: dict[tuple[str, str], type] = {}
"""The loaded plug-in classes, by group and by every name that has led to the class."""


def allow_plugins(names: Iterable[str] | None = None) -> AbstractContextManager[None]:
    """Within the block, a job may name exactly the plug-ins `names`. None: any, unless an outer block says less."""
    return _permit(_get_permission("any") if names is None else frozenset(names))


def allow_loaded_plugins() -> AbstractContextManager[None]:
    """Within the block, no plug-in is imported, unless an outer block allows it."""
    return _permit(_get_permission("loaded"))


def _get_permission(default: _Permission) -> _Permission:
    return default if (permission := _PERMISSION.get()) is None else permission


@contextmanager
def _permit(permission: _Permission) -> Iterator[None]:
    token = _PERMISSION.set(permission)
    try:
        yield
    finally:
        _PERMISSION.reset(token)


def list_names(kind: ComponentType) -> tuple[str, ...]:
    """The built-in implementations, then the installed ones; imports none of them."""
    return tuple(dict.fromkeys([*kind.names(), *sorted(_list_entries(kind).names)]))


def load_component(kind: ComponentType, name: str, *, digest: object = None) -> type:
    """The class that a job means by `name`. `digest`: that which a plug-in's source must have. Raises ConfigError."""
    if not kind.group or name in kind.names():
        for entry in _list_entries(kind).select(name=name):
            found = f"{_describe_origin(entry)} takes the name of the built-in {kind.label} `{name}`, and is ignored"
            _warn_once(f"{found}; hint: rename its entry point, or write `name: {entry.value}`")
        return kind.load(name)
    permission = _get_permission("any")
    cls = _CLASSES.get((kind.group, name))
    is_reference = re.fullmatch(REFERENCE, name) is not None
    entry = _find_entry(kind, name) if cls is None and not is_reference else None
    if not (cls is not None if permission == "loaded" else permission == "any" or name in permission):
        hint = "name it in your own job file; a federated site must also list it in `agrees.plugins`"
        raise ConfigError(kind.label, f"`{name}` is a plug-in, which is not allowed here", hint=hint)
    if cls is None or (is_reference and digest is None and permission != "loaded"):  # the folder may be another
        cls = _import_plugin(kind, name, entry)
    if digest is not None and cls in _PLUGINS and digest != _PLUGINS[cls].digest:
        found = f"the source of `{name}` has the digest {_PLUGINS[cls].digest}, not {digest}"
        raise ConfigError(kind.label, found, hint=f"use that version of it, or remove `{DIGEST_KEY}` to use this one")
    return cls


def find_component(kind: ComponentType, name: object) -> type | None:
    """Like `load_component`, but None for a name that is wrong in any way."""
    try:
        return load_component(kind, name) if isinstance(name, str) else None
    except ConfigError:
        return None


def load_reference(reference: str) -> type:
    """The plug-in `MODULE:CLASS`, of whichever type; for the command line. Raises ConfigError."""
    _add_job_folder(reference)
    cls = _import_class(reference, reference)
    if (kind := _find_type(cls)) is None:
        bases = ", ".join(kind.base.rpartition(".")[2] for kind in PLUGIN_TYPES.values())
        raise ConfigError(f"`{reference}`", "derives from no base class of `lmray.plugins`", allowed=bases)
    return load_component(kind, reference)


def load_components(kind: ComponentType) -> dict[str, type]:
    """All built-in and installed implementations by name. Warns of those that cannot be loaded."""
    classes = {}
    for name in list_names(kind):
        try:
            classes[name] = load_component(kind, name)
        except ConfigError as error:
            _warn_once(error.found)
    return classes


def get_plugin(cls: type) -> Plugin | None:
    """The plug-in that `cls` is. None for a built-in class, for one that no other process could import, and for a plain
    subclass: one that no job has named and that does not use `lmray.plugins`, whose stored runs have no digest."""
    if cls not in _PLUGINS and imports_plugin_api(cls) and (kind := _find_type(cls)):
        _register(kind, cls)
    return _PLUGINS.get(cls)


def find_plugins(tree: object) -> list[Plugin]:
    """The loaded plug-ins that a dumped job names, also among the choices of a sweep."""
    if isinstance(tree, str):
        return [_PLUGINS[cls] for (_, name), cls in [*_CLASSES.items()] if name == tree]
    if not isinstance(tree, dict | list):
        return []
    parts = tree.values() if isinstance(tree, dict) else tree
    return list(dict.fromkeys(plugin for part in parts for plugin in find_plugins(part)))


def restore_plugin(plugin: Plugin) -> Any:
    """A blank instance of `plugin`, for unpickling. Raises ConfigError if this process finds other code, or none."""
    cls = _CLASSES.get((plugin.group, plugin.name))
    if cls is None or _PLUGINS[cls].digest != plugin.digest:
        if not all(map(find_source, plugin.modules)):
            sys.path += [root for root in plugin.roots if root not in sys.path]
            invalidate_caches()
        cls = _import_class(plugin.name, plugin.reference)
        check_source(plugin)
        if _PLUGINS.setdefault(cls, plugin).digest != plugin.digest:
            found = "has changed since this process imported it"
            raise ConfigError(f"plug-in `{plugin.name}`", found, hint="restart the process, or its Ray")
        _CLASSES[plugin.group, plugin.name] = cls
    return object.__new__(cls)


def check_source(plugin: Plugin) -> None:
    """Raises ConfigError if the files of `plugin` differ from those that it was loaded from."""
    if hash_sources(filter(None, map(find_source, plugin.modules))) != plugin.digest:
        found = f"its source ({', '.join(plugin.modules)}) is not the one that the job was loaded with"
        hint = "undo the edit, or start the job again from a new process; every node needs the same version"
        raise ConfigError(f"plug-in `{plugin.name}`", found, hint=hint)


def _import_plugin(kind: ComponentType, name: str, entry: EntryPoint | None) -> type:
    if entry is None:
        _add_job_folder(name)
    cls = _import_class(name, name if entry is None else _get_reference(entry))
    if problem := _find_problem(kind, cls):
        raise ConfigError(kind.label, f"the plug-in `{name}` {problem[0]}", hint=problem[1])
    if not cls.__module__.startswith("lmray."):
        if cls not in _PLUGINS:
            _register(kind, cls)
        if cls not in _PLUGINS:
            hint = "define it with `class` at the top level of a module"
            raise ConfigError(kind.label, f"the plug-in `{name}` cannot be imported by workers", hint=hint)
        _CLASSES[kind.group, name] = cls
    return cls


def _find_type(cls: object) -> ComponentType | None:
    return next((kind for kind in PLUGIN_TYPES.values() if kind.is_base_of(cls)), None)


def _find_problem(kind: ComponentType, cls: Any) -> tuple[str, str] | None:
    """Why `cls` cannot be an implementation of `kind`, and a hint."""
    if not kind.is_base_of(cls):
        base = f"lmray.plugins.{kind.base.rpartition('.')[2]}"
        hint = f"its type is: {actual.label}" if (actual := _find_type(cls)) else "derive a class from that"
        return f"is not a subclass of `{base}`", hint
    if inspect.isabstract(cls):
        return f"does not implement `{'`, `'.join(sorted(cls.__abstractmethods__))}`", "add it to the class"
    own = [base for base in cls.__mro__ if not base.__module__.startswith(("lmray.", "pydantic."))]
    for field in RESERVED_FIELDS:
        if any(field in list_own_fields(base) for base in own):
            return f"has the field `{field}`, which lmray uses itself", "rename the field"
    return None


def _add_job_folder(reference: str) -> None:
    """Makes the module of `reference` importable if it is in a folder of the job. That folder comes last, so that its
    other files hide no library. Raises ConfigError if another module of that name comes first."""
    invalidate_caches()
    top = re.split(r"[.:]", reference)[0]
    for folder in map(str, list_job_folders()):
        if (own := PathFinder.find_spec(top, [folder])) is None:
            continue
        sys.path += [] if folder in sys.path else [folder]
        if own.origin is None:  # a plain folder
            continue
        found = find_source(top)
        if found is None or (found.origin != own.origin and hash_sources([found]) != hash_sources([own])):
            problem = f"the plug-in `{reference}` is in {own.origin}, but `import {top}` finds another module"
            raise ConfigError("plug-in", problem + (f": {found.origin}" if found else ""), hint="rename yours")
        return


def _import_class(name: str, reference: str) -> Any:
    module, _, path = reference.partition(":")
    try:
        loaded = import_module(module)
    except (Exception, SystemExit) as error:  # importing runs user code
        frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.name == "<module>"]
        place = f" at {frames[-1].filename}:{frames[-1].lineno}" if frames else ""
        is_missing = isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}.")
        folders = " or ".join(map(str, list_job_folders()))
        hint = f"put `{module.replace('.', '/')}.py` into {folders}, or install its package" if is_missing else None
        hint = f"name the module without `.py`: `{module[:-3]}:{path}`" if module.endswith(".py") else hint
        if hint is None and isinstance(error, ModuleNotFoundError) and is_client_only():
            hint = "import that inside the functions that use it, which run on the cluster"
            hint += f"; or {describe_full_install()}"
        found = f"the plug-in `{name}` failed to import{place}: {type(error).__name__}: {error}"
        raise ConfigError("plug-in", found, hint=hint or f'`python -c "import {module}"` shows the traceback') from None
    if (cls := _find_imported(reference)) is None:
        classes = [key for key, value in vars(loaded).items() if isinstance(value, type)]
        found = f"the plug-in `{name}` does not exist: {getattr(loaded, '__file__', None) or module} has no `{path}`"
        raise ConfigError("plug-in", found, hint=did_you_mean(path, classes))
    return cls


def _find_imported(reference: str) -> Any:
    """What `MODULE:CLASS` names; None if it does not exist, or the module has not been imported."""
    module, _, path = reference.partition(":")
    return reduce(lambda holder, name: getattr(holder, name, None), path.split("."), sys.modules.get(module))


def _get_reference(entry: EntryPoint) -> str:
    """What an entry point refers to, without extras and spaces. Unlike `entry.module`, this does not raise for a
    malformed value."""
    return "".join(entry.value.partition("[")[0].split())


def _register(kind: ComponentType, cls: type) -> None:
    """Records `cls`, unless it cannot be imported by its name. An entry point that leads to it gives it its name."""
    module = cls.__module__
    folders = list_job_folders()
    reference = f"{module}:{cls.__qualname__}"
    if module == "__main__" or _find_imported(reference) is not cls or (source := find_source(module)) is None:
        return
    entries = _list_entries(kind)
    usable = [one for one in entries if one.name not in kind.names() and len(entries.select(name=one.name)) == 1]
    entry = next((one for one in usable if _find_imported(_get_reference(one)) is cls), None)
    is_local = entry is None and get_root(source).resolve() in folders
    sources = follow_imports(source, folders) if is_local else [source]
    _PLUGINS[cls] = plugin = Plugin(
        group=kind.group,
        name=entry.name if entry else reference,
        reference=reference,
        modules=tuple(spec.name for spec in sources),
        digest=hash_sources(sources),
        roots=tuple(dict.fromkeys(str(get_root(spec)) for spec in sources)),
        is_local=is_local,
        distribution=(entry.dist.name, entry.dist.version) if entry and entry.dist else None,
    )
    _CLASSES[kind.group, plugin.name] = cls


def _find_entry(kind: ComponentType, name: str) -> EntryPoint:
    """The entry point `name`. Raises ConfigError unless exactly one installed package has it."""
    if name not in _list_entries(kind).names:  # it may have been installed since
        _scan_entries.cache_clear()
    entries = list(_list_entries(kind).select(name=name))
    known = list_names(kind)
    if not entries:
        hint = did_you_mean(name, known) or "name a class of your own as `MODULE:CLASS`, or install its package"
        raise ConfigError(kind.label, f"unknown {kind.label} `{name}`", allowed=", ".join(known), hint=hint)
    if len(entries) > 1:
        found = f"the {kind.label} `{name}` is in {' and '.join(sorted(map(_describe_origin, entries)))}"
        classes = " or ".join(sorted(f"`{entry.value}`" for entry in entries))
        raise ConfigError(kind.label, found, hint=f"name its class: {classes}")
    return entries[0]


def _list_entries(kind: ComponentType) -> EntryPoints:
    return _scan_entries(tuple(sys.path)).select(group=kind.group) if kind.group else EntryPoints(())


@cache
def _scan_entries(path: tuple[str, ...]) -> EntryPoints:
    """`path` is only the cache's key."""
    installed = entry_points()
    return EntryPoints(entry for kind in PLUGIN_TYPES.values() for entry in installed.select(group=kind.group))


def _describe_origin(entry: EntryPoint) -> str:
    return f"the package `{entry.dist.name}`" if entry.dist else f"`{entry.module}`"


@cache
def _warn_once(text: str) -> None:
    logger.warning(text)

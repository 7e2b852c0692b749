"""Finds the base model of an external adapter."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import Any

from lmray.config.places import cache_root
from lmray.errors import ArtifactError, LmrayError
from lmray.models.builtin import BUILTIN_MODELS
from lmray.models.importing.folder import ImportRequest
from lmray.models.loading.hub import parse_cached_repo_id
from lmray.models.loading.source import CONVERTED, ResolvedModel, find_model
from lmray.models.saved import SavedBase, read_base_source
from lmray.store.artifacts.artifact import Artifacts

ALLOWED = "a folder, a built-in name, a Hub id, artifact:NAME"
FIELD = "base_model_name_or_path"
_BNB_4BIT_SUFFIX = re.compile(r"(-unsloth)?-bnb-4bit$")
"""Name suffix of pre-quantized copies; the original model has the name without it."""


@dataclass(frozen=True)
class BaseReference:
    """A base model as named in an adapter's config."""

    source: str
    revision: str | None = None
    note: str | None = None


def find_adapter_base(
    folder: Path, config: Mapping[str, Any], request: ImportRequest, *, storage: str, suggest_base: Callable[[], str]
) -> tuple[ResolvedModel, tuple[str, ...]]:
    """The base model of the adapter in `folder`, with notes for the user: `--base` if given, else the one in `config`.
    `suggest_base` returns a hint on which other to try. Raises ArtifactError if it is not found."""
    if request.base:
        return find_named_base(request, storage=storage), ()
    where = f"adapter in {folder}"
    original = read_base_source(folder, config)
    copy = folder.resolve().parent / PurePath(config[FIELD]).name if original else None
    config = {**config, **original}
    named = config.get(FIELD)
    if not isinstance(named, str) or not named:
        raise ArtifactError(where, f"names no base model: `{FIELD}` is {named!r}", allowed=ALLOWED, hint=suggest_base())
    base = _parse_base_name(named, config.get("revision"), folder)
    try:
        return find_model(base.source, base.revision, storage=storage), (base.note,) if base.note else ()
    except LmrayError as error:
        if copy is not None and copy.is_dir():
            note = f"`{named}` is not available here, so its base model is the exported copy in {copy}"
            return find_model(str(copy)), (note,)
        found = f"was trained on `{named}`, which is not available here: {error.found}"
        hint = _make_download_hint(base.source, request) or suggest_base()
        raise ArtifactError(where, found, allowed=ALLOWED, hint=hint) from None


def find_named_base(request: ImportRequest, *, storage: str) -> ResolvedModel:
    """The model that `--base` names; a folder by absolute path, for later lookups. Raises what `find_model` raises."""
    named = str(request.base)
    is_local = named not in BUILTIN_MODELS and Path(named).expanduser().exists()
    return find_model(str(Path(named).expanduser().absolute()) if is_local else named, storage=storage)


def list_known_bases(artifacts: Artifacts) -> Iterator[str]:
    """Models available offline: local base models of registered artifacts, and cached built-in models."""
    versions = (version for name in artifacts.names() for version in artifacts.versions(name))
    seen = {str(SavedBase.from_artifact(version).source) for version in versions}
    cached = cache_root() / "models" / CONVERTED
    yield from (source for source in sorted(seen - set(BUILTIN_MODELS)) if Path(source).is_dir())
    yield from (name for name in BUILTIN_MODELS if (cached / name / "config.json").is_file())


def _parse_base_name(named: str, revision: object, folder: Path) -> BaseReference:
    """Resolves `named` on this machine. A path into another machine's cache still identifies the model."""
    path = PurePath(named)
    if path.parent.name == CONVERTED and path.name in BUILTIN_MODELS:
        return BaseReference(path.name)
    if Path(named).expanduser().is_dir():
        return BaseReference(str(Path(named).expanduser().absolute()))
    if (relative := folder / named).is_dir():
        return BaseReference(str(relative.resolve()))
    if repo := parse_cached_repo_id(path):
        return BaseReference(repo, path.name)
    if _BNB_4BIT_SUFFIX.search(named) and (original := _BNB_4BIT_SUFFIX.sub("", named)):
        note = f"it was trained on `{named}`, a 4-bit copy; its base model is `{original}`"
        return BaseReference(original, note=note)
    return BaseReference(named, revision if isinstance(revision, str) and named not in BUILTIN_MODELS else None)


def _make_download_hint(source: str, request: ImportRequest) -> str | None:
    if PurePath(source).is_absolute() or source.count("/") != 1:
        return None
    name = source.rpartition("/")[2]
    fetch = f"hf download {shlex.quote(source)} --local-dir {shlex.quote(name)}"
    return f"with network access: `{fetch} && {request.format_command(base=f'./{name}')}`"

"""The model that an adapter from elsewhere was trained on, by what the adapter says of it."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import Any

from lmray.artifacts.artifact import Artifacts
from lmray.config.places import cache_root
from lmray.errors import ArtifactError, LmrayError
from lmray.models.builtin import CATALOGUE
from lmray.models.importing.folder import Asked
from lmray.models.loading.hub import cached_id
from lmray.models.loading.source import CONVERTED, FoundModel, find_model

ALLOWED = "a folder, a catalogue name, a Hub id, artifact:NAME"
FIELD = "base_model_name_or_path"
_IN_FOUR_BITS = re.compile(r"(-unsloth)?-bnb-4bit$")
"""What the names of copies end with that were quantised for training; without it, it is the model itself."""


@dataclass(frozen=True)
class Said:
    """A model as an adapter's config names it."""

    source: str
    revision: str | None = None
    note: str | None = None


def find_foreign_base(
    folder: Path, config: Mapping[str, Any], asked: Asked, *, storage: str, others: Callable[[], str]
) -> tuple[FoundModel, tuple[str, ...]]:
    """The base of the adapter in `folder`, and what its owner should know of it: the model that is asked for, else that
    `config` names. `others` says which other to try. Raises ArtifactError where there is none."""
    if asked.base:
        return named_base(asked, storage=storage), ()
    where, named = f"adapter in {folder}", config.get(FIELD)
    if not isinstance(named, str) or not named:
        raise ArtifactError(where, f"names no base model: `{FIELD}` is {named!r}", allowed=ALLOWED, hint=others())
    base = _read(named, config.get("revision"), folder)
    try:
        return find_model(base.source, base.revision, storage=storage), (base.note,) if base.note else ()
    except LmrayError as error:
        found = f"was trained on `{named}`, which is not to be had here: {error.found}"
        hint = _hint(base.source, asked) or others()
        raise ArtifactError(where, found, allowed=ALLOWED, hint=hint) from None


def named_base(asked: Asked, *, storage: str) -> FoundModel:
    """The model that `--base` names; a folder by its whole path, for it is looked up again later. Raises what
    `find_model` raises."""
    named = str(asked.base)
    here = named not in CATALOGUE and Path(named).expanduser().exists()
    return find_model(str(Path(named).expanduser().absolute()) if here else named, storage=storage)


def known_bases(kept: Artifacts) -> Iterator[str]:
    """Models that can be had without a network: those that artifacts were trained on, and those of the catalogue that
    were used before."""
    seen = {str(artifact.base.get("source")) for name in kept.names() for artifact in kept.versions(name)}
    cached = cache_root() / "models" / CONVERTED
    yield from (source for source in sorted(seen - set(CATALOGUE)) if Path(source).is_dir())
    yield from (name for name in CATALOGUE if (cached / name / "config.json").is_file())


def _read(named: str, revision: Any, folder: Path) -> Said:
    """What `named` means on this machine: paths of other machines' caches say which model lay there."""
    path = PurePath(named)
    if path.parent.name == CONVERTED and path.name in CATALOGUE:
        return Said(path.name)
    if Path(named).expanduser().is_dir():
        return Said(str(Path(named).expanduser().absolute()))
    if (beside := folder / named).is_dir():
        return Said(str(beside.resolve()))
    if found := cached_id(path):
        return Said(found, path.name)
    if plain := _IN_FOUR_BITS.sub("", named) if _IN_FOUR_BITS.search(named) else "":
        return Said(plain, note=f"it was trained on `{named}`, a copy in 4 bits; its base is `{plain}`")
    return Said(named, revision if isinstance(revision, str) and named not in CATALOGUE else None)


def _hint(source: str, asked: Asked) -> str | None:
    if PurePath(source).is_absolute() or source.count("/") != 1:
        return None
    name = source.rpartition("/")[2]
    fetch = f"hf download {shlex.quote(source)} --local-dir {shlex.quote(name)}"
    return f"with a network: `{fetch} && {asked.again(base=f'./{name}')}`"

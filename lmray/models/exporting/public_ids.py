"""What a model of this machine is called where everyone can read it."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path, PurePath

from lmray.artifacts.artifact import Artifacts
from lmray.errors import ArtifactError
from lmray.models.builtin import CATALOGUE
from lmray.models.loading.hub import HUB, HubPlace, cached_id
from lmray.models.loading.source import ARTIFACT, CONVERTED

_ID = re.compile(r"[\w.\-]+/[\w.\-]+", re.ASCII)


@dataclass(frozen=True)
class PublicModel:
    """A model without the place where it lies here."""

    id: str | None = None
    """On the Hub, if it is there."""
    source: str | None = None
    """What lmray finds it by anywhere: a catalogue name, a Hub id."""
    changed: str | None = None
    """What is other than the model that `id` names."""
    license: str | None = None
    """As the Hub writes it, where it is known."""


def public_model(source: str | None, kept: Artifacts) -> PublicModel:
    """What to call the model that a job calls `source`; nothing for one that is only on this machine. A model of the
    store is called what it came from."""
    if source is None:
        return PublicModel()
    if source.startswith(ARTIFACT):
        return _kept(source.removeprefix(ARTIFACT), kept)
    if source.startswith(HUB):
        return PublicModel(*[HubPlace.parse(source).repo] * 2)
    path = PurePath(source)
    name = path.name if path.parent.name == CONVERTED else source
    if name in CATALOGUE:
        model = CATALOGUE[name]
        origin, _, changed = model.origin.partition(", ")
        return PublicModel(origin, name, changed or None, model.licence.lower())
    if found := cached_id(path):
        return PublicModel(found, found)
    if _ID.fullmatch(source) and not Path(source).exists():
        return PublicModel(source, source)
    return PublicModel()


def _kept(ref: str, kept: Artifacts) -> PublicModel:
    try:
        artifact = kept.find(ref)
    except ArtifactError:
        return PublicModel()
    came_from = str(artifact.origin.get("source", ""))
    source = came_from if artifact.kind == "model" and came_from.startswith(HUB) else artifact.base.get("source")
    first = public_model(source, kept)
    if source == came_from:
        return first
    return PublicModel(first.id, None, f"tuned further, `{artifact.ref}` in the store it was made in", first.license)

"""Maps a local model source to its public name."""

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
    """Public identity of a model, without local paths."""

    id: str | None = None
    """Its Hub id, if any."""
    source: str | None = None
    """A source that lmray resolves on any machine: a built-in name or a Hub id."""
    changed: str | None = None
    """Its difference from the model that `id` names."""
    license: str | None = None
    """The Hub's license identifier, if known."""


def public_model(source: str | None, artifacts: Artifacts) -> PublicModel:
    """The public identity of a `model.source`: empty if it is local only, and its origin's if it is registered."""
    if source is None:
        return PublicModel()
    if source.startswith(ARTIFACT):
        return _find_artifact_origin(source.removeprefix(ARTIFACT), artifacts)
    if source.startswith(HUB):
        return PublicModel(*[HubPlace.parse(source).repo] * 2)
    path = PurePath(source)
    name = path.name if path.parent.name == CONVERTED else source
    if name in CATALOGUE:
        model = CATALOGUE[name]
        origin, _, changed = model.origin.partition(", ")
        return PublicModel(origin, name, changed or None, model.licence.lower())
    if repo := cached_id(path):
        return PublicModel(repo, repo)
    if _ID.fullmatch(source) and not Path(source).exists():
        return PublicModel(source, source)
    return PublicModel()


def _find_artifact_origin(ref: str, artifacts: Artifacts) -> PublicModel:
    try:
        artifact = artifacts.find(ref)
    except ArtifactError:
        return PublicModel()
    origin = str(artifact.origin.get("source", ""))
    source = origin if artifact.kind == "model" and origin.startswith(HUB) else artifact.base.get("source")
    ancestor = public_model(source, artifacts)
    if source == origin:
        return ancestor
    return PublicModel(ancestor.id, None, f"further fine-tuned, registered as `{artifact.ref}`", ancestor.license)

"""Maps a local model source to its public name."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path, PurePath

from lmray.artifacts.artifact import Artifacts
from lmray.errors import ArtifactError
from lmray.models.builtin import BUILTIN_MODELS
from lmray.models.loading.hub import HUB_PREFIX, HubLocation, parse_cached_repo_id
from lmray.models.loading.source import ARTIFACT_PREFIX, CONVERTED

_ID = re.compile(r"[\w.\-]+/[\w.\-]+", re.ASCII)


@dataclass(frozen=True)
class PublicModel:
    """Public identity of a model, without local paths."""

    id: str | None = None
    """Its Hub id, if any."""
    source: str | None = None
    """A source that lmray resolves on any machine: a built-in name or a Hub id."""
    modification: str | None = None
    """Its difference from the model that `id` names."""
    license: str | None = None
    """The Hub's license identifier, if known."""


def find_public_model(source: str | None, artifacts: Artifacts) -> PublicModel:
    """The public identity of a `model.source`: empty if it is local only, and its origin's if it is registered."""
    if source is None:
        return PublicModel()
    if source.startswith(ARTIFACT_PREFIX):
        return _find_artifact_origin(source.removeprefix(ARTIFACT_PREFIX), artifacts)
    if source.startswith(HUB_PREFIX):
        return PublicModel(*[HubLocation.parse(source).repo] * 2)
    path = PurePath(source)
    name = path.name if path.parent.name == CONVERTED else source
    if name in BUILTIN_MODELS:
        model = BUILTIN_MODELS[name]
        origin, _, modification = model.origin.partition(", ")
        return PublicModel(origin, name, modification or None, model.license.lower())
    if repo := parse_cached_repo_id(path):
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
    source = origin if artifact.kind == "model" and origin.startswith(HUB_PREFIX) else artifact.base.get("source")
    ancestor = find_public_model(source, artifacts)
    if source == origin:
        return ancestor
    return PublicModel(ancestor.id, None, f"further fine-tuned, registered as `{artifact.ref}`", ancestor.license)

"""What made a version, in `artifacts/NAME/recipes/ID.json`. This has nothing to do with the recipes of synthetic data.

A run writes its recipe when it starts, and a registration copies that file. The copy lies beside the version, so it is
no part of the version's id, and no export has it. A recipe has the job's system message: only those who may read the
store may see it. `lmray.job.version_recipe` writes a recipe, and `lmray.launcher.remake` trains it again.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from pydantic import TypeAdapter

from lmray.errors import ArtifactError
from lmray.store.artifacts.artifact import Artifact, get_recipe_key
from lmray.store.storage.files import to_json
from lmray.store.storage.store import Store
from lmray.store.upgrade.formats import split_format, with_format

RECIPE_FILE = "recipe.json"
"""The recipe in a run's folder."""
RECIPE_PATTERN = "artifacts/*/recipes/*.json"


@dataclass(frozen=True)
class RecordedInput:
    """What an input was when the run read it. The field names are stored."""

    source: str
    """The input as the job names it, with the short form of a URL."""
    digest: str
    """The digest of the content, the version of an artifact, or the commit of a Hub dataset. Empty if it is unknown."""
    revision: str | None = None
    """The commit of a model or a dataset on the Hub."""


@dataclass(frozen=True)
class VersionRecipe:
    """The field names are stored."""

    job: dict[str, Any]
    """The job with every value, in the form of a run's stored job."""
    inputs: dict[str, RecordedInput]
    """By the dotted key of the field that names the input."""
    commit: str | None = None
    """The submitter's git commit; see `find_git_commit`."""
    libraries: dict[str, str] = field(default_factory=dict)
    """The version of Python and of each library, where the run began."""
    paths: dict[str, str] = field(default_factory=dict)
    """By dotted key, where a relative path of the job led: to an absolute path, or to a path among `uploads`."""
    uploads: dict[str, str] = field(default_factory=dict)
    """The SHA-256 of each file that came with the submission, by its path in the submission's working directory."""
    facts: dict[str, Any] = field(default_factory=dict)
    """From the plan of a training: `steps`, `train_examples`, `data_digest` and `machines`."""

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    def encode(self) -> bytes:
        return to_json(with_format(self.to_json())).encode()


def decode_recipe(content: bytes, where: str) -> VersionRecipe:
    """Raises ArtifactError at `where` if `content` is corrupt, or if a newer release has written it."""
    try:
        record: Mapping[str, Any] = json.loads(content)
        _, fields = split_format(record, where)
        return TypeAdapter(VersionRecipe).validate_python(fields)
    except (ValueError, TypeError):
        hint = "restore the file, or remove it; the model does not need it"
        raise ArtifactError(where, "is corrupt: not the recipe of a version", hint=hint) from None


def read_recipe(store: Store, version: Artifact) -> VersionRecipe | None:
    """Returns None if the version has no recipe, as after an import. Raises like `decode_recipe`."""
    key = get_recipe_key(version)
    content = store.get(key)
    return None if content is None else decode_recipe(content, f"{store.location}/{key}")

"""Models that belong to a team, as the endpoint sees them: adapters that only that team's keys may request.

Whoever implements `TeamModels` decides what they are called and where they are recorded.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Protocol

from lmray.store.artifacts.artifact import Artifact

PREFIX = "ft:"
"""How their names in requests begin."""
_ARTIFACT = re.compile(r"ft-[0-9a-f]{24}")


def is_team_artifact(name: str) -> bool:
    """Whether the artifact `name` is a team's fine-tuned model."""
    return _ARTIFACT.fullmatch(name) is not None


@dataclass(frozen=True)
class TeamModel:
    """One version of a team's model."""

    base: str
    """The base model's name in requests."""
    team: str
    artifact: Artifact


class TeamModels(Protocol):
    """The teams' models on the base models of one endpoint."""

    def is_model_name(self, name: str) -> bool:
        """Whether `name` has the form of such a model's name, whether or not the model exists."""
        ...

    async def find_model(self, name: str, team: str) -> TeamModel | None:
        """The version that `name` stands for; None unless `team` has it. Raises ArtifactError if it does not fit its
        base model, and RemoteError if the store cannot be read."""
        ...

    async def list_models(self, team: str) -> dict[str, TeamModel]:
        """All that `team` can request, by name."""
        ...

    def get_version(self, handle: str) -> Artifact | None:
        """The artifact of a `NAME@VERSION` that `find_model` has returned. May run on any thread."""
        ...

    def expire(self) -> None:
        """Makes the next request for each model read the store."""
        ...

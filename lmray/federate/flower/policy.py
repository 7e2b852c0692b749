"""What a site says of itself, and what it agrees to: the file of `lmray site`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from lmray.config import Config, HoldsPath, decode, read_document
from lmray.config.paths import found_beside
from lmray.errors import ConfigError
from lmray.federate.messages import PLANNED
from lmray.job import FederateJob, Site, Superlink, TrainJob
from lmray.job.base import Job

POLICY = "LMRAY_SITE"
"""The variable by which the processes of a site know its file."""
OWN = re.compile(r"(from-\d+/left/\d+)?")
"""Where a site leaves adapters within its place for one federation."""
Hour = Annotated[int, Field(ge=0, le=23)]


class Agreement(Config):
    """What others may ask of the site."""

    models: Annotated[tuple[str, ...], Field(min_length=1)]
    """Sources of models, as jobs write them, that it trains."""
    max_rounds: Annotated[int, Field(ge=1)] = 100
    """Of one federation."""
    max_local_steps: Annotated[int, Field(ge=1)] = 1000
    """Of one round."""
    only_in_sums: bool = False
    """What it learned leaves it masked alone, to be read in a sum with others'; see `protect.secure_aggregation`."""
    hours: tuple[Hour, Hour] | None = None
    """From when to when it works, by its own clock: `[20, 6]` is the night. Empty: always."""


class SitePolicy(Job):
    """A site's own file."""

    kind: str = "site"
    site: Site
    """With its data, which stays there."""
    superlink: Superlink
    private_key: Annotated[str | None, HoldsPath()] = None
    """Which the server knows the site by. Empty: anyone who reaches the server may say to be this site."""
    agrees: Agreement

    def check(self, job: FederateJob, asked: Mapping[str, Any] | None = None, *, now: datetime | None = None) -> None:
        """Raises ConfigError for what the site does not agree to. `asked`: the fields of an `Ask` or a `Look`, which
        need not keep to `job`."""
        trained: TrainJob = job.job
        asked = asked or {}
        rounds = max(job.rounds, asked.get("round", 1))
        steps = max(job.local_steps, asked.get("ends", 0) - asked.get("begins", 0))
        unplanned = sorted({*asked.get("changes", ()), *asked.get("weights", {}).get(self.site.name, ())} - PLANNED)
        refusals = {
            f"trains model `{trained.model.source}`": trained.model.source not in self.agrees.models,
            "runs code that comes with a model": trained.model.trust_remote_code,
            f"has {rounds} rounds": rounds > self.agrees.max_rounds,
            f"has {steps} steps a round": steps > self.agrees.max_local_steps,
            f"sets `{'`, `'.join(unplanned)}` in its plan": bool(unplanned),
            "asks for an adapter that is not its own": not OWN.fullmatch(asked.get("own", "")),
            "would see what the site learned": self.agrees.only_in_sums and not job.protect.secure_aggregation,
            "asks outside the site's hours": not self._works_at((now or datetime.now()).hour),
        }
        if found := next((words for words, refused in refusals.items() if refused), None):
            raise ConfigError(
                f"site `{self.site.name}`", f"the federation {found}, and the site does not agree to that"
            )

    def _works_at(self, hour: int) -> bool:
        if self.agrees.hours is None:
            return True
        first, last = self.agrees.hours
        return first <= hour < last if first < last else hour >= first or hour < last


def read_policy(path: str | Path) -> SitePolicy:
    """The policy in file `path`; relative paths lead from where the command is given, else from the file. Raises
    ConfigError with every problem."""
    document = read_document(path)
    document.tree.setdefault("name", (document.tree.get("site") or {}).get("name", "site"))
    policy = decode(SitePolicy, document)
    moved = found_beside(policy, document)
    policy = policy.changed(moved) if moved else policy
    if not policy.site.data:
        raise ConfigError(str(path), "names no data", hint="add `data: [{source: FILE}]` under `site`")
    return policy

"""The policy file of `lmray site`: a site's data and hardware, and the requests that it accepts."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from lmray.config import Document, HoldsPath, RenamedFields, decode, read_document
from lmray.config.paths import decoding_file_in, list_paths, resolve_beside_job
from lmray.config.plugins import allow_plugins
from lmray.errors import ConfigError
from lmray.federate.messages import PLANNED_KEYS
from lmray.job import FederateJob, Site, Superlink, TrainJob
from lmray.job.base import Job

POLICY_VARIABLE = "LMRAY_SITE"
"""Environment variable that passes the policy file to a site's processes."""
OWN_ADAPTER_PATH = re.compile(r"(from-\d+/left/\d+)?")
"""Paths at which a site saves its adapters, relative to its folder for one federation."""
REPLACED_KEYS = ("storage", "data.train.", "data.eval.", "output.", "report_to.", "sharding.")
"""Prefixes of the training job's paths that a site never opens, since it sets these keys itself."""
Hour = Annotated[int, Field(ge=0, le=23)]


class SiteLimits(RenamedFields):
    """Limits on what a federation may request of the site."""

    models: Annotated[tuple[str, ...], Field(min_length=1)]
    """Base models that the site trains, written as in a job's `model.source`."""
    max_rounds: Annotated[int, Field(ge=1)] = 100
    """Maximum number of rounds in one federation."""
    max_local_steps: Annotated[int, Field(ge=1)] = 1000
    """Maximum number of optimizer steps in one round."""
    require_secure_aggregation: bool = False
    """Accept only federations with `protect.secure_aggregation`, so that updates leave the site only masked."""
    hours: tuple[Hour, Hour] | None = None
    """Working hours, as start and end in the site's local time: `[20, 6]` is overnight. Default: always."""
    plugins: tuple[str, ...] = ()
    """Plug-ins that a federation may name, written as in its job. The site imports no other for it."""
    sources: tuple[str, ...] = ()
    """What else a federation may have the site read, written as in its job: `data.replay.source`, `adapter.init_from`,
    or a task's path. The site executes the Python code in an `include_path` that it lists here."""


class SitePolicy(Job):
    """A site's policy file."""

    kind: str = "site"
    site: Site
    """The site's name, hardware and data. The data never leaves it."""
    superlink: Superlink
    private_key: Annotated[str | None, HoldsPath()] = None
    """Private key file that authenticates the site. Without one, anyone who reaches the server can impersonate it."""
    agrees: SiteLimits

    def decode_job(self, tree: dict[str, Any]) -> FederateJob:
        """The job in a message of the server. Raises ConfigError, also for a plug-in that `agrees.plugins` lacks."""
        with allow_plugins(self.agrees.plugins):
            return decode(FederateJob, Document(f"the federation, at site `{self.site.name}`", tree))

    def check(self, job: FederateJob, request: Mapping[str, Any] | None = None, *, now: datetime | None = None) -> None:
        """Raises ConfigError if the policy rejects the request. `request`: the fields of a `TrainRequest` or an
        `EvalRequest`, which may be inconsistent with `job`."""
        trained: TrainJob = job.job
        request = request or {}
        rounds = max(job.rounds, request.get("round", 1))
        steps = max(job.local_steps, request.get("ends", 0) - request.get("begins", 0))
        overridden = {*request.get("changes", ()), *request.get("weights", {}).get(self.site.name, ())}
        unplanned = sorted(overridden - PLANNED_KEYS)
        is_exposed = self.agrees.require_secure_aggregation and not job.protect.secure_aggregation
        unlisted = [f"`{text}` as `{key}`" for key, text in _list_sources(trained) if text not in self.agrees.sources]
        engine = trained.evaluate.engine.name if trained.evaluate.engine and _evaluates_at_site(trained) else "native"
        refusals = {
            f"trains model `{trained.model.source}`": trained.model.source not in self.agrees.models,
            "sets `trust_remote_code`": trained.model.trust_remote_code,
            f"reads {' and '.join(unlisted)}, outside `agrees.sources`": bool(unlisted),
            f"evaluates on the engine `{engine}`": engine != "native",  # the others start or call any program
            f"has {rounds} rounds": rounds > self.agrees.max_rounds,
            f"has {steps} steps per round": steps > self.agrees.max_local_steps,
            f"sets `{'`, `'.join(unplanned)}` in its plan": bool(unplanned),
            "requests an adapter that is not its own": not OWN_ADAPTER_PATH.fullmatch(request.get("own", "")),
            "does not meet `agrees.require_secure_aggregation`": is_exposed,
            "sends a request outside the site's hours": not self._is_working_hour((now or datetime.now()).hour),
        }
        if problem := next((text for text, refused in refusals.items() if refused), None):
            raise ConfigError(f"site `{self.site.name}`", f"the federation {problem}, which the site's policy rejects")

    def _is_working_hour(self, hour: int) -> bool:
        if self.agrees.hours is None:
            return True
        first, last = self.agrees.hours
        return first <= hour < last if first < last else hour >= first or hour < last


def _evaluates_at_site(job: TrainJob) -> bool:
    """Independent of the federation's `sites` and `superlink`, which a site replaces with its own."""
    return job.data.eval is not None and job.data.eval.split is not None


def _list_sources(job: TrainJob) -> Iterator[tuple[str, str]]:
    """Key and value of everything that `job` would have a site read, but for the base model."""
    unread = REPLACED_KEYS if _evaluates_at_site(job) else (*REPLACED_KEYS, "evaluate.")
    for key, text, _ in list_paths(job):
        if key != "model.source" and not key.startswith(unread):
            yield key, text
    if initial := getattr(job.adapter, "init_from", None):
        yield "adapter.init_from", initial


def read_policy(path: str | Path) -> SitePolicy:
    """Reads a policy. Paths are relative to the working directory, or else to the file. Raises ConfigError."""
    document = read_document(path)
    document.tree.setdefault("name", (document.tree.get("site") or {}).get("name", "site"))
    with decoding_file_in(Path(path).parent):
        policy = decode(SitePolicy, document)
    moved = resolve_beside_job(policy, document)
    policy = policy.changed(moved) if moved else policy
    if not policy.site.data:
        raise ConfigError(str(path), "lists no data", hint="add `data: [{source: FILE}]` under `site`")
    return policy

"""The policy file of `lmray site`: a site's data and hardware, and the requests that it accepts."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field

from lmray.config import Config, Document, HoldsPath, decode, read_document
from lmray.config.paths import decoding_file_in, list_paths, resolve_beside_job
from lmray.config.plugins import allow_plugins
from lmray.errors import ConfigError
from lmray.federate.flower.error_codes import PolicyError
from lmray.federate.flower.inbound import InboundFilter
from lmray.job import FederateJob, Site, Superlink
from lmray.job.base import Job
from lmray.models.chat import read_template

POLICY_VARIABLE = "LMRAY_SITE"
"""Environment variable that passes the policy file to a site's processes."""
OWN_ADAPTER_PATH = re.compile(r"(from-\d+/left/\d+)?")
"""Paths at which a site saves its adapters, relative to its folder for one federation."""
REQUEST_COUNTERS = ("round", "since", "begins", "ends")
REQUEST_FIELDS = (*REQUEST_COUNTERS, "changes", "own", "config", "is_last", "weights")
"""The fields of a `TrainRequest` and of an `EvalRequest` that a server may set."""
CHECKED_PATHS = ("model.source", "data.train.", "data.eval.")
"""Prefixes of the training job's paths that need no entry in `agrees.sources`: the model, and what a site replaces."""
Hour = Annotated[int, Field(ge=0, le=23)]
TextField = Literal["job.model.chat_template_kwargs", "job.model.vision.processor_kwargs", "job.model.vocabulary"]


class SiteLimits(Config):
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
    a task's path or a benchmark of `lm_eval`. The site executes the Python code in an `include_path` that it lists."""
    revisions: tuple[str, ...] = ()
    """Values that `model.revision` may have. Default: only a model's default revision."""
    templates: tuple[Annotated[str, AfterValidator(read_template)], ...] = ()
    """The site's copies of the `.jinja` files that `model.chat_template` may be. Built-in templates need no entry."""
    fields: tuple[TextField, ...] = ()
    """Fields in which a federation may put text of its own. Single words in template variables need no entry."""


class SitePolicy(Job):
    """A site's policy file."""

    kind: str = "site"
    site: Site
    """The site's name, hardware and data. The data never leaves it."""
    superlink: Superlink
    private_key: Annotated[str | None, HoldsPath()] = None
    """Private key file that authenticates the site. Only a server on loopback without TLS takes a site without one."""
    agrees: SiteLimits

    @property
    def inbound_filter(self) -> InboundFilter:
        return InboundFilter(self.site.name, dict(self.agrees))

    def decode_job(self, tree: object) -> FederateJob:
        """The job in a message of the server. Raises PolicyError for what the allowlist refuses, before decoding reads
        a template or imports a plug-in, and ConfigError for an invalid job."""
        filtered = self.inbound_filter.filter_job(tree)
        with allow_plugins(self.agrees.plugins):
            job = decode(FederateJob, Document(f"the federation, at site `{self.site.name}`", filtered))

        for key, text, _ in list_paths(job):  # a plug-in's fields are known only now
            is_checked = key.removeprefix("job.").startswith(CHECKED_PATHS)
            if not is_checked and text not in self.agrees.sources:
                raise self._refuse(f"reads `{text}` as `{key}`, outside `agrees.sources`", "job", "sources")
        return job

    def check(self, job: FederateJob, request: Any = None, *, now: datetime | None = None) -> None:
        """Raises PolicyError if a job from `decode_job` or its request is beyond the site's limits. `request`: the
        fields of a `TrainRequest` or an `EvalRequest`, which may be inconsistent with `job`."""
        request = request or {}
        self._check_request(request)

        rounds = max(job.rounds, request.get("round", 1))
        if rounds > self.agrees.max_rounds:
            raise self._refuse(f"has {rounds} rounds", "rounds", "max_rounds")

        # A new run trains from step 0 to `ends`, wherever the request says that it begins.
        ends = request.get("ends", 0)
        mean_steps = math.ceil(ends / max(1, request.get("round", 1)))
        steps = max(job.local_steps, ends - request.get("begins", 0), mean_steps)
        if steps > self.agrees.max_local_steps:
            raise self._refuse(f"has {steps} steps per round", "local_steps", "max_local_steps")

        if self.agrees.require_secure_aggregation and not job.protect.secure_aggregation:
            found = "does not meet `agrees.require_secure_aggregation`"
            raise self._refuse(found, "protect.secure_aggregation", "require_secure_aggregation")
        if not self._is_working_hour((now or datetime.now()).hour):
            found = "the federation sends a request outside the site's hours"
            raise PolicyError(f"site `{self.site.name}`", found, code="outside_hours")

    def _check_request(self, request: object) -> None:
        if not isinstance(request, Mapping) or not request.keys() <= set(REQUEST_FIELDS):
            found = f"the federation sends a request with other fields than {', '.join(REQUEST_FIELDS)}"
            raise PolicyError(f"site `{self.site.name}`", found, code="unknown_field", field="request")

        for name in REQUEST_COUNTERS:
            count = request.get(name, 0)
            if type(count) is not int or count < 0:
                raise self._refuse(f"sends a request whose `{name}` is no count", f"request.{name}")

        own = request.get("own", "")
        if not isinstance(own, str) or not OWN_ADAPTER_PATH.fullmatch(own):
            raise self._refuse("requests an adapter that is not its own", "request.own")

        weights = request.get("weights", {})
        if not isinstance(weights, Mapping):
            raise self._refuse("sends `weights` that are not by site", "request.weights")
        self.inbound_filter.check_overrides(weights.get(self.site.name, {}))
        self.inbound_filter.check_overrides(request.get("changes", {}))

    def _refuse(self, found: str, field: str, setting: str = "") -> PolicyError:
        found = f"the federation {found}, which the site's policy rejects"
        return PolicyError(f"site `{self.site.name}`", found, field=field, setting=setting)

    def _is_working_hour(self, hour: int) -> bool:
        if self.agrees.hours is None:
            return True
        first, last = self.agrees.hours
        return first <= hour < last if first < last else hour >= first or hour < last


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
    if any(source.mapping and source.mapping.name == "decision" for source in policy.site.data):
        found = "has the mapping `decision`, whose question the federation's adapter would not record"
        raise ConfigError(str(path), found, hint="`mapping: {prompt: COLUMN, completion: COLUMN}`")
    return policy

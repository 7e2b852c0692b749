"""Which running endpoints follow a stage, and what a version must fit to be served by them.

Gateways write this into their leases, so that registry commands know it without a cluster.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any, Literal

from lmray.common.redaction import redact_urls
from lmray.models.chat import ChatSettings
from lmray.models.rope import RopeScaling
from lmray.serve.models.compatibility import AdapterRequirements
from lmray.serve.models.team_models import is_team_artifact
from lmray.store.artifacts import leases
from lmray.store.artifacts.artifact import ArtifactRef
from lmray.store.artifacts.stages import make_corrupt_error
from lmray.store.storage.store import Store, read_all

if TYPE_CHECKING:
    from lmray.serve.plan import ServePlan

Form = Literal["adapter", "canary", "merged", "model", "unmerged"]


@dataclass(frozen=True)
class Follower:
    """One way in which an endpoint follows a stage."""

    endpoint: str
    model: str
    """The base model's name in requests."""
    form: Form
    """`model` if the stage is the source of the base model; `unmerged` if the job also lists it under `adapters`."""
    version: str | None
    """The `NAME@VERSION` that answers to the artifact's name, canaries aside."""
    is_pattern: bool
    requirements: AdapterRequirements
    """What an adapter must fit, in this form."""
    task: str | None
    """That of an embedder or a reranker."""
    adapters: tuple[str, ...]
    """What the base model's named adapters follow."""
    binding_fields: tuple[str, ...]
    """From `list_binding_fields`."""
    fixed_length: int | None
    """From `get_fixed_length`."""


def describe_following(plan: ServePlan, versions: Iterable[str]) -> dict[str, Any]:
    """A base model's entry in a lease. `versions`: those that it and its adapters serve, canaries aside."""
    from lmray.serve.plan import get_stage_ref  # imports the sections of a job, which registry commands do not need

    adapters = [
        {"artifact": one.artifact, "stage": one.stage, "merged": one.merged, "canary": one.canary and one.canary.stage}
        for one in plan.served
    ]
    return {
        "model": plan.model_name,
        "stage": get_stage_ref(plan),
        "unmerged": plan.unmerged and f"{plan.unmerged.name}@{plan.unmerged.stage}",
        "task": None if plan.pooling is None else plan.pooling.task,
        "versions": sorted(versions),
        "adapters": adapters,
        "requirements": _encode_requirements(plan.adapter_requirements),
        "merged_requirements": _encode_requirements(plan.merged_requirements),
        "binding_fields": list(plan.binding_fields),
        "fixed_length": plan.fixed_length,
    }


def list_followers(store: Store, name: str, stage: str) -> list[Follower]:
    """The followers of `NAME@STAGE`, by endpoint. Raises ArtifactError for a corrupt lease."""
    now = time.time()
    latest: dict[str, tuple[float, list[Follower]]] = {}
    keys = [key for key in store.list(leases.FOLDER) if key.endswith(".json")]
    for key, content in read_all(store, keys).items():
        lease = leases.decode_lease(content)
        if lease is None:
            raise make_corrupt_error(store, key, "not a lease")

        # The lease of a gateway that was killed is older than that of its successor.
        is_outdated = lease.endpoint in latest and lease.renewed_at < latest[lease.endpoint][0]
        if is_outdated or lease.has_lapsed(now) or not lease.follows:
            continue
        try:
            found = [_find_follower(lease.endpoint, base, name, stage) for base in lease.follows]
        except (AttributeError, KeyError, TypeError, ValueError):
            raise make_corrupt_error(store, key, "not a lease") from None
        latest[lease.endpoint] = lease.renewed_at, [follower for follower in found if follower is not None]
    return [follower for endpoint in sorted(latest) for follower in latest[endpoint][1]]


def _find_follower(endpoint: str, base: Mapping[str, Any], name: str, stage: str) -> Follower | None:
    """The follower in one entry of `describe_following`."""
    named = [one for one in base["adapters"] if "*" not in one["artifact"]]
    selectors = named if is_team_artifact(name) else [*named, *base["adapters"]]  # exact names take precedence
    adapter = next((one for one in selectors if fnmatchcase(name, one["artifact"])), None)

    if base["unmerged"] == f"{name}@{stage}":
        form = "unmerged"
    elif base["stage"] == f"{name}@{stage}":
        form = "model"
    elif adapter is not None and adapter["stage"] == stage:
        form = "merged" if adapter["merged"] else "adapter"
    elif adapter is not None and adapter["canary"] == stage:
        form = "canary"
    else:
        return None

    return Follower(
        endpoint=endpoint,
        model=base["model"],
        form=form,
        version=next((ref for ref in base["versions"] if ref.startswith(f"{name}@")), None),
        is_pattern=form not in ("model", "unmerged") and adapter not in named,
        requirements=_decode_requirements(base["merged_requirements" if form == "merged" else "requirements"]),
        task=base["task"],
        adapters=tuple(str(ArtifactRef(one["artifact"], one["stage"])) for one in named),
        binding_fields=tuple(base["binding_fields"]),
        fixed_length=base["fixed_length"],
    )


def _encode_requirements(requirements: AdapterRequirements) -> dict[str, Any]:
    scaling = requirements.rope_scaling
    return {
        "source": redact_urls(requirements.source),
        "digest": requirements.digest,
        "rope_scaling": None if scaling is None else scaling.model_dump(mode="json", exclude_none=True),
        "max_adapter_bytes": requirements.max_adapter_bytes,
        "chat": None if requirements.chat is None else requirements.chat.to_record(),
        "max_lora_rank": requirements.max_lora_rank,
    }


def _decode_requirements(saved: Mapping[str, Any]) -> AdapterRequirements:
    return AdapterRequirements(
        source=saved["source"],
        digest=saved["digest"],
        rope_scaling=RopeScaling.from_record(saved),
        max_adapter_bytes=saved["max_adapter_bytes"],
        chat=None if saved["chat"] is None else ChatSettings.from_record(saved["chat"]),
        max_lora_rank=saved["max_lora_rank"],
    )

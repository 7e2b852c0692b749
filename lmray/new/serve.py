"""Generates a serve job for the artifacts in the store, promoted or not."""

from __future__ import annotations

import unicodedata
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

from lmray.common.proxies import is_loopback
from lmray.config import Document
from lmray.config.endpoint import Http
from lmray.config.writer import Scaffold, to_inline_yaml
from lmray.errors import ArtifactError, CapacityError
from lmray.job import decode_job
from lmray.job.serve import DEFAULT_STAGE, SingleModelJob
from lmray.models.loading.source import ARTIFACT_PREFIX
from lmray.models.saved import SavedBase, SavedModel
from lmray.serve.access import check_port
from lmray.serve.first_promotion import is_unused_stage
from lmray.serve.key_store import list_key_stores
from lmray.serve.models.team_models import is_team_artifact
from lmray.serve.promotion import PRODUCTION, propose_promotion
from lmray.serve.unmerged import find_reason_to_merge
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.store.audit.owners import format_owner, is_colleague
from lmray.store.storage.store import open_store

PORTS = range(8000, 8100)
Versions = dict[ArtifactRef, Artifact]
"""What the job names, and the version that this stands for now."""


def scaffold_serve_job(names: Sequence[str], *, name: str, address: tuple[str, int, str] | None = None) -> Scaffold:
    """A job that serves the artifacts `names` (`NAME`, `NAME@STAGE`), or else all that share the newest one's model.
    `address`: the host, port and route prefix, on a cluster that has a Ray Serve; by default, a free port.
    Raises ArtifactError if there are no artifacts."""
    registry = Artifacts(open_store())
    artifacts = _find_artifacts(registry, names)
    groups = _group_by_model(artifacts)
    if not names:
        newest = max(artifacts, key=lambda ref: artifacts[ref].created)
        groups = [group for group in groups if newest in group]
    served = [ref for group in groups for ref in group]
    saved = {ref: SavedModel.from_artifact(registry, artifacts[ref]) for ref in served}
    entries = [_make_entry(group, saved, names) for group in groups]
    unused = [ref for ref in served if is_unused_stage(registry, ref)]

    summary = []
    for group, entry in zip(groups, entries, strict=True):
        summary += _describe(group, saved, entry)
    summary += [f"stage      {ref} is empty: the endpoint promotes the newest version when it starts" for ref in unused]
    for ref in served:
        if ref.at is None and (reason := _find_reason_not_to_promote(registry, artifacts[ref], is_named=bool(names))):
            summary.append(f"stage      {ref} follows no stage, because {reason}")
    summary += [f"skipped    {ref.name}: belongs to another model" for ref in artifacts if ref not in served]
    return Scaffold(_render(name, entries, _choose_http(registry, name, address)), tuple(summary))


def _choose_http(registry: Artifacts, name: str, address: tuple[str, int, str] | None) -> dict[str, Any]:
    """The fields of `http` that differ from their defaults."""
    if address is None:
        http = Http(port=_find_free_port())
    else:
        host, port, route_prefix = address
        http = Http(host=host, port=port, route_prefix=route_prefix)

    # Only the job can say that an endpoint has keys, if its store is ever empty or unmounted.
    if _has_keys(registry, name) or not is_loopback(http.host):
        http = http.model_copy(update={"require_api_key": True})
    return http.model_dump(exclude_defaults=True)


def _has_keys(registry: Artifacts, endpoint: str) -> bool:
    """Revoked keys count too: an endpoint whose keys are all revoked admits nobody."""
    name = unicodedata.normalize("NFC", endpoint)
    return any(keys.endpoint == name and keys.stamp() is not None for keys in list_key_stores(registry.store))


def _find_artifacts(registry: Artifacts, names: Sequence[str]) -> Versions:
    """Resolves `names`; one without a stage means production, unless that was withdrawn or must stay empty."""
    is_named = bool(names)
    names = names or [name for name in registry.names() if _is_served_by_default(registry, name)]
    refs = [ArtifactRef.parse(name) for name in names]
    if not refs:
        hint = "train one first: lmray new train DATA > job.yaml; lmray run job.yaml"
        raise ArtifactError(f"store {registry.store.location}", "has no artifacts yet", hint=hint)

    artifacts: Versions = {}
    for ref in refs:
        production = ArtifactRef(ref.name, DEFAULT_STAGE)
        if ref.at is None and is_unused_stage(registry, production):
            newest = registry.find(ref)
            may_promote = _find_reason_not_to_promote(registry, newest, is_named=is_named) is None
            artifacts[production if may_promote else ref] = newest
        elif ref.at is None and DEFAULT_STAGE in registry.stages(ref.name):
            artifacts[production] = registry.find(production)
        else:
            artifacts[ref] = registry.find(ref)
        if sum(other.name == ref.name for other in artifacts) > 1:
            hint = f"write a job for each version: lmray new serve {ref} --name NAME"
            raise ArtifactError(f"artifact `{ref.name}`", "is named twice", hint=hint)
    return artifacts


def _find_reason_not_to_promote(registry: Artifacts, version: Artifact, *, is_named: bool) -> str | None:
    """Why the endpoint must not put `version` in production, where other endpoints and gates would take it too."""
    is_anonymous = str(version.owner).startswith("job:")  # a plain `ray job submit`, which may be the user's own
    if not is_named and not is_anonymous and is_colleague(version.owner):
        return "it is a colleague's, and the command did not name it"
    proposed = propose_promotion(registry, version.ref, PRODUCTION)
    return proposed.describe_refusal() if proposed.is_refused else None


def _is_served_by_default(registry: Artifacts, name: str) -> bool:
    """Not a team's model, which the job would share with others, nor the dense model that a sweep went on to prune."""
    if is_team_artifact(name):
        return False
    if not name.endswith("-dense") or registry.stages(name):
        return True
    parents = (parent for other in registry.names() for one in registry.versions(other) for parent in one.parents)
    return not any(parent.startswith(f"{name}@") for parent in parents)


def _group_by_model(artifacts: Versions) -> list[Versions]:
    """The artifacts that share replicas. Revisions of a Hub model with the same weights count as one model."""
    groups: dict[Hashable, Versions] = {}
    for ref, artifact in artifacts.items():
        base = SavedBase.needed_by(artifact)
        identity = ref if base is None else (base.source, base.digest, base.rope_scaling)
        groups.setdefault(identity, {})[ref] = artifact
    return list(groups.values())


def _make_entry(group: Versions, saved: Mapping[ArtifactRef, SavedModel], names: Sequence[str]) -> dict[str, Any]:
    """An entry of `models`. Adapters get the chat settings of the first that the user named, else of the newest."""
    ref = next(iter(group)) if names else max(group, key=lambda ref: group[ref].created)
    if ref.at is not None and (len(group) == 1 or not saved[ref].is_adapter):
        source = f"{ARTIFACT_PREFIX}{ref}"
        is_for_search = saved[ref].pooling is not None and not saved[ref].has_head
        if not (is_for_search and str(ref) in names):  # such a model follows only a stage that its job names
            source = source.removesuffix(f"@{DEFAULT_STAGE}")
        return {"name": ref.name, "model": source}
    if not saved[ref].is_adapter:  # with `adapters`, the name stands for the newest version, and nothing is promoted
        return {"name": ref.name, "model": f"{ARTIFACT_PREFIX}{ref}", "adapters": []}

    model = saved[ref].base.to_model_section()
    job = decode_job(Document("the generated job", {"kind": "serve", "name": "endpoint", "model": model}))
    adapters = [_make_adapter_entry(one, version, job) for one, version in group.items()]
    return {"name": f"{ref.name}/base", "model": model, "adapters": adapters}


def _make_adapter_entry(ref: ArtifactRef, artifact: Artifact, job: SingleModelJob) -> dict[str, Any]:
    """Merged if no engine can serve `artifact` as an adapter, or if it was trained with other chat settings."""
    served = {"artifact": ref.name} | ({"stage": ref.at} if ref.at else {})
    if SavedBase.from_artifact(artifact).chat != job.model.chat or find_reason_to_merge(artifact, job):
        return served | {"merged": True}
    return served


def _describe(group: Versions, saved: Mapping[ArtifactRef, SavedModel], entry: Mapping[str, Any]) -> list[str]:
    model = entry["model"]
    lines = [f"model      {model if isinstance(model, str) else model['source']}"]
    for ref, artifact in group.items():
        if saved[ref].is_adapter:
            lines.append(f"adapter    {ref}: {artifact.ref}")
        if is_colleague(artifact.owner):
            lines.append(f"owner      {artifact.ref} was made by {format_owner(artifact.owner)}")
        if saved[ref].task == "decide" or saved[ref].has_head:
            lines.append(f"decisions  {ref}: a chat returns its label, and /v1/decisions the probabilities too")
    if len(group) > 1:
        lines.append("           these follow only adapters of this model; `lmray new serve NAME` also a pruned model")
    return lines


def _find_free_port() -> int:
    for port in PORTS:
        try:
            check_port("127.0.0.1", port)
        except CapacityError:
            continue
        return port
    return PORTS[0]


def _render(name: str, entries: Sequence[Mapping[str, Any]], http: Mapping[str, Any]) -> str:
    fields: dict[str, Any] = {"kind": "serve", "name": name}
    if len(entries) > 1:
        fields["models"] = list(entries)
    else:
        fields |= {key: value for key, value in entries[0].items() if key != "name"}
    if http:
        fields["http"] = http

    lines = []
    for key, value in fields.items():
        if isinstance(value, list) and value:
            lines += [f"{key}:", *(f"  - {to_inline_yaml(item)}" for item in value)]
        else:
            lines.append(f"{key}: {to_inline_yaml(value)}")
    return "".join(f"{line}\n" for line in lines)

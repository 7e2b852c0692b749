"""Generates a serve job for the artifacts in the store, promoted or not."""

from __future__ import annotations

import unicodedata
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

from lmray.config import Document
from lmray.config.writer import Scaffold, fill_template
from lmray.errors import ArtifactError, CapacityError
from lmray.job import decode_job
from lmray.job.serve import SingleModelJob
from lmray.models.loading.source import ARTIFACT_PREFIX
from lmray.models.saved import SavedBase, SavedModel
from lmray.serve.access import check_port
from lmray.serve.engine_choice import find_availability
from lmray.serve.first_promotion import describe_failed_gate, is_unused_stage
from lmray.serve.key_store import list_key_stores
from lmray.serve.keys import is_loopback
from lmray.serve.models.team_models import is_team_artifact
from lmray.serve.unmerged import find_reason_to_merge
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.store.artifacts.stages import STAGES
from lmray.store.audit.owners import format_owner, is_colleague
from lmray.store.storage.store import open_store

HEAD = """\
# Serves a model and its adapters through the OpenAI API. `lmray run` starts it, Ctrl-C stops it.
kind: serve
name: $name
"""
MODEL = "model: $model\n"
MODELS = "models:  # each has its own replicas\n"
ADAPTERS = "adapters:  # request each by name; they share the model's replicas, so a full model cannot replace one\n"
OWN_ADAPTER = "adapters:  # the model again: a version that is an adapter runs unmerged, on its own base model\n"
INITIALIZE = "initialize_stages: true  # at the first start, the newest version is promoted to a stage that is empty\n"
ENGINE = """\
engine:
  name: best_available  # vLLM on GPU nodes that have it, else the built-in engine; `lmray check` says which, and why
"""
LLAMA_CPP = """\
  gguf_type: q8_0  # on CPU nodes with llama.cpp: quantizes the model, which changes some completions; f32 does not
"""
RESOURCES = """\
resources: {gpus_per_worker: auto}  # a GPU for each replica, where there is one
cpu_fraction: 0.5  # on a cluster without GPUs, the replicas leave half of a node's cores to jobs
"""
FREE_PORT = """\
http:
  port: $port  # localhost only; `host` opens it to others, once it has a key from `lmray keys create`
"""
SHARED_ADDRESS = """\
http:
  host: $host  # all endpoints of a cluster have one host and port
  port: $port
  route_prefix: $route_prefix  # its API is at `v1` below this path
"""
REQUIRE_KEY = "  require_api_key: true  # other machines reach this host; `lmray keys create` gives it a key\n"
KEEP_KEYS = "  require_api_key: true  # the endpoint has keys, and must never start without them\n"
TAIL = """\
  refuse_when_starved: true  # answer 503 at once while other work holds all GPUs and cannot give way; false: wait
  separate_reasoning: true  # return reasoning as `reasoning_content`, not in `content`
autoscaling:
  min_replicas: 1  # always running; with 0, an idle endpoint frees its GPU, and the next request waits for a replica
  max_replicas: 1  # each replica holds a full copy of the model
"""
PORTS = range(8000, 8100)
STAGE = "production"
Versions = dict[ArtifactRef, Artifact]
"""What the job names, and the version that this stands for now."""


def scaffold_serve_job(
    names: Sequence[str], *, name: str, has_gpus: bool | None = None, address: tuple[str, int, str] | None = None
) -> Scaffold:
    """A job that serves the artifacts `names` (`NAME`, `NAME@STAGE`), or else all that share the newest one's model.
    The job suits any hardware; `has_gpus` only leaves llama.cpp out of it. `address`: the host, port and route prefix,
    on a cluster that has a Ray Serve; by default, a free port. Raises ArtifactError if there are no artifacts."""
    registry = Artifacts(open_store())
    artifacts = _find_artifacts(registry, names)
    groups = _group_by_model(artifacts)
    if not names:
        newest = max(artifacts, key=lambda ref: artifacts[ref].created)
        groups = [group for group in groups if newest in group]
    served = [ref for group in groups for ref in group]
    saved = {ref: SavedModel.from_artifact(registry, artifacts[ref]) for ref in served}
    entries = [_make_entry(group, saved, is_named=bool(names)) for group in groups]
    unused = [ref for ref in served if is_unused_stage(registry, ref)]

    values: dict[str, Any] = {"name": name, "has_keys": _has_keys(registry, name)}
    if address is None:
        values["port"] = _find_free_port()
    else:
        values["host"], values["port"], values["route_prefix"] = address

    summary = []
    for group, entry in zip(groups, entries, strict=True):
        summary += _describe(group, saved, entry)
    summary += [f"stage      {ref} is empty: the endpoint promotes the newest version when it starts" for ref in unused]
    for ref in served:
        if ref.at is None and (reason := _find_reason_not_to_promote(registry, artifacts[ref], is_named=bool(names))):
            summary.append(f"stage      {ref} follows no stage, because {reason}")
    summary += [f"skipped    {ref.name}: belongs to another model" for ref in artifacts if ref not in served]
    if not all(model.is_language_model for model in saved.values()):
        return Scaffold(_render(values, entries, initializes=bool(unused)), tuple(summary))

    summary.append("engine     chosen where the job runs: vLLM on GPU nodes that have it, if it runs the model")
    allows_llama_cpp = not has_gpus and find_availability("llama_cpp").problem is None
    if allows_llama_cpp:
        summary.append("           without a GPU llama.cpp, which quantizes the model to 8 bits; `native` does not")
    text = _render(values, entries, initializes=bool(unused), allows_llama_cpp=allows_llama_cpp)
    return Scaffold(text, tuple(summary))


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
        production = ArtifactRef(ref.name, STAGE)
        if ref.at is None and is_unused_stage(registry, production):
            newest = registry.find(ref)
            may_promote = _find_reason_not_to_promote(registry, newest, is_named=is_named) is None
            artifacts[production if may_promote else ref] = newest
        elif ref.at is None and STAGE in registry.stages(ref.name):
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
    return describe_failed_gate(registry, version)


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


def _make_entry(group: Versions, saved: Mapping[ArtifactRef, SavedModel], *, is_named: bool) -> dict[str, Any]:
    """An entry of `models`. Adapters get the chat settings of the first that the user named, else of the newest."""
    ref = next(iter(group)) if is_named else max(group, key=lambda ref: group[ref].created)
    alone = {"name": ref.name, "model": {"source": f"{ARTIFACT_PREFIX}{ref}"}}
    may_become_adapter = saved[ref].is_language_model or saved[ref].has_head
    if len(group) == 1 and ref.at in STAGES and may_become_adapter:
        return alone | {"adapters": [{"artifact": ref.name, "stage": ref.at}]}
    if not saved[ref].is_adapter:
        return alone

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
    lines = [f"model      {entry['model']['source']}"]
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


def _render(
    values: Mapping[str, Any], entries: Sequence[dict[str, Any]], *, initializes: bool, allows_llama_cpp: bool = False
) -> str:
    if len(entries) > 1:
        parts = [HEAD, MODELS]
        items = entries
    else:
        parts = [HEAD, MODEL]
        items = entries[0].get("adapters", [])
        if items:
            parts.append(OWN_ADAPTER if items[0]["artifact"] == entries[0]["name"] else ADAPTERS)

    named = {f"item{number}": item for number, item in enumerate(items)}
    parts += [f"  - ${item}\n" for item in named]
    if initializes:
        parts.append(INITIALIZE)
    parts += [ENGINE + LLAMA_CPP if allows_llama_cpp else ENGINE, RESOURCES, _choose_http(values), TAIL]
    return fill_template("".join(parts), model=entries[0]["model"], **named, **values)


def _choose_http(values: Mapping[str, Any]) -> str:
    if values["has_keys"]:
        return (SHARED_ADDRESS if "host" in values else FREE_PORT) + KEEP_KEYS
    if "host" not in values:
        return FREE_PORT
    return SHARED_ADDRESS if is_loopback(values["host"]) else SHARED_ADDRESS + REQUIRE_KEY

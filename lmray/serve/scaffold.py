"""Generates a serve job for the artifacts in the store, promoted or not."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from lmray.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.config import Document
from lmray.config.reader import parse_value
from lmray.config.writer import Scaffold, fill_template
from lmray.errors import ArtifactError, CapacityError
from lmray.job import decode_job
from lmray.job.serve import SingleModelJob
from lmray.models.chat import DECISION_FILE, ChatSettings
from lmray.models.loading import adapter_folder
from lmray.models.loading.load import load_empty_model
from lmray.models.loading.source import ARTIFACT_PREFIX, find_job_model, find_model
from lmray.models.pooling.spec import find_pooling_task
from lmray.serve.access import check_port
from lmray.serve.engine_choice import find_availability
from lmray.serve.keys import is_loopback
from lmray.serve.models.team_models import is_team_artifact
from lmray.storage.store import open_store

HEAD = """\
# Serves a model and its adapters through the OpenAI API. `lmray run` starts it, Ctrl-C stops it.
kind: serve
name: $name
model: $model
"""
ADAPTERS = """\
adapters:  # request each by name; without a `stage`, the newest version at startup is served
"""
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
TAIL = """\
  separate_reasoning: true  # return reasoning as `reasoning_content`, not in `content`
autoscaling: {max_replicas: 1}  # each replica holds a full copy of the model
"""
PORTS = range(8000, 8100)
STAGE = "production"


def scaffold_serve_job(
    names: Sequence[str], *, name: str, has_gpus: bool | None = None, address: tuple[str, int, str] | None = None
) -> Scaffold:
    """A job that serves the artifacts `names` (`NAME`, `NAME@STAGE`), or else all that share the newest one's model.
    The job suits any hardware; `has_gpus` only leaves llama.cpp out of it. `address`: the host, port and route prefix,
    on a cluster that has a Ray Serve; by default, a free port. Raises ArtifactError if there are no artifacts, or if
    the named ones belong to different models."""
    registry = Artifacts(open_store())
    artifacts = _find_artifacts(registry, names)
    main = next(iter(artifacts)) if names else max(artifacts, key=lambda ref: artifacts[ref].created)
    model = _model_section(main, artifacts[main])
    identity = _identify(main, artifacts[main])
    skipped = [str(ref) for ref, artifact in artifacts.items() if _identify(ref, artifact) != identity]
    if names and skipped:
        hint = f"write a job for each model: lmray new serve {skipped[0]}"
        raise ArtifactError(f"artifact `{skipped[0]}`", f"belongs to another model than `{main}`", hint=hint)
    if artifacts[main].kind == "adapter":
        model |= ChatSettings.from_record(artifacts[main].base).to_record()
    values: dict[str, Any] = {"name": name, "model": model}
    if address is None:
        values["port"] = _find_free_port()
    else:
        values["host"], values["port"], values["route_prefix"] = address
    if artifacts[main].kind == "model" and _is_pooling(artifacts[main]):
        notes = f"model      {model['source']}", *(f"skipped    {ref}: belongs to another model" for ref in skipped)
        return Scaffold(_render(values, []), notes)

    job = _decode(values)
    loaded = load_empty_model(find_job_model(job).folder, rope_scaling=job.model.rope_scaling)
    refs = [ref for ref, artifact in artifacts.items() if artifact.kind == "adapter" and str(ref) not in skipped]
    entries = [_adapter_entry(registry, ref, artifacts[ref], job, loaded) for ref in refs]

    summary = [f"model      {model['source']}", *(f"adapter    {ref}: {artifacts[ref].ref}" for ref in refs)]
    summary += [
        f"decisions  {ref}: ask it at /v1/decisions, since its chat may be nonsense"
        for ref, artifact in artifacts.items()
        if DECISION_FILE in artifact.files and str(ref) not in skipped
    ]
    summary += [f"skipped    {ref}: belongs to another model" for ref in skipped]
    summary.append("engine     chosen where the job runs: vLLM on GPU nodes that have it, if it runs the model")
    allows_llama_cpp = not has_gpus and find_availability("llama_cpp").problem is None
    if allows_llama_cpp:
        summary.append("           without a GPU llama.cpp, which quantizes the model to 8 bits; `native` does not")
    return Scaffold(_render(values, entries, allows_llama_cpp=allows_llama_cpp), tuple(summary))


def _is_pooling(artifact: Artifact) -> bool:
    """Whether a full model is an embedder or a reranker. Its weights stay in the store."""
    return find_pooling_task(find_model(f"{ARTIFACT_PREFIX}{artifact.ref}", weights=False).folder) is not None


def _find_artifacts(registry: Artifacts, names: Sequence[str]) -> dict[ArtifactRef, Artifact]:
    """Resolves `names`; one without a stage means production if that stage is set."""
    names = names or [name for name in registry.names() if not is_team_artifact(name)]  # the job would share them
    refs = [ArtifactRef.parse(name) for name in names]
    if not refs:
        hint = "train one first: lmray new train DATA > job.yaml; lmray run job.yaml"
        raise ArtifactError(f"store {registry.store.location}", "has no artifacts yet", hint=hint)
    known = [ref if ref.at or STAGE not in registry.stages(ref.name) else ArtifactRef(ref.name, STAGE) for ref in refs]
    return {ref: registry.find(ref) for ref in known}


def _model_section(ref: ArtifactRef, artifact: Artifact) -> dict[str, Any]:
    if artifact.kind == "model":
        return {"source": f"{ARTIFACT_PREFIX}{ref}"}
    return {name: artifact.base[name] for name in ("source", "revision", "rope_scaling") if artifact.base.get(name)}


def _identify(ref: ArtifactRef, artifact: Artifact) -> dict[str, Any]:
    """Revisions of a Hub model with the same weights count as one model."""
    return _model_section(ref, artifact) | {"revision": artifact.base.get("digest")}


def _adapter_entry(
    registry: Artifacts, ref: ArtifactRef, artifact: Artifact, job: SingleModelJob, model: Any
) -> dict[str, Any]:
    """Merged if no engine can serve `artifact` as an adapter, or if it was trained with other chat settings."""
    served = {"artifact": ref.name} | ({"stage": ref.at} if ref.at else {})
    if ChatSettings.from_record(artifact.base) != job.model.chat:
        return served | {"merged": True}
    folder = registry.checkout(artifact)
    try:
        adapter_folder.read_adapter_folder(folder, model)
    except ArtifactError:
        return served | {"merged": True}
    return served


def _find_free_port() -> int:
    for port in PORTS:
        try:
            check_port("127.0.0.1", port)
        except CapacityError:
            continue
        return port
    return PORTS[0]


def _render(values: Mapping[str, Any], adapters: Sequence[dict[str, Any]], *, allows_llama_cpp: bool = False) -> str:
    named = {f"adapter{number}": entry for number, entry in enumerate(adapters)}
    listed = [ADAPTERS, *(f"  - ${entry}\n" for entry in named)] if named else []
    engine = ENGINE + LLAMA_CPP if allows_llama_cpp else ENGINE
    template = "".join([HEAD, *listed, engine, RESOURCES, _choose_http(values), TAIL])
    return fill_template(template, **named, **values)


def _choose_http(values: Mapping[str, Any]) -> str:
    if "host" not in values:
        return FREE_PORT
    return SHARED_ADDRESS if is_loopback(values["host"]) else SHARED_ADDRESS + REQUIRE_KEY


def _decode(values: Mapping[str, Any]) -> SingleModelJob:
    return decode_job(Document("the generated job", parse_value(_render(values, []), "the generated job")))

"""Generates a serve job for the artifacts in the store, promoted or not."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from lmray.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.config import Document
from lmray.config.reader import parse_value
from lmray.config.writer import Scaffold, fill_template
from lmray.errors import ArtifactError, CapacityError, LmrayError
from lmray.job import decode_job
from lmray.job.serve import SingleModelJob
from lmray.models.chat import DECISION_FILE, ChatSettings
from lmray.models.loading.load import load_empty_model
from lmray.models.loading.source import ARTIFACT_PREFIX, find_job_model
from lmray.models.pooling.spec import find_pooling_task
from lmray.models.rope import get_max_positions
from lmray.serve.access import check_port
from lmray.serve.default_engine import choose_gpu_engine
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
ENGINES = {
    "native": "engine: {name: native, max_length: $max_length}  # prompt plus completion, in tokens\n",
    "pooling": "engine: pooling  # the built-in engine for embedders and rerankers\n",
    "llama_cpp": """\
engine:
  name: llama_cpp  # llama.cpp, for CPUs; `native` is the built-in engine
  gguf_type: q8_0  # quantizes the model to 8 bits, which changes some completions; f32 does not
  max_length: $max_length  # prompt plus completion, in tokens
""",
    "vllm": """\
engine:
  name: vllm  # splits the model over a replica's GPUs, and sizes itself for them; `native` is the built-in engine
""",
}
GPU = "resources: {gpus_per_worker: 1}  # GPUs of each replica\n"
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
MAX_LENGTH = 4096
PORTS = range(8000, 8100)
STAGE = "production"


def scaffold_serve_job(
    names: Sequence[str], *, name: str, has_gpus: bool | None = None, address: tuple[str, int, str] | None = None
) -> Scaffold:
    """A job that serves the artifacts `names` (`NAME`, `NAME@STAGE`), or else all that share the newest one's model.
    `has_gpus`: whether a replica can get one; by default, whether this machine has one. `address`: the host, port and
    route prefix, on a cluster that has a Ray Serve; by default, a free port. Raises ArtifactError if there
    are no artifacts, or if the named ones belong to different models."""
    if has_gpus is None:
        has_gpus = torch.cuda.device_count() > 0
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
    values: dict[str, Any] = {"name": name, "model": model, "max_length": MAX_LENGTH, "has_gpus": has_gpus}
    if address is None:
        values["port"] = _find_free_port()
    else:
        values["host"], values["port"], values["route_prefix"] = address
    if artifacts[main].kind == "model" and find_pooling_task(registry.checkout(artifacts[main])):
        notes = f"model      {model['source']}", *(f"skipped    {ref}: belongs to another model" for ref in skipped)
        return Scaffold(_render(values, [], "pooling"), notes)
    loaded = _load_empty_model(values)
    values["max_length"] = min(MAX_LENGTH, get_max_positions(loaded.config) or MAX_LENGTH)
    refs = [ref for ref, artifact in artifacts.items() if artifact.kind == "adapter" and str(ref) not in skipped]

    def list_entries(engine: str) -> list[dict[str, Any]]:
        return [_adapter_entry(registry, ref, artifacts[ref], _decode(values, engine), loaded) for ref in refs]

    if has_gpus:
        unmerged = [ref for ref, entry in zip(refs, list_entries("native"), strict=True) if "merged" not in entry]
        folders = {ref.name: registry.checkout(artifacts[ref]) for ref in unmerged}
        engine, reason = choose_gpu_engine(lambda: _decode(values, "vllm").engine.fit_to(loaded).check(loaded, folders))
    else:
        engine, reason = _choose_cpu_engine(values, loaded)
    summary = [f"model      {model['source']}", *(f"adapter    {ref}: {artifacts[ref].ref}" for ref in refs)]
    summary += [
        f"decisions  {ref}: ask it at /v1/decisions, since its chat may be nonsense"
        for ref, artifact in artifacts.items()
        if DECISION_FILE in artifact.files and str(ref) not in skipped
    ]
    summary += [f"skipped    {ref}: belongs to another model" for ref in skipped]
    summary += [f"engine     {engine}, {reason}"] if reason else []
    return Scaffold(_render(values, list_entries(engine), engine), tuple(summary))


def _choose_cpu_engine(values: Mapping[str, Any], model: Any) -> tuple[str, str]:
    """`llama_cpp` and the reason, if it is installed and runs the model."""
    try:
        _decode(values, "llama_cpp").engine.check(model, {})
    except LmrayError:
        return "native", ""
    return "llama_cpp", "since there is no GPU: it quantizes the model to 8 bits; `native` does not"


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
    """Merged if the engine cannot serve `artifact` as an adapter, or if it was trained with other chat settings."""
    served = {"artifact": ref.name} | ({"stage": ref.at} if ref.at else {})
    if ChatSettings.from_record(artifact.base) != job.model.chat:
        return served | {"merged": True}
    try:
        job.engine.fit_to(model).check(model, {ref.name: registry.checkout(artifact)})
    except ArtifactError:
        return served | {"merged": True}
    return served


def _load_empty_model(values: Mapping[str, Any]) -> Any:
    job = _decode(values)
    return load_empty_model(find_job_model(job).folder, rope_scaling=job.model.rope_scaling)


def _find_free_port() -> int:
    for port in PORTS:
        try:
            check_port("127.0.0.1", port)
        except CapacityError:
            continue
        return port
    return PORTS[0]


def _render(values: Mapping[str, Any], adapters: Sequence[dict[str, Any]], engine: str) -> str:
    named = {f"adapter{number}": entry for number, entry in enumerate(adapters)}
    listed = [ADAPTERS, *(f"  - ${entry}\n" for entry in named)] if named else []
    resources = GPU if values["has_gpus"] else ""
    template = "".join([HEAD, *listed, ENGINES[engine], resources, _choose_http(values), TAIL])
    return fill_template(template, **named, **values)


def _choose_http(values: Mapping[str, Any]) -> str:
    if "host" not in values:
        return FREE_PORT
    return SHARED_ADDRESS if is_loopback(values["host"]) else SHARED_ADDRESS + REQUIRE_KEY


def _decode(values: Mapping[str, Any], engine: str = "native") -> SingleModelJob:
    return decode_job(Document("the generated job", parse_value(_render(values, [], engine), "the generated job")))

"""Writes a serving job for what the store holds, promoted or not."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from lmray.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.config import Document
from lmray.config.reader import parse_value
from lmray.config.writer import Draft, fill
from lmray.errors import ArtifactError, CapacityError
from lmray.job import ServeJob, decode_job
from lmray.models.chat import Chat
from lmray.models.loading.load import load_empty_model
from lmray.models.loading.source import ARTIFACT, model_of
from lmray.models.rope import num_positions
from lmray.serve.prepare import check_port
from lmray.storage.store import open_store

HEAD = """\
# Serves a model and its adapters by the OpenAI API. `lmray run` of this file starts it, Ctrl-C stops it.
kind: serve
name: $name
model: $model
"""
ADAPTERS = """\
adapters:  # ask for each by its name; without a `stage` lmray serves the version that is newest at the start
"""
TAIL = """\
engine: {name: native, max_length: $max_length}  # tokens of a question and its answer
http:
  port: $port  # for this machine alone; `host` and `api_keys_file` open it to others
  separate_reasoning: true  # a model's reasoning comes as `reasoning_content`, not in `content`
autoscaling: {max_replicas: 1}  # each replica takes the memory of a whole model
"""
MAX_LENGTH = 4096
PORTS = range(8000, 8100)
STAGE = "production"


def draft_serve(names: Sequence[str], *, name: str) -> Draft:
    """A job that serves the artifacts `names` (`NAME`, `NAME@STAGE`), else all that are of the newest one's model.
    Raises ArtifactError where there are none, or where those that are named are not of one model."""
    kept = Artifacts(open_store())
    found = _found(kept, names)
    main = next(iter(found)) if names else max(found, key=lambda ref: found[ref].created)
    model = _model(main, found[main])
    left = [str(ref) for ref, artifact in found.items() if _identify(ref, artifact) != _identify(main, found[main])]
    if names and left:
        hint = f"write a job for each model: lmray new serve {left[0]}"
        raise ArtifactError(f"artifact `{left[0]}`", f"is not of the model of `{main}`", hint=hint)
    asked = {"model": model | Chat.of(found[main].base).record()} if found[main].kind == "adapter" else {"model": model}
    values = {"name": name, **asked, "port": _free_port(), "max_length": MAX_LENGTH}
    loaded = _empty_model(values)
    values["max_length"] = min(MAX_LENGTH, num_positions(loaded.config) or MAX_LENGTH)
    beside = {ref: artifact for ref, artifact in found.items() if artifact.kind == "adapter" and str(ref) not in left}
    adapters = [_served(kept, ref, artifact, _job(values, []), loaded) for ref, artifact in beside.items()]
    told = [f"model      {model['source']}", *(f"adapter    {ref}: {beside[ref].ref}" for ref in beside)]
    return Draft(_text(values, adapters), (*told, *(f"left out   {one}: of another model" for one in left)))


def _found(kept: Artifacts, names: Sequence[str]) -> dict[ArtifactRef, Artifact]:
    """What is in production, where no stage is named and anything is."""
    refs = [ArtifactRef.parse(one) for one in names or kept.names()]
    if not refs:
        hint = "train one first: lmray new train DATA > job.yaml; lmray run job.yaml"
        raise ArtifactError(f"store {kept.store.place}", "holds no artifact yet", hint=hint)
    known = [ref if ref.at or STAGE not in kept.stages(ref.name) else ArtifactRef(ref.name, STAGE) for ref in refs]
    return {ref: kept.find(ref) for ref in known}


def _model(ref: ArtifactRef, artifact: Artifact) -> dict[str, Any]:
    """What a job says of the model that is served with `artifact`."""
    if artifact.kind == "model":
        return {"source": f"{ARTIFACT}{ref}"}
    return {name: artifact.base[name] for name in ("source", "revision", "rope_scaling") if artifact.base.get(name)}


def _identify(ref: ArtifactRef, artifact: Artifact) -> dict[str, Any]:
    """Commits of a Hub model that have the same weights are one model."""
    return _model(ref, artifact) | {"revision": artifact.base.get("digest")}


def _served(kept: Artifacts, ref: ArtifactRef, artifact: Artifact, job: ServeJob, model: Any) -> dict[str, Any]:
    """`artifact` among a job's `adapters`: merged where the engine cannot run it beside the base, or it learned to be
    asked otherwise."""
    served = {"artifact": ref.name} | ({"stage": ref.at} if ref.at else {})
    if Chat.of(artifact.base) != job.model.chat:
        return served | {"merged": True}
    try:
        job.engine.check(model, {ref.name: kept.checkout(artifact)})
    except ArtifactError:
        return served | {"merged": True}
    return served


def _empty_model(values: Mapping[str, Any]) -> Any:
    job = _job(values, [])
    return load_empty_model(model_of(job).folder, rope_scaling=job.model.rope_scaling)


def _free_port() -> int:
    for port in PORTS:
        try:
            check_port("127.0.0.1", port)
        except CapacityError:
            continue
        return port
    return PORTS[0]


def _text(values: Mapping[str, Any], adapters: Sequence[dict[str, Any]]) -> str:
    """The job file."""
    named = {f"adapter{number}": one for number, one in enumerate(adapters)}
    listed = [ADAPTERS, *(f"  - ${one}\n" for one in named)] if named else []
    return fill("".join([HEAD, *listed, TAIL]), **named, **values)


def _job(values: Mapping[str, Any], adapters: Sequence[dict[str, Any]]) -> ServeJob:
    return decode_job(Document("the draft", parse_value(_text(values, adapters), "the draft")))

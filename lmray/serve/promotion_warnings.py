"""Says how a promotion or a rollback changes the call, and names the running endpoints that cannot follow it. Reads
only the store, without torch.

Whether a version fits an engine and its GPUs shows only on the endpoint, in `lmray endpoints status`.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from lmray.data.question import PosedQuestion, format_choice
from lmray.errors import ArtifactError
from lmray.inference.engines.base import DEFAULT_MAX_LENGTH
from lmray.models.call import DECISION_ROUTE, EMBED_ROUTE, ModelCall
from lmray.models.chat import CALL_FILES, DECISION_FILE, HEAD_FILE
from lmray.models.pooling.spec import LABELS
from lmray.models.saved import SavedBase, SavedModel
from lmray.serve.replacement import changes_kind, check_keeps_head, check_unbound
from lmray.serve.stage_followers import Follower, list_followers
from lmray.serve.trained_length import compute_needed_length
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.store.artifacts.leases import list_driverless_endpoints, list_leases
from lmray.store.artifacts.stages import STAGES, list_earlier_versions
from lmray.store.storage.files import sha256_json

DRIVER_HINT = "`lmray endpoints update CONFIG` starts one; a Serve config must be deployed again"


def list_promotion_warnings(registry: Artifacts, version: Artifact, stage: str) -> list[str]:
    """A message for each endpoint that will not serve `version`, which `stage` holds now, and one if its call differs.
    An unreadable store gives a message too, and no error: the stage has changed all the same."""
    warnings = []
    try:
        for warning in _find_warnings(registry, version, stage):
            warnings.append(warning)
    except (ArtifactError, OSError) as error:
        warnings.append(f"cannot tell whether every endpoint follows {version.name}@{stage}: {error}")
    return warnings + list_call_warnings(registry, version, stage)


def list_call_warnings(registry: Artifacts, version: Artifact, stage: str) -> list[str]:
    """A message if `version`, which `stage` holds now, is called differently than the version that apps know: the
    one in production, or else the one before it in its stage."""
    try:
        earlier = list_earlier_versions(registry.stage_history(version.name), stage)
        production = registry.stages(version.name).get("production")
        if stage != "production" and production is not None:  # a canary gets the requests for production
            earlier = [production]
        if not earlier:
            return []
        previous = registry.find(ArtifactRef(version.name, earlier[0]))
        changes = _list_call_changes(registry, previous, version)
    except (ArtifactError, OSError) as error:
        return [f"cannot tell whether the call of {version.name}@{stage} has changed: {error}"]

    if not changes:
        return []
    return [f"{version.ref} is called differently than {previous.ref}: {'; '.join(changes)}"]


def _list_call_changes(registry: Artifacts, old: Artifact, new: Artifact) -> list[str]:
    if {*old.files, *new.files}.isdisjoint(CALL_FILES):
        return []
    old_call = _read_call(registry, old, like=new)
    new_call = _read_call(registry, new, like=old)
    changes = new_call.list_changes(old_call)
    if (new_call.max_row_tokens or 0) > max(DEFAULT_MAX_LENGTH, compute_needed_length([old_call])):
        changes.append(f"its rows have up to {new_call.max_row_tokens:,} tokens, which the engine's context must hold")

    questions = [_read_question(registry, version) for version in (old, new)]
    if len({question.instructions.strip() for question in questions if question is not None}) > 1:
        changes.append("its question has other instructions")
    return changes


def _read_call(registry: Artifacts, version: Artifact, *, like: Artifact) -> ModelCall:
    """The call of `version`. Without a record, its inputs are unknown, and are taken to be those of `like`."""
    call = ModelCall.from_artifact(registry, version)
    if call is not None:
        return call

    other = ModelCall.from_artifact(registry, like) or ModelCall()
    call = ModelCall(
        input_columns=other.input_columns, input_separator=other.input_separator, row_parts=other.row_parts
    )
    question = _read_question(registry, version)
    if question is not None:
        labels = tuple(map(format_choice, question.choices))
        return replace(call, route=DECISION_ROUTE, decoding="greedy", labels=labels)
    if HEAD_FILE in like.files and SavedModel.from_artifact(registry, version).task == "embed":
        return replace(call, route=EMBED_ROUTE)
    return call if other.route == DECISION_ROUTE else replace(call, route=other.route)


def _read_question(registry: Artifacts, version: Artifact) -> PosedQuestion | None:
    content = registry.read_file(version, DECISION_FILE)
    return None if content is None else PosedQuestion.from_json(content, f"{version.ref}: {DECISION_FILE}")


def _find_warnings(registry: Artifacts, version: Artifact, stage: str) -> Iterator[str]:
    followers = list_followers(registry.store, version.name, stage)
    for endpoint in sorted({follower.endpoint for follower in followers}):
        own = [follower for follower in followers if follower.endpoint == endpoint]
        if all(follower.is_pattern and follower.version is None for follower in own):  # it never served this name
            continue
        errors = [error for follower in own if (error := _find_obstacle(registry, follower, version, stage))]
        if len(errors) == len(own):  # one of its base models is enough
            kept = next((f", and keeps {follower.version}" for follower in own if follower.version), "")
            yield f"endpoint `{endpoint}` cannot follow {version.name}@{stage}{kept}: {errors[0]}"

    for endpoint in _list_driverless(registry, followers, version, stage):
        yield f"endpoint `{endpoint}` has no driver, so it keeps the version that it serves: {DRIVER_HINT}"

    if stage == "production":
        for endpoint, served in _find_unstaged(registry, version).items():
            hint = f"in its job, name the stage `{stage}` of `{version.name}`, then run `lmray endpoints update CONFIG`"
            yield f"endpoint `{endpoint}` serves {served}, and follows no stage of `{version.name}`: {hint}"


def _find_obstacle(registry: Artifacts, follower: Follower, version: Artifact, stage: str) -> ArtifactError | None:
    if follower.form in ("model", "unmerged"):
        try:
            _check_model(registry, follower, version)
        except ArtifactError as error:
            return error
        return None

    error = _find_misfit(registry, follower, version)
    base = SavedBase.needed_by(version)
    if error is None or (base is not None and base.digest == follower.requirements.digest):
        return error
    found = "is a full model" if base is None else error.found
    allowed = f"adapters of `{follower.requirements.source}`"
    return ArtifactError(error.where, found, allowed=allowed, hint=_suggest_replicas(follower, version.name, stage))


def _find_misfit(registry: Artifacts, follower: Follower, version: Artifact) -> ArtifactError | None:
    """Why the running replicas do not load `version` as an adapter."""
    try:
        follower.requirements.check(version)
        follower.requirements.check_rank(version, registry.store)
    except ArtifactError as error:
        return error
    return None


def _suggest_replicas(follower: Follower, name: str, stage: str) -> str:
    """How a version gets replicas of its own."""
    ref = f"{name}@{stage}"
    if follower.form == "canary":
        return f"it can have no canary; try it on an endpoint of its own: lmray new serve {ref} --name trial"

    refs = dict.fromkeys([ref, *follower.adapters])
    command = shlex.join(["lmray", "new", "serve", *refs, "--name", follower.endpoint])
    return f"`{command}` writes a job that serves it; take its models into yours, then `lmray endpoints update CONFIG`"


def _check_model(registry: Artifacts, follower: Follower, version: Artifact) -> None:
    """Raises ArtifactError if `version` cannot replace a base model."""
    saved = SavedModel.from_artifact(registry, version)
    where = str(saved)
    task = "rerank" if saved.task == "reward" else saved.pooling  # an endpoint serves every classifier as a reranker
    served = None
    if follower.version is not None and "embed" in (task, follower.task):
        with suppress(ArtifactError):  # a damaged version does not block its own replacement
            served = registry.find(follower.version)

    if served is not None and changes_kind(registry, served, follower.task, version):
        check_unbound(version, follower.binding_fields)
    elif task != follower.task:
        found = f"is {LABELS[task] if task else 'a language model'}, so it does not answer at the same route"
        raise ArtifactError(where, found, hint=f"serve it apart: lmray new serve {version.ref} --name {task or 'chat'}")
    elif served is not None:
        check_keeps_head(registry, served, version)
    _check_head_length(registry, follower, version)

    is_unmerged = follower.form == "unmerged" and saved.is_adapter
    if is_unmerged:
        follower.requirements.check_size(version, version.num_bytes)
    for ref in follower.adapters:
        if ref.partition("@")[0] == version.name:
            continue
        adapter = registry.find(ref)
        base = SavedBase.from_artifact(adapter)
        if not (base.digest == saved.base.digest if is_unmerged else _is_artifact(base, version)):
            hint = f"promote a version of `{adapter.name}` that fits it, and the endpoint takes both"
            raise ArtifactError(where, f"does not fit the endpoint's adapter `{ref}`", hint=hint)


def _check_head_length(registry: Artifacts, follower: Follower, version: Artifact) -> None:
    """Raises ArtifactError if `version` has a head, whose inputs are longer than the endpoint's engine takes."""
    if follower.fixed_length is None or (content := registry.read_file(version, HEAD_FILE)) is None:
        return
    try:  # `DecisionHead` needs NumPy, which the client lacks
        needed = int(json.loads(content)["max_length"])
    except (ValueError, TypeError, KeyError, OverflowError) as error:
        raise ArtifactError(f"{version.ref}: {HEAD_FILE}", f"is corrupt: {error}") from None

    if needed > follower.fixed_length:
        found = f"decides on inputs of up to {needed} tokens, and the endpoint takes {follower.fixed_length}"
        hint = f"lmray endpoints update CONFIG engine.max_length={needed}"
        raise ArtifactError(f"artifact `{version.ref}`", found, hint=hint)


def _is_artifact(base: SavedBase, model: Artifact) -> bool:
    weights = sorted(name for name in model.files if name.endswith(".safetensors") and "/" not in name)
    digest = sha256_json([model.files[name]["sha256"] for name in weights])
    return base.source == f"artifact:{model.ref}" or base.digest == digest


def _list_driverless(registry: Artifacts, followers: Sequence[Follower], version: Artifact, stage: str) -> list[str]:
    """The endpoints that need new replicas for `version`, and have no driver to start them."""
    driven = {lease.endpoint for lease in list_leases(registry.store) if lease.holder == "driver"}
    unmerged = {one.endpoint for one in followers if one.form == "unmerged" and _find_misfit(registry, one, version)}
    return sorted((unmerged - driven).union(list_driverless_endpoints(registry.store, f"{version.name}@{stage}")))


def _find_unstaged(registry: Artifacts, version: Artifact) -> dict[str, str]:
    """Endpoint -> the other version of this artifact that it serves, whatever the stages hold."""
    served = {}
    for lease in sorted(list_leases(registry.store), key=lambda lease: lease.renewed_at):
        if lease.follows:
            served[lease.endpoint] = [ref for ref in lease.versions if ref.startswith(f"{version.name}@")]
    others = {endpoint: refs[0] for endpoint, refs in served.items() if refs and version.ref not in refs}

    for stage in STAGES:
        for follower in list_followers(registry.store, version.name, stage):
            others.pop(follower.endpoint, None)
    return others

"""`lmray.list_versions`, `compare` and `rollback`: the work on an artifact that has more than one version."""

from __future__ import annotations

import json
import os
import re
import shlex
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

from lmray.api.location import Location, make_absolute
from lmray.common.logs import get_logger
from lmray.common.units import human_bytes
from lmray.config.installation import require_full_install
from lmray.errors import ConfigError
from lmray.new.hints import reword_errors
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.overview import check_name, find_endpoints, find_main_scores
from lmray.store.storage.store import open_store
from lmray.store.storage.target import work_locally

if TYPE_CHECKING:
    from lmray.api.data import Rows
    from lmray.api.jobs import StrPath, Tables
    from lmray.api.results import JobResult

OPTION = re.compile(r"--(data|tasks|mapping|model|max-examples|max-new-tokens|engine|gpus|trust-remote-code)")
"""The options of `lmray evaluate` that its hints name, and that are arguments of `compare`."""
MAX_CONCURRENT_ARTIFACTS = 4
"""Artifacts that are listed at once. Each of them reads its versions concurrently."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class Version:
    """One version of an artifact, as `lmray artifacts list` shows it."""

    artifact: str
    """The version's `NAME@VERSION`."""
    stages: tuple[str, ...]
    """The stages that hold the version."""
    metric: str | None
    """The name of the main score, such as `eval.accuracy`; None if the version has no score."""
    score: float | None
    """The main score."""
    rows: str | None
    """The digest of the scored rows, if it was recorded. Two scores are comparable only if their digests are equal."""
    endpoints: tuple[str, ...] | None
    """The endpoints that serve the version; None if that cannot be read."""
    owner: str | None
    """Who registered the version, named as in the audit log."""
    created: str
    """The minute of the registration, in the time zone of the machine that opens the store."""


def list_versions(
    name: str | None = None, *, address: str | None = None, store: StrPath | None = None, local: bool = False
) -> list[Version]:
    """Lists the versions of an artifact, oldest first, as `lmray artifacts list` does.

    `pandas.DataFrame` makes a table of the list.

    Args:
        name: The artifact's name. The default is every artifact.
        address, store, local: They choose the store, as in `open_model`.

    Raises:
        ArtifactError: No artifact has this name.
    """
    if name is not None:
        _check_text("lmray.list_versions", name, "an artifact's name, without a stage or a version")

    location = Location.choose(address=address, store=store, local=local)
    if location.address is None:
        entries = summarize_versions(Artifacts(open_store(location.store)), name)
    else:
        names = [] if name is None else [name]
        entries = json.loads(location.run_command(["artifacts", "list", "--json"], names))["artifacts"]

    versions = []
    for entry in entries:
        score = entry["score"] or {}
        version = Version(
            artifact=entry["artifact"],
            stages=() if entry["stages"] == "-" else tuple(entry["stages"].split(",")),
            metric=score.get("metric"),
            score=score.get("value"),
            rows=score.get("digest"),
            endpoints=None if entry["endpoints"] is None else tuple(entry["endpoints"]),
            owner=entry["owner"],
            created=entry["created"],
        )
        versions.append(version)
    return versions


def rollback(
    name: str,
    stage: Literal["candidate", "staging", "production"],
    *,
    address: str | None = None,
    store: StrPath | None = None,
    local: bool = False,
) -> str:
    """Undoes the last change of a stage, as `lmray artifacts rollback` does. Two rollbacks in a row cancel out.

    Warnings name each endpoint that cannot follow, and what changes for the apps that call the model.

    Args:
        name: The artifact's name.
        stage: The stage to move back.
        address, store, local: They choose the store, as in `open_model`.

    Returns:
        The `NAME@VERSION` that the stage holds again.

    Raises:
        ArtifactError: The name or the stage is unknown, or the stage has no previous version.
    """
    _check_text("lmray.rollback", name, "an artifact's name, without a stage or a version")
    _check_text("lmray.rollback", stage, "the stage `candidate`, `staging` or `production`")

    location = Location.choose(address=address, store=store, local=local)
    if location.address is None:
        from lmray.serve.promotion import roll_back_stage

        restored = roll_back_stage(Artifacts(open_store(location.store)), name, stage)
        for warning in restored.warnings:
            logger.warning(warning)
        ref = restored.version.ref
    else:
        ref = json.loads(location.run_command(["artifacts", "rollback", "--json"], [name, stage]))["artifact"]
    logger.info(f"{name}@{stage} is {ref} again, in {location}")
    return ref


def compare(
    *targets: StrPath,
    data: Rows | StrPath | Sequence[StrPath] | None = None,
    tasks: str | Sequence[str] = (),
    mapping: Mapping[str, Any] | str | None = None,
    model: StrPath | None = None,
    max_examples: int | None = None,
    max_new_tokens: int | None = None,
    name: str | None = None,
    engine: str | None = None,
    gpus: int | None = None,
    trust_remote_code: bool = False,
    address: str | None = None,
    store: StrPath | None = None,
    local: bool = False,
) -> JobResult:
    """Scores models on the same rows, as `lmray evaluate` does, and waits for the result.

    On a cluster, the evaluation waits in the queue like any job, and the data is sent along.

    Args:
        *targets: `NAME`, `NAME@STAGE`, `NAME@VERSION`, `base`, a folder or a chat server. Differences are measured
            from `base`, else from the first target. The rows that a target was trained on are left out.
        data: Rows in memory, or one or several paths, URLs or `hf:OWNER/NAME`.
        tasks: What to score, such as `["accuracy", "bleu:tokenize=char"]`. The default suits the answers.
        mapping: The columns, such as `{"prompt": "question", "completion": "answer"}`. The default is the mapping of
            the targets' training.
        model: The base model of `base` and of all adapters. The default is each target's own base model.
        max_examples: The most rows to score, spread evenly over the data.
        max_new_tokens: The most tokens of a completion. The default is twice the longest answer, and at least 128.
        name: The name of the run, which archives an earlier evaluation of that name. The default is made from the
            targets.
        engine: The engine that runs the models, such as `vllm:max_length=4096`.
        gpus: The number of GPUs. The default is none or, with vLLM, all GPUs of this machine.
        trust_remote_code: Let the models' own Python code run.
        address, store, local: They choose the store, as in `open_model`.

    Returns:
        The evaluation's result. Its `metrics` are those of the last target. Its `details` have every target's metrics
        under `targets`, and the differences with their 95 % intervals under `deltas`.

    Raises:
        LmrayError: The error that stopped the evaluation.
    """
    # The job classes are slow to import, and the commands of the registry import this module.
    from lmray.api.jobs import list_sources, run, to_paths

    location = Location.choose(address=address, store=store, local=local)
    if location.address is None:
        instead = "pass the `address` of a cluster, or save it with `lmray connect http://HOST:8265`"
        require_full_install("lmray.compare on this machine", instead=instead)

    names = [_name_target(target) for target in targets]
    sources = [] if data is None else list_sources(data)
    tables: Tables = {source: ("data", data) for source in sources if not to_paths(data)}
    if not isinstance(tasks, str):
        tasks = ",".join(tasks or ())
    if isinstance(mapping, Mapping):
        mapping = json.dumps(dict(mapping), ensure_ascii=False)
    if model is not None:
        model = _name_target(model)

    if location.address is None:
        from lmray.evaluate.command import EvaluateCommand, make_job

        command = EvaluateCommand(
            names,
            tasks,
            sources,
            model=model,
            mapping=mapping,
            max_examples=max_examples,
            max_new_tokens=max_new_tokens,
            name=name,
            engine=engine,
            gpus=gpus,
            trust_remote_code=trust_remote_code,
            store=location.store if store else None,
        )
        with work_locally(local), reword_errors(partial(_reword, tables=tables)):
            return run(make_job(command))

    values = {
        "tasks": tasks or None,
        "mapping": mapping,
        "model": model,
        "max-examples": max_examples,
        "max-new-tokens": max_new_tokens,
        "name": name,
        "engine": engine,
        "gpus": gpus,
    }
    options = [f"--{option}={value}" for option, value in values.items() if value is not None]
    if trust_remote_code:
        options.append("--trust-remote-code")
    return _compare_on_cluster(location, names, sources, options, tables)


def _compare_on_cluster(
    location: Location, targets: Sequence[str], sources: Sequence[str], options: Sequence[str], tables: Tables
) -> JobResult:
    """Has the head make and queue the job, since only the cluster can read its store, and waits for the job here."""
    from lmray.api.data import SourceIndexes
    from lmray.api.submitted import SubmittedJob
    from lmray.on_ray.jobs.client import connect
    from lmray.on_ray.jobs.data_upload import pack_sources

    places, files = pack_sources(sources)
    command = ["evaluate", "--submit-only", "--json", *options, *(f"--data={place}" for place in places)]
    sent = {place: tables[source] for place, source in zip(places, sources, strict=True) if source in tables}
    with reword_errors(partial(_reword, tables=sent)):
        submitted = json.loads(location.run_command(command, targets, files))
        indexes = SourceIndexes.from_scored(sources)
        return SubmittedJob(submitted["id"], connect(location.address), location, indexes).result()


def _check_text(function: str, value: object, allowed: str) -> None:
    if not isinstance(value, str):
        raise ConfigError(function, f"got a value of type `{type(value).__name__}`", allowed=allowed)


def _name_target(target: object) -> str:
    """`target` as an argument of `lmray evaluate`. A folder becomes absolute, since a cluster runs elsewhere."""
    if isinstance(target, os.PathLike):
        return make_absolute(os.fspath(target))
    if not isinstance(target, str):
        hint = "pass rows as `data=rows`, a list of targets as `*targets`, and a result or a model as its `.artifact`"
        found = f"got a value of type `{type(target).__name__}`"
        raise ConfigError("lmray.compare", found, allowed="an artifact's name, `base` or a folder", hint=hint)
    return make_absolute(target) if target.startswith(".") else target


def _reword(message: str, tables: Tables) -> str:
    """`message` with the arguments and the rows of `compare` in place of the options and the files of the command."""
    from lmray.api.jobs import name_rows

    def format_argument(match: re.Match[str]) -> str:
        argument = match[1].replace("-", "_")
        if argument == "trust_remote_code":
            return f"`{argument}=True`"
        if match[2] is None:
            return f"`{argument}`"
        try:
            value = " ".join(shlex.split(match[2]))
        except ValueError:  # it is the user's text, and only looks like an option
            return match[0]
        return f"`{argument}={value if value.isdigit() else repr(value)}`"

    if OPTION.fullmatch(message):
        return message.removeprefix("--").replace("-", "_")
    message = name_rows(message, tables)
    message = re.sub(r"^(command line|TARGET)\b", "lmray.compare", message)
    message = re.sub(
        r"`(data\.bad_rows=skip|data\.over_long=drop|data\.score_seen_rows=true)`", r'`"\1"` after the targets', message
    )
    return re.sub(rf"`{OPTION.pattern}(?: ([^`\n]+))?`", format_argument, message)


def summarize_versions(registry: Artifacts, name: str | None) -> list[dict[str, Any]]:
    """The entries of `lmray artifacts list --json`, of the artifact `name` or else of all artifacts.

    Raises:
        ArtifactError: No artifact has this name.
    """
    if name is not None:
        check_name(registry, name)

    endpoints = find_endpoints(registry.store)

    def summarize_artifact(artifact: str) -> list[dict[str, Any]]:
        entries = []
        stages = registry.stages(artifact)
        versions = registry.versions(artifact)
        scores = find_main_scores(registry.store, versions)
        for version in versions:
            score = scores[version.ref]
            entry = summarize_version(version, stages)
            entry["score"] = asdict(score) if score else None
            entry["endpoints"] = None if endpoints is None else endpoints.get(version.ref, [])
            entries.append(entry)
        return entries

    names = registry.names() if name is None else [name]
    with ThreadPoolExecutor(MAX_CONCURRENT_ARTIFACTS) as pool:
        return [entry for entries in pool.map(summarize_artifact, names) for entry in entries]


def summarize_version(version: Artifact, stages: Mapping[str, str]) -> dict[str, Any]:
    """What the commands' JSON says of `version`. `stages` has the id of the version that each stage holds."""
    from lmray.models.chat import DECISION_FILE

    return {
        "artifact": version.ref,
        "kind": version.kind,
        "decides": DECISION_FILE in version.files,
        "stages": ",".join(stage for stage, held in stages.items() if held == version.id) or "-",
        "base": version.base.get("source", "-"),
        "size": human_bytes(version.num_bytes),
        "created": format_minute(version.created),
        "metrics": dict(version.metrics),
        "owner": version.owner,
    }


def format_minute(seconds: float) -> str:
    """Seconds since the epoch as a local time, like `2027-01-02 02:30`."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(seconds))

"""Builds an evaluation job from command-line arguments."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any

import torch

from lmray.artifacts.artifact import KINDS, Artifacts
from lmray.config import Document, decode, dump, set_value
from lmray.config.plugins import allow_plugins
from lmray.config.reader import parse_value
from lmray.data.base import DataRow, Mapping
from lmray.data.guess import describe_columns, read_head
from lmray.data.mappings.decision import Decision
from lmray.data.spec import DataSource
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.job import EvaluateJob
from lmray.logs import get_logger
from lmray.models.chat import ChatSettings
from lmray.models.loading.source import ARTIFACT_PREFIX
from lmray.models.rope import RopeScaling
from lmray.storage.files import read_json
from lmray.storage.store import open_store

BASE = "base"
"""The target name of the base model."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class EvaluateCommand:
    """The arguments of `lmray evaluate`."""

    targets: Sequence[str]
    """`base`, artifacts, or folders of adapters or models."""
    tasks: str
    """Such as `json_match,loss`; fields follow a colon: `bleu:tokenize=char`, `lm_eval:tasks=[arc_easy,hellaswag]`."""
    data: Sequence[str]
    """May be empty if every task brings its own data."""
    model: str | None = None
    """Default: the base model of the first artifact or adapter; or a full model itself, unless `base` is a target."""
    mapping: str | None = None
    """A mapping's name, or columns: `prompt=question,completion=answer`. Default: that of an artifact's training data
    if it fits, else detected."""
    split: float | None = None
    """Held-out fraction. Default: evaluate on all data."""
    by: str | None = None
    max_examples: int | None = None
    max_new_tokens: int | None = None
    name: str | None = None
    """The run's name. Default: derived from the targets."""
    by_prompt: bool = False
    engine: str | None = None
    """Written like a task: `vllm:max_length=4096`."""
    gpus: int | None = None
    """Default: with an engine that splits the model, all of this machine's; otherwise none."""


def make_job(args: EvaluateCommand) -> EvaluateJob:
    """Build the job. Raises ConfigError for invalid arguments and ArtifactError for an unknown target."""
    if not args.targets:
        raise ConfigError("TARGET", "none given", allowed="base, NAME, NAME@STAGE, NAME@VERSION, a folder")
    if args.by and args.split is None:
        raise ConfigError("--by", f"`{args.by}` groups a split, but no split is given", hint="add `--split 0.2`")
    targets = [target.removeprefix(ARTIFACT_PREFIX) for target in args.targets]
    labels = _make_labels(targets)
    model = {"source": args.model} if args.model else _infer_base_model(targets)
    if args.mapping:
        sources = [{"source": source, "mapping": _parse_mapping(args.mapping)} for source in args.data]
    else:
        sources = [_read_as_trained(source, targets) for source in args.data]
    held_out: dict[str, Any] = {"split": args.split, "by": args.by} if args.split is not None else {"sources": sources}
    held_out |= {"by_prompt": True} if args.by_prompt else {}
    limits = {"max_examples": args.max_examples, "max_new_tokens": args.max_new_tokens}
    limits |= {"engine": args.engine and _parse_component("--engine", args.engine)}
    tasks = [_parse_component("--tasks", text) for text in re.split(r",(?![^\[]*\])", args.tasks) if text.strip()]
    tree = {
        "kind": "evaluate",
        "name": args.name or "-".join(["evaluate", *labels])[:64],
        "model": model,
        **({"data": {"train": sources, "eval": held_out}} if sources else {}),
        "targets": [{"label": label, **_target_fields(target)} for label, target in zip(labels, targets, strict=True)],
        "evaluate": {"tasks": tasks} | {key: value for key, value in limits.items() if value is not None},
        "resources": {"gpus_per_worker": args.gpus or 0},
    }
    if not tasks:
        raise ConfigError("--tasks", "names no task", hint="`lmray show tasks` lists them")
    with allow_plugins():
        job = decode(EvaluateJob, Document("command line", tree))
    if args.gpus is None and job.engine is not None and job.engine.spans_gpus:
        return job.changed({"resources.gpus_per_worker": torch.cuda.device_count()})
    return job


def _read_as_trained(source: str, targets: Sequence[str]) -> dict[str, Any]:
    """`source`, with the first mapping of a target's training data that reads its first rows."""
    for target in (target for target in targets if target != BASE):
        for fields in _list_mappings(target):
            with suppress(ConfigError, DataError):  # a plug-in's, or one of other columns
                mapping = decode(DataSource, Document(target, {"source": source, "mapping": fields})).mapping
                opened, head = read_head(source, split="validation")
                if mapping and not opened.mapping and _can_read(mapping, head[0]):
                    logger.info(
                        f"{source}: read like the training data of {target}, {describe_columns(mapping, head[0])}"
                    )
                    return {"source": source, "mapping": fields}
    return {"source": source}


def _can_read(mapping: Mapping, row: DataRow) -> bool:
    """Raises DataError for a row of other columns."""
    if isinstance(mapping, Decision):  # a label that is no choice is the row's fault, and is named with its line
        return {mapping.input, mapping.label} <= row.value.keys()
    return not mapping.to_example(row).is_preference


def _list_mappings(target: str) -> list[Any]:
    """The mappings of the data that `target` was trained on; for a merged or exported model, those of its parents."""
    folder = Path(target).expanduser()
    if _is_adapter(folder) or _is_model(folder):
        path = folder.resolve().with_name("result.json")
        result = read_json(path, hint="add `--mapping`") if folder.name in KINDS and path.is_file() else {}
        return result.get("details", {}).get("origin", {}).get("mappings", [])
    with suppress(ArtifactError):  # a parent may have been removed
        artifact = Artifacts(open_store()).find(target)
        return artifact.origin.get("mappings") or [*chain.from_iterable(map(_list_mappings, artifact.parents))]
    return []


def _make_labels(targets: Sequence[str]) -> list[str]:
    """A label per target: `function-calls@production` becomes `function-calls-production`, and a folder gets its own
    name or its run's. Duplicates are numbered."""
    labels: list[str] = []
    for target in targets:
        folder = Path(target).expanduser()
        if _is_adapter(folder) or _is_model(folder):
            folder = folder.resolve()
            label = folder.parent.name if folder.name in KINDS else folder.name
        else:
            label = target
        label = re.sub(r"[^\w.\-]+", "-", label).strip("-.")[:50] or "target"
        num_duplicates = sum(other == label or other.startswith(f"{label}-again-") for other in labels)
        labels.append(f"{label}-again-{num_duplicates}" if num_duplicates else label)
    return labels


def _target_fields(target: str) -> dict[str, str]:
    """The `adapter:` or `model:` field of a target. Folders become absolute, as a worker's directory may differ."""
    folder = Path(target).expanduser()
    if target == BASE:
        return {}
    if _is_adapter(folder):
        return {"adapter": str(folder.resolve())}
    if _is_model(folder):
        return {"model": str(folder.resolve())}
    artifact = Artifacts(open_store()).find(target)
    return {"model": ARTIFACT_PREFIX + target} if artifact.kind == "model" else {"adapter": target}


def _is_adapter(folder: Path) -> bool:
    return (folder / "adapter_config.json").is_file()


def _is_model(folder: Path) -> bool:
    return (folder / "config.json").is_file()


def _infer_base_model(targets: Sequence[str]) -> dict[str, Any]:
    """The `model:` section from the first target that names its base model. The others are checked against it later."""
    for target in targets:
        folder = Path(target).expanduser()
        if target == BASE or (_is_model(folder) and BASE in targets):
            continue
        if _is_model(folder):
            return {"source": str(folder.resolve())}
        if not _is_adapter(folder):
            artifact = Artifacts(open_store()).find(target)
            if artifact.kind == "model" and BASE in targets and not artifact.base.get("source"):
                continue  # imported, with an unknown base model
            if artifact.kind == "model" and BASE not in targets:
                return {"source": ARTIFACT_PREFIX + target}
            chat = ChatSettings.from_record(artifact.base).to_record()
            chat |= {"prompts": prompts} if (prompts := artifact.base.get("prompts")) else {}
            return chat | {name: artifact.base.get(name) for name in ("source", "revision", "rope_scaling")}
        config = read_json(folder / "adapter_config.json", hint="copy the adapter again")
        source = config.get("base_model_name_or_path") if isinstance(config, dict) else None
        if not source:
            raise ArtifactError(str(folder), "does not name its base model", hint="add `--model MODEL`")
        scaling = RopeScaling.from_folder(folder)
        return {"source": source, "rope_scaling": scaling and dump(scaling)}
    raise ConfigError("--model", "none given, and no target names one", hint="add `--model MODEL`")


def _parse_mapping(text: str) -> Any:
    """A mapping's name unchanged, or `column=name` pairs as a dict."""
    return _parse_pairs("--mapping", text.split(",")) if "=" in text else text


def _parse_component(option: str, text: str) -> Any:
    """A colon starts a field only before `NAME=`, so that values may be URLs. A dotted name is a nested field."""
    name, sign, fields = text.strip().partition(":")
    if not sign:
        return name
    document = Document("command line", {"name": name})
    where = f"{option} {name}"
    for key, value in _parse_pairs(where, re.split(r":(?=\s*[\w.]+\s*=)", fields)).items():
        document = set_value(document, key.split("."), value, where)
    return document.tree


def _parse_pairs(where: str, texts: Sequence[str]) -> dict[str, Any]:
    pairs: dict[str, Any] = {}
    for pair in texts:
        key, sign, value = pair.partition("=")
        if not (key.strip() and sign and value.strip()):
            raise ConfigError(where, f"`{pair}` is not `field=value`")
        pairs[key.strip()] = parse_value(value, where)
    return pairs

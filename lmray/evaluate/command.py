"""Builds an evaluation job from the arguments of `lmray evaluate` or `lmray.compare`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

from lmray.common.logs import get_logger
from lmray.config import Document, decode, set_value
from lmray.config.plugins import allow_plugins
from lmray.config.reader import parse_value
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.evaluate.row_choice import choose_scored_rows
from lmray.job import EvaluateJob
from lmray.models.loading.source import ARTIFACT_PREFIX, find_model
from lmray.models.saved import SavedBase, SavedModel, is_saved_folder
from lmray.store.artifacts.artifact import KINDS, Artifact, Artifacts
from lmray.store.storage.store import open_store

BASE = "base"
"""The target name of the base model."""
SERVER_PREFIX = "server:"
"""Begins a target that is a chat server, whose fields follow like a task's."""
DATA_OVERRIDES = {
    "data.bad_rows=skip": {"bad_rows": "skip"},
    "data.over_long=drop": {"over_long": "drop"},
    "data.score_seen_rows=true": {"score_seen_rows": True},
}
"""These may stand among the targets, since the errors of bad, long and seen rows suggest them."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class EvaluateCommand:
    """The arguments of `lmray evaluate`."""

    targets: Sequence[str]
    """`base`, artifacts, folders of adapters or models, or chat servers."""
    tasks: str
    """Such as `json_match,loss`; fields follow a colon: `bleu:tokenize=char`, `lm_eval:tasks=[arc_easy,hellaswag]`.
    Empty: by the kind of the answers."""
    data: Sequence[str]
    """May be empty if every task brings its own data."""
    model: str | None = None
    """Default: the base model of the artifacts and adapters; or a full model itself, unless `base` is a target."""
    mapping: str | None = None
    """A mapping's name, or columns: `prompt=question,completion=answer`. Default: that of an artifact's training data
    if it fits, else detected."""
    split: float | None = None
    """Held-out fraction. Default: evaluate on all data."""
    by: str | None = None
    max_examples: int | None = None
    max_new_tokens: int | None = None
    """Default: 128, or more if the references need it."""
    name: str | None = None
    """The run's name. Default: derived from the targets."""
    by_prompt: bool = False
    engine: str | None = None
    """Written like a task: `vllm:max_length=4096`."""
    gpus: int | None = None
    """Default: with an engine that splits the model, all of this machine's; otherwise none."""
    trust_remote_code: bool = False
    stratify: bool = False
    """Whether `split` goes by label even if no target was trained with such a split."""
    store: str | None = None
    """The store that has the artifacts, and gets the run. Default: this machine's."""


def make_job(args: EvaluateCommand) -> EvaluateJob:
    """Build the job. Raises ConfigError for invalid arguments and ArtifactError for an unknown target."""
    overrides = [DATA_OVERRIDES[target] for target in args.targets if target in DATA_OVERRIDES]
    args = replace(args, targets=[target for target in args.targets if target not in DATA_OVERRIDES])
    if not args.targets:
        raise ConfigError("TARGET", "none given", allowed="base, NAME, NAME@STAGE, NAME@VERSION, a folder")
    if args.by and args.split is None:
        raise ConfigError("--by", f"`{args.by}` groups a split, but no split is given", hint="add `--split 0.2`")
    named = [target.removeprefix(ARTIFACT_PREFIX) for target in args.targets]
    servers = {target: _parse_server(target) for target in named if target.startswith(SERVER_PREFIX)}
    labels = _make_labels([str(servers[target]["model"]) if target in servers else target for target in named])
    targets = [target for target in named if target not in servers]
    saved = {target: _read_target(target, args.store) for target in sorted(set(targets) - {BASE})}
    model = _make_model_section(args, saved, with_base=BASE in targets)
    fields = servers | {target: _target_fields(target, saved.get(target)) for target in targets}
    if not args.model:
        for target, source in _find_other_bases(saved, model["source"], args.store).items():
            fields[target] = {**fields[target], "model": source}
    sources: list[dict[str, Any]] = [{"source": source} for source in args.data]
    if args.mapping:
        sources = [source | {"mapping": _parse_mapping(args.mapping)} for source in sources]
    held_out: dict[str, Any] = {"sources": sources} if args.split is None else {"split": args.split}
    options = {"by": args.by, "by_prompt": args.by_prompt, "stratify": args.stratify}
    held_out |= {name: value for name, value in options.items() if value}
    limits = {"max_examples": args.max_examples, "max_new_tokens": args.max_new_tokens}
    limits |= {"engine": args.engine and _parse_component("--engine", args.engine)}
    tasks = [_parse_component("--tasks", text) for text in re.split(r",(?![^\[]*\])", args.tasks) if text.strip()]
    limits |= {"tasks": tasks or None}
    data: dict[str, Any] = {"train": sources, "eval": held_out}
    for override in overrides:
        data |= override
    tree = {
        "kind": "evaluate",
        "name": args.name or "-".join(["evaluate", *labels])[:64],
        "storage": args.store,
        "model": model,
        **({"data": data} if sources else {}),
        "targets": [{"label": label, **fields[target]} for label, target in zip(labels, named, strict=True)],
        "evaluate": {key: value for key, value in limits.items() if value is not None},
        "resources": {"gpus_per_worker": args.gpus or 0},
    }
    if not data.get("score_seen_rows"):
        tree["unseen_by"] = _list_compared_with_production(named, saved)
    if not tasks and not sources:
        raise ConfigError("--data", "none given", hint="add `--data FILE`, or `--tasks` that bring their own data")
    with allow_plugins():
        job = decode(EvaluateJob, Document("command line", tree))
    if args.gpus is None and job.engine is not None and job.engine.spans_gpus:
        job = job.changed({"resources.gpus_per_worker": torch.cuda.device_count()})

    try:
        return choose_scored_rows(job)
    except (ConfigError, DataError) as error:  # the command takes no overrides
        error.hint = error.hint and re.sub(r"'data\.train\.\d+\.mapping=", "--mapping '", error.hint)
        raise


def _parse_server(text: str) -> dict[str, object]:
    """The fields of the target `server:model=NAME:url=URL`. Those that are not a target's own are its server's."""
    server = _parse_component("TARGET", text, verbatim=("model", "system"))
    del server["name"]
    if missing := [name for name in ("model", "url") if name not in server]:
        hint = "write it like `server:model=gpt-4.1-mini:url=https://api.openai.com/v1:api_key_file=~/.openai-key`"
        raise ConfigError("TARGET server", f"has no `{missing[0]}`", hint=hint)
    own = {name: server.pop(name) for name in ("model", "system") if name in server}
    return own | {"server": server}


def _find_other_bases(saved: dict[str, SavedModel], source: str, store: str | None) -> dict[str, str]:
    """The base model of each adapter that does not run on the job's, which is `source`."""
    bases = {target: model.base for target, model in saved.items() if model.is_adapter and model.base.source}
    if all(base.source == source for base in bases.values()):
        return {}
    digests = {target: _find_digest(target, base, store) for target, base in bases.items() if not _is_elsewhere(base)}
    of_job = {digest for target, digest in digests.items() if bases[target].source == source}
    return {target: str(bases[target].source) for target, digest in digests.items() if digest not in of_job}


def _list_compared_with_production(targets: Sequence[str], saved: dict[str, SavedModel]) -> list[str]:
    """The versions among the targets, if one is `NAME@production` and is compared with more than its base model."""
    versions = {target: model.location for target, model in saved.items() if isinstance(model.location, Artifact)}
    if len(set(targets) - {BASE}) < 2 or not any(target.endswith("@production") for target in versions):
        return []
    return sorted({version.ref for version in versions.values()})


def _make_labels(targets: Sequence[str]) -> list[str]:
    """A label per target: `function-calls@production` becomes `function-calls-production`, and a folder gets its own
    name or its run's. Duplicates are numbered."""
    labels: list[str] = []
    for target in targets:
        folder = Path(target).expanduser()
        if is_saved_folder(folder):
            folder = folder.resolve()
            label = folder.parent.name if folder.name in KINDS else folder.name
        else:
            label = target
        label = re.sub(r"[^\w.\-]+", "-", label).strip("-.")[:50] or "target"
        num_duplicates = sum(other == label or other.startswith(f"{label}-again-") for other in labels)
        labels.append(f"{label}-again-{num_duplicates}" if num_duplicates else label)
    return labels


def _read_target(target: str, store: str | None) -> SavedModel:
    """A folder becomes absolute, as a worker's directory may differ."""
    folder = Path(target).expanduser()
    if is_saved_folder(folder):
        return SavedModel.from_folder(folder.resolve(), storage=store)
    artifacts = Artifacts(open_store(store))
    return SavedModel.from_artifact(artifacts, artifacts.find(target))


def _target_fields(target: str, saved: SavedModel | None) -> dict[str, str]:
    """The `adapter:` or `model:` field of a target; none for the base model."""
    if saved is None:
        return {}
    folder = str(saved.location) if isinstance(saved.location, Path) else None
    return {"adapter": folder or target} if saved.is_adapter else {"model": folder or ARTIFACT_PREFIX + target}


def _make_model_section(args: EvaluateCommand, saved: dict[str, SavedModel], *, with_base: bool) -> dict[str, Any]:
    """The job's `model:`. It is quantized if all targets were scored like that, since it applies to them all."""
    # Beside a language model, an embedder runs on its own files, and says nothing about the job's model.
    language_models = {target: model for target, model in saved.items() if model.is_language_model}
    is_mixed = bool(language_models) and any(model.pooling for model in saved.values())
    candidates = language_models if is_mixed else saved
    section = {"source": args.model} if args.model else _infer_base_model(candidates, args.store, with_base=with_base)
    if is_mixed and with_base and not args.model:
        logger.warning(f"`base` is the base model of {', '.join(language_models)}, and not that of an embedder")

    scored = {
        target: model.location.scored_quantization if isinstance(model.location, Artifact) else None
        for target, model in saved.items()
    }
    is_shared = len(set(scored.values())) == 1 and not args.model and not args.engine
    for target, quantization in scored.items():
        if quantization and is_shared:
            section["quantization"] = quantization
            hint = "`--engine native` or `vllm` runs it unquantized, as endpoints do by default"
            logger.warning(f"{target}: its base model runs in {quantization}, as for its run's scores; {hint}")
        elif quantization:
            logger.warning(f"{target} was scored in {quantization} and runs unquantized, so its scores may differ")
    return section | {"trust_remote_code": args.trust_remote_code}


def _infer_base_model(saved: dict[str, SavedModel], store: str | None, *, with_base: bool) -> dict[str, Any]:
    """The `model:` section, whatever the order of the targets: the base of the adapters, or else of the full models."""
    adapters = {target: model for target, model in saved.items() if model.is_adapter}
    if saved and not adapters and not with_base:
        return {"source": min(_target_fields(target, model)["model"] for target, model in saved.items())}

    bases = {target: model.base for target, model in (adapters or saved).items() if model.base.source}
    if adapters and not bases:
        raise ArtifactError(str(adapters[min(adapters)]), "does not name its base model", hint="add `--model MODEL`")
    if not bases:
        raise ConfigError("--model", "none given, and no target names one", hint="add `--model MODEL`")
    if not adapters:  # beside a model and one that was made from it, `base` is where both began
        roots = {target: base for target, base in bases.items() if not str(base.source).startswith(ARTIFACT_PREFIX)}
        bases = roots or bases

    # An artifact knows more about its base than a folder does.
    names = sorted(bases, key=lambda target: (not bases[target].digest, target))
    is_one_source = len({base.source for base in bases.values()}) == 1
    digests = {} if is_one_source else {target: _find_digest(target, bases[target], store) for target in names}
    chosen = next(filter(digests.get, names), names[0])

    # Chat settings are not compared here: the job checks them for each target.
    for other in names:
        if bases[other].prompts != bases[chosen].prompts:  # they would apply to all embedders
            found = f"{chosen} and {other} were trained with different prompts"
            raise ConfigError("TARGET", found, hint="add `--model MODEL`, or leave out `base`")
        if not with_base or digests.get(other) in (None, digests.get(chosen)):
            continue
        found = f"{chosen} and {other} have different base models"
        if adapters:
            raise ConfigError("TARGET", found, hint="leave out `base`, or evaluate them separately")
        hint = f"say which is `base`: add `--model {bases[chosen].source}` or `--model {bases[other].source}`"
        raise ConfigError("TARGET", found, hint=hint)
    return bases[chosen].to_model_section()


def _find_digest(target: str, base: SavedBase, store: str | None) -> str | None:
    """None, with a warning, if an adapter's folder names a path on the machine that trained it."""
    source = str(base.source)
    if _is_elsewhere(base):
        logger.warning(f"{target}: its base model {source} is not here, so it gets that of the other targets")
        return None
    return base.digest or find_model(source, base.revision, storage=store, weights=False).digest


def _is_elsewhere(base: SavedBase) -> bool:
    source = str(base.source)
    return base.digest is None and source.startswith(("/", ".", "~")) and not Path(source).expanduser().exists()


def _parse_mapping(text: str) -> Any:
    """A mapping's name unchanged; as a dict, `column=name` pairs or a mapping as a job file writes it."""
    if text.lstrip().startswith("{"):
        return parse_value(text, "--mapping")
    return _parse_pairs("--mapping", text.split(",")) if "=" in text else text


def _parse_component(option: str, text: str, *, verbatim: Sequence[str] = ()) -> Any:
    """A colon starts a field only before `NAME=`, so that values may be URLs. A dotted name is a nested field. The
    fields in `verbatim` are not read as YAML, which would end a sentence at its ` #`."""
    name, sign, fields = text.strip().partition(":")
    if not sign:
        return name
    document = Document("command line", {"name": name})
    where = f"{option} {name}"
    for key, value in _parse_pairs(where, re.split(r":(?=\s*[\w.]+\s*=)", fields), verbatim).items():
        document = set_value(document, key.split("."), value, where)
    return document.tree


def _parse_pairs(where: str, texts: Sequence[str], verbatim: Sequence[str] = ()) -> dict[str, Any]:
    pairs: dict[str, Any] = {}
    for pair in texts:
        key, sign, value = pair.partition("=")
        if not (key.strip() and sign and value.strip()):
            raise ConfigError(where, f"`{pair}` is not `field=value`")
        pairs[key.strip()] = value.strip() if key.strip() in verbatim else parse_value(value, where)
    return pairs

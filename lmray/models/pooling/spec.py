"""What a folder in the layout of sentence-transformers says about its model. Imports no torch."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, cast

from lmray.errors import ArtifactError, ConfigError
from lmray.models.spec import ModelSpec, Role
from lmray.storage.files import read_json, write_json

PoolingTask = Literal["embed", "rerank"]
LABELS = {"embed": "an embedder", "rerank": "a reranker"}
CONFIG_KEY = "lmray_pooling"
"""The attribute of a model's config that has its task, if it was loaded as a pooling model."""
MODULES = "modules.json"
SETTINGS = "config_sentence_transformers.json"
ENCODER = "sentence_bert_config.json"
TOKENIZER = "tokenizer_config.json"
HEADS = ("Pooling", "Normalize")
"""The modules that may follow the transformer."""
NO_LIMIT = 2**20


@dataclass(frozen=True)
class PoolingSpec:
    """How a pooling model takes text, and what becomes of its outputs."""

    task: PoolingTask
    max_length: int
    """Tokens of a text or a pair, with its prompt and special tokens."""
    prompts: Mapping[Role | None, str]
    """The prompt for each role of a text; None is for a text without one."""
    lowercases: bool = False
    normalizes: bool = False
    has_sigmoid: bool = False
    """Whether a reranker's score is the sigmoid of its logit."""


def get_pooling_task(config: Any) -> PoolingTask | None:
    return getattr(config, CONFIG_KEY, None)


def find_pooling_task(folder: Path) -> PoolingTask | None:
    """What the model in `folder` can be loaded as; None for a model that only generates."""
    if any(
        name.endswith("ForSequenceClassification") for name in _read(folder, "config.json").get("architectures", ())
    ):
        return "rerank"
    return "embed" if "Pooling" in list_modules(folder) else None


def require_pooling_task(folder: Path, source: str, wanted: PoolingTask | None = None) -> PoolingTask:
    """Raises ArtifactError unless `folder` has a pooling model, of the task `wanted` if that is given."""
    task = find_pooling_task(folder)
    if task is not None and wanted in (None, task):
        return task
    found = f"is {LABELS[task]}" if task else "is neither an embedder nor a reranker"
    examples = {"embed": "sentence-transformers/all-MiniLM-L6-v2", "rerank": "cross-encoder/ms-marco-MiniLM-L6-v2"}
    allowed = " or ".join(f"{LABELS[one]} like {name}" for one, name in examples.items() if wanted in (None, one))
    hint = None if task else "`SentenceTransformer(MODEL).save(FOLDER)` makes an embedder of an encoder"
    raise ArtifactError(f"model `{source}`", found, allowed=allowed, hint=hint)


def list_modules(folder: Path) -> dict[str, str]:
    """The subfolder of each module after the transformer, by its class name."""
    return {module["type"].rpartition(".")[2]: module["path"] for module in list(_read(folder, MODULES))[1:]}


def read_pooling_spec(folder: Path, task: PoolingTask, model: ModelSpec | None = None) -> PoolingSpec:
    """`model`: the job's section, whose prompts replace the folder's. Raises ArtifactError for a model that needs more
    of sentence-transformers than lmray runs, and ConfigError for a setting that does not apply."""
    config, settings, encoder = (_read(folder, name) for name in ("config.json", SETTINGS, ENCODER))
    modules = list_modules(folder)
    own = settings.get("prompts") or {}
    document = next((own[name] for name in ("document", "passage", "corpus") if own.get(name)), "")
    prompts: dict[Role | None, str] = {"query": own.get("query") or "", "document": document}
    prompts[None] = own.get(settings.get("default_prompt_name")) or ""
    if model is not None:
        _check_model_spec(model, task)
        prompts |= cast(dict[Role | None, str], model.prompts)
    activation = settings.get("activation_fn") or config.get("sentence_transformers", {}).get("activation_fn")
    activation = (activation or config.get("sbert_ce_default_activation_function") or "Sigmoid").rpartition(".")[2]
    pooling = _read(folder / modules["Pooling"], "config.json") if "Pooling" in modules else {}
    has_template = (folder / "chat_template.jinja").is_file() or "chat_template" in _read(folder, TOKENIZER)
    for applies, what in (
        (modules.keys() - set(HEADS), f"has the module {', '.join(sorted(modules.keys() - set(HEADS)))}"),
        ("message" in encoder.get("modality_config", ()), "renders its inputs with a chat template"),
        (not pooling.get("include_prompt", True) and any(prompts.values()), "leaves its prompt out of the pooling"),
        (task == "rerank" and has_template, "has a chat template, like a reward model"),
        (task == "rerank" and len(config.get("id2label") or "01") != 1, "is a classifier with several outputs"),
        (task == "rerank" and activation not in ("Sigmoid", "Identity"), f"applies {activation} to its score"),
    ):
        if applies:
            allowed = "a transformer with Pooling and Normalize, or a classifier with one output"
            raise ArtifactError(f"model `{model.source if model else folder}`", what, allowed=allowed)
    limits = _read(folder, TOKENIZER).get("model_max_length"), config.get("max_position_embeddings")
    max_length = encoder.get("max_seq_length") or min(int(limit or NO_LIMIT) for limit in limits)
    flags = encoder.get("do_lower_case", False), "Normalize" in modules, task == "rerank" and activation == "Sigmoid"
    return PoolingSpec(task, max_length, prompts, *flags)


def _check_model_spec(model: ModelSpec, task: PoolingTask) -> None:
    names = ("quantization", "rope_scaling", "chat_template", "add_tokens", "chat_template_kwargs", "vocabulary")
    for name in (*names, *(["prompts"] if task == "rerank" else [])):
        if getattr(model, name):
            raise ConfigError(f"model.{name}", f"does not apply to {LABELS[task]}", hint="remove it")


def check_no_prompts(model: ModelSpec) -> None:
    """Raises ConfigError if the section of a generative model has `prompts`."""
    if model.prompts:
        raise ConfigError("model.prompts", "is for embedders, and this job generates text", hint="remove it")


def save_layout(source: Path, target: Path, prompts: Mapping[Role, str]) -> None:
    """Gives the transformer in `target` the modules and settings of the model in `source`, and `prompts`."""
    for name in (MODULES, SETTINGS, ENCODER, *(f"{path}/config.json" for path in list_modules(source).values())):
        if (source / name).is_file() and (target / name).resolve().is_relative_to(target.resolve()):
            (target / name).parent.mkdir(exist_ok=True)
            shutil.copyfile(source / name, target / name)
    if prompts:
        settings = _read(source, SETTINGS)
        write_json(target / SETTINGS, settings | {"prompts": (settings.get("prompts") or {}) | dict(prompts)})


def _read(folder: Path, name: str) -> Any:
    found = read_json(folder / name, hint="download the model again") if (folder / name).is_file() else {}
    return {key: value for key, value in found.items() if value is not None} if isinstance(found, dict) else found

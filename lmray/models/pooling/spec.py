"""What a folder in the layout of sentence-transformers says about its model. Imports no torch."""

from __future__ import annotations

import shutil
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from lmray.errors import ArtifactError, ConfigError
from lmray.models.pooling.layout import (
    LAYOUT_FILES,
    SETTINGS,
    EmbedderSettings,
    Layout,
    PoolingMode,
    Similarity,
    TransformerSettings,
    list_module_files,
    list_modules,
    read_embedder_layout,
    read_file,
    read_reranker_layout,
)
from lmray.models.spec import ModelSpec, Role
from lmray.store.storage.files import write_json

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

PoolingTask = Literal["embed", "rerank"]
LABELS = {"embed": "an embedder", "rerank": "a reranker"}
CONFIG_KEY = "lmray_pooling"
"""The attribute of a model's config that has its task, if it was loaded as a pooling model."""
TOKENIZER = "tokenizer_config.json"
NO_LIMIT = 2**20
DOCUMENT_PROMPTS = ("document", "passage", "corpus")
"""The names of the prompt for documents. The first that has a text counts."""
OFFSET_MODEL_TYPES = (
    "camembert", "data2vec-text", "esm", "ibert", "layoutlmv3", "lilt", "longformer", "luke", "markuplm", "mpnet",
    "roberta", "roberta-prelayernorm", "xlm-roberta", "xlm-roberta-xl", "xmod",
)  # fmt: skip
"""Model types whose first position is the one after the padding token's id."""
ENCODER_ONLY_MODEL_TYPES = ("t5", "mt5", "umt5", "longt5", "t5gemma", "t5gemma2", "m2m_100", "marian", "pegasus")
"""Encoder-decoder models of which sentence-transformers runs only the encoder."""


@dataclass(frozen=True)
class PoolingSpec:
    """How a pooling model takes text, and what becomes of its outputs."""

    task: PoolingTask
    max_length: int
    """Tokens of the longest text or pair, with its prompt and special tokens."""
    prompts: Mapping[Role | None, str]
    """The prompt for each role of a text; None is for a text without one."""
    lowercases: bool = False
    normalizes: bool = False
    has_sigmoid: bool = False
    """Whether a reranker's score is the sigmoid of its logit."""
    lengths: Mapping[Role | None, int] = field(default_factory=dict)
    """The tokens of a text in each role. Default: `max_length`."""
    truncates_left: bool = False
    """Whether a long text loses its start. Only the loaded tokenizer knows, so `TextEncoder` fills it in."""
    modes: tuple[PoolingMode, ...] = ()
    """How an embedder pools its tokens."""
    truncate_dim: int | None = None
    """The leading dimensions of an embedding that are kept. They are not normalized again."""
    similarity: Similarity = "cosine"

    def format_for_run_key(self) -> str:
        """Stored run keys depend on this text, so a later field is in it only where it changes the tokens."""
        names = ["task", "max_length", "prompts", "lowercases", "normalizes", "has_sigmoid"]
        if any(length != self.max_length for length in self.lengths.values()):
            names.append("lengths")
        if self.truncates_left:
            names.append("truncates_left")
        return f"PoolingSpec({', '.join(f'{name}={getattr(self, name)!r}' for name in names)})"


def get_pooling_task(config: PreTrainedConfig) -> PoolingTask | None:
    return getattr(config, CONFIG_KEY, None)


def find_pooling_task(folder: Path) -> PoolingTask | None:
    """What the model in `folder` can be loaded as; None for a model that only generates."""
    return infer_pooling_task(read_file(folder, "config.json"), list_modules(folder))


def infer_pooling_task(config: Mapping[str, Any], modules: Collection[str]) -> PoolingTask | None:
    """`find_pooling_task` from a model's config and the class names in its `modules.json`."""
    is_classifier = any(name.endswith("ForSequenceClassification") for name in config.get("architectures", ()))
    if is_classifier and _count_labels(config) == 1:  # also beside the modules of the embedder that it was tuned from
        return "rerank"
    if "Pooling" in modules:
        return "embed"
    return "rerank" if is_classifier else None


def _count_labels(config: Mapping[str, Any]) -> int:
    return len(config["id2label"]) if "id2label" in config else config.get("num_labels", 2)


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


def read_pooling_spec(
    folder: Path, task: PoolingTask, model: ModelSpec | None = None, *, may_quantize: bool = False
) -> PoolingSpec:
    """`model`: the job's section, whose prompts replace the folder's. Raises ArtifactError for a model that needs more
    of sentence-transformers than lmray runs, and ConfigError for a setting that does not apply. `may_quantize`: the
    caller applies `model.quantization`, which no engine does."""
    where = f"model `{model.source if model else folder}`"
    if model is not None:
        _check_model_spec(model, task, may_quantize=may_quantize)
    check_merged(folder, where)
    config = read_file(folder, "config.json")
    layout = read_embedder_layout(folder, where) if task == "embed" else read_reranker_layout(folder, where)
    settings = layout.model
    _check_requirements(settings.requirements, where)

    named = _resolve_prompts(settings.prompts, model.prompts if model else {})
    default = settings.default_prompt_name
    if default is not None and default not in named:
        found = f"has `default_prompt_name: {default}` in {SETTINGS}, but no such prompt"
        raise ArtifactError(where, found, allowed=", ".join(named))
    prompts: dict[Role | None, str] = {"query": named["query"], "document": named["document"]}
    prompts[None] = "" if default is None else named[default]
    lengths = _find_lengths(layout.transformer, config, read_file(folder, TOKENIZER))
    lowercases = layout.transformer.do_lower_case

    if not isinstance(settings, EmbedderSettings):
        _check_reranker(folder, config, where)
        has_sigmoid = _has_sigmoid(settings.activation_fn, config, where)
        return PoolingSpec(task, lengths[None], prompts, lowercases=lowercases, has_sigmoid=has_sigmoid)
    _check_embedder(layout, config, where, has_prompts=any(prompts.values()))
    return PoolingSpec(
        task,
        max(lengths.values()),
        prompts,
        lowercases=lowercases,
        normalizes=layout.normalizes,
        lengths=lengths,
        modes=layout.pooling.modes if layout.pooling else (),
        truncate_dim=settings.truncate_dim,
        similarity=settings.similarity_fn_name,
    )


def _resolve_prompts(saved: Mapping[str, str | None], changes: Mapping[Role, str]) -> dict[str, str]:
    """The prompts by name, among them always `query` and `document`, after a job's `changes`."""
    prompts = {"query": "", "document": ""} | {name: text or "" for name, text in saved.items()}
    if "query" in changes:
        prompts["query"] = changes["query"]
    if "document" in changes:  # under all its names, or an empty one would give way to the next
        prompts |= {name: changes["document"] for name in DOCUMENT_PROMPTS if name in prompts}
    prompts["document"] = next((prompts[name] for name in DOCUMENT_PROMPTS if prompts.get(name)), "")
    return prompts


def _find_lengths(
    saved: TransformerSettings, config: Mapping[str, Any], tokenizer: Mapping[str, Any]
) -> dict[Role | None, int]:
    """The tokens of a text in each role: as in sentence-transformers, but never more than the model can run."""
    num_positions = _count_positions(config)
    tokenizer_length = tokenizer.get("model_max_length") or tokenizer.get("max_len") or NO_LIMIT
    default = saved.processor_kwargs.model_max_length or saved.max_seq_length or min(tokenizer_length, num_positions)
    forced = saved.processing_kwargs.common.max_length or saved.processing_kwargs.text.max_length
    lengths: dict[Role | None, int] = {
        None: forced or default,
        "query": forced or saved.query_length or default,
        "document": forced or saved.document_length or default,
    }
    limit = num_positions if _has_position_table(config) else NO_LIMIT
    return {role: int(min(length, limit)) for role, length in lengths.items()}


def _count_positions(config: Mapping[str, Any]) -> int:
    """The positions that tokens can have."""
    num_positions = config.get("max_position_embeddings") or config.get("n_positions") or -1
    if num_positions < 0:
        return NO_LIMIT
    if config.get("model_type") in OFFSET_MODEL_TYPES and _has_position_table(config):
        padding_id = 1 if config["model_type"] == "mpnet" else config.get("pad_token_id", 1)
        return num_positions - padding_id - 1
    return num_positions


def _has_position_table(config: Mapping[str, Any]) -> bool:
    """Whether each position has a learned embedding. Rotary and relative positions go on beyond the trained ones."""
    is_absolute = config.get("position_embedding_type", "absolute") == "absolute"
    if config.get("model_type") in OFFSET_MODEL_TYPES:  # ESM saves `rope_theta` even if it does not use it
        return is_absolute
    is_rotary = any("rope" in key or "rotary" in key for key in config)  # ModernBERT says `absolute` beside them
    return not is_rotary and is_absolute and config.get("position_biased_input", True)


def _has_sigmoid(saved: str | None, config: Mapping[str, Any], where: str) -> bool:
    """Whether a reranker's activation is the sigmoid. Raises ArtifactError unless it is that or none."""
    in_config = config.get("sentence_transformers", {}).get("activation_fn")  # as versions 4 and 5 saved it
    activation = saved or in_config or config.get("sbert_ce_default_activation_function") or "torch.nn.Sigmoid"
    name = activation.rpartition(".")[2]
    if not activation.startswith("torch.") or name not in ("Sigmoid", "Identity"):
        raise ArtifactError(where, f"applies {activation} to its score", allowed="torch's Sigmoid or Identity")
    return name == "Sigmoid"


def _check_embedder(layout: Layout, config: Mapping[str, Any], where: str, *, has_prompts: bool) -> None:
    if config.get("model_type") in ENCODER_ONLY_MODEL_TYPES:
        found = f"is the encoder of an encoder-decoder model (`{config['model_type']}`)"
        raise ArtifactError(where, found, allowed="an encoder like BERT, or a decoder like Qwen3")
    if has_prompts and layout.pooling is not None and not layout.pooling.include_prompt:
        found = "leaves its prompt out of the pooling: `include_prompt: false`"
        raise ArtifactError(where, found, allowed="a model that pools its prompt, or has none")


def _check_reranker(folder: Path, config: Mapping[str, Any], where: str) -> None:
    allowed = "a classifier with one output, which takes plain text"
    if (folder / "chat_template.jinja").is_file() or "chat_template" in read_file(folder, TOKENIZER):
        raise ArtifactError(where, "has a chat template, like a reward model", allowed=allowed)
    if _count_labels(config) != 1:
        raise ArtifactError(where, "is a classifier with several outputs", allowed=allowed)


def _check_requirements(requirements: Mapping[str, Any], where: str) -> None:
    """Raises ArtifactError unless the libraries have the versions that the model's authors ask for."""
    if not requirements:
        return
    try:
        import_module("sentence_transformers.util").check_version_requirements(requirements)
    except ImportError as error:
        found = f"has `requirements` in {SETTINGS} that are not met: {' '.join(str(error).split())[:300]}"
        raise ArtifactError(where, found, hint="install them") from None


def check_merged(folder: Path, where: str) -> None:
    """Raises ArtifactError if the pooling model in `folder` has a PEFT adapter."""
    if (folder / "adapter_config.json").is_file():
        merge = "PeftModel.from_pretrained(AutoModel.from_pretrained(BASE), FOLDER).merge_and_unload()"
        hint = f"save `{merge}` into a copy of the folder, in place of the files adapter_*"
        raise ArtifactError(where, "is a PEFT adapter of an embedder or a reranker", allowed="a full model", hint=hint)


def _check_model_spec(model: ModelSpec, task: PoolingTask, *, may_quantize: bool) -> None:
    names = ("rope_scaling", "chat_template", "add_tokens", "chat_template_kwargs", "vocabulary")
    unused = [name for name in names if getattr(model, name)]
    if model.quantization and not may_quantize:
        unused.append("quantization")
    if model.prompts and task == "rerank":
        unused.append("prompts")
    if not model.split_special_tokens:
        unused.append("split_special_tokens")
    if unused:
        raise ConfigError(f"model.{unused[0]}", f"does not apply to {LABELS[task]}", hint="remove it")


def check_no_prompts(model: ModelSpec) -> None:
    """Raises ConfigError if the section of a generative model has `prompts`."""
    if model.prompts:
        raise ConfigError("model.prompts", "is for embedders, and this job generates text", hint="remove it")


def save_layout(source: Path, target: Path, prompts: Mapping[Role, str]) -> None:
    """Gives the transformer in `target` the modules and settings of the model in `source`, with a job's `prompts`."""
    for name in (*LAYOUT_FILES, *list_module_files(source)):
        if (source / name).is_file():
            (target / name).parent.mkdir(exist_ok=True)
            shutil.copyfile(source / name, target / name)
    save_prompts(target, prompts)


def save_prompts(folder: Path, changes: Mapping[Role, str]) -> None:
    """Saves the prompts that lmray uses for the embedder in `folder`, after a job's `changes`, under the names that
    `encode_query` and `encode_document` read. The latter takes an empty `document` before a `passage`."""
    if find_pooling_task(folder) != "embed":
        return
    settings = read_file(folder, SETTINGS)
    saved = settings.get("prompts", {})
    prompts = _resolve_prompts(saved, changes)
    if any(text != (saved.get(name) or "") for name, text in prompts.items()):
        write_json(folder / SETTINGS, settings | {"prompts": prompts})

"""The files in which sentence-transformers saves a model's settings, as an allowlist. Imports no torch.

Each file has a class here, with a field for every key that lmray applies or that changes no output. Any other key or
value is refused, since it may change tokens, vectors or scores.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any, Literal, TypeVar

from pydantic import AliasChoices, BaseModel, ConfigDict, Field, PositiveInt, ValidationError, model_validator

from lmray.errors import ArtifactError
from lmray.store.storage.files import read_json

MODULES = "modules.json"
SETTINGS = "config_sentence_transformers.json"
TRANSFORMER_FILES = tuple(
    f"sentence_{family}_config.json"
    for family in ("bert", "roberta", "distilbert", "camembert", "albert", "xlm-roberta", "xlnet")
)
"""The first that has content counts. Early sentence-transformers named the file after the architecture."""
LAYOUT_FILES = (MODULES, SETTINGS, *TRANSFORMER_FILES)
PoolingMode = Literal["cls", "max", "mean", "mean_sqrt_len_tokens", "weightedmean", "lasttoken"]
Similarity = Literal["cosine", "dot", "euclidean", "manhattan"]


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, protected_namespaces=())

    @model_validator(mode="before")
    @classmethod
    def _drop_unset(cls, saved: object) -> object:
        if not isinstance(saved, dict):
            return saved
        return {key: value for key, value in saved.items() if value not in (None, {}, [])}


class ModuleEntry(_Section):
    """An item of `modules.json`."""

    idx: Any = None
    name: Any = None
    path: str = ""
    type: str

    @property
    def class_name(self) -> str:
        """The whole import path for a module that is not the library's own, so that no namesake passes for it."""
        return self.type.rpartition(".")[2] if self.type.startswith("sentence_transformers.") else self.type


class ModelSettings(_Section):
    """What `config_sentence_transformers.json` has for both tasks."""

    version: Any = Field(default=None, alias="__version__")
    requirements: dict[str, Any] = {}
    prompts: dict[str, str | None] = {}
    default_prompt_name: str | None = None


class EmbedderSettings(ModelSettings):
    model_type: Literal["SentenceTransformer"] = "SentenceTransformer"
    similarity_fn_name: Similarity = "cosine"
    truncate_dim: PositiveInt | None = None


class RerankerSettings(ModelSettings):
    model_type: Literal["CrossEncoder"] = "CrossEncoder"
    activation_fn: str | None = None
    keep_in_fp32_modules: Any = None
    """Changes only the rounding, which follows `model.dtype` here."""


class _TokenizerCall(_Section):
    max_length: PositiveInt | None = None
    truncation: Literal[True, "longest_first"] = True
    padding: Literal[True, "longest", "max_length"] = True
    pad_to_multiple_of: Any = None
    add_special_tokens: Literal[True] = True


class _ProcessingKwargs(_Section):
    text: _TokenizerCall = _TokenizerCall()
    common: _TokenizerCall = _TokenizerCall()
    # These apply only to other inputs than text.
    audio: Any = None
    image: Any = None
    video: Any = None
    chat_template: Any = None


class _LoadKwargs(_Section):
    trust_remote_code: Any = None
    """sentence-transformers does not take it from a file either."""


class _ModelKwargs(_LoadKwargs):
    dtype: Any = None
    torch_dtype: Any = None
    attn_implementation: Any = None
    add_pooling_layer: Any = None


class _TokenizerKwargs(_LoadKwargs):
    model_max_length: PositiveInt | None = None
    padding_side: Any = None


class TransformerSettings(_Section):
    """`sentence_bert_config.json`."""

    max_seq_length: PositiveInt | None = None
    query_length: PositiveInt | None = None
    document_length: PositiveInt | None = None
    do_lower_case: bool = False
    processing_kwargs: _ProcessingKwargs = _ProcessingKwargs()
    processor_kwargs: _TokenizerKwargs = Field(
        default=_TokenizerKwargs(), validation_alias=AliasChoices("tokenizer_args", "processor_kwargs")
    )
    model_kwargs: _ModelKwargs = Field(
        default=_ModelKwargs(), validation_alias=AliasChoices("model_args", "model_kwargs")
    )
    config_kwargs: _LoadKwargs = Field(
        default=_LoadKwargs(), validation_alias=AliasChoices("config_args", "config_kwargs")
    )
    unpad_inputs: Any = None
    backend: Any = None


class _HiddenStates(_Section):
    method: Literal["forward"] = "forward"
    method_output_name: Literal["last_hidden_state"] = "last_hidden_state"


class _Logits(_Section):
    method: Literal["forward"] = "forward"
    method_output_name: Literal["logits"] = "logits"


class _EmbedderTransformer(TransformerSettings):
    transformer_task: Literal["feature-extraction"] = "feature-extraction"
    modality_config: dict[Literal["text"], _HiddenStates] = {}
    module_output_name: Literal["token_embeddings"] = "token_embeddings"


class _RerankerTransformer(TransformerSettings):
    transformer_task: Literal["sequence-classification"] = "sequence-classification"
    modality_config: dict[Literal["text"], _Logits] = {}
    module_output_name: Literal["scores"] = "scores"


class PoolingSettings(_Section):
    """The `config.json` of the module Pooling. Older sentence-transformers have a flag for each mode."""

    embedding_dimension: PositiveInt = Field(
        validation_alias=AliasChoices("embedding_dimension", "word_embedding_dimension")
    )
    include_prompt: bool = True
    pooling_mode: PoolingMode | tuple[PoolingMode, ...] = ()
    pooling_mode_cls_token: bool = False
    pooling_mode_max_tokens: bool = False
    pooling_mode_mean_tokens: bool = False
    pooling_mode_mean_sqrt_len_tokens: bool = False
    pooling_mode_weightedmean_tokens: bool = False
    pooling_mode_lasttoken: bool = False

    @property
    def modes(self) -> tuple[PoolingMode, ...]:
        """The modes whose vectors are concatenated."""
        if self.pooling_mode:
            return (self.pooling_mode,) if isinstance(self.pooling_mode, str) else self.pooling_mode
        flags: dict[PoolingMode, bool] = {
            "cls": self.pooling_mode_cls_token,
            "max": self.pooling_mode_max_tokens,
            "mean": self.pooling_mode_mean_tokens,
            "mean_sqrt_len_tokens": self.pooling_mode_mean_sqrt_len_tokens,
            "weightedmean": self.pooling_mode_weightedmean_tokens,
            "lasttoken": self.pooling_mode_lasttoken,
        }
        return tuple(mode for mode, is_set in flags.items() if is_set) or ("mean",)


class _NormalizeSettings(_Section):
    module_input_name: Literal["sentence_embedding"] = "sentence_embedding"
    module_output_name: Literal["sentence_embedding"] = "sentence_embedding"


@dataclass(frozen=True)
class Layout:
    """The settings of a model, with the library's defaults for those that it does not save."""

    model: EmbedderSettings | RerankerSettings
    transformer: TransformerSettings
    pooling: PoolingSettings | None = None
    normalizes: bool = False


def read_embedder_layout(folder: Path, where: str) -> Layout:
    """Raises ArtifactError for a module or a setting that lmray does not apply."""
    paths = _check_modules(folder, where, ("Transformer", "Pooling", "Normalize"))
    model = _read_section(EmbedderSettings, folder, SETTINGS, where)
    transformer = _read_section(_EmbedderTransformer, folder, _find_transformer_file(folder), where)
    pooling = None
    if "Pooling" in paths:
        pooling = _read_section(PoolingSettings, folder, _name_config(paths["Pooling"]), where)
    if "Normalize" in paths:
        _read_section(_NormalizeSettings, folder, _name_config(paths["Normalize"]), where)
    return Layout(model, transformer, pooling, normalizes="Normalize" in paths)


def read_reranker_layout(folder: Path, where: str) -> Layout:
    """Raises ArtifactError for a module or a setting that lmray does not apply."""
    # `CrossEncoder` reads the modules and settings only of a folder that it saved itself.
    if not _read_modules(folder) or read_file(folder, SETTINGS).get("model_type") != "CrossEncoder":
        return Layout(RerankerSettings(), TransformerSettings())
    _check_modules(folder, where, ("Transformer",))
    model = _read_section(RerankerSettings, folder, SETTINGS, where)
    return Layout(model, _read_section(_RerankerTransformer, folder, _find_transformer_file(folder), where))


def list_modules(folder: Path) -> dict[str, str]:
    """The subfolder of each module after the transformer, by its class name. Checks no setting."""
    return {module["type"].rpartition(".")[2]: module.get("path", "") for module in _read_modules(folder)[1:]}


def list_module_files(folder: Path) -> list[str]:
    """The config file of each module after the transformer. A module without settings may lack it."""
    return [_name_config(path) for path in list_modules(folder).values() if _is_subfolder(path)]


def read_file(folder: Path, name: str) -> dict[str, Any]:
    """The keys of a JSON file that are not null; none if it is missing. Raises ArtifactError if it is corrupt."""
    hint = "download the model again"
    saved = read_json(folder / name, hint=hint) if (folder / name).is_file() else {}
    if not isinstance(saved, dict):
        raise ArtifactError(str(folder / name), "is not a JSON object", hint=hint)
    return {key: value for key, value in saved.items() if value is not None}


def _read_modules(folder: Path) -> list[dict[str, Any]]:
    hint = "download the model again"
    saved = read_json(folder / MODULES, hint=hint) if (folder / MODULES).is_file() else []
    if not isinstance(saved, list) or not all(isinstance(one, dict) and "type" in one for one in saved):
        raise ArtifactError(str(folder / MODULES), "is not a list of modules", hint=hint)
    return saved


def _check_modules(folder: Path, where: str, allowed: tuple[str, ...]) -> dict[str, str]:
    """The folder of each module, by its class name. Raises ArtifactError unless they are the first of `allowed`."""
    modules = [_validate(ModuleEntry, saved, MODULES, where) for saved in _read_modules(folder)]
    names = tuple(module.class_name for module in modules)
    if names != allowed[: len(names)]:
        raise ArtifactError(where, f"has the modules {', '.join(names)}", allowed=", ".join(allowed))
    for module in modules:
        if module.class_name == "Transformer":
            is_in_place = not PurePosixPath(module.path).parts
        else:
            is_in_place = _is_subfolder(module.path)
        if not is_in_place:
            found = f"has its module {module.class_name} in the folder {module.path!r}"
            hint = "load it with sentence-transformers, and save it again"
            raise ArtifactError(where, found, allowed="the transformer on top, the others in subfolders", hint=hint)
    return {module.class_name: module.path for module in modules}


def _is_subfolder(path: str) -> bool:
    parts = PurePosixPath(path).parts
    return len(parts) == 1 and parts[0] not in ("..", "/")


def _name_config(path: str) -> str:
    return str(PurePosixPath(path, "config.json"))


def _find_transformer_file(folder: Path) -> str:
    return next((name for name in TRANSFORMER_FILES if read_file(folder, name)), TRANSFORMER_FILES[0])


SectionT = TypeVar("SectionT", bound=_Section)


def _read_section(section: type[SectionT], folder: Path, name: str, where: str) -> SectionT:
    return _validate(section, read_file(folder, name), name, where)


def _validate(section: type[SectionT], saved: object, name: str, where: str) -> SectionT:
    """Raises ArtifactError that names the first key of the file `name` that `section` does not allow."""
    try:
        return section.model_validate(saved)
    except ValidationError as error:
        problem = error.errors()[0]

    # After the path of keys, pydantic names the member of a union that it tried, in brackets.
    key = ".".join(str(part) for part in problem["loc"] if "[" not in str(part))
    if problem["type"] == "missing":
        raise ArtifactError(where, f"lacks `{key}` in {name}", hint="copy or download the model again")
    if key == "modality_config.message":
        found = f"renders its inputs with a chat template: `{key}` in {name}"
        raise ArtifactError(where, found, allowed="a model that takes plain text")
    found = f"has `{key}: {str(problem['input'])[:80]}` in {name}, which lmray does not apply"
    allowed = None if problem["type"] == "extra_forbidden" else problem["msg"].removeprefix("Input should be ")
    hint = "if the model's outputs do not depend on it, remove it in a copy of the model's folder"
    raise ArtifactError(where, found, allowed=allowed, hint=hint)

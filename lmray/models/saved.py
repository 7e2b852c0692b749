"""What a stored model is: its task, the form of its weights, the base model that it was trained on, and its call.

The description is read from an artifact's record or a folder, and from a few JSON files. It needs neither weights nor
torch. `open_saved_model` in `lmray.models.loading.source` brings the files to this machine.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

from lmray.config import dump
from lmray.errors import ArtifactError
from lmray.models.call import ModelCall
from lmray.models.chat import CALL_FILES, DECISION_FILE, DEFAULT_CHAT, HEAD_FILE, ChatSettings
from lmray.models.merge_rounding import ROUNDED
from lmray.models.pooling.layout import MODULES
from lmray.models.pooling.spec import TOKENIZER, PoolingTask, infer_pooling_task
from lmray.models.rope import RopeScaling
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.storage.files import read_json
from lmray.store.storage.store import open_store

ModelTask = Literal["generate", "decide", "reward", "embed", "rerank"]
WeightForm = Literal["adapter", "full", "compressed", "gguf"]
ReadJson = Callable[[str], Any]
"""Returns the content of one of a model's JSON files, by its name."""

CONFIG = "config.json"
ADAPTER_CONFIG = "adapter_config.json"
BASE_NAME_KEY = "base_model_name_or_path"
"""The key in an adapter's config under which PEFT names the base model."""
CHAT_SETTINGS_FILE = "chat_settings.json"
"""File in an exported adapter with the chat settings of its training; absent if those were the base model's own."""
BASE_SOURCE_FILE = "base_source.json"
"""File in an exported adapter whose config names a copy of its base model: the name and revision that its job gave."""
BASE_COPY_PATTERN = re.compile(r"base-[0-9a-f]{12}")
"""The name of the folder with that copy."""
BFLOAT16_DIGESTS = "bfloat16_digests.json"
"""File in the cached conversion of a GGUF file to another dtype: the digests that its weight files have in bfloat16."""
GGUF_CONFIGS = "gguf_configs.json"
"""File in the cached conversion of a GGUF file that has a config beside it, and in cached merges into that conversion.
It holds that config as `beside`, and the config that the file's metadata gives as `metadata`."""
TEMPLATE_FILES = ("chat_template.jinja", "chat_template.json")
_CORRUPT_HINT = "copy or download it again"


@dataclass(frozen=True)
class SavedBase:
    """The model that a saved model was trained on. An adapter needs it; for a full model it is only lineage."""

    source: str | None = None
    """None if it is unknown, as for a full model that was trained elsewhere."""
    revision: str | None = None
    digest: str | None = None
    """Digest of its weights. Only an artifact records it."""
    chat: ChatSettings = DEFAULT_CHAT
    rope_scaling: RopeScaling | None = None
    prompts: Mapping[str, str] = field(default_factory=dict, hash=False)
    """An embedder's `model.prompts`."""
    quantization: str | None = None
    """`nf4` or `int8`, if an adapter was trained for quantized weights."""
    merge_source: str | None = None
    """The model that an adapter is merged into in place of `source`: its job's `output.merge_base`."""

    @classmethod
    def from_artifact(cls, artifact: Artifact) -> SavedBase:
        record = artifact.base
        return cls(
            source=record.get("source"),
            revision=record.get("revision"),
            digest=record.get("digest"),
            chat=ChatSettings.from_record(record),
            rope_scaling=RopeScaling.from_record(record),
            prompts=record.get("prompts") or {},
            quantization=artifact.origin.get("quantization"),  # in `base`, it would change the ids of versions
            merge_source=record.get("merge_base"),
        )

    @classmethod
    def needed_by(cls, artifact: Artifact) -> SavedBase | None:
        """The base model that `artifact` runs on; None for a full model. Reads only its record."""
        return cls.from_artifact(artifact) if artifact.kind == "adapter" else None

    @classmethod
    def from_adapter_folder(cls, folder: Path) -> SavedBase:
        """Raises ArtifactError for a corrupt file."""
        config = read_json(folder / ADAPTER_CONFIG, hint=_CORRUPT_HINT)
        if not isinstance(config, dict):
            return cls()

        chat = DEFAULT_CHAT
        if (path := folder / CHAT_SETTINGS_FILE).is_file():
            try:
                chat = ChatSettings.from_record(read_json(path, hint=_CORRUPT_HINT))
            except (ValueError, TypeError, AttributeError):
                raise ArtifactError(str(path), "has no valid chat settings", hint=_CORRUPT_HINT) from None

        config |= read_base_source(folder, config)
        source = config.get(BASE_NAME_KEY) or None
        is_hub_id = isinstance(source, str) and source.count("/") == 1 and not Path(source).exists()
        revision = config.get("revision") if is_hub_id else None
        return cls(source, revision, chat=chat, rope_scaling=RopeScaling.from_folder(folder))

    def is_same_model(self, other: SavedBase | None) -> bool:
        """Whether `other` has these weights, this chat format and this RoPE scaling, under whatever name."""
        if other is None:
            return False
        return (self.digest, self.chat, self.rope_scaling) == (other.digest, other.chat, other.rope_scaling)

    def check_digest(self, where: str, source: str, digest: str, *, hint: str) -> None:
        """Raises ArtifactError for the adapter `where`, unless this is `source`, whose weights have `digest`."""
        if self.digest != digest:
            found = f"was trained on `{self.source}` ({str(self.digest)[:12]})"
            if self.source == source and source.startswith("artifact:") and self.revision is None:
                hint = f"set `model.revision={ROUNDED}`, which is the merge that it was trained on"
            raise ArtifactError(where, found, allowed=f"adapters of `{source}` ({digest[:12]})", hint=hint)

    def to_model_section(self) -> dict[str, Any]:
        """The `model:` section of a job that runs this base model, unquantized."""
        fields = {
            "source": self.source,
            "revision": self.revision,
            "rope_scaling": self.rope_scaling and dump(self.rope_scaling),
            "prompts": dict(self.prompts),
        }
        return {name: value for name, value in fields.items() if value} | self.chat.to_record()


@dataclass(frozen=True)
class SavedModel:
    """An adapter or a full model, in the registry or in a folder."""

    location: Artifact | Path
    task: ModelTask
    weights: WeightForm
    base: SavedBase
    storage: str | None = None
    """The store that holds the artifact, and in which a base model `artifact:NAME` is looked up."""
    trust_remote_code: bool = False
    """Whether the Python code of the model or of its base may run. The user says so; no stored file does."""

    @classmethod
    def from_artifact(cls, artifacts: Artifacts, artifact: Artifact, *, trust_remote_code: bool = False) -> SavedModel:
        """Reads no file of an adapter, and up to three small ones of a full model. Raises ArtifactError if one of those
        is corrupt."""

        def read(name: str) -> Any:
            return json.loads(artifacts.read_file(artifact, name) or b"")

        is_adapter = artifact.kind == "adapter"
        task, weights = _classify(f"artifact `{artifact.ref}`", artifact.files, read, is_adapter=is_adapter)
        base = SavedBase.from_artifact(artifact)
        return cls(artifact, task, weights, base, artifacts.store.location, trust_remote_code)

    @classmethod
    def from_folder(cls, folder: Path, *, storage: str | None = None, trust_remote_code: bool = False) -> SavedModel:
        """Raises ArtifactError if `folder` holds neither an adapter nor a model, or a corrupt config."""
        where = f"model folder {folder}"
        if not is_saved_folder(folder):
            raise ArtifactError(where, "contains no model", allowed=f"a folder with {CONFIG} or {ADAPTER_CONFIG}")

        def read(name: str) -> Any:
            return read_json(folder / name, hint=_CORRUPT_HINT)

        names = {path.name for path in folder.iterdir()}
        is_adapter = ADAPTER_CONFIG in names
        task, weights = _classify(where, names, read, is_adapter=is_adapter)
        base = SavedBase.from_adapter_folder(folder) if is_adapter else SavedBase()
        return cls(folder, task, weights, base, storage, trust_remote_code)

    def __str__(self) -> str:
        """How an error names the model."""
        if isinstance(self.location, Artifact):
            return f"artifact `{self.location.ref}`"
        return f"adapter in {self.location}" if self.is_adapter else f"model folder {self.location}"

    @cached_property
    def call(self) -> ModelCall | None:
        """How the model is called; None if it records nothing. Raises ArtifactError if the record is corrupt."""
        if isinstance(self.location, Path):
            return ModelCall.from_folder(self.location)
        return ModelCall.from_artifact(Artifacts(open_store(self.storage)), self.location)

    @property
    def is_adapter(self) -> bool:
        return self.weights == "adapter"

    @property
    def is_language_model(self) -> bool:
        """Whether it predicts tokens, as a decision model does too."""
        return self.task in ("generate", "decide")

    @property
    def has_head(self) -> bool:
        """Whether it is an embedder that also decides, with a linear head."""
        if isinstance(self.location, Artifact):
            return HEAD_FILE in self.location.files
        return (self.location / HEAD_FILE).is_file()

    @property
    def pooling(self) -> PoolingTask | None:
        return self.task if self.task in ("embed", "rerank") else None

    def check_adapter_of(self, source: str, digest: str, *, hint: str) -> None:
        """Raises ArtifactError, with `hint`, unless this is an adapter of `source`, whose weights have `digest`."""
        if not self.is_adapter:
            raise ArtifactError(str(self), "is a model", allowed="adapter", hint=hint)
        self.base.check_digest(str(self), source, digest, hint=hint)


def read_base_source(adapter: Path, config: Mapping[str, Any]) -> dict[str, Any]:
    """The fields of `BASE_SOURCE_FILE`, which override the adapter's `config` unless a user has named another base
    model there. Raises ArtifactError if the file is corrupt."""
    if not BASE_COPY_PATTERN.fullmatch(Path(str(config.get(BASE_NAME_KEY))).name):
        return {}
    path = adapter / BASE_SOURCE_FILE
    fields = read_json(path, hint=_CORRUPT_HINT) if path.is_file() else {}
    if not isinstance(fields, dict):
        raise ArtifactError(str(path), "names no base model", hint=_CORRUPT_HINT)
    return fields


def copy_call_files(source: Path, target: Path) -> None:
    """Gives the model in `target`, which was made from the adapter or model in `source`, the same call."""
    for name in CALL_FILES:
        if (source / name).is_file():
            shutil.copyfile(source / name, target / name)


def is_saved_folder(folder: Path) -> bool:
    """Whether `folder` has the config of an adapter or of a model."""
    return (folder / ADAPTER_CONFIG).is_file() or (folder / CONFIG).is_file()


def _classify(where: str, names: Collection[str], read: ReadJson, *, is_adapter: bool) -> tuple[ModelTask, WeightForm]:
    """The task and the form of the weights of a model with the files `names`."""
    language_task = "decide" if DECISION_FILE in names else "generate"
    if is_adapter:  # the methods that train another head merge their adapter
        return language_task, "adapter"
    try:
        config = {key: value for key, value in read(CONFIG).items() if value is not None}
        return _find_head_task(config, names, read) or language_task, _find_weight_form(config, names)
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise ArtifactError(where, f"has a corrupt config: {error}", hint=_CORRUPT_HINT) from None


def _find_head_task(config: Mapping[str, Any], names: Collection[str], read: ReadJson) -> ModelTask | None:
    """None for a language model."""
    modules = read(MODULES) if MODULES in names else []
    task = infer_pooling_task(config, [module["type"].rpartition(".")[2] for module in modules])
    if task != "rerank":
        return task

    # Both are classifiers. A reward model reads a conversation, and a reranker plain text.
    if any(name in names for name in TEMPLATE_FILES):
        return "reward"
    return "reward" if TOKENIZER in names and read(TOKENIZER).get("chat_template") else "rerank"


def _find_weight_form(config: Mapping[str, Any], names: Collection[str]) -> WeightForm:
    has_safetensors = any(".safetensors" in name for name in names)
    if not has_safetensors and any(name.endswith(".gguf") for name in names):
        return "gguf"
    is_compressed = config.get("quantization_config", {}).get("quant_method") == "compressed-tensors"
    return "compressed" if is_compressed else "full"

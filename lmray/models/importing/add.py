"""Imports an external adapter or model into the registry, after checking its files and an adapter's base model."""

from __future__ import annotations

import json
import math
import re
import shutil
import tempfile
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from peft import PeftConfig, get_peft_model
from safetensors import safe_open
from safetensors.torch import load_file
from torch import nn

from lmray.config import dump
from lmray.config.places import cache_root
from lmray.errors import ArtifactError, ConfigError, LmrayError
from lmray.models.call import ModelCall
from lmray.models.chat import ChatSettings
from lmray.models.experts import find_expert_layers
from lmray.models.importing.adapter import ExternalAdapter, read_adapter_config
from lmray.models.importing.base import find_adapter_base, find_named_base, list_known_bases
from lmray.models.importing.folder import FolderContent, ImportRequest, find_content, list_source_files
from lmray.models.importing.wrappers import check_model_is_unwrapped, unwrap_adapter
from lmray.models.loading.adapter_keys import match_adapter_to_base
from lmray.models.loading.adapter_vocabulary import read_vocabulary
from lmray.models.loading.hub import HUB_PREFIX, HubLocation
from lmray.models.loading.load import load_config, load_empty_model, load_tokenizer
from lmray.models.loading.source import ResolvedModel, check_readable, find_model
from lmray.models.lora_delta import CONFIG, WEIGHTS
from lmray.models.peft_internals import convert_keys
from lmray.models.pooling.encoder import TextEncoder
from lmray.models.pooling.head import DecisionHead
from lmray.models.pooling.layout import MODULES, list_module_files
from lmray.models.pooling.spec import PoolingTask, check_merged, find_pooling_task, read_pooling_spec
from lmray.models.registration import NOT_COMPARED, Candidate, register_model
from lmray.models.rope import RopeScaling
from lmray.models.shape import read_shape
from lmray.models.tensors import save_tensors
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.store.artifacts.fingerprints import get_fingerprints_key, read_model_fingerprints
from lmray.store.storage.bucket_store import is_bucket_url
from lmray.store.storage.files import build_once, folder_digests, sha256_json, write_json

if TYPE_CHECKING:
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

CheckServed = Callable[[Path, nn.Module], object]
_TEMPLATE_FILE = "chat_template.jinja"
_PROBE_CONVERSATIONS = (
    [{"role": "user", "content": "one"}],
    [{"role": "user", "content": "one"}, {"role": "assistant", "content": "two"}, {"role": "user", "content": "three"}],
    [{"role": "system", "content": "zero"}, {"role": "user", "content": "one"}],
)

VERSION = "stacked-1"
"""Cache subfolder; bump the number when the content of entries changes."""
_PER_EXPERT = re.compile(r"\.experts\.\d+\.\w+\.lora_")


@dataclass(frozen=True)
class ImportResult:
    """The registered artifact, with notes for the user."""

    artifact: Artifact
    notes: tuple[str, ...]
    pooling: PoolingTask | None = None
    """The task of an embedder or a reranker."""


def import_artifact(artifacts: Artifacts, request: ImportRequest, *, check_served: CheckServed) -> ImportResult:
    """Registers the source of `request` as a new version of its name.

    `check_served` gets an adapter folder and its base model on the meta device, and raises ArtifactError if multi-LoRA
    serving does not support the adapter. It is then still registered, with a note on how to use it. Raises
    ArtifactError for corrupt, pickled or mismatched files and for an embedder or a reranker that lmray cannot run, and
    RemoteError if the Hub is unreachable.
    """
    if ArtifactRef.parse(request.name).at is not None:
        raise ArtifactError(f"--name {request.name}", "names a version", allowed="a name without `@`")
    folder, origin, content = _fetch(request)
    ModelCall.from_folder(folder)  # refuses here a record that an endpoint could not read
    # A run's result gets the rows of the versions that it continues too, since they do not become its parents.
    fingerprints = b"".join(read_model_fingerprints(artifacts, folder))
    if MODULES in content.files:
        check_merged(folder, origin)
    pooling = find_pooling_task(folder) if content.kind == "model" else None
    if content.kind == "model":
        _check_model(folder, pooling)
        base = find_named_base(request, storage=artifacts.store.location) if request.base else None
        record = _make_base_record(base)
        notes = []
    else:
        unwrapped = unwrap_adapter(folder, content)
        base, notes = _find_base(artifacts, folder, unwrapped, request)
        if unwrapped != folder:
            folder = unwrapped
            notes = [
                *notes,
                "its weights were renamed: with PEFT's prefix, without those of `torch.compile`, DDP or FSDP",
            ]
        if (matched := match_adapter_to_base(folder, base.folder)) != folder:
            folder = matched
            notes = [*notes, "its weights were renamed to those of the whole multimodal model"]
        if (stacked := stack_expert_factors(folder, base.folder)) != folder:
            folder = stacked
            notes = [*notes, "the factors of its experts were stacked, as `peft` does on loading"]
        notes += _describe_uses(ExternalAdapter(folder, base), request.name, check_served)
        record = _make_base_record(base) | _read_base_changes(folder, base) | base.chat.to_record()
        if base.chat.vocabulary is not None:
            hint = "`lmray new serve` puts it in the job"
            notes.append(f"its vocabulary is not the base model's and is saved with it; {hint}")
        if "chat_template" in record:
            notes.append("its chat template differs from the base model's and is saved with it")
    if content.folder:
        notes.insert(0, f"{content.folder} is the only checkpoint, and was imported")
    with _link_files(folder, content) as files:
        parents = base.parents if base else ()
        candidate = Candidate(files, content.kind, record, parents, origin={"source": origin})
        # The checks above have opened it, and no trainer has left outputs to compare.
        artifact = register_model(artifacts, request.name, candidate, NOT_COMPARED, link=False)
    if fingerprints:
        artifacts.store.put(get_fingerprints_key(artifact), fingerprints)
    return ImportResult(artifact, tuple(notes), pooling)


def _fetch(request: ImportRequest) -> tuple[Path, str, FolderContent]:
    """The local folder of the source, downloaded if needed, its origin, and its content."""
    if request.source.startswith(HUB_PREFIX):
        location, names = HubLocation.parse(request.source).resolve()
        content = find_content(names, request)
        location = location.subfolder(content.folder)
        folder = location.download(content.files)
        if module_files := list_module_files(folder):
            location.download(module_files)
        return folder, str(location), _add_module_files(content, folder)
    if is_bucket_url(request.source):
        hint = "download the folder and add that; a job's `model.source` may name a full model's URL as it is"
        raise ArtifactError(request.source, "is in a bucket", allowed="a local folder, hf:OWNER/NAME", hint=hint)
    root = Path(request.source).expanduser().absolute()
    if not root.is_dir():
        is_id = re.fullmatch(r"[\w.\-]+/[\w.\-]+", request.source) and not root.parent.exists()
        hint = f"on the Hub: `{request.format_command(source=HUB_PREFIX + request.source)}`" if is_id else None
        found = "is a file" if root.is_file() else "no such folder"
        raise ArtifactError(str(root), found, allowed="a folder, hf:OWNER/NAME", hint=hint)
    content = find_content(list_source_files(root), request)
    folder = root / content.folder
    return folder, str(folder), _add_module_files(content, folder)


def _add_module_files(content: FolderContent, folder: Path) -> FolderContent:
    """`content` with the files in the folders that its `modules.json` names."""
    names = [name for name in list_module_files(folder) if (folder / name).is_file()]
    return replace(content, files=(*content.files, *names))


@contextmanager
def _link_files(folder: Path, content: FolderContent) -> Iterator[Path]:
    """A temporary folder with links to the files of `content` only."""
    with tempfile.TemporaryDirectory() as scratch:
        for name in content.files:
            link = Path(scratch, name)
            link.parent.mkdir(exist_ok=True)
            link.symlink_to(folder / name)
        yield Path(scratch)


def _find_base(
    artifacts: Artifacts, source: Path, folder: Path, request: ImportRequest
) -> tuple[ResolvedModel, list[str]]:
    """Finds and validates the base model of the adapter in `folder`, which is the user's folder `source` or a copy of
    it. Also returns notes for the user."""
    suggest_base = partial(_suggest_base, artifacts, folder, request)
    config = read_adapter_config(source)
    storage = artifacts.store.location
    base, notes = find_adapter_base(source, config, request, storage=storage, suggest_base=suggest_base)
    try:
        base = base.with_chat(ChatSettings(vocabulary=read_vocabulary(folder, base.folder)))
    except ConfigError:
        notes = [*notes, f"its tokenizer renames base model tokens, so use it only merged: `artifact:{request.name}`"]
    converted = stack_expert_factors(match_adapter_to_base(folder, base.folder), base.folder)
    ExternalAdapter(converted, base).check(request, suggest_base=suggest_base)
    return base, [*notes]


def _suggest_base(artifacts: Artifacts, folder: Path, request: ImportRequest) -> str:
    """A hint on `--base` for the adapter in `folder`: a locally available model that it matches, if any."""
    for source in list_known_bases(artifacts):
        try:
            ExternalAdapter(folder, find_model(source)).check(request, suggest_base=str)
        except LmrayError:
            continue
        return f"if it was trained on `{source}`, which it matches: `{request.format_command(base=source)}`"
    return f"specify the model that it was trained on: `{request.format_command(base='MODEL')}`"


def _make_base_record(base: ResolvedModel | None) -> dict[str, Any]:
    """The base model record, as a training run writes it; empty for a full model with unknown base."""
    return {"source": base.source, "revision": base.revision, "digest": base.digest} if base else {}


def _read_base_changes(folder: Path, base: ResolvedModel) -> dict[str, Any]:
    """RoPE scaling and chat template that the adapter in `folder` was trained with, if not the base model's."""
    scaling = RopeScaling.from_folder(folder)
    template = read_changed_template(folder, base.folder)
    return ({"rope_scaling": dump(scaling)} if scaling else {}) | ({"chat_template": template} if template else {})


def _check_model(folder: Path, pooling: PoolingTask | None) -> None:
    """Raises ArtifactError if weights or the tokenizer are missing or corrupt, or a setting of a pooling model is not
    supported."""
    find_model(str(folder))
    check_model_is_unwrapped(folder)
    tokenizer = load_tokenizer(folder, chat=False)
    if pooling is not None:
        TextEncoder(read_pooling_spec(folder, pooling), tokenizer)
        DecisionHead.from_folder(folder)
    config = load_config(folder, pooling=pooling)
    if getattr(config, "quantization_config", None) is not None:  # packed weights have other shapes
        return

    num_expected = read_shape(folder, pooling=pooling).base
    if pooling == "embed":  # BERT's own pooler is not used, and often not saved
        parameters = load_empty_model(folder, pooling=pooling).named_parameters()
        num_expected -= sum(parameter.numel() for name, parameter in parameters if name.startswith("pooler."))
    num_saved = 0
    for path in folder.glob("model*.safetensors"):
        with safe_open(path, framework="pt") as file:
            shapes = [file.get_slice(name).get_shape() for name in file.keys()]  # noqa: SIM118
        num_saved += sum(math.prod(shape) for shape in shapes)
    if num_saved < num_expected:
        found = f"has {num_saved:,} of {num_expected:,} parameters"
        raise ArtifactError(f"model folder {folder}", found, hint="weight files are missing: copy it again")


def _describe_uses(adapter: ExternalAdapter, name: str, check_served: CheckServed) -> list[str]:
    """Notes on how to use an adapter that multi-LoRA serving does not support."""
    try:
        check_served(adapter.folder, adapter.load_empty_base())
        return []
    except ArtifactError as error:
        reason = error.found
    if not adapter.is_mergeable():
        export = f"lmray artifacts export {name} FOLDER --format peft"
        uses = f"`lmray evaluate {name} --tasks loss` evaluates it, `{export}` exports it"
        return [f"it cannot be served or merged: {reason}; {uses}"]
    merged = f"`adapters: [{{artifact: {name}, merged: true}}]` in a serving job gives it its own replicas"
    uses = f"`lmray evaluate {name}`, `lmray artifacts export {name} FOLDER` and `model.source: artifact:{name}` work"
    return [f"it cannot be served alongside other adapters: {reason}; {merged}; {uses}"]


def read_changed_template(adapter: Path, base: Path) -> str | None:
    """The adapter's chat template, if it renders conversations differently from the base model's; else None. Outputs
    are compared, because trainers often rewrite a template without changing its effect."""
    base_tokenizer: Any = load_tokenizer(base, chat=False)
    if (adapter / "tokenizer_config.json").is_file():
        tokenizer: Any = load_tokenizer(adapter, chat=False)
        text = tokenizer.chat_template
    else:
        tokenizer = base_tokenizer
        text = (adapter / _TEMPLATE_FILE).read_text(encoding="utf-8") if (adapter / _TEMPLATE_FILE).is_file() else None
    if isinstance(text, dict):  # several named templates
        text = text.get("default")
    base_text = base_tokenizer.chat_template
    if not text or text == base_text or _render_probes(tokenizer, text) == _render_probes(base_tokenizer, base_text):
        return None
    return text


def _render_probes(tokenizer: PreTrainedTokenizerBase, template: object) -> list[str | None]:
    """Renders the probe conversations; None for those that the template rejects."""

    def render(conversation: list[dict[str, str]]) -> str | None:
        try:
            return tokenizer.apply_chat_template(
                conversation, chat_template=template, tokenize=False, add_generation_prompt=True
            )
        except Exception:  # templates can raise anything, and many reject system messages
            return None

    return [render(conversation) for conversation in _PROBE_CONVERSATIONS]


# Converts an adapter with factors for each expert, as `transformers` 4 saved it, to PEFT's stacked layout.


def stack_expert_factors(adapter: Path, base: Path) -> Path:
    """A folder with the adapter in the layout of the model in `base`; usually `adapter` itself. Raises ArtifactError
    if PEFT cannot convert it."""
    check_readable(adapter / WEIGHTS)
    with safe_open(adapter / WEIGHTS, framework="pt") as file:
        if not any(map(_PER_EXPERT.search, file.keys())):
            return adapter
    model = load_empty_model(base)
    if not any(layer.weights for layer in find_expert_layers(model)):
        return adapter

    def write(folder: Path) -> None:
        try:
            config, tensors = _convert(adapter, model)
        except (ValueError, TypeError, LookupError, RuntimeError) as error:
            found = f"has factors for single experts that `peft` cannot stack: {str(error).splitlines()[0][:300]}"
            raise ArtifactError(f"adapter in {adapter}", found, hint="merge it, and add the full model") from None
        ignore = shutil.ignore_patterns(CONFIG, WEIGHTS)
        shutil.copytree(adapter, folder, dirs_exist_ok=True, copy_function=shutil.copyfile, ignore=ignore)
        save_tensors(tensors, folder / WEIGHTS)
        write_json(folder / CONFIG, config)

    key = sha256_json([folder_digests(adapter), (base / "config.json").read_text(encoding="utf-8")])
    return build_once(cache_root() / "adapters" / VERSION / key, write)


def _convert(adapter: Path, model: PreTrainedModel) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
    """The config and the weights, as PEFT converts them on loading."""
    with warnings.catch_warnings(action="ignore"), torch.device("meta"):
        attached: Any = get_peft_model(model, PeftConfig.from_pretrained(str(adapter)))
    config = attached.active_peft_config
    tensors = convert_keys(attached, config, load_file(adapter / WEIGHTS))
    fields = {
        name: getattr(config, name) for name in ("target_modules", "target_parameters", "rank_pattern", "alpha_pattern")
    }
    fields = {name: sorted(value) if isinstance(value, set) else value for name, value in fields.items()}
    saved = json.loads((adapter / CONFIG).read_bytes())
    return saved | fields, {name: tensor.contiguous() for name, tensor in tensors.items()}

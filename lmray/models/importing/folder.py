"""Detects an adapter or a model in a folder or a Hub repository, from its file names."""

from __future__ import annotations

import fnmatch
import json
import re
import shlex
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from lmray.errors import ArtifactError
from lmray.models.chat import CALL_FILES
from lmray.models.loading.hub import HUB_PREFIX, HubLocation
from lmray.models.pooling.layout import LAYOUT_FILES, MODULES
from lmray.models.pooling.spec import PoolingTask, find_pooling_task
from lmray.models.vision.processor import PROCESSOR_FILES

TEMPLATES_FOLDER = "additional_chat_templates"
TOKENIZER_FILES = (
    "tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json", "vocab.json",
    "merges.txt", "vocab.txt", "tokenizer.model", "spiece.model", "spm.model", "sentencepiece.bpe.model",
    "chat_template.jinja", "chat_template.json", f"{TEMPLATES_FOLDER}/*.jinja",
)  # fmt: skip
_CHECKPOINT = re.compile(r"checkpoint-(\d+)")
"""Checkpoint folders of the `transformers` Trainer."""


@dataclass(frozen=True)
class FolderLayout:
    """The files of one kind of artifact, as other tools save them."""

    name: Literal["adapter", "model"]
    config: str
    file_patterns: tuple[str, ...]
    """Files to import besides config and tokenizer. Everything else (optimizer state, arguments, logs) is ignored."""
    pickle_pattern: str
    """Pattern of its pickled weights, which may contain code."""


FOLDER_LAYOUTS = (
    FolderLayout(
        "adapter",
        "adapter_config.json",
        ("adapter_model.safetensors", "rope_scaling.json", *CALL_FILES),
        "adapter_model.bin",
    ),
    FolderLayout(
        "model",
        "config.json",
        ("model*.safetensors", "model.safetensors.index.json", "generation_config.json", "pruning.json", *CALL_FILES),
        "pytorch_model*.bin",
    ),
)


@dataclass(frozen=True)
class ImportRequest:
    """The arguments of `lmray artifacts add`."""

    source: str
    """A folder, or `hf:OWNER/NAME[/FOLDER][@REVISION]`."""
    name: str
    base: str | None = None
    """Default: the model that the adapter's config names."""
    extra_args: tuple[str, ...] = ()
    """Further command-line arguments."""

    def format_command(self, **changes: str) -> str:
        """The command line with `changes` applied, ready to paste."""
        request = replace(self, **changes)
        base = ("--base", request.base) if request.base else ()
        arguments = [request.source, "--name", request.name, *base, *request.extra_args]
        return shlex.join(["lmray", "artifacts", "add", *arguments])

    def subfolder(self, folder: str) -> str:
        """A subfolder of the source, as a source."""
        if self.source.startswith(HUB_PREFIX):
            return str(HubLocation.parse(self.source).subfolder(folder))
        return str(Path(self.source, folder))


@dataclass(frozen=True)
class FolderContent:
    """An adapter or a model found in the source, with the files to import."""

    kind: Literal["adapter", "model"]
    folder: str
    """Subfolder of the source; empty for the source itself."""
    files: tuple[str, ...]


def list_source_files(root: Path) -> list[str]:
    """Files in `root` and in its checkpoint and chat template folders."""
    inside = [path for path in root.iterdir() if path.is_dir()]
    searched = [path for path in inside if _CHECKPOINT.fullmatch(path.name) or path.name == TEMPLATES_FOLDER]
    return [path.relative_to(root).as_posix() for top in (root, *searched) for path in top.iterdir() if path.is_file()]


def find_content(names: Collection[str], request: ImportRequest) -> FolderContent:
    """The adapter or model among the files `names`: at the top level, else in the only checkpoint. Raises ArtifactError
    if there is none, if there are several, or if the weights are pickled."""
    if content := _find_content_in("", names, request):
        return content
    steps = {int(found[1]) for name in names if (found := _CHECKPOINT.fullmatch(name.partition("/")[0]))}
    checkpoints = [c for step in sorted(steps) if (c := _find_content_in(f"checkpoint-{step}", names, request))]
    if len(checkpoints) == 1:
        return checkpoints[0]
    if checkpoints:
        found = f"contains {len(checkpoints)} checkpoints: {', '.join(content.folder for content in checkpoints)}"
        hint = f"the last one: `{request.format_command(source=request.subfolder(checkpoints[-1].folder))}`"
        raise ArtifactError(request.source, found, allowed="one of them", hint=hint)
    listing = ", ".join(sorted({name.partition("/")[0] for name in names})[:8]) or "nothing"
    allowed = "adapter_config.json with adapter_model.safetensors, or config.json with model*.safetensors"
    raise ArtifactError(request.source, f"contains no adapter and no model, found {listing}", allowed=allowed)


def _find_content_in(folder: str, names: Iterable[str], request: ImportRequest) -> FolderContent | None:
    start = f"{folder}/" if folder else ""
    inside = [name.removeprefix(start) for name in names if name.startswith(start)]
    candidates = [name for name in inside if "/" not in name or name.startswith(f"{TEMPLATES_FOLDER}/")]
    for kind in FOLDER_LAYOUTS:
        if kind.config not in candidates:
            continue
        patterns = (kind.config, *kind.file_patterns, *TOKENIZER_FILES, *PROCESSOR_FILES)
        if MODULES in candidates:
            patterns += LAYOUT_FILES
        files = sorted({name for pattern in patterns for name in fnmatch.filter(candidates, pattern)})
        if fnmatch.filter(files, kind.file_patterns[0]):
            return FolderContent(kind.name, folder, tuple(files))
        if pickled := fnmatch.filter(candidates, kind.pickle_pattern):
            raise _make_pickle_error(kind, request, folder, pickled[0])
    return None


def quote_path(*path: str | Path) -> str:
    """A path as a Python string literal in double quotes, which survive shell quoting."""
    return json.dumps(str(Path(*path)), ensure_ascii=False)


def _find_task(source: str) -> PoolingTask | None:
    """The pooling task of the model in a folder, or on the Hub."""
    if source.startswith(HUB_PREFIX):
        return find_pooling_task(HubLocation.parse(source).download(["config.json", MODULES]))
    return find_pooling_task(Path(source).expanduser())


def _make_pickle_error(kind: FolderLayout, request: ImportRequest, folder: str, file: str) -> ArtifactError:
    """The error for pickled weights, which are never loaded here. Its hint converts them without running their code."""
    where = request.subfolder(folder) if folder else request.source
    source = where
    fetch = ""
    if source.startswith(HUB_PREFIX):
        hub = HubLocation.parse(source)
        source = str(Path(hub.repo.rpartition("/")[2], hub.folder))
        revision = ("--revision", hub.revision) if hub.revision else ()
        fetch = shlex.join(["hf", "download", hub.repo, *revision, "--local-dir", source]) + " && "
    task = _find_task(where) if kind.name == "model" else None
    if kind.name == "adapter":
        program = (
            "import torch; from safetensors.torch import save_file; "
            f'tensors = torch.load({quote_path(source, file)}, map_location="cpu", weights_only=True); '
            "save_file({name: tensor.clone().contiguous() for name, tensor in tensors.items()}, "
            f'{quote_path(source, kind.file_patterns[0])}, metadata={{"format": "pt"}})'
        )
    elif task == "embed":
        program = (
            "from sentence_transformers import SentenceTransformer as M; "
            f"M({quote_path(source)}).save({quote_path(f'{source}-safe')})"
        )
    else:
        model_class = "AutoModelForSequenceClassification" if task == "rerank" else "AutoModelForCausalLM"
        program = (
            f"from transformers import {model_class} as M, AutoTokenizer as T; "
            f"M.from_pretrained({quote_path(source)}).save_pretrained({quote_path(f'{source}-safe')}); "
            f"T.from_pretrained({quote_path(source)}).save_pretrained({quote_path(f'{source}-safe')})"
        )
    import_command = request.format_command(source=source if kind.name == "adapter" else f"{source}-safe")
    hint = f"if you trust it, convert it: {fetch}{shlex.join(['python', '-c', program])} && {import_command}"
    found = f"contains pickled weights, {file}, which may run code when loaded"
    return ArtifactError(where, found, allowed=kind.file_patterns[0], hint=hint)

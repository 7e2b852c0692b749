"""What of a folder, or of a repository on the Hub, is an adapter or a model, told by the names of its files."""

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
from lmray.models.loading.hub import HUB, HubPlace

TEMPLATES = "additional_chat_templates"
TOKENIZER = (
    "tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json", "vocab.json",
    "merges.txt", "vocab.txt", "tokenizer.model", "spiece.model", "sentencepiece.bpe.model",
    "chat_template.jinja", "chat_template.json", f"{TEMPLATES}/*.jinja",
)  # fmt: skip
_CHECKPOINT = re.compile(r"checkpoint-(\d+)")
"""Folders that `transformers` saves while it trains."""


@dataclass(frozen=True)
class Kind:
    """What an artifact may be, as other programs save it."""

    name: Literal["adapter", "model"]
    config: str
    kept: tuple[str, ...]
    """Besides config and tokenizer. All else that trainers leave (optimizer, arguments, logs) is neither read nor
    copied."""
    pickled: str
    """Its weights, where they may hold code."""


KINDS = (
    Kind("adapter", "adapter_config.json", ("adapter_model.safetensors", "rope_scaling.json"), "adapter_model.bin"),
    Kind(
        "model",
        "config.json",
        ("model*.safetensors", "model.safetensors.index.json", "generation_config.json", "pruning.json"),
        "pytorch_model*.bin",
    ),
)


@dataclass(frozen=True)
class Asked:
    """What `lmray artifacts add` was told."""

    source: str
    """A folder, or `hf:OWNER/NAME[/FOLDER][@REVISION]`."""
    name: str
    base: str | None = None
    """Empty: the model that the adapter names."""
    more: tuple[str, ...] = ()
    """Further words of the command."""

    def again(self, **changes: str) -> str:
        """The command with `changes`, to be pasted."""
        asked = replace(self, **changes)
        base = ("--base", asked.base) if asked.base else ()
        return shlex.join(["lmray", "artifacts", "add", asked.source, "--name", asked.name, *base, *asked.more])

    def below(self, folder: str) -> str:
        """Folder `folder` of the source, as a source."""
        if self.source.startswith(HUB):
            return str(HubPlace.parse(self.source).below(folder))
        return str(Path(self.source, folder))


@dataclass(frozen=True)
class Part:
    """An adapter or a model, of which `files` are kept."""

    kind: Literal["adapter", "model"]
    folder: str
    """Within what was named; empty: itself."""
    files: tuple[str, ...]


def names_in(root: Path) -> list[str]:
    """Files right in `root`, and in those of its folders that are looked into."""
    inside = [path for path in root.iterdir() if path.is_dir()]
    looked = [path for path in inside if _CHECKPOINT.fullmatch(path.name) or path.name == TEMPLATES]
    return [path.relative_to(root).as_posix() for one in (root, *looked) for path in one.iterdir() if path.is_file()]


def find_part(names: Collection[str], asked: Asked) -> Part:
    """What lies there of which `names` are the files: the adapter or model itself, else that of the only checkpoint.
    Raises ArtifactError where there is none, where there are several, and where weights are pickled."""
    if part := _part_in("", names, asked):
        return part
    steps = {int(found[1]) for name in names if (found := _CHECKPOINT.fullmatch(name.partition("/")[0]))}
    parts = [part for step in sorted(steps) if (part := _part_in(f"checkpoint-{step}", names, asked))]
    if len(parts) == 1:
        return parts[0]
    if parts:
        found = f"holds {len(parts)} checkpoints: {', '.join(part.folder for part in parts)}"
        hint = f"the last one: `{asked.again(source=asked.below(parts[-1].folder))}`"
        raise ArtifactError(asked.source, found, allowed="one of them", hint=hint)
    there = ", ".join(sorted({name.partition("/")[0] for name in names})[:8]) or "nothing"
    allowed = "adapter_config.json with adapter_model.safetensors, or config.json with model*.safetensors"
    raise ArtifactError(asked.source, f"holds no adapter and no model, found {there}", allowed=allowed)


def _part_in(folder: str, names: Iterable[str], asked: Asked) -> Part | None:
    start = f"{folder}/" if folder else ""
    inside = [name.removeprefix(start) for name in names if name.startswith(start)]
    here = [name for name in inside if "/" not in name or name.startswith(f"{TEMPLATES}/")]
    for kind in KINDS:
        if kind.config not in here:
            continue
        patterns = (kind.config, *kind.kept, *TOKENIZER)
        files = sorted({name for pattern in patterns for name in fnmatch.filter(here, pattern)})
        if fnmatch.filter(files, kind.kept[0]):
            return Part(kind.name, folder, tuple(files))
        if pickled := fnmatch.filter(here, kind.pickled):
            raise _pickled(kind, asked, folder, pickled[0])
    return None


def quoted(*path: str | Path) -> str:
    """A path as Python text, in the quotes that a shell's leave alone."""
    return json.dumps(str(Path(*path)), ensure_ascii=False)


def _pickled(kind: Kind, asked: Asked, folder: str, file: str) -> ArtifactError:
    """A pickle is never read here; whoever trusts it converts it, without running what may be in it."""
    place, fetch = asked.below(folder) if folder else asked.source, ""
    if place.startswith(HUB):
        hub = HubPlace.parse(place)
        place = str(Path(hub.repo.rpartition("/")[2], hub.folder))
        revision = ("--revision", hub.revision) if hub.revision else ()
        fetch = shlex.join(["hf", "download", hub.repo, *revision, "--local-dir", place]) + " && "
    if kind.name == "adapter":
        program = (
            "import torch; from safetensors.torch import save_file; "
            f'tensors = torch.load({quoted(place, file)}, map_location="cpu", weights_only=True); '
            "save_file({name: tensor.clone().contiguous() for name, tensor in tensors.items()}, "
            f'{quoted(place, kind.kept[0])}, metadata={{"format": "pt"}})'
        )
    else:
        program = (
            "from transformers import AutoModelForCausalLM as M, AutoTokenizer as T; "
            f"M.from_pretrained({quoted(place)}).save_pretrained({quoted(f'{place}-safe')}); "
            f"T.from_pretrained({quoted(place)}).save_pretrained({quoted(f'{place}-safe')})"
        )
    then = asked.again(source=place if kind.name == "adapter" else f"{place}-safe")
    hint = f"where you trust it, convert it: {fetch}{shlex.join(['python', '-c', program])} && {then}"
    found = f"holds pickled weights, {file}, which may run code when they are read"
    return ArtifactError(asked.below(folder) if folder else asked.source, found, allowed=kind.kept[0], hint=hint)

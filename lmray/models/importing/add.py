"""Takes what another program made into the store, once it is found whole and, if an adapter, to fit its base."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from safetensors import safe_open
from torch import nn

from lmray.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.config import dump
from lmray.errors import ArtifactError, ConfigError, LmrayError
from lmray.models.chat import Chat
from lmray.models.importing.adapter import ForeignAdapter, read_adapter_config
from lmray.models.importing.base import find_foreign_base, known_bases, named_base
from lmray.models.importing.folder import Asked, Part, find_part, names_in
from lmray.models.importing.template import learned_template
from lmray.models.loading.adapter_vocabulary import read_vocabulary
from lmray.models.loading.hub import HUB, HubPlace
from lmray.models.loading.load import load_config, load_tokenizer
from lmray.models.loading.source import FoundModel, find_model
from lmray.models.rope import RopeScaling
from lmray.models.shape import read_shape

CheckServed = Callable[[Path, nn.Module], object]


@dataclass(frozen=True)
class Added:
    artifact: Artifact
    notes: tuple[str, ...]
    """What its owner should know."""


def add(kept: Artifacts, asked: Asked, *, check_served: CheckServed) -> Added:
    """Keeps what `asked` names as a version of its name.

    `check_served` raises ArtifactError for an adapter that cannot be served beside others, given its base without
    weights: it is kept, and a note says what can be done with it. Raises ArtifactError for what is damaged, pickled or
    of another model, and RemoteError where the Hub does not answer.
    """
    if ArtifactRef.parse(asked.name).at is not None:
        raise ArtifactError(f"--name {asked.name}", "names a version", allowed="a name without `@`")
    folder, origin, part = _fetch(asked)
    if part.kind == "model":
        _check_model(folder)
        base = named_base(asked, storage=kept.store.place) if asked.base else None
        record, notes = _record(base), []
    else:
        base, notes = _base_of(kept, folder, asked)
        notes += _uses(ForeignAdapter(folder, base), asked.name, check_served)
        record = _record(base) | _learned(folder, base) | base.chat.record()
        if base.chat.vocabulary is not None:
            notes.append(
                "its vocabulary is not its base's, and is kept with it; `lmray new serve` writes it into the job"
            )
        if "chat_template" in record:
            notes.append("it learned a chat template that is not its base's, and which is kept with it")
    if part.folder:
        notes.insert(0, f"{part.folder} is the only checkpoint there, and was taken")
    with _only(folder, part) as files:
        parents = base.parents if base else ()
        artifact = kept.keep(asked.name, files, kind=part.kind, base=record, parents=parents, origin={"source": origin})
    return Added(artifact, tuple(notes))


def _fetch(asked: Asked) -> tuple[Path, str, Part]:
    """The folder on this machine of what is to be kept, where it came from, and what it is."""
    if asked.source.startswith(HUB):
        place, names = HubPlace.parse(asked.source).resolved()
        part = find_part(names, asked)
        place = place.below(part.folder)
        return place.download(part.files), str(place), part
    root = Path(asked.source).expanduser().absolute()
    if not root.is_dir():
        is_id = re.fullmatch(r"[\w.\-]+/[\w.\-]+", asked.source) and not root.parent.exists()
        hint = f"on the Hub: `{asked.again(source=HUB + asked.source)}`" if is_id else None
        found = "is a file" if root.is_file() else "no such folder"
        raise ArtifactError(str(root), found, allowed="a folder, hf:OWNER/NAME", hint=hint)
    part = find_part(names_in(root), asked)
    return root / part.folder, str(root / part.folder), part


@contextmanager
def _only(folder: Path, part: Part) -> Iterator[Path]:
    """A folder that holds the files of `part` and no others."""
    with tempfile.TemporaryDirectory() as scratch:
        for name in part.files:
            link = Path(scratch, name)
            link.parent.mkdir(exist_ok=True)
            link.symlink_to(folder / name)
        yield Path(scratch)


def _base_of(kept: Artifacts, folder: Path, asked: Asked) -> tuple[FoundModel, list[str]]:
    """The model that the adapter in `folder` was trained on and fits, and what to know of it."""
    others = partial(_others, kept, folder, asked)
    config, storage = read_adapter_config(folder), kept.store.place
    base, notes = find_foreign_base(folder, config, asked, storage=storage, others=others)
    try:
        base = base.asked(Chat(vocabulary=read_vocabulary(folder, base.folder)))
    except ConfigError:
        notes = [*notes, f"its tokenizer renames tokens of its base, so use it merged only: `artifact:{asked.name}`"]
    ForeignAdapter(folder, base).check(asked, others=others)
    return base, [*notes]


def _others(kept: Artifacts, folder: Path, asked: Asked) -> str:
    """Which base to name for the adapter in `folder`: one that is at hand and that it fits, where there is one."""
    for source in known_bases(kept):
        try:
            ForeignAdapter(folder, find_model(source)).check(asked, others=str)
        except LmrayError:
            continue
        return f"if it was trained on `{source}`, which it fits: `{asked.again(base=source)}`"
    return f"name the model that it was trained on: `{asked.again(base='MODEL')}`"


def _record(base: FoundModel | None) -> dict[str, Any]:
    """As a training run keeps it; nothing where a whole model does not say what it was made from."""
    return {"source": base.source, "revision": base.revision, "digest": base.digest} if base else {}


def _learned(folder: Path, base: FoundModel) -> dict[str, Any]:
    """How the base was changed while the adapter in `folder` was trained on it."""
    scaling, template = RopeScaling.beside(folder), learned_template(folder, base.folder)
    return ({"rope_scaling": dump(scaling)} if scaling else {}) | ({"chat_template": template} if template else {})


def _check_model(folder: Path) -> None:
    """Raises ArtifactError where a part of the weights, or the tokenizer, is missing or damaged."""
    find_model(str(folder))
    load_tokenizer(folder, chat=False)
    if getattr(load_config(folder), "quantization_config", None) is not None:  # packed: shapes and counts are others
        return
    needed, there = read_shape(folder).base, 0
    for path in folder.glob("model*.safetensors"):
        with safe_open(path, framework="pt") as file:
            shapes = [file.get_slice(name).get_shape() for name in file.keys()]  # noqa: SIM118
        there += sum(_size(shape) for shape in shapes)
    if there < needed:
        found = f"holds {there:,} of {needed:,} parameters"
        raise ArtifactError(f"model folder {folder}", found, hint="files of weights are missing: copy it again")


def _size(shape: list[int]) -> int:
    size = 1
    for length in shape:
        size *= length
    return size


def _uses(adapter: ForeignAdapter, name: str, check_served: CheckServed) -> list[str]:
    """What can be done with an adapter that cannot be served beside others."""
    try:
        check_served(adapter.folder, adapter.empty_base())
        return []
    except ArtifactError as error:
        reason = error.found
    if not adapter.is_mergeable():
        export = f"lmray artifacts export {name} FOLDER --format peft"
        uses = f"`lmray evaluate {name} --tasks loss` measures it, `{export}` writes it"
        return [f"it cannot be served, nor merged: {reason}; {uses}"]
    merged = f"`adapters: [{{artifact: {name}, merged: true}}]` in a serving job gives it replicas of its own"
    uses = (
        f"`lmray evaluate {name}`, `lmray artifacts export {name} FOLDER` and `model.source: artifact:{name}` take it"
    )
    return [f"it cannot be served beside others: {reason}; {merged}; {uses}"]

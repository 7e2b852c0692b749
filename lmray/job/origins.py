"""What a version records of its training data, so that other rows can be read and split as it was trained."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any

from lmray.config import Document, decode, dump
from lmray.data.base import DataRow, Mapping
from lmray.data.fields import has_field
from lmray.data.guessing.guess import read_head
from lmray.data.mappings.decision import Decision
from lmray.data.question import format_choice
from lmray.data.spec import DataSource
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.models.saved import is_saved_folder
from lmray.result_details import ModelDetails
from lmray.store.artifacts.artifact import KINDS, Artifacts
from lmray.store.run_folder import RunFolder
from lmray.store.storage.store import open_store


def find_trained_mapping(source: str, target: str, storage: str | None = None, **options: Any) -> Mapping | None:
    """The first mapping of the target's training data that reads the first row of `source`. `options` are its
    reader's."""
    for fields in list_mappings(target, storage):
        with suppress(ConfigError, DataError):  # a plug-in's, or one of other columns
            mapping = decode(DataSource, Document(target, {"source": source, "mapping": fields})).mapping
            opened, head = read_head(source, **options, split="validation")
            if mapping and not opened.mapping and _can_read(mapping, head[0]):
                return mapping
    return None


def join_mappings(source: str, mappings: Sequence[Mapping], **options: Any) -> Mapping | None:
    """The mapping that serves for all of `mappings`, if there is one. A decision model is asked its own question, so
    the rows only need to allow the labels of all."""
    if all(dump(mapping) == dump(mappings[0]) for mapping in mappings) or _read_alike(source, mappings, options):
        return mappings[0]

    decisions = [mapping for mapping in mappings if isinstance(mapping, Decision)]
    if len(decisions) < len(mappings) or len({(one.input, one.label) for one in decisions}) > 1:
        return None
    widest = max(decisions, key=lambda one: len(one.choices))
    choices = {format_choice(choice): choice for one in (widest, *decisions) for choice in one.choices}
    rename = {cell: label for one in decisions for cell, label in (one.rename or {}).items()}
    for one in decisions:
        own = {label: label for label in one.question.labels} | (one.rename or {})
        if any(rename.get(cell, label) != label for cell, label in own.items()):  # one cell would have two meanings
            return None
    return widest.model_copy(update={"choices": tuple(choices.values()), "rename": rename or None})


def _read_alike(source: str, mappings: Sequence[Mapping], options: dict[str, Any]) -> bool:
    """Whether `mappings` make the same example of every row, as `alpaca` and its two columns by name may."""
    if len({getattr(mapping, "image", None) for mapping in mappings}) > 1:
        return False

    opened, head = read_head(source, **options, split="validation")
    for row in chain(head, opened.rows):
        try:
            examples = [replace(mapping.to_example(row), columns={}) for mapping in mappings]
        except DataError:
            return False
        if any(example != examples[0] for example in examples):
            return False
    return True


def _can_read(mapping: Mapping, row: DataRow) -> bool:
    """Raises DataError for a row of other columns."""
    if isinstance(mapping, Decision):  # a label that is no choice is the row's fault, and is named with its line
        return all(has_field(row.value, column) for column in (*mapping.input_columns, mapping.label))
    return not mapping.to_example(row).is_preference


def list_mappings(target: str, storage: str | None = None) -> list[Any]:
    return [mapping for origin in list_origins(target, storage) for mapping in origin.get("mappings", [])]


def list_origins(target: str, storage: str | None = None) -> list[dict[str, Any]]:
    """What `target` records of its training data; for a merged or exported model, what its parents record."""
    folder = Path(target).expanduser()
    if is_saved_folder(folder):
        run = RunFolder(folder.resolve().parent)
        result = run.read_result(hint="add `--mapping`") if folder.name in KINDS and run.is_finished else {}
        return [dict(ModelDetails.from_json(result.get("details")).origin)]
    with suppress(ArtifactError):  # a parent may have been removed
        artifact = Artifacts(open_store(storage)).find(target)
        parents = () if artifact.origin.get("mappings") else artifact.parents
        return [dict(artifact.origin), *(origin for parent in parents for origin in list_origins(parent, storage))]
    return []

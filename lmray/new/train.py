"""Generates the training job of `lmray new`: the user's model, sources and overrides. Its plan chooses the rest."""

from __future__ import annotations

import json
import re
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any

from lmray.common.redaction import shorten_url
from lmray.component_types import METHODS
from lmray.components.methods.base import Method
from lmray.config import Component, Config, Document, decode, with_overrides
from lmray.config.writer import Scaffold, to_inline_yaml
from lmray.data.base import Example
from lmray.data.columns.kinds import Column, list_columns
from lmray.data.columns.marks import may_be_split
from lmray.data.examples import DatasetSplits, read_examples
from lmray.data.fields import get_field
from lmray.data.guessing.decisions import apply_split_labels
from lmray.data.guessing.guess import (
    GuessedSource,
    describe_columns,
    find_example,
    find_roles,
    inspect_source,
    to_fields,
)
from lmray.data.guessing.own_split import (
    OwnSplit,
    check_ratings,
    describe_as_warning,
    describe_date_notations,
    describe_part,
    find_group,
    find_own_split,
    inspect_held_out,
)
from lmray.data.images.reader import has_image_processor
from lmray.data.mappings.decision import Decision
from lmray.data.mappings.preference import Preference
from lmray.data.readers.files import SUFFIXES
from lmray.data.sources.source_rows import has_split_files
from lmray.data.spec import READER_FIELDS, DataSource, DataSpec, PromptSource
from lmray.job import TrainJob
from lmray.models.loading.source import find_model
from lmray.models.vision.processor import IMAGE_PROCESSOR_FILE
from lmray.store.storage.files import read_json
from lmray.train.planning.data_facts import describe_skipped, make_visible

GENERATE_NOTE = "           with `--generate`, it writes the label as text instead, in a chat"
MAX_SHOWN_COLUMNS = 40
MAX_SHOWN_TURNS = 4
MAX_SHOWN_CHARS = 300
FILE_SUFFIXES = (*SUFFIXES, ".gz")
WITHOUT_TILES = {"processor_kwargs": {"do_image_splitting": False}}
"""The section `model.vision` for CPUs, on which each tile costs as much as a whole image."""
ENTRY = "dataset_info.json:"
"""Precedes the dataset name in a LLaMA-Factory source."""


@dataclass(frozen=True)
class DataDraft:
    """The user's data, as a job for one model will read it."""

    sources: tuple[DataSource, ...]
    examples: DatasetSplits
    held_out: tuple[DataSource, ...]
    """The user's own validation rows."""
    notes: tuple[str, ...]

    @property
    def decides(self) -> bool:
        return DataSpec(train=self.sources).question is not None

    def format_data(self) -> dict[str, Any]:
        """The job's section `data`."""
        section: dict[str, Any] = {"train": list(map(format_source, self.sources))}
        if self.held_out:
            section["eval"] = {"sources": list(map(format_source, self.held_out))}
        return section


def scaffold_train_job(
    sources: Sequence[str],
    *,
    model: str,
    name: str,
    generate: bool = True,
    on_gpu: bool = False,
    eval: Sequence[str] = (),
    overrides: Sequence[str] = (),
    **options: Any,
) -> Scaffold:
    """A job file that trains `model` on `sources`.

    Args:
        generate: Whether a table of labels is trained as text, instead of as decisions.
        on_gpu: Whether the job is likely to get a GPU.
        eval: The rows to validate on.
        options: The sources' `mapping` and reader fields.

    Raises:
        DataError: The data is unusable.
        ArtifactError: The model cannot be found.
    """
    found = find_model(model, weights=False)
    takes_images = has_image_processor(found.folder)
    draft = read_draft(
        sources, decides=not generate, takes_images=takes_images, eval=eval, overrides=overrides, **options
    )

    tree = {"model": model, "data": draft.format_data()}
    if draft.examples.has_images and not on_gpu and _splits_images(found.folder):
        tree["model"] = {"source": model, "vision": WITHOUT_TILES}
    if not draft.examples.has_chats and any(override.startswith("method.") for override in overrides):
        tree["method"] = {"name": "pretrain"}  # its fields need its name
    return Scaffold(render_train_job({"name": name, **tree}, overrides), draft.notes)


def _splits_images(folder: Path) -> bool:
    path = folder / IMAGE_PROCESSOR_FILE
    return path.is_file() and bool(read_json(path, hint="download the model again").get("do_image_splitting"))


def render_train_job(tree: Mapping[str, Any], overrides: Sequence[str]) -> str:
    """The file of the training job `tree` with `overrides`. Raises ConfigError if that job is invalid."""
    document = with_overrides(Document("the draft", {"kind": "train", **tree}), overrides, TrainJob)
    decode(TrainJob, replace(document, tree={"name": "step", **document.tree}))  # a pipeline names its steps' jobs

    lines = []
    for key, value in document.tree.items():
        if key == "model" and isinstance(value, dict) and value.keys() == {"source"}:
            lines.append(f"model: {to_inline_yaml(value['source'])}")
        elif key == "data":
            lines += ["data:", "  train:", *(f"    - {to_inline_yaml(source)}" for source in value["train"])]
            lines += [f"  {field}: {to_inline_yaml(inner)}" for field, inner in value.items() if field != "train"]
        else:
            lines.append(f"{key}: {to_inline_yaml(value)}")
    return "".join(f"{line}\n" for line in lines)


def read_draft(
    sources: Sequence[str],
    *,
    decides: bool,
    takes_images: bool,
    eval: Sequence[str],
    overrides: Sequence[str],
    **options: Any,
) -> DataDraft:
    """Reads `sources` with their labels and their validation rows, which are the same for every model. If the job
    `decides`, a table of labels becomes decisions. The other arguments are those of `scaffold_train_job`."""
    own = read_own_split(sources, eval, overrides, options)
    filters = [override for override in overrides if re.match(r"data\.train\.\d+\.filter[.=]", override)]
    guesses = [
        inspect_source(one.source, takes_images=takes_images, filter=one.filter, **options)
        for one in make_data_spec(own.train, filters).train  # a column that selects the rows gets no other role
    ]
    candidates = [inspect_held_out(source, guesses, is_named=bool(eval)) for source in own.held_out]
    has_preferences = find_method(overrides).data_kind in ("pairs", "unpaired")
    if has_preferences:
        guesses = list(map(_use_both_sides, guesses))
        candidates = list(map(_use_both_sides, candidates))
    labeled, held_out, labels = apply_split_labels(guesses, candidates, decides=decides)
    data = make_data_spec([one.source for one in labeled], overrides)
    examples = read_examples(data, preferences=has_preferences, takes_images=takes_images)
    if data.question is not None and examples.findings.get("generated"):  # a teacher's labels are trained as text
        labeled, held_out, labels = apply_split_labels(guesses, candidates, decides=False)
        data = make_data_spec([one.source for one in labeled], overrides)
        examples = read_examples(data, takes_images=takes_images)
    specs = data.train

    folders = [] if eval else [one for one in specs if has_split_files(one) and one.source not in labels.unlabelled]
    validation = [*(folder.model_copy(update={"filter": None}) for folder in folders), *held_out]
    by = None
    if not validation and not any(override.startswith("data.eval.by=") for override in overrides):
        read = [column for one in labeled for column in find_roles(one.mapping, one.rows)]
        by, group_notes = find_group(specs, read, must_be_sure=not names_split(overrides))
        own.notes += group_notes

    # An override may have replaced a mapping.
    shown = [one.with_mapping(spec.mapping or one.mapping) for one, spec in zip(labeled, specs, strict=True)]
    notes = [*_describe_sources(shown, examples, by), *_describe_example(examples.train[0]), *own.notes]
    notes += [*describe_date_notations([*shown, *candidates]), *describe_skipped(examples)]
    notes += [*_describe_held_out(candidates, held_out), *_describe_decision(labeled[0]), *labels.notes]
    if not labels.choices and data.question is None:
        for index, one in enumerate(labeled):
            is_overridden = any(override.startswith(f"data.train.{index}.mapping") for override in overrides)
            is_settled = is_overridden or options.get("mapping") is not None
            notes += check_ratings(replace(one, source=specs[index]), index, validation, is_settled=is_settled)

    return DataDraft(specs, examples, tuple(validation), tuple(notes))


def read_own_split(
    sources: Sequence[str], eval: Sequence[str], overrides: Sequence[str], options: Mapping[str, Any]
) -> OwnSplit:
    """`find_own_split` for a new job. Raises the doubt at which its plan would stop, unless `overrides` settle it."""
    own = find_own_split([DataSource(source=source, **options) for source in sources], eval)
    keys = [key for override in overrides for key in re.findall(r"^data\.train\.\d+\.filter\b", override)]
    for doubt in own.doubts:
        if any(key in (doubt.hint or "") for key in keys):
            own.notes.remove(describe_as_warning(doubt))
        elif not names_split(overrides):
            raise doubt
    return own


def names_split(overrides: Sequence[str]) -> bool:
    return any(override.startswith(("data.eval.", "data.eval=")) for override in overrides)


def find_method(overrides: Sequence[str]) -> Method:
    """The method that `overrides` name, which decides how preference rows are read; else SFT."""
    own = [override for override in overrides if re.match(r"method[.=]", override)]
    document = with_overrides(Document("the draft", {"method": {}}), own)

    # Without a name, the fields are for the method that the data will choose, which may be `pretrain`.
    section = document.tree["method"]
    if isinstance(section, dict) and "name" not in section:
        document = Document("the draft", {"method": "sft"})
    return decode(_MethodSection, document).method


def _use_both_sides(source: GuessedSource) -> GuessedSource:
    """`source` with its rejected completions, which a guess leaves out for SFT."""
    if not isinstance(source.mapping, Preference):
        return source
    return source.with_mapping(source.mapping.model_copy(update={"use": "both"}))


def make_data_spec(sources: Sequence[DataSource], overrides: Sequence[str]) -> DataSpec:
    """The training `sources` with those `overrides` that decide how they are read. Raises ConfigError."""
    reading = [override for override in overrides if override.startswith(("data.train.", "data.bad_rows="))]
    if not reading:
        return DataSpec(train=tuple(sources))
    document = Document("the draft", {"data": {"train": list(map(format_source, sources))}})
    return decode(_DataSection, with_overrides(document, reading)).data


class _DataSection(Config):
    """A job without its other sections, so that an error names an override by its whole key."""

    data: DataSpec


class _MethodSection(Config):
    method: Annotated[Method, Component(METHODS, default="sft")]


def _describe_held_out(candidates: Sequence[GuessedSource], kept: Sequence[DataSource]) -> Iterator[str]:
    used = set(map(describe_part, kept))
    for name in (describe_part(one.source) for one in candidates):
        if name in used:
            yield f"split      {name}: validated on, and not trained"
        else:
            yield f"warning    {name}: has no answers in the columns of the training rows, and is not used"


def _describe_sources(sources: Sequence[GuessedSource], examples: DatasetSplits, by: str | None) -> Iterator[str]:
    for source, (name, num_rows) in zip(sources, examples.mixture, strict=True):
        yield f"read       {name}: {num_rows} rows, {describe_columns(source.mapping, source.rows[0])}"
        roles = find_roles(source.mapping, source.rows)
        for column in source.source.filter or ():
            roles[column] = "split" if may_be_split(Column(column, ())) else "filter"
        if by is not None:
            roles[by] = "group"
        unused = examples.findings.get("unused_columns", {}).get(name, ())
        columns = list_columns(source.rows)
        for column in columns[:MAX_SHOWN_COLUMNS]:
            own = [role for field, role in roles.items() if f"{field}.".startswith(f"{column.name}.")]
            role = ", ".join(source.mapping.name if role == "column" else role for role in dict.fromkeys(own))
            if not role:  # a known format may read columns that it does not name
                role = "not used" if column.name in unused or not column.cells else "read"
            yield f"column     {role:<12} `{_shorten(column.name)}` ({column.kind})"
        if len(columns) > MAX_SHOWN_COLUMNS:
            yield f"           and {len(columns) - MAX_SHOWN_COLUMNS} more columns"
        if source.assumption:
            yield f"assumed    {source.assumption}; `--mapping` names other columns"
        yield from _describe_whole_floats(source)
    for note in examples.findings.get("left_out", ()):
        yield f"unused     {note}"


def _describe_whole_floats(source: GuessedSource) -> Iterator[str]:
    """Warns of answers that pandas has made floats because of a gap. They are not corrected, since a part of the same
    table, such as its validation rows, would lack the gap and keep its decimal points."""
    for name, role in find_roles(source.mapping, source.rows).items():
        if role not in ("completion", "output", "label"):
            continue
        cells = [get_field(row.value, name) for row in source.rows]
        numbers = [cell for cell in cells if isinstance(cell, float) and cell.is_integer()]
        if numbers and None in cells and len(numbers) + cells.count(None) == len(cells):
            example = find_example(source.mapping, source.rows)
            if example is not None and example.completion.endswith(".0"):
                found = f"`{name}` has whole numbers as floats, so the model learns `{example.completion}`"
                hint = "pandas does that to a column with a gap, and `frame.convert_dtypes()` restores them"
                yield f"warning    {shorten_url(source.source.source)}: {found}; {hint}"


def _describe_example(example: Example) -> Iterator[str]:
    is_cut = len(example.messages) > MAX_SHOWN_TURNS
    yield f"example    {example.where}{', its last turns' if is_cut else ''}"
    if example.text is not None:
        yield f"           {'plain text':<12} {_shorten(example.text)}"
    if example.question is not None:
        yield f"           {'question':<12} {_shorten(example.question.instructions)}"
    for turn in example.messages[-MAX_SHOWN_TURNS:]:
        calls = [json.dumps(call["function"], ensure_ascii=False) for call in turn.get("tool_calls", ())]
        yield f"           {turn['role']:<12} {_shorten(' '.join([turn['content'], *calls]).strip())}"


def _shorten(text: str) -> str:
    """`text` on one line. Its middle is left out, since a question may follow a long context."""
    if len(text) > MAX_SHOWN_CHARS:
        text = f"{text[: MAX_SHOWN_CHARS // 2]} … {text[-MAX_SHOWN_CHARS // 2 :]}"
    return make_visible(text).replace("\n", "")


def _describe_decision(source: GuessedSource) -> list[str]:
    mapping = source.mapping
    if not isinstance(mapping, Decision):
        return []
    return [
        f"labels     column `{mapping.label}` has {len(mapping.choices)}: the model will give a probability for each, "
        "at /v1/decisions",
        GENERATE_NOTE,
    ]


def derive_name(source: str) -> str:
    """A valid run name from the last alphanumeric component of `source`, without file suffixes or a query."""
    for part in reversed(unicodedata.normalize("NFC", shorten_url(source)).replace(ENTRY, "").split("/")):
        while Path(part).suffix.lower() in FILE_SUFFIXES:
            part = Path(part).stem
        if name := re.sub(r"[^\w.\-]+", "-", part).strip("-._")[:64]:
            return name
    return "own-data"


def format_source(source: DataSource | PromptSource) -> dict[str, Any]:
    """The source as a person would write it, without defaults."""
    options = source.model_dump(mode="json", include={*READER_FIELDS, "filter"}, exclude_none=True)
    if source.mapping is None:
        return {"source": source.source, **options}
    return {"source": source.source, "mapping": to_fields(source.mapping), **options}

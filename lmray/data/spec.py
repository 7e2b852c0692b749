"""The `data` and `prompts` sections of a job."""

from __future__ import annotations

import codecs
from collections.abc import Iterable
from typing import Annotated, Literal

from pydantic import AfterValidator, Field, model_validator

from lmray.component_types import MAPPINGS
from lmray.config import CHOSEN, Component, HoldsPath, OneOrMore, ShortForm, ShortSection
from lmray.data.bad_rows import BadRows
from lmray.data.base import Mapping
from lmray.data.cells.row_filter import RowFilter
from lmray.data.mappings.decision import Decision
from lmray.data.question import Question

ConcatMode = Literal["through", "apart"]
"""Attention among concatenated examples: `through` crosses their boundaries, `apart` does not."""


def _check_encoding(encoding: str) -> str:
    try:
        codecs.lookup(encoding).incrementaldecoder("strict")  # type: ignore[misc]
        "".encode(encoding)  # rejects non-text codecs such as `zip`
    except (LookupError, TypeError):
        raise ValueError("not an encoding that Python knows; hint: Windows in Western Europe uses `cp1252`") from None
    return encoding


Encoding = Annotated[str, AfterValidator(_check_encoding)]
RowNumber = Annotated[int, Field(ge=1)]
READER_FIELDS = {"encoding", "sheet", "header_row", "quoting"}
"""The fields of a source that are options of `open_source`."""


class DataSource(ShortSection):
    """A file or a dataset, and how it is read. Its location alone sets `source`."""

    short_form = ShortForm(
        string="source",
        example="`FILE`, or `{source: FILE, mapping: {prompt: COLUMN, completion: COLUMN}}`",
    )

    source: Annotated[str, HoldsPath()]
    """Location of the data: a file or glob (`.jsonl .json .csv .tsv .parquet .arrow .xlsx .txt .md`; text files may be
    compressed as `.gz .bz2 .xz .zst`), a folder, a URL (http, s3, ...), `hf:OWNER/NAME[@REVISION][[:CONFIG]:SPLIT]`,
    `pypi:PACKAGE[==VERSION][/PATH IN THE WHEEL]`, a LLaMA-Factory dataset as `PATH/dataset_info.json:NAME`, the
    texts of a standard library module as `python:MODULE`, or images of handwritten digits as `sklearn:digits`. Data is
    streamed and may exceed memory; only JSON that is not JSON lines is loaded at once."""
    mapping: Annotated[Mapping, Component(MAPPINGS, default="columns")] | None = None
    """Data format: a mapping's name, or columns like `{prompt: question, completion: answer}`. Default: a known
    format, else the columns of the artifact's last version, else guessed; the plan shows it. Null: a known format."""
    weight: Annotated[float, Field(gt=0.0)] = 1.0
    """Sampling weight: how often each training example of the source is seen per epoch. 1.0: once; 0.25: every fourth
    example; 2.5: each twice, and every other one a third time. Deterministic; the count is rounded half up."""
    assistant_only_loss: bool = True
    """Computes the loss on assistant turns only. False: on every token of a conversation, regardless of `mask_history`.
    Plain text is always fully supervised."""
    encoding: Encoding | None = None
    """Encoding of files that are not UTF-8 and have no byte order mark, by Python's name, like `cp1252` or
    `gb18030`. If unset, such a file is rejected."""
    sheet: str | None = None
    """Sheet of an `.xlsx` file. Default: the first visible one."""
    header_row: RowNumber | None = None
    """Number of the row with the column names, in a sheet or a CSV file. Default: found below titles and notes."""
    quoting: Literal["csv", "none"] | None = None
    """`csv`: quotes enclose a table's cells, as pandas writes them. `none`: each line is a row, and quotes are text.
    Default: `csv` with commas and semicolons; with tabs or `|`, as the file shows, and an error if both fit."""
    image_folder: Annotated[str | None, HoldsPath()] = None
    """Folder that relative image paths start from. Default: the folder of the data file."""
    image_files: bool = True
    """Rows may name images by path. False, for data from others: only images embedded in a row are read."""
    max_rows: Annotated[int, Field(ge=1)] | None = None
    """Reads only this many rows, counted from the first, before the validation set is split off. Default: all."""
    filter: RowFilter | None = None
    """Reads only the rows whose columns all have a given value, one of a list of values, or a number within bounds,
    like `{split: train, language: [en, de], rating: {min: 3}}`. Letter case does not count, and null is an empty cell.
    It applies before `max_rows`. Training leaves out the rows and files that are marked as validation or test data,
    unless the filter names their column, or is null."""


Sources = Annotated[tuple[DataSource, ...], OneOrMore()]
OPEN_SPLIT = 0.1
"""Stands in for an unwritten `split` until the plan has counted the rows."""


class EvalData(ShortSection):
    """The validation set. `eval: 0.1` sets `split`, and `eval: FILE` or a list of sources sets `sources`."""

    short_form = ShortForm(
        number="split",
        string="sources",
        array="sources",
        example="`0.1`, `FILE`, or `{split: 0.1, by: COLUMN}`",
    )

    split: Annotated[float, Field(gt=0.0, lt=1.0)] | None = None
    """Fraction of the training rows held out as the validation set. Mutually exclusive with `sources`. Default: by the
    number of rows."""
    by: str | None = None
    """Column to group the split by: rows with the same value stay in the same set. Default: a column that is
    named like the id of a conversation or a document, if there is one; for a reranker, the query."""
    by_prompt: bool = False
    """Splits by position, in groups: rows with the same prompt stay in the same set."""
    stratify: bool = False
    """Holds out the fraction `split` of each label's rows, but at least one, and never all. The labels are the
    completions. Default: true for decisions, and for a table whose answers are labels."""
    sources: Sources = ()
    """Separate validation data, instead of a `split`. A source without a `mapping` inherits that of the training data,
    unless its rows are in another format."""
    seed: int = 0
    """Random seed of the split."""
    by_content: bool = True
    """Splits by each row's normalized input, so that a row keeps its side when the data grows or is sorted. Rows with
    the same input and the turns of one conversation stay together. The fraction is met approximately, and an empty
    value of `by` joins no rows. False: splits by position, and holds out exactly the fraction."""

    @model_validator(mode="after")
    def _check_split(self):
        if self.model_fields_set.isdisjoint(("split", "sources")):
            object.__setattr__(self, "split", OPEN_SPLIT)
        if (self.split is None) == (not self.sources):
            raise ValueError("needs either `split` or `sources`; hint: `eval: 0.1` holds out a tenth")
        if self.by_prompt and (self.by is not None or self.split is None):
            raise ValueError("`by_prompt` needs `split` and no `by`; hint: `eval: {split: 0.1, by_prompt: true}`")
        if (self.split is None or self.by_prompt) and "by_content" not in self.model_fields_set:
            object.__setattr__(self, "by_content", False)  # `by_prompt` asks for a split by position
        if self.by_content and self.split is None:
            raise ValueError("`by_content` needs `split`; hint: remove it")
        if self.stratify and self.split is None:
            raise ValueError("`stratify` needs `split`; hint: `eval: {split: 0.1, stratify: true}`")
        if any(source.weight != 1.0 for source in self.sources):
            raise ValueError("validation data cannot have weights; hint: every validation row is evaluated once")
        return self


class Replay(DataSource):
    """General text or conversations that are mixed into training, so that the model forgets less."""

    short_form = ShortForm(string="source", example="`FILE`, or `{source: FILE, fraction: 0.1}`")

    fraction: Annotated[float, Field(gt=0.0, lt=1.0)] = 0.1
    """Fraction of an epoch's supervised tokens that come from a random sample of this source."""
    max_rows: Annotated[int, Field(ge=1)] | None = None
    """Rows to sample from, counted from the first. Default: as many as the training set has, and at least 1000."""

    @model_validator(mode="before")
    @classmethod
    def _check_form(cls, value: object):
        if isinstance(value, int | float):
            hint = f"name general text or conversations: `replay: {{source: general.jsonl, fraction: {value}}}`"
            raise ValueError(f"needs a source, as there is no built-in one; hint: {hint}")
        return value

    @model_validator(mode="after")
    def _check_unused(self):
        if self.weight != 1.0 or self.image_folder is not None:
            raise ValueError("replay takes no `weight` and no images; hint: `fraction` sets its share")
        return self


class DataSpec(ShortSection):
    """The training and validation data. `data: FILE`, or a list of sources, sets `train`."""

    short_form = ShortForm(
        string="train",
        array="train",
        example="`FILE`, or `{train: {source: FILE, mapping: {prompt: COLUMN, completion: COLUMN}}, eval: 0.1}`",
    )

    train: Annotated[tuple[DataSource, ...], Field(min_length=1), OneOrMore()]
    """The sources of the training data. Several are mixed, each by its `weight`."""
    eval: EvalData | None = None
    """Validation set. Default: the rows or files that the data marks as such, else a fraction. Null: none."""
    max_length: Annotated[int, Field(ge=8), CHOSEN] = 1024
    """Maximum length of an example, and of a packed sequence, in tokens."""
    over_long: Annotated[Literal["drop", "truncate", "error"], CHOSEN] = "drop"
    """Handling of an example longer than `max_length`: drop it, truncate its end, or fail. The plan counts them.
    An embedder that decides always truncates, as it does at an endpoint."""
    mask_history: bool = False
    """Computes the loss on the last assistant turn only. False: on every assistant turn."""
    mask_after_eos: bool = True
    """Masks the whitespace that a chat template writes after a completion's end-of-turn token, such as ChatML's line
    break. False: it is supervised, as in TRL and LLaMA-Factory."""
    packing: Annotated[bool, CHOSEN] = False
    """Sequence packing: several examples share a sequence, without cross-example attention."""
    bad_rows: BadRows = "error"
    """Handling of unreadable rows. `error` lists them and does not start the run. `skip` drops them, and lists them in
    the plan and the report."""
    score_seen_rows: bool = False
    """Also scores the validation rows that the model was trained on. Such a score passes no gate, and counts in no
    comparison of versions. False: those rows are left out, and the job fails if too few remain."""
    train_fraction: Annotated[float, Field(gt=0.0, le=1.0)] = 1.0
    """Trains on this fraction of the training rows: whole groups by `eval.by`, else by prompt. A smaller fraction is a
    subset of a larger one, and the validation set stays the same."""
    replay: Replay | None = None
    """General data mixed into supervised training, like `{source: general.jsonl, fraction: 0.1}`. It is never in the
    validation set. Default: none."""
    seed: int = 0
    """Random seed of `train_fraction` and `replay`. The split has its own."""

    @property
    def is_written_out(self) -> bool:
        """Whether the job names its split, its length and its packing, and so was fitted to its rows. A plan then
        only warns of their ratings and of their tool calls' format."""
        return self.model_fields_set.issuperset(("eval", "max_length", "packing"))

    @property
    def question(self) -> Question | None:
        """The question of the training sources with the mapping `decision`, if there are any."""
        return next(iter(_list_questions(self.train)), None)

    @model_validator(mode="after")
    def _check_one_question(self):
        sources = [*self.train, *(self.eval.sources if self.eval else ()), *([self.replay] if self.replay else ())]
        if len(set(_list_questions(sources))) > 1:
            hint = (
                "give all sources the same `instructions`, `choices` and `list_choices`, or train an adapter for each"
            )
            raise ValueError(f"its sources have different questions, and a model is trained on one; hint: {hint}")
        return self


def _list_questions(sources: Iterable[DataSource]) -> list[Question]:
    return [source.mapping.question for source in sources if isinstance(source.mapping, Decision)]


class PromptSource(ShortSection):
    """A file or a dataset of prompts. Its location alone sets `source`."""

    short_form = ShortForm(string="source", example="`FILE`, or `{source: FILE, mapping: {prompt: COLUMN}}`")

    source: Annotated[str, HoldsPath()]
    """Location of the prompts: a file, a glob, a folder, a URL, `hf:`, `pypi:` or any other training data source."""
    mapping: Annotated[Mapping, Component(MAPPINGS, default="columns")] | None = None
    """Data format: a mapping's name, or columns like `{prompt: question}`. Completions are optional and ignored. With
    `text`, the column is continued without a chat template. Default: detected from the first rows."""
    encoding: Encoding | None = None
    """Encoding of files that are not UTF-8 and have no byte order mark, like `cp1252`. If unset, they are rejected."""
    sheet: str | None = None
    """Sheet of an `.xlsx` file. Default: the first visible one."""
    header_row: RowNumber | None = None
    """Number of the row with the column names, in a sheet or a CSV file. Default: found below titles and notes."""
    quoting: Literal["csv", "none"] | None = None
    """`csv`: quotes enclose a table's cells, as pandas writes them. `none`: each line is a row, and quotes are text.
    Default: `csv` with commas and semicolons; with tabs or `|`, as the file shows, and an error if both fit."""
    image_folder: Annotated[str | None, HoldsPath()] = None
    """Folder that relative image paths start from. Default: the folder of the data file."""


class DocumentSource(ShortSection):
    """Documents. Their location alone sets `source`."""

    short_form = ShortForm(string="source", example="`FOLDER`, or `{source: FOLDER, encoding: cp1252}`")

    source: Annotated[str, HoldsPath()]
    """A file, folder or glob of `.md .txt .html .pdf .docx` files. The last three need the extra `documents`."""
    encoding: Encoding | None = None
    """Encoding of text and HTML files that are not UTF-8, like `cp1252`."""


class PromptSpec(ShortSection):
    """The prompts of a batch inference job, in file order. `data: FILE`, or a list of sources, sets `sources`."""

    short_form = ShortForm(
        string="sources",
        array="sources",
        example="`FILE`, or `{sources: {source: FILE, mapping: {prompt: COLUMN}}, id: COLUMN}`",
    )

    sources: Annotated[tuple[PromptSource, ...], Field(min_length=1), OneOrMore()]
    """The sources of the prompts, read in this order."""
    id: str | None = None
    """Column copied to each completion as its `id`. Default: completions have only the row number."""
    adapter: str | None = None
    """Column that names each row's adapter, in the syntax of the job's `adapter`. Rows without a value, or all rows if
    this is unset, use the job's adapter."""
    max_rows: Annotated[int, Field(ge=1)] | None = None
    """Maximum number of rows, counted from the first. Default: all."""

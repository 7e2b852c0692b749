"""Reads the data of an embedder or a reranker."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from lmray.data.base import DataRow, Example
from lmray.data.cells.retrieval_cells import TEXT_KEYS, read_document
from lmray.data.cells.text import find_turns
from lmray.data.columns.kinds import GUESS_ROWS, list_columns
from lmray.data.columns.names import ROLE_WORDS, split_words
from lmray.data.examples import DatasetSplits, read_examples
from lmray.data.guessing.guess import read_head, try_detect
from lmray.data.guessing.own_split import find_group
from lmray.data.guessing.retrieval import HEADER_NAMES, guess_retrieval_mapping, list_roles
from lmray.data.mappings.beir import QRELS_COLUMNS, Beir
from lmray.data.mappings.retrieval import Retrieval
from lmray.data.mappings.text import Text
from lmray.data.readers.sources import OpenedSource
from lmray.data.sources.source_rows import inherit_mappings
from lmray.data.spec import READER_FIELDS, DataSource, DataSpec
from lmray.errors import DataError

MIN_RELEVANCE = 0.5
"""The least relevance of a document that counts as relevant."""
CORPUS_COLUMNS = (*ROLE_WORDS["document"].split(), *TEXT_KEYS, "body")
"""The names under which a corpus without queries has its documents; the first counts."""


@dataclass(frozen=True)
class Query:
    text: str
    gains: dict[str, float]
    """The documents that are judged for it, with their relevance."""


def read_retrieval_examples(spec: DataSpec, *, is_reranker: bool = False) -> DatasetSplits:
    """`read_examples`, with the mapping of `map_source` for each source that names none. A reranker's rows are split by
    query, unless `eval.by` names a column: it can only be scored on a query with all its documents."""
    held_out = inherit_mappings(spec).eval
    used = [held_out.by] if held_out and held_out.by else []
    train = tuple(map_source(source, used=used) for source in spec.train)
    if held_out is not None:
        held_out = held_out.model_copy(update={"sources": tuple(map(map_source, held_out.sources))})
        if is_reranker and held_out.split is not None and held_out.by is None:
            held_out = held_out.model_copy(update={"by_prompt": True})
    return read_examples(spec.model_copy(update={"train": train, "eval": held_out}))


def map_source(source: DataSource, *, used: Collection[str] = ()) -> DataSource:
    """`source` with a mapping, unless it is in a chat format, whose prompt is the query and whose completion the
    positive. The job reads the columns `used` itself. Raises DataError if the columns leave a doubt."""
    if source.mapping is not None:
        return source
    if _is_beir_folder(source):
        return source.model_copy(update={"mapping": Beir()})

    opened, rows = read_first_rows(source)
    if opened.mapping is not None:
        return source
    used = [*used, *(source.filter or ())]
    is_qrels = rows[0].value.keys() >= set(QRELS_COLUMNS) and Path(source.source).expanduser().is_file()
    try:
        mapping = Beir() if is_qrels and len(rows[0].value) == 3 else guess_retrieval_mapping(rows, used=used)
    except DataError as error:  # the cause may be another sheet or header row
        error.hint = "; ".join([*opened.notes, error.hint or ""])
        raise
    return source.model_copy(update={"mapping": mapping})


def find_retrieval_group(
    sources: Sequence[DataSource], *, is_reranker: bool, must_be_sure: bool = False
) -> tuple[str | None, list[str]]:
    """`find_group` for the `sources` of an embedder or a reranker, which have their mappings."""
    mappings = [source.mapping for source in sources if isinstance(source.mapping, Retrieval)]

    # Where documents are judged for a query, a group of one document would tie all its queries together.
    if is_reranker or any(mapping.label for mapping in mappings):
        return None, []
    read = [column for mapping in mappings for column in list_roles(mapping)]
    return find_group(sources, read, must_be_sure=must_be_sure)


def _is_beir_folder(source: DataSource) -> bool:
    folder = Path(source.source).expanduser()
    return folder.is_dir() and any(folder.glob("qrels*")) and any(folder.glob("corpus.*"))


def read_first_rows(source: DataSource) -> tuple[OpenedSource, list[DataRow]]:
    """`source` without its mapping, opened, and its first rows. Raises DataError if it has none."""
    options = source.model_dump(include=READER_FIELDS)
    opened, head = read_head(source.source, **options, columns=HEADER_NAMES, split="train")
    rows = [*head, *islice(opened.rows, GUESS_ROWS - len(head))]
    return opened, rows[: source.max_rows]


def keep_positives(source: DataSource) -> DataSource:
    """The mapped `source` as an embedder needs it: of judged pairs, only the relevant ones."""
    mapping = source.mapping
    if not (isinstance(mapping, Retrieval) and mapping.document and mapping.label) or mapping.min_relevance:
        return source
    return source.model_copy(update={"mapping": mapping.model_copy(update={"min_relevance": MIN_RELEVANCE})})


def read_corpus(location: str) -> Sequence[Example]:
    """The rows of a source of plain documents, or of one that is like training data. Raises DataError."""
    return read_examples(DataSpec(train=(_map_corpus(DataSource(source=location)),))).train


def _map_corpus(source: DataSource) -> DataSource:
    """A job cannot give its corpus a mapping, and only the documents count: other columns may stay unread."""
    if _is_beir_folder(source):
        return map_source(source)
    rows = read_first_rows(source)[1]
    first = rows[0].value
    mapping = try_detect(rows[:1])
    texts = [column for column in list_columns(rows) if column.measure_share(lambda cell: isinstance(cell, str)) == 1]
    if mapping is None and len(texts) == 1 and not any(map(find_turns, first.values())):
        mapping = Text(column=texts[0].name)
    words = {word for name in first for word in split_words(name)}
    has_pairs = not words.isdisjoint(f"{ROLE_WORDS['query']} {ROLE_WORDS['positive']}".split())
    if isinstance(mapping, Text) and not has_pairs:
        return source.model_copy(update={"mapping": mapping})
    with suppress(DataError):
        return map_source(source)

    column = next((name for name in CORPUS_COLUMNS if isinstance(first.get(name), str)), None)
    if column is not None and not has_pairs:
        return source.model_copy(update={"mapping": Text(column=column)})
    try:
        return map_source(source, used={name for row in rows for name in row.value})
    except DataError as error:
        error.allowed = "a corpus with the column `text`, or with `query` and `positive`"
        error.hint = "rename its columns"
        raise


def list_searched_texts(row: Example) -> list[str]:
    """What a row adds to a corpus. A plain document follows its title, as it does in Tevatron's and BEIR's rows."""
    if row.text:
        return [read_document({"title": row.columns.get("title"), "text": row.text}, row.where)]
    if row.is_class:
        return [get_query(row)]
    return [text for text, _ in list_documents(row)]


def get_query(example: Example) -> str:
    """Raises DataError for plain text, and for a conversation that is more than a question and its answer."""
    turns = [turn for turn in example.messages if turn["role"] != "system"]
    if len(turns) != 2 or not turns[0]["content"].strip():
        allowed = "`query` and `positive`; `query`, `document` and `label`; or `text` and `label`"
        hint = "name the columns: `mapping: {name: retrieval, query: COLUMN, document: COLUMN}`"
        raise DataError(example.where, "is not a query with a document or a class", allowed=allowed, hint=hint)
    return turns[0]["content"]


def list_documents(example: Example) -> list[tuple[str, float]]:
    """The documents of a row with their relevance: its own first, and none after a less relevant one."""
    relevance = 1.0 if example.relevance is None else example.relevance
    own = example.messages[-1]["content"], relevance
    return [own, *example.other_documents, *((text, 0.0) for text in example.negatives)]


def list_positives(example: Example) -> list[str]:
    return [text for text, relevance in list_documents(example) if relevance == 1]

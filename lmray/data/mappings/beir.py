"""A dataset in the layout of BEIR: `corpus.jsonl`, `queries.jsonl`, and judgments by their ids in `qrels/SPLIT.tsv`.

Thakur et al., "BEIR", arXiv 2104.08663. Differs from the paper in: every score above 0 is fully relevant.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any

from lmray.data.base import DataRow, Example, Mapping
from lmray.data.cells.retrieval_cells import parse_labels, read_document
from lmray.data.mappings.retrieval import Retrieval
from lmray.errors import DataError

QRELS_COLUMNS = ("query-id", "corpus-id", "score")
TEXT_FILES = ("queries", "corpus")
LAYOUT = "a local folder with `corpus.jsonl`, `queries.jsonl` and `qrels/SPLIT.tsv`"
_JOINED = Retrieval(negatives=("negative",))


class Beir(Mapping):
    """A folder with `corpus.jsonl`, `queries.jsonl` and `qrels/`, or one file of its `qrels/`. Each query is a row:
    documents with a score above 0 are its positives, the other judged ones its hard negatives."""

    def list_input_files(self, files: tuple[Path, ...]) -> tuple[Path, ...]:
        qrels = _list_qrels(files)
        return tuple(dict.fromkeys((*qrels, *(_find_texts(file, name) for file in qrels for name in TEXT_FILES))))

    def read_rows(self, files: tuple[Path, ...], read: Callable[[Path], Iterator[DataRow]]) -> Iterator[DataRow]:
        for file in _list_qrels(files):
            judgments = dict[str, list[DataRow]]()
            for row in read(file):
                _check_judgment(row)
                judgments.setdefault(str(row.value["query-id"]), []).append(row)

            # Only the judged documents are kept, as a corpus may exceed memory.
            judged = {str(row.value["corpus-id"]) for rows in judgments.values() for row in rows}
            queries = _read_texts(read(_find_texts(file, "queries")), judgments)
            corpus = _read_texts(read(_find_texts(file, "corpus")), judged)
            for query_id, rows in judgments.items():
                yield DataRow(rows[0].where, _join(query_id, rows, queries, corpus))

    def accepts(self, row: DataRow) -> bool:
        return row.value.get("positive") != [] or bool(row.value.get("unknown_ids"))

    def to_example(self, row: DataRow) -> Example:
        row.value.get("query-id")  # counts as read
        if unknown := row.value.get("unknown_ids"):
            found = f"its query has ids that the queries or the corpus lack: {', '.join(unknown[:5])}"
            raise DataError(row.where, found, hint="add their texts, or remove the judgments")
        return _JOINED.to_example(row)


def _list_qrels(files: tuple[Path, ...]) -> list[Path]:
    qrels = [file for file in files if file.name.partition(".")[0] not in TEXT_FILES]
    if not qrels:
        raise DataError(str(files[0].parent), "has no judgments", allowed=LAYOUT)
    return qrels


def _find_texts(qrels: Path, name: str) -> Path:
    for folder in qrels.absolute().parents[:2]:
        if found := sorted(file for file in folder.glob(f"{name}.*") if file.is_file()):
            return next((file for file in found if file.suffix == ".jsonl"), found[0])
    hint = "name that folder as the source; copy it to this machine if it is remote"
    raise DataError(str(qrels), f"has no `{name}.jsonl` beside or above it", allowed=LAYOUT, hint=hint)


def _check_judgment(row: DataRow) -> None:
    if not row.value.keys() >= set(QRELS_COLUMNS):
        allowed = f"judgments with the columns {', '.join(QRELS_COLUMNS)}"
        hint = "name the file of judgments as the source, like `FOLDER/qrels/train.tsv`"
        raise DataError(row.where, f"has the columns {', '.join(row.value)}", allowed=allowed, hint=hint)
    if parse_labels(row.value["score"]) is None:
        raise DataError(row.locate("score"), f"is {str(row.value['score'])[:40]!r}", allowed="a number")


def _read_texts(rows: Iterator[DataRow], ids: Collection[str]) -> dict[str, str]:
    """The texts with these `ids`, each after its title."""
    texts = {}
    for row in rows:
        if (text_id := str(row.value.get("_id", row.value.get("id")))) in ids:
            texts[text_id] = read_document(row.value, row.where)
    return texts


def _join(query_id: str, judgments: list[DataRow], queries: dict[str, str], corpus: dict[str, str]) -> dict[str, Any]:
    unknown = [] if query_id in queries else [query_id]
    positives = []
    negatives = []
    for judgment in judgments:
        document_id = str(judgment.value["corpus-id"])
        if document_id not in corpus:
            unknown.append(document_id)
        elif max(parse_labels(judgment.value["score"]) or [0]) > 0:
            positives.append(corpus[document_id])
        else:
            negatives.append(corpus[document_id])

    return {
        "query-id": query_id,
        "query": [queries.get(query_id)],  # in a list, a text is never taken for a list itself
        "positive": positives,
        "negative": [text for text in negatives if text not in positives],  # a corpus may have a text twice
        "unknown_ids": unknown,
    }

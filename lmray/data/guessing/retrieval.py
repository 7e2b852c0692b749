"""Fills the roles of retrieval data: queries, documents, negatives and grades.

What a column holds and what its name means is judged as for any table, by `columns/`. A job without a mapping is
guessed at every run, with nobody to read a warning. So the guess stops whenever a column that may matter stays unread.
"""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any

from lmray.data.base import DataRow, Mapping
from lmray.data.cells.retrieval_cells import is_conversation, parse_texts
from lmray.data.columns.kinds import MAX_GRADE, SENTENCE_ENDS, Column, choose_by_name, list_columns
from lmray.data.columns.names import (
    CLASS_FILLER_WORDS,
    CLASS_WORDS,
    COMPLETION_WORDS,
    NEGATING_WORDS,
    PROMPT_WORDS,
    RELEVANCE_FILLER_WORDS,
    RELEVANCE_WORDS,
    ROLE_WORDS,
    find_by_name,
    split_words,
)
from lmray.data.columns.roles import PLACEHOLDER, Guess
from lmray.data.guessing.guess import describe_doubt, guess_mapping, try_detect
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.preference import Preference
from lmray.data.mappings.retrieval import Retrieval, format_mapping
from lmray.data.mappings.text import Text
from lmray.data.provenance import COLUMN as PROVENANCE
from lmray.data.readers.unused_columns import UnusedColumns
from lmray.errors import DataError

LAYOUT_COLUMNS = {"pos": "type", "positive_passages": "answers"}
"""By the column of the positives: one of FlagEmbedding's or Tevatron's layout that their own training does not need."""
HEADER_NAMES = tuple(" ".join([*ROLE_WORDS.values(), RELEVANCE_WORDS, CLASS_WORDS, "is_duplicate"]).split())
"""Names that tell a table's header from a title above it."""
_SEPARATOR = re.compile(r"[\n|;]")


def guess_retrieval_mapping(rows: Sequence[DataRow], *, used: Collection[str] = ()) -> Mapping | None:
    """The mapping of a source that begins with `rows`; None if it is in a chat format that is detected. The job reads
    the columns `used` itself. Raises DataError with a mapping to fill in."""
    provenance = rows[0].value.get(PROVENANCE)
    if isinstance(provenance, dict) and "passage" in provenance:
        return Retrieval(query="messages", document=f"{PROVENANCE}.passage")

    columns = _list_columns(rows)
    others = [column for column in columns if column.name not in used]
    is_judged = _find_label(columns) or any(column.retrieval_role in ("positive", "negative") for column in columns)
    chat = None if is_judged else _find_chat_format(rows)
    if chat is not None:
        unread = _list_unread_by_chat(chat, rows)
        problem = _describe_unread([column for column in others if column.name in unread], may_be_graded=True)
        if problem is None:
            return None if chat == try_detect(rows[:1]) else chat
        raise _make_error(rows[0], problem, _assign_roles(columns), columns)

    mapping = _assign_roles(columns)
    problem = _find_problem(mapping, columns, used)
    if problem is not None:
        raise _make_error(rows[0], problem, mapping, columns)
    return mapping


def list_roles(mapping: Retrieval) -> dict[str, str]:
    """The role of each column that `mapping` reads."""
    roles = {mapping.query: "query" if mapping.document else "text"}
    if mapping.document:
        role = "document" if mapping.label else "positive"
        roles[mapping.document] = f"query and {role}" if mapping.document == mapping.query else role
    if mapping.label:
        roles[mapping.label] = "label" if mapping.document else "class"
    return roles | dict.fromkeys(mapping.positives, "positive") | dict.fromkeys(mapping.negatives, "negative")


def _list_columns(rows: Sequence[DataRow]) -> list[Column]:
    return [Column(column.name, list(map(_parse_lists, column.values))) for column in list_columns(rows)]


def _parse_lists(cell: object) -> Any:
    with suppress(DataError):  # reported when the data is read
        return parse_texts(cell, "")
    return cell


def _find_chat_format(rows: Sequence[DataRow]) -> Mapping | None:
    """The format of conversations, whose prompt is the query and whose completion the positive."""
    detected = try_detect(rows[:1])
    if detected is not None and not isinstance(detected, Columns | Preference | Text):
        return detected
    guessed = guess_mapping(rows[:1])
    if guessed is not None and guessed.name in ("messages", "sharegpt"):
        with suppress(DataError):  # the turns may be only the query
            guessed.to_example(rows[0])
            return guessed
    return None


def _list_unread_by_chat(chat: Mapping, rows: Sequence[DataRow]) -> list[str]:
    tracker = UnusedColumns(chat.to_example)
    for row in rows:
        with suppress(DataError):  # reported when the data is read
            tracker.add(row)
    return tracker.names


def _assign_roles(columns: Sequence[Column]) -> Retrieval:
    """The likeliest mapping, with `PLACEHOLDER` for a column that is not found."""
    negatives = _list_negatives(columns)
    texts = [column for column in columns if column.has_text and column.name not in negatives]
    label = _find_label(columns)
    category = _find_class(columns)

    query = _find_by_role(texts, "query")
    document = _find_by_role(texts, "positive") or _find_by_role(texts, "document")
    neutral = [column for column in texts if column.retrieval_role == "text"]
    if query is None and document is not None and len(neutral) == 1:
        query = neutral[0]
    elif document is None and query is not None and len(neutral) == 1:
        document = neutral[0]

    if query is None or document is None:
        candidates = [column for column in texts if column is not category]
        is_dialogue = len(candidates) == 1 and _has_replies(candidates[0])
        if len(candidates) == 2 and not _are_classes(candidates, category) and all(map(_may_be_paired, candidates)):
            query, document = _order_pair(candidates, query, document)
        elif is_dialogue:
            query = document = candidates[0]
        elif category is not None and not negatives and (only := _find_classified(candidates, category)):
            return Retrieval(query=only.name, document=None, label=category.name)

    fields: dict[str, Any] = {
        "query": query.name if query else PLACEHOLDER,
        "document": document.name if document else PLACEHOLDER,
    }
    positives = _list_more_positives(document, texts)
    if negatives or positives or label is None:
        return Retrieval(**fields, positives=positives, negatives=negatives)
    return Retrieval(**fields, label=label.name, label_range=_find_range(label.grades))


def _list_negatives(columns: Sequence[Column]) -> tuple[str, ...]:
    """Also those that are still blank in the first rows."""
    blank = [Column(column.name, ["text"]) for column in columns if not column.cells]
    names = {column.name for column in (*columns, *blank) if column.retrieval_role == "negative"}
    return tuple(column.name for column in columns if column.name in names)


def _list_more_positives(document: Column | None, texts: Sequence[Column]) -> tuple[str, ...]:
    """The columns `positive_2`, `positive_3` and so on."""
    if document is None or document.retrieval_role != "positive":
        return ()
    return tuple(column.name for column in texts if column is not document and column.words == document.words)


def _find_by_role(columns: Sequence[Column], role: str) -> Column | None:
    found = [column for column in columns if column.retrieval_role == role]
    return choose_by_name(found, ROLE_WORDS[role])


def _find_label(columns: Sequence[Column]) -> Column | None:
    # `positive` with numbers holds ids, unless they are only 0 and 1.
    found = [
        column
        for column in columns
        if column.grades
        and column.is_named(RELEVANCE_WORDS, RELEVANCE_FILLER_WORDS)
        and (column.rank(ROLE_WORDS["positive"]) is None or column.is_flag)
    ]
    return choose_by_name([column for column in found if column.is_flag] or found, RELEVANCE_WORDS)


def _find_class(columns: Sequence[Column]) -> Column | None:
    found = [column for column in columns if column.cells and column.is_named(CLASS_WORDS, CLASS_FILLER_WORDS)]
    # A `target` whose texts do not repeat is a translation or an answer.
    found = [column for column in found if "target" not in column.words or column.grades or column.repeats]
    return choose_by_name([column for column in found if len(column.words) == 1] or found, CLASS_WORDS)


def _find_classified(candidates: Sequence[Column], category: Column) -> Column | None:
    """The column of the texts that have the classes in `category`."""
    texts = [column for column in candidates if not _names_classes(column, category)]
    return texts[0] if len(texts) == 1 else None


def _are_classes(candidates: Sequence[Column], category: Column | None) -> bool:
    return category is not None and any(_names_classes(column, category) for column in candidates)


def _names_classes(column: Column, category: Column) -> bool:
    """Whether `column` has the same classes in other words, as `label_text` has those of `label`."""
    return column.is_named(CLASS_WORDS, CLASS_FILLER_WORDS) and column.has_groups_of(category)


def _has_replies(column: Column) -> bool:
    return all(is_conversation(cell) and len(cell) > 1 and cell[-1]["role"] == "assistant" for cell in column.cells)


def _may_be_paired(column: Column) -> bool:
    """Whether a column may be a query or a positive merely because it is one of two with text."""
    if column.retrieval_role is not None:
        return True
    says_otherwise = find_by_name([column.name], f"{NEGATING_WORDS} {CLASS_WORDS.removesuffix('target')}")
    # A table without a header has its first row as names.
    is_first_row = len(split_words(column.name)) > 3 or column.name.endswith(SENTENCE_ENDS)
    return says_otherwise is None and not (
        is_first_row or column.has_codes or column.has_classes or column.has_addresses
    )


def _order_pair(pair: Sequence[Column], query: Column | None, document: Column | None) -> tuple[Column, Column]:
    """The query and the document among two columns, of which one may be known."""
    first, second = pair
    if split_words(first.name)[:1] == split_words(second.name)[:1]:  # `text_a` and `text_b`
        return first, second

    # A job without a mapping is guessed at every run, and must keep its pairs. So one Japanese name does not change
    # the order of the columns, unless the order would make an answer the query.
    if query is not None and query.is_translated and first.meaning != "answer":
        query = None
    if document is not None and document.is_translated:
        document = None
    if query is None and document is None:
        names = {first.name, second.name}
        answer = find_by_name(names, COMPLETION_WORDS)
        is_swapped = answer == first.name or find_by_name(names - {answer}, PROMPT_WORDS) == second.name
    else:
        is_swapped = query is second or document is first
    return (second, first) if is_swapped else (first, second)


def _find_range(labels: Collection[float]) -> tuple[float, float]:
    low = math.floor(min(labels, default=0))
    high = math.ceil(max(labels, default=1))
    if low >= 0 and high <= 1:
        return 0.0, 1.0
    if low > 1 or low == high:
        low = min(low, 0)
    return float(low), float(max(high, 1))


def _find_problem(mapping: Retrieval, columns: Sequence[Column], used: Collection[str]) -> str | None:
    """Why `mapping` is not certain."""
    by_name = {column.name: column for column in columns}
    if {"_id", "text"} <= by_name.keys() <= {"_id", "text", "title", "metadata"}:
        return "it is a corpus or the queries of BEIR, whose folder with `qrels/` must be local, and be the source"
    if mapping.query == PLACEHOLDER or mapping.document == PLACEHOLDER:
        return f"no column is known to hold the text of the {'query' if mapping.query == PLACEHOLDER else 'document'}"

    read = {*list_roles(mapping), *used, LAYOUT_COLUMNS.get(mapping.document or "")}
    unread = [column for column in columns if column.name not in read]
    query = by_name[mapping.query]
    if mapping.document is None:
        category = by_name[mapping.label or ""]
        unread = [column for column in unread if not _names_classes(column, category)]
        return _describe_unread(unread, may_be_graded=False) or _doubt_classes(query, category, unread)

    document = by_name[mapping.document]
    if document.has_codes and not query.has_codes:
        return f"`{document.name}` seems to hold ids, not texts"
    is_judged = mapping.label or mapping.negatives or document.retrieval_role == "positive"
    if problem := _describe_unread(unread, may_be_graded=not is_judged):
        return problem
    if mapping.label and not by_name[mapping.label].is_flag and (other := _find_label(unread)):
        return f"`{other.name}` may be the label as well as `{mapping.label}`, and would not be read"
    for name in (mapping.document, *mapping.negatives):
        if _has_joined_texts(by_name[name]):
            return f"`{name}` may hold several texts in a cell, which need to be a JSON list"
    if mapping.label is not None and "hypothesis" in document.words:
        return f"`{mapping.label}` may be 0 for entailment; `label_range` names the worst and the best label"
    if mapping.label is not None:
        return _doubt_scale(
            by_name[mapping.label], mapping.label_range, is_search=query.retrieval_role != document.retrieval_role
        )
    if document.retrieval_role != "positive" and any(map(_may_hold_negatives, document.cells)):
        return f"`{document.name}` holds lists or objects, and nothing says which of them are positives"
    return None


def _describe_unread(unread: Sequence[Column], *, may_be_graded: bool) -> str | None:
    """`may_be_graded`: nothing has said yet that the documents are positives, so small numbers may be their grades."""
    for column in unread:
        if column.has_text:
            return f"`{column.name}` holds text, and would not be read"
        if _may_be_label(column, may_be_graded=may_be_graded):
            return f"`{column.name}` may be a label, and would not be read"
    return None


def _may_be_label(column: Column, *, may_be_graded: bool) -> bool:
    if column.has_text or column.is_id or column.name in ("pos_scores", "neg_scores"):
        return False
    if not column.grades:
        return column.has_marks or (may_be_graded and column.is_named(RELEVANCE_WORDS, RELEVANCE_FILLER_WORDS))
    is_grade = min(column.grades) >= -1 and max(column.grades) <= 2 * MAX_GRADE
    is_named = (
        column.is_named(RELEVANCE_WORDS, RELEVANCE_FILLER_WORDS)
        or find_by_name([column.name], RELEVANCE_WORDS) is not None
    )
    return column.grades <= {-1, 0, 1} or (may_be_graded and (is_grade or is_named))


def _doubt_classes(text: Column, category: Column, unread: Sequence[Column]) -> str | None:
    """A label may judge a pair of which only an id is in the row."""
    query_words = f"{ROLE_WORDS['query']} qid"
    document_words = f"{ROLE_WORDS['positive']} {ROLE_WORDS['document']} corpus pid docid docno product"
    other_side = document_words if text.retrieval_role == "query" else query_words
    for column in unread:
        if category.grades and column.rank(other_side) is not None:
            return f"`{category.name}` may judge a pair, of which `{column.name}` is only the id"
    num_pairs = len(set(zip(map(str, text.cells), map(str, category.cells), strict=False)))
    if category.grades and num_pairs > 1.5 * text.num_distinct:
        return f"the same `{text.name}` has several values of `{category.name}`, as if it judged missing documents"
    if any(label % 1 for label in category.grades):
        return f"`{category.name}` holds scores, but no column holds the documents that they are for"
    return None


def _doubt_scale(label: Column, scale: tuple[float, float], *, is_search: bool) -> str | None:
    """`is_search`: the texts are a query and a document, not two of a kind, whose `label` 0 may mean entailment."""
    low, high = scale
    if scale == (0, 1) or label.grades == {-1, 1}:
        return None
    may_be_classes = label.rank(f"{CLASS_WORDS} labels y") is not None and not any(one % 1 for one in label.grades)
    is_usual = low >= 0 and high - low >= 2 and high <= MAX_GRADE and len(label.grades) > 1
    if is_usual and (is_search or not may_be_classes):
        return None
    found = f"`{label.name}` holds {min(label.grades):g} to {max(label.grades):g}"
    return f"{found}, not a relevance from 0 to 1; `label_range` names the worst and the best label"


def _has_joined_texts(column: Column) -> bool:
    is_plural = any(word.endswith("s") and word != "pos" for word in column.words)
    num_joined = sum(isinstance(cell, str) and bool(_SEPARATOR.search(cell.strip())) for cell in column.cells)
    return is_plural and 2 * num_joined > len(column.cells)


def _may_hold_negatives(cell: object) -> bool:
    if is_conversation(cell):
        return False
    items = cell if isinstance(cell, list) else [cell]
    keys = {key for item in items if isinstance(item, dict) for key in item}
    return len(items) > 1 or not keys <= {"id", "_id", "docid", "title", "text"}


def _make_error(row: DataRow, problem: str, mapping: Retrieval, columns: Sequence[Column]) -> DataError:
    """Its mapping reads a column that may be a label as one: pasted as it is, it trains no 0 as a positive."""
    if mapping.label is None and not (mapping.positives or mapping.negatives):
        label = next((column for column in columns if _may_be_label(column, may_be_graded=True)), None)
        if label is not None:
            scale = _find_range(label.grades)
            if label.rank(f"{NEGATING_WORDS} distance rank") is not None:  # the lowest is the best
                scale = scale[::-1]
            mapping = mapping.model_copy(update={"label": label.name, "label_range": scale})

    text = format_mapping(mapping)
    hint = f"check and complete `mapping: {text}`; for `lmray new train --embed`, `--mapping {shlex.quote(text)}`"
    if mapping.document == "pos" and "prompt" in row.value:
        hint += "; an instruction for queries belongs in `model.prompts`"
    allowed = "a `query` with a `document`, and `negatives: [COLUMN]` or a `label`; for classes, `document: null`"
    found = describe_doubt(Guess(mapping, columns, doubt=problem))
    return DataError(row.where, found, allowed=allowed, hint=hint)

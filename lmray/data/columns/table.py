"""A table whose columns are being given their roles, and what the steps of that guess ask about a column."""

from __future__ import annotations

from collections.abc import Sequence

from lmray.data.columns.kinds import Column
from lmray.data.columns.names import (
    MARKUP_WORDS,
    find_meaning,
)

MIN_DOCUMENT_WIDTH = 500
"""Texts of this mean length may be a corpus, whose other columns only describe them."""
INPUT_MEANINGS = ("question", "context", "detail", "body", "title")
UNWANTED_WORDS = "wrong incorrect bad rejected negative predicted prediction pred previous prev student"
"""With one of these in its name, a column is not what a model should write."""
VERSION_WORDS = f"original raw clean cleaned processed preprocessed normalized tokenized lemmatized {MARKUP_WORDS}"


class Table:
    """The columns that have no role yet, and the doubts about those that have one."""

    def __init__(self, columns: Sequence[Column]):
        self.columns = columns
        self.free = [column for column in columns if column.cells]
        self.doubts = list[str]()
        self.assumptions = list[str]()
        self.rivals = list[Column]()
        """The columns that may be the answer instead."""
        self.judged = list[Column]()
        """The texts that are called an answer or a summary, but are part of the input."""

    def add_rival(self, rival: Column, answer: Column) -> None:
        self.rivals.append(rival)
        self.doubts.append(f"`{rival.name}` may be the answer as well as `{answer.name}`")

    def leave_out(self, column: Column) -> None:
        self.take(column)
        self.assumptions.append(f"`{column.name}` is left out of the input")

    def take(self, column: Column) -> Column:
        self.free.remove(column)
        return column

    def list_later(self, column: Column) -> Sequence[Column]:
        """The columns to the right of `column`; none for a nested field."""
        return self.columns[self.columns.index(column) + 1 :] if column in self.columns else ()


def has_words(column: Column) -> bool:
    return column.kind in ("text", "JSON", "messages") or (column.kind == "label" and not column.is_numeric)


def is_content(column: Column) -> bool:
    """Whether a column may be an input or an answer, though its name does not say which."""
    if column.meaning in ("remark", "property", "origin", "class", "attribute", "rating"):
        return False
    if column.meaning in ("asker", "answerer"):
        return column.is_prose
    return column.kind in ("text", "JSON", "messages")


def is_named_input(column: Column) -> bool:
    if column.meaning not in (*INPUT_MEANINGS, "choices") or column.has_id_name:
        return False
    is_plain = find_meaning(column.words[-1:]) is not None  # unlike `question_concept` or `ticket_owner`
    if column.kind in ("text", "JSON", "messages"):
        return is_plain or column.is_prose or len(column.words[-1]) <= 2 or column.meaning == "title"
    if column.kind == "label" and not column.is_numeric:  # few inputs, each in many rows
        is_text = column.has_word("text sentence description message utterance review comment")
        return is_plain and (is_text or column.meaning in ("question", "context", "detail"))
    is_called_input = column.meaning == "question" or column.words == ["text"]
    return is_called_input and len(column.words) == 1 and column.kind != "empty"


def is_named_answer(column: Column) -> bool:
    if column.meaning == "answerer":  # else the name of who answered
        is_model = column.has_word("assistant bot gpt chatbot") and has_words(column)
        return is_model or column.is_prose or column.kind == "messages"
    if column.meaning == "choices":
        return column.select("0.message").kind == "messages"
    if column.meaning != "answer" or column.has_id_name:
        return False
    if has_words(column):
        return True
    return find_meaning(column.words[-1:]) == "answer"  # `final_answer` may be a number, unlike `output_tokens`


def find_document(texts: Sequence[Column]) -> Column | None:
    """The column `text`, if the others only describe it."""
    text = next((column for column in texts if column.name.casefold() == "text"), None)
    if text is None:
        return None
    for column in texts:
        is_side = text.width >= MIN_DOCUMENT_WIDTH and 4 * column.width < text.width and column.meaning != "question"
        if column is not text and not is_side and column.meaning not in ("title", "asker", "origin"):
            return None
    return text


def is_version_of(column: Column, other: Column) -> bool:
    """`clean_text` beside `text`, or `original_question` beside `question` or `query`."""
    if len(other.words) > 1 and column.words == [*other.words, "original"]:
        return True
    if len(column.words) != 2 or len(other.words) != 1 or column.meaning != other.meaning:
        return False
    return column.words[0] in ("original", "raw") or (column.has_word(VERSION_WORDS) and other.words[0] in column.words)

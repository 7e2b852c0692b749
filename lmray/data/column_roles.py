"""Gives the columns of a table their roles: what a model is given, and what it learns to write.

A column's cells say which roles it could have, and its name chooses among those. Every step that could as well have
chosen otherwise records a doubt and goes on, so that there is always a mapping for the user to check.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from string import ascii_lowercase
from typing import Any, Literal

from lmray.data.base import Mapping
from lmray.data.cells import find_turns, get_speaker
from lmray.data.chat.turns import SHAREGPT, detect_dialect
from lmray.data.column_kinds import GUESS_ROWS, MIN_PROSE_WIDTH, MIN_SHARE, Column, is_number, measure_width
from lmray.data.column_names import (
    COMPLETION_WORDS,
    CONTEXT_WORDS,
    MARKUP_WORDS,
    PROMPT_WORDS,
    find_by_name,
    find_meaning,
)
from lmray.data.fields import parse_cell
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.messages import Messages
from lmray.data.mappings.sharegpt import Sharegpt
from lmray.data.mappings.text import Text

FirstIndex = Literal[0, 1] | None
PLACEHOLDER = "COLUMN"
MIN_DOCUMENT_WIDTH = 500
"""Texts of this mean length may be a corpus, whose other columns only describe them."""
INPUT_MEANINGS = ("question", "context", "detail", "body", "title")
UNWANTED_WORDS = "wrong incorrect bad rejected negative predicted prediction pred previous prev"
"""With one of these in its name, a column is not what a model should write."""
VERSION_WORDS = f"original raw clean cleaned processed preprocessed normalized tokenized lemmatized {MARKUP_WORDS}"
MAX_REFERENCE_WIDTH = 100
"""A shorter text that is no sentence may be only the name of a source."""
MIN_ROWS_PER_STOCK_PHRASE = 5
_NUMBERED_CHOICE = re.compile(
    r"(|choices?|options?|opt?|answer|ans|sol|solution|ending|candidate|選択肢|回答)[ _-]?(\d|[a-j])(?:[ _]text)?"
)
_SQL = re.compile(r"\s*select\b.*\bfrom\b", re.IGNORECASE | re.DOTALL)
_LOGGED_CALL = re.compile(
    r"""["'](role["']: ?["'](user|assistant|model)|type["']: ?["'](human|ai)|generations|finish_reason|kwargs)["']"""
)


@dataclass(frozen=True)
class Guess:
    """How a table is most likely read."""

    mapping: Mapping | None
    """With `PLACEHOLDER` for a column that is not found. None: the table has no text."""
    columns: Sequence[Column] = ()
    doubt: str | None = None
    """Why the user must confirm the mapping before anything is trained."""
    warning: str | None = None
    """What was assumed without evidence against it."""
    is_detected: bool = False
    """Whether the rows are in a known format, so that a job needs no mapping."""


def assign_roles(columns: Sequence[Column]) -> Guess:
    """The guess for a table that is in no known format."""
    table = _Table(_unwrap(columns))
    mapping = table.find_mapping()
    return Guess(mapping, columns, doubt=next(iter(table.doubts), None), warning=table.warning)


def find_prompt(columns: Sequence[Column]) -> str | None:
    """The likeliest prompt of a table that needs no answers."""
    texts = [column for column in columns if column.kind == "text" or _is_named_input(column)]
    texts = texts or [column for column in columns if column.kind == "label" and not column.is_numeric]
    named = [column for column in texts if _is_named_input(column) or column.meaning == "asker"]
    if named:
        return _sort_by_name(named, PROMPT_WORDS)[0].name
    return max(texts, key=lambda column: column.width).name if texts else None


def has_unread_input(columns: Sequence[Column], read: Collection[str]) -> bool:
    """Whether a context or choices stand beside the columns that a known format reads, and are not repeated there."""
    used = [column for column in columns if column.name in read]
    for column in columns:
        is_input = column.meaning in ("context", "choices") or column.words == ["input"]
        if is_input and column not in used and column.kind in ("text", "JSON") and _is_named_input(column):
            text = column.select("0") if column.select("0").cells else column
            if not any(text.is_part_of(other) for other in used):
                return True
    return False


class _Table:
    """The columns that have no role yet, and the doubts about those that have one."""

    def __init__(self, columns: Sequence[Column]):
        self.columns = columns
        self.free = [column for column in columns if column.cells]
        self.doubts = list[str]()
        self.warning: str | None = None

    def find_mapping(self) -> Mapping | None:
        if conversation := self._find_conversation():
            return conversation
        if not any(_has_words(column) or _is_named_input(column) for column in self.free):
            return None
        if _is_headerless(self.columns):
            self.doubts.append("the first row looks like an example, so the file needs a row of column names above it")

        choices, answer, first_index = self._take_choices()
        answer = answer or self._take_answer()
        self._check_empty_columns(answer)
        if answer is None:
            return self._find_plain_text()

        system = self._take_system()
        inputs = self._take_inputs(answer)
        answer = self._select_answer(answer)
        for column in (*inputs, answer):
            if column.kind == "JSON" and column.measure_share(lambda cell: _LOGGED_CALL.search(str(cell))) > 0.5:
                self.doubts.append(f"`{column.name}` holds logged calls; name their text as `{column.name}.FIELD`")
        if not choices:
            return _make_mapping(inputs, answer, system)
        return Columns(
            prompt=_list_names(inputs),
            completion=answer.name,
            system=system and system.name,
            choices=_list_names(choices),
            first_index=first_index,
        )

    def _take(self, column: Column) -> Column:
        self.free.remove(column)
        return column

    def _find_conversation(self) -> Mapping | None:
        """A column that holds the prompts and their answers."""
        whole = [one for one in self.free if one.kind == "messages" and one.measure_share(_is_answered) >= 0.5]
        if not whole:
            return None
        column = whole[0]
        for other in self.free:
            is_answer = (other.meaning == "answer" or other.has_word("summary")) and _has_words(other)
            if other in whole[1:] or (other is not column and is_answer and not _ends_with(column, other)):
                self.doubts.append(f"`{other.name}` may hold the answers, and would not be read")

        first = next(filter(_is_answered, column.cells))
        name = f"{column.name}.messages" if isinstance(parse_cell(first), dict) else column.name
        return Sharegpt(conversations=name) if detect_dialect(find_turns(first)) is SHAREGPT else Messages(column=name)

    def _take_choices(self) -> tuple[list[Column], Column | None, FirstIndex]:
        """The columns with the choices of a question, the one that names the right choice, and the first index."""
        choices = _find_choices(self.free)
        if not choices:
            return [], None, 0
        options = [_list_options(cells) for cells in zip(*(column.values for column in choices), strict=True)]
        others = [column for column in self.free if column not in choices]
        keys = [key for key in map(_select_only_item, others) if _names_choices(key, options, choices)]
        named = [key for key in keys if key.meaning in ("answer", "derived", "choices") or key.has_word("label")]
        if not named and any(column.meaning == "answer" for column in others):
            keys = []
        keys = named or [key for key in keys if key.meaning is None and key.num_distinct > 1]
        if not keys:
            self.doubts.append(
                f"`{choices[0].name}` seems to hold choices, but no column names one of them in each row"
            )
            return [], None, 0
        if len(keys) > 1 and not named:
            self.doubts.append(f"`{keys[1].name}` may name the right choice as well as `{keys[0].name}`")

        key = min(keys, key=lambda column: column.is_numeric)
        self.free = [one for one in others if not any(key.name in (one.name, f"{one.name}.0") for key in keys)]
        return choices, key, self._find_first_index(key, options)

    def _find_first_index(self, key: Column, options: Sequence[list[str]]) -> FirstIndex:
        """None if `key` holds the choices' texts."""
        rows = [(text, own) for text, own in zip(key.texts, options, strict=True) if text]
        if sum(text in own for text, own in rows) >= MIN_SHARE * len(rows):
            if all(text in map(str, range(len(own) + 1)) for text, own in rows):
                self.doubts.append(f"`{key.name}` may hold the right choice itself, or its index (`first_index: 0`)")
            return None
        if not key.is_numeric:
            return 0

        rows = [(text.removesuffix(".0"), own) for text, own in rows]
        has_zero = any(text == "0" for text, _ in rows)
        has_last = any(text == str(len(own)) for text, own in rows)
        if has_zero == has_last:
            self.doubts.append(f"`{key.name}` may count the choices from 0, or from 1 (`first_index: 1`)")
        return 1 if has_last and not has_zero else 0

    def _take_answer(self) -> Column | None:
        if len(self.free) < 2:
            return None
        found = self._list_answers() or self._list_named_targets() or self._list_labels() or self._list_second_texts()
        if not found:
            return None

        # Of a label and its name, the name is trained. In a CSV file both are text, and the plainer name wins.
        found = _sort_by_name(found, COMPLETION_WORDS)
        alike = [one for one in found if one.texts == found[0].texts or _is_same_label(one, found[0])]
        answer = min(alike, key=lambda column: not isinstance(column.cells[0], str))
        for other in found:
            is_action = other.has_word("resolution") and answer.words == ["answer"] and answer.is_prose
            if other not in alike and not is_action and not _is_version_of(other, answer):
                self.doubts.append(f"`{other.name}` may be the answer as well as `{answer.name}`")
            self._take(other)
        if answer.has_word(UNWANTED_WORDS):
            self.doubts.append(f"by its name, `{answer.name}` may not hold the right answers")
        return answer

    def _list_answers(self) -> list[Column]:
        """The columns that are called an answer; beside a question, also one of SQL, which is called a query."""
        answers = _drop_unwanted([column for column in self.free if _is_named_answer(column)])
        if any(column.kind in ("text", "JSON", "messages") for column in answers):  # unlike `response_format`
            answers = [one for one in answers if one.kind in ("text", "JSON", "messages") or len(one.words) == 1]
        answers = self._drop_statuses(answers)
        if not answers:
            if any(column.has_word("question") and column.kind == "text" for column in self.free):
                return [column for column in self.free if column.measure_share(_is_sql) >= MIN_SHARE]
            return []

        first = answers[0]
        for column in self.free:
            if column not in answers and _is_rival(column, first):
                self.doubts.append(f"`{column.name}` may be the answer, or may only describe or judge `{first.name}`")
        return answers

    def _drop_statuses(self, answers: list[Column]) -> list[Column]:
        """An export also says when, how often and how a row was answered. Such columns give way to its labels."""
        statuses = [column for column in answers if _may_be_status(column)]
        labels = [column for column in self.free if _may_be_unnamed_label(column) or column.meaning == "class"]
        has_question = any(column.meaning == "question" for column in self.free)
        kept = [column for column in answers if column not in statuses]
        if not kept and not labels and (has_question or any(map(_has_words, statuses))):
            return answers

        for column in statuses:
            is_measure = column.kind in ("date", "number") or (column.is_numeric and column.num_distinct > 2)
            may_be_asked = has_question and column.is_numeric
            if column.is_prose or (not kept and (may_be_asked or not is_measure)):
                self.doubts.append(f"`{column.name}` may be the answer, or may only say how a row was handled")
            if kept or labels:
                self._take(column)
        return kept

    def _list_named_targets(self) -> list[Column]:
        """The columns that are called a label, or something that is made from a text, like its summary."""
        classes = _drop_unwanted([one for one in self.free if one.meaning == "class" and _may_be_class(one)])
        plain = [column for column in classes if column.words in (["label"], ["labels"], ["gold", "label"])]
        if plain:
            return [column for column in classes if column in plain or _is_same_label(column, plain[0])]

        texts = [column for column in self.free if column.kind in ("text", "JSON") or _is_named_input(column)]
        derived = [column for column in texts if column.meaning == "derived" and not self._is_title(column)]
        if all(column in derived or column.meaning in ("title", "origin", "property", "class") for column in texts):
            derived = derived[1:]  # nothing else is there that they could be made from
        if len(derived) == 1 and derived[0].has_word("code"):  # code is as often explained or judged as it is written
            before = texts[: texts.index(derived[0])]
            if not any(column.is_prose or _is_named_input(column) for column in before):
                derived = []
        varying = [column for column in self.free if column.kind == "label" and column.num_distinct > 1]
        rivals = [column for column in varying if column.meaning == "rating"]
        if not derived:
            if any(column.has_word("sentiment intent emotion polarity") for column in classes):
                return classes
            for column in varying:
                is_flag = column.meaning is None and column.num_distinct == 2 and column.is_numeric
                if is_flag or column.has_word("team queue department spam is"):
                    rivals.append(column)
        return list(dict.fromkeys([*derived, *classes, *rivals])) if derived or classes else []

    def _is_title(self, column: Column) -> bool:
        """In an issue tracker, the summary is the title above the description."""
        later = self._list_later(column)
        return column.has_word("summary") and any(other.has_word("description") for other in later)

    def _list_labels(self) -> list[Column]:
        """The columns whose cells are labels, whatever their names."""
        texts = [column for column in self.free if column.kind == "text"]
        is_corpus = any(column.width >= MIN_DOCUMENT_WIDTH for column in texts)
        has_addresses = any(column.has_word("url") for column in self.free)
        if is_corpus and has_addresses and any(column.name == "text" for column in texts):
            return []

        labels = [column for column in self.free if _may_be_unnamed_label(column)]
        if any(column.meaning is not None for column in labels):
            labels = [column for column in labels if column.meaning is not None or not column.has_word("name")]
        if not labels:
            return []
        labels.sort(key=lambda column: column.meaning is None)
        if labels[0].meaning is not None:
            return labels

        label = labels[0]
        if [column.meaning for column in texts] == ["question", None] and texts[1].is_prose and not label.is_numeric:
            return []  # an FAQ with its categories
        others = [column for column in self.free if column is not label and column.kind != "text"]
        if label.has_word("role sender from"):
            self.doubts.append("each row may be one turn; a conversation needs all its `messages` in one row")
        elif label.num_distinct == 1:
            self.doubts.append(f"`{label.name}` may be a label by which the rows are sorted")
        elif is_corpus or len(others) > 2:
            self.doubts.append(f"`{label.name}` may be a label, or may only describe a text")
        self.warning = f"no name says which column is the answer, so `{label.name}` is taken for it"
        return labels

    def _list_second_texts(self) -> list[Column]:
        """The answer among texts of which none is called one."""
        texts = [column for column in self.free if _is_content(column) or _is_named_input(column)]
        if len(texts) < 2 or _find_document(texts):
            return []
        if len(texts) > 2:
            texts = [column for column in texts if column.is_prose or column.meaning is not None] or texts
        questions = [column for column in texts if column.meaning == "question"]
        first = (questions or texts)[0]
        others = [column for column in texts if column is not first]
        if not others:
            return []

        second = max(others, key=lambda column: column.width)
        if len(others) > 1 or first is not texts[0] or not _may_follow(second, first):
            self.doubts.append("no column is known to hold the answer")
        else:
            self.warning = f"no name says which column is the answer, so `{second.name}` is taken for it"
        return [second]

    def _check_empty_columns(self, answer: Column | None) -> None:
        """Another column must not stand in for one that was left blank."""
        has_input = any(_is_named_input(column) and column.meaning != "title" for column in self.free)
        for column in self.columns:
            if column.cells:
                continue
            is_answer = column.meaning == "answer" or column.words == ["label"]
            lacks_answer = is_answer and (answer is None or answer.meaning not in ("answer", column.meaning))
            lacks_label = column.meaning in ("class", "derived") and (answer is None or answer.meaning is None)
            if lacks_answer or lacks_label or (column.meaning in ("question", "body") and not has_input):
                self.doubts.append(f"`{column.name}` is empty in the first {len(column.values)} rows")

    def _find_plain_text(self) -> Mapping:
        """The mapping of a table in which no answer was found."""
        texts = [column for column in self.free if column.kind == "text" or _is_named_input(column)]
        texts = texts or [column for column in self.free if _has_words(column)]
        text = self._take(_find_document(texts) or max(texts, key=lambda column: column.width))
        for column in self.free:
            if _may_be_missed_answer(column, text):
                self.doubts.append(f"`{column.name}` may be the answer, or `{text.name}` may be plain text")
                return Columns(prompt=text.name, completion=column.name)
        if text.meaning == "question" or text.kind in ("JSON", "messages"):
            self.doubts.append(f"no column is known to hold the answer to `{text.name}`")
            return Columns(prompt=text.name, completion=PLACEHOLDER)
        return Text(column=text.name)

    def _take_system(self) -> Column | None:
        """In a help desk's table, `system` names a product."""
        for column in self.free:
            is_message = len(column.words) > 1 or column.has_sentences or column.width >= MIN_PROSE_WIDTH
            if column.meaning == "system" and _has_words(column) and is_message:
                return self._take(column)
        return None

    def _take_inputs(self, answer: Column) -> list[Column]:
        self._drop_references(answer)
        named = [column for column in self.free if _is_named_input(column)]
        if answer.kind == "label":  # a summary or code is judged too
            named += [column for column in self.free if column.meaning == "derived" and column.kind == "text"]
        if not any(column.meaning in ("question", "body") for column in named):
            named += [column for column in self.free if column.meaning == "asker" and column.kind == "text"]
        elif answer.meaning == "answerer":
            named += [column for column in self.free if column.meaning == "asker" and column.has_sentences]
        if turns := [column for column in self.free if column.kind == "messages"]:
            named = list(dict.fromkeys([*turns, *named]))
        inputs = self._drop_side_texts(_drop_repeated(named, answer), answer)

        unknown = [column for column in self.free if column not in named and _is_content(column)]
        if not inputs:
            inputs = self._find_unnamed_inputs(unknown)
        if inputs and all(column.meaning == "title" or not (column.meaning or column.is_prose) for column in inputs):
            # The text below a title may have any name, such as `notes`.
            unknown += [column for column in self.free if column.meaning == "remark" and column.is_prose]
        for column in unknown:
            if column not in inputs and _may_be_missed_input(column, inputs, answer):
                self.doubts.append(f"`{column.name}` may be part of the input")
                inputs.append(column)

        if turns and len(inputs) > 1:
            other = next(column for column in inputs if column is not turns[0])
            self.doubts.append(f"`{other.name}` may be part of the input, and would not be read")
            return turns[:1]
        self._check_inputs(inputs, answer)
        if answer.meaning in ("class", "attribute") and any(column.meaning == "question" for column in inputs):
            for column in self.free:
                if column.is_prose and column.meaning in ("remark", "body") and not answer.has_word("label"):
                    self.doubts.append(f"`{column.name}` may be the answer as well as `{answer.name}`")
        return sorted(inputs, key=self.columns.index)

    def _list_later(self, column: Column) -> Sequence[Column]:
        """The columns to the right of `column`; none for a nested field."""
        return self.columns[self.columns.index(column) + 1 :] if column in self.columns else ()

    def _drop_references(self, answer: Column) -> None:
        """After its question and answer, an FAQ may name a document, a product or a contact."""
        later = self._list_later(answer)
        has_question = any(
            column.has_word("question") and column.is_prose for column in self.free if column not in later
        )
        if not (has_question and answer.meaning == "answer" and answer.is_prose):
            return
        for column in later:
            is_name = column.kind == "text" and not column.has_sentences and column.width < MAX_REFERENCE_WIDTH
            if (
                is_name
                and column in self.free
                and (column.meaning is None or column.has_word("document article email"))
            ):
                self._take(column)

    def _drop_side_texts(self, inputs: list[Column], answer: Column) -> list[Column]:
        """Leaves out a title or a comment where it only describes the row."""
        later = self._list_later(answer)
        if any(column not in later and column.meaning != "title" for column in inputs):
            inputs = [column for column in inputs if not (column in later and column.has_word("comment feedback"))]

        has_question = any(column.meaning == "question" for column in inputs)
        has_context = any(column.meaning == "context" for column in inputs)
        is_answered = has_question and (has_context or answer.meaning == "answer")
        if not is_answered and answer.meaning != "derived":
            return inputs
        kept = []
        for column in inputs:
            is_side = column.meaning in ("title", "detail") or column.has_word("comment feedback")
            if not is_side or column.has_word("question"):
                kept.append(column)
        return kept or inputs

    def _find_unnamed_inputs(self, unknown: list[Column]) -> list[Column]:
        if unknown:
            longest = max(unknown, key=lambda column: column.width)
            return [column for column in unknown if column is longest or column.words == longest.words]
        rest = [column for column in self.free if _has_words(column)]
        has_amounts = any(column.kind == "number" for column in self.free)
        if len(rest) != 1 or has_amounts or rest[0].meaning in ("origin", "property", "class", "attribute"):
            self.doubts.append("no column is known to hold the input")
        return sorted(rest, key=lambda column: -column.width)[:1]

    def _check_inputs(self, inputs: Sequence[Column], answer: Column) -> None:
        """Several inputs may be versions of one text, or one may be the answer to another."""
        if answer.words == ["label"]:  # it may judge a pair, but not one that it stands between
            later = self._list_later(answer)
            if any(column.meaning == "body" and column not in later for column in inputs):
                for column in inputs:
                    if column in later and column.meaning in ("body", "derived"):
                        self.doubts.append(f"`{column.name}` may be part of the input, or may be made from it")
            return
        bodies = [column for column in inputs if column.meaning == "body"]
        questions = [column for column in inputs if column.meaning == "question" and not column.has_word("input")]
        for group in (bodies, questions):
            if len(group) < 2 or any(column.has_word("instruction") for column in group):
                continue
            if answer.kind == "text" or not _are_numbered(group[0], group[1]):
                self.doubts.append(
                    f"`{group[0].name}` and `{group[1].name}` may both be the input, or only one of them"
                )
        if questions and bodies and answer in self.columns:
            between = self.columns[self.columns.index(questions[0]) : self.columns.index(bodies[0])]
            if answer in between:
                self.doubts.append(f"`{bodies[0].name}` may be part of the input, or may explain the answer")

    def _select_answer(self, answer: Column) -> Column:
        """The field with the answer, where a cell lists accepted answers as SQuAD's do; else the whole cell."""
        if answer.kind != "JSON":
            return answer
        for start, text in (("answer_start", "text.0"), ("0.answer_start", "0.text"), ("0.message", "0.message")):
            if answer.select(start).cells and answer.select(text).cells:
                return answer.select(text)

        first = answer.select("0")
        if first.is_numeric and isinstance(answer.cells[0], list):
            self.doubts.append(f"`{answer.name}` holds lists of numbers, which would be trained as JSON")
        elif answer.has_word("answer response solution correction") and first.kind not in ("empty", "JSON"):
            if answer.select("1").cells:
                self.doubts.append(f"`{first.name}` is the first of several answers; `{answer.name}` is all, as JSON")
            return first
        elif answer.words == ["answers"] and not first.cells:
            self.doubts.append(f"`{answer.name}` would be trained as JSON; name one answer as `{answer.name}.FIELD`")
        return answer


def _make_mapping(inputs: Sequence[Column], answer: Column, system: Column | None) -> Mapping:
    """Alpaca's format for a prompt with its context, and for a system message that some rows lack; else columns."""
    names = [column.name for column in inputs]
    prompt = find_by_name(names, PROMPT_WORDS)
    context = find_by_name(set(names) - {prompt}, CONTEXT_WORDS)
    has_coded_labels = answer.kind == "label" and not isinstance(answer.cells[0], str)  # these may need names
    if len(inputs) == 2 and prompt and context and answer.kind != "messages" and not has_coded_labels:
        return Alpaca(instruction=prompt, input=context, output=answer.name, system=system.name if system else "system")
    if system and len(system.cells) < len(system.values) and len(inputs) == 1 and inputs[0].kind == "text":
        return Alpaca(instruction=names[0], input=None, output=answer.name, system=system.name)
    return Columns(prompt=_list_names(inputs), completion=answer.name, system=system and system.name)


def _list_names(columns: Sequence[Column]) -> str | tuple[str, ...]:
    if len(columns) > 1:
        return tuple(column.name for column in columns)
    return columns[0].name if columns else PLACEHOLDER


def _sort_by_name(columns: Sequence[Column], words: str) -> list[Column]:
    def rank(column: Column) -> tuple[bool, int, bool, int]:
        position = column.rank(words)
        return position is None, position or 0, column.meaning is None, len(column.words)

    return sorted(columns, key=rank)


def _unwrap(columns: Sequence[Column]) -> Sequence[Column]:
    """The fields of a row's only object, as in `{translation: {en, ja}}`; or the texts in wrappers of one field each,
    as in `{inputs: {question}, outputs: {answer}}`."""
    content = [column for column in columns if _is_content(column) or column.meaning in ("answer", "class")]
    if not content or not all(column.kind == "JSON" and isinstance(column.cells[0], dict) for column in content):
        return columns
    fields = [column.select(key) for column in content for key in column.cells[0]]
    if len(content) > 1 and (len(fields) > len(content) or any(field.kind == "JSON" for field in fields)):
        return columns
    if len(content) == 1:
        fields = [Column(field.name, field.values, key=field.name.rpartition(".")[2]) for field in fields]
    return [*(column for column in columns if column not in content), *fields]


def _is_headerless(columns: Sequence[Column]) -> bool:
    if all(column.name == str(index) for index, column in enumerate(columns)):  # pandas numbers columns without names
        return False
    has_known_name = any(column.meaning and len(column.words) == 1 and column.kind == "text" for column in columns)
    if has_known_name:
        return False
    for column in columns:
        name = Column(column.name, [column.name])
        if column.kind == "label" and column.name in column.texts:
            return True
        if (column.is_numeric and is_number(column.name)) or column.kind == name.kind == "date":
            return True
        is_sentence = name.has_sentences and (len(column.name.split()) > 2 or not column.name.isascii())
        if column.kind == "text" and (is_sentence or measure_width(column.name) >= MIN_PROSE_WIDTH):
            return True
    return False


def _has_words(column: Column) -> bool:
    return column.kind in ("text", "JSON", "messages") or (column.kind == "label" and not column.is_numeric)


def _is_content(column: Column) -> bool:
    """Whether a column may be an input or an answer, though its name does not say which."""
    if column.meaning in ("remark", "property", "origin", "class", "attribute", "rating"):
        return False
    if column.meaning in ("asker", "answerer"):
        return column.is_prose
    return column.kind in ("text", "JSON", "messages")


def _is_named_input(column: Column) -> bool:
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


def _is_named_answer(column: Column) -> bool:
    if column.meaning == "answerer":  # else the name of who answered
        is_model = column.has_word("assistant bot gpt chatbot") and _has_words(column)
        return is_model or column.is_prose or column.kind == "messages"
    if column.meaning == "choices":
        return column.select("0.message").kind == "messages"
    if column.meaning != "answer" or column.has_id_name:
        return False
    if _has_words(column):
        return True
    return find_meaning(column.words[-1:]) == "answer"  # `final_answer` may be a number, unlike `output_tokens`


def _may_be_status(column: Column) -> bool:
    """Whether a column that is called an answer may hold a count like `replies`, a time like `first_response`, a state
    like `resolution`, or a stock phrase."""
    if column.kind in ("JSON", "messages") or column.meaning != "answer":
        return False
    last = column.words[-1]
    is_reply = column.has_word("response reply resolution")
    if column.is_prose:
        is_qualified = any(find_meaning([word]) is None and len(word) > 2 for word in column.words)
        return is_reply and is_qualified and MIN_ROWS_PER_STOCK_PHRASE * column.num_distinct <= len(column.cells)
    if find_meaning([last]) is None:  # `reply_to`
        return is_reply or column.kind == "label"
    if column.kind == "text" or column.words in (["response"], ["reply"]):
        return False
    return is_reply or (column.is_numeric and last == "answers")


def _is_rival(column: Column, answer: Column) -> bool:
    """Whether the table may be meant for learning `column`, although `answer` is called its answer."""
    if column.num_distinct < 2 or _is_same_label(column, answer):
        return False
    if answer.kind == "label" and len(answer.words) > 1 and column.meaning in ("class", "derived"):  # `response_code`
        return True
    if column.kind != "label":
        return False
    if answer.has_word("target") and column.has_word("label sentiment polarity stance"):  # what an opinion is about
        return True
    if column.has_word("label correct decision"):
        return column.is_numeric or column.num_distinct <= 3

    # An FAQ has categories too, but only those for a classifier are numbered from 0.
    return column.meaning in ("class", "attribute") and len(column.words) == 1 and "0" in column.texts


def _may_follow(second: Column, first: Column) -> bool:
    """Whether the second of a table's two texts may be taken for the answer to the first."""
    if first.words and first.words == second.words:  # `sentence1` and `sentence2` lack their label
        return False
    if first.name == "text" and second.kind == "text":  # the table may be plain text
        return False
    if _are_siblings(first, second) or (first.meaning == "question" and second.meaning == "body"):
        return True
    if second.words == ["headline"] or (second.words == ["description"] and not (first.meaning or first.is_prose)):
        return True
    return second.meaning not in (*INPUT_MEANINGS, "asker")


def _may_be_class(column: Column) -> bool:
    return column.kind not in ("date", "messages") and not column.has_id_name


def _may_be_unnamed_label(column: Column) -> bool:
    if column.meaning == "rating" and column.kind == "number":
        return True
    if column.meaning == "attribute" and column.kind in ("text", "JSON"):  # tags, or too few rows to repeat
        return not column.is_prose
    if column.kind != "label" or _is_named_input(column):
        return False
    may_vary = column.num_distinct > 1 or len(column.values) >= GUESS_ROWS
    return may_vary and column.meaning in (None, "attribute", "rating", "derived", "body")


def _may_be_missed_answer(column: Column, text: Column) -> bool:
    if column.num_distinct < 2 or column.kind == "date" or column.has_id_name or column.meaning == "origin":
        return False
    if column.has_word("source title") or text.width >= MIN_DOCUMENT_WIDTH:
        return False
    return column.kind != "id" or (not column.is_numeric and not column.name.casefold().endswith("id"))


def _may_be_missed_input(column: Column, inputs: Sequence[Column], answer: Column) -> bool:
    if column.has_word(UNWANTED_WORDS) or any(column.is_part_of(other) for other in inputs):
        return False
    if column.num_distinct == 1 or (column.has_word("source reference") and column.width < MAX_REFERENCE_WIDTH):
        return False
    if column.kind == "JSON":
        return column.width >= MIN_PROSE_WIDTH and inputs[0].kind != "messages"
    is_comparable = 2 * column.width >= max(other.width for other in inputs)
    return column.is_prose or (is_comparable and answer.meaning != "answer")


def _drop_unwanted(columns: list[Column]) -> list[Column]:
    return [column for column in columns if not column.has_word(UNWANTED_WORDS)] or columns


def _drop_repeated(inputs: Sequence[Column], answer: Column) -> list[Column]:
    """Leaves out what another input repeats, and a text in which a template has joined the input and the answer."""
    kept = _sort_by_name(inputs, PROMPT_WORDS)
    for column in list(kept):
        is_joined = answer.is_part_of(column) and any(one.is_part_of(column) for one in kept if one is not column)
        if is_joined and column.words in (["text"], ["prompt"]) and len(kept) > 1:
            kept.remove(column)
    for column in kept[::-1]:
        others = [other for other in kept if other is not column]
        is_repeated = any(column.is_part_of(other) for other in others)
        is_pointer = column.meaning in ("detail", "question") and all(column.texts != one.texts for one in others)
        if (is_repeated and not is_pointer) or any(_is_version_of(column, other) for other in others):
            kept.remove(column)
    return kept


def _find_document(texts: Sequence[Column]) -> Column | None:
    """The column `text`, if the others only describe it."""
    text = next((column for column in texts if column.name.casefold() == "text"), None)
    if text is None:
        return None
    for column in texts:
        is_side = text.width >= MIN_DOCUMENT_WIDTH and 4 * column.width < text.width and column.meaning != "question"
        if column is not text and not is_side and column.meaning not in ("title", "asker", "origin"):
            return None
    return text


def _is_version_of(column: Column, other: Column) -> bool:
    """`clean_text` beside `text`, or `original_question` beside `question` or `query`."""
    if len(column.words) != 2 or len(other.words) != 1 or column.meaning != other.meaning:
        return False
    return column.words[0] in ("original", "raw") or (column.has_word(VERSION_WORDS) and other.words[0] in column.words)


def _is_same_label(column: Column, other: Column) -> bool:
    """Two columns of names that happen to go together, like a team and its priority, are two labels."""
    is_related = column.is_numeric != other.is_numeric or not set(column.words).isdisjoint(other.words)
    return is_related and column.is_renaming_of(other)


def _are_siblings(first: Column, second: Column) -> bool:
    """`en_sentence` and `ja_sentence`."""
    return first.meaning == second.meaning and not set(first.words).isdisjoint(second.words)


def _are_numbered(first: Column, second: Column) -> bool:
    """`sentence1` and `sentence2`, or `text_a` and `text_b`."""
    return first.name[:-1] == second.name[:-1]


def _is_sql(cell: Any) -> bool:
    return isinstance(cell, str) and _SQL.match(cell) is not None and not cell.rstrip().endswith((".", "?"))


def _is_answered(cell: Any) -> bool:
    """Whether `cell` is a conversation that ends with an answer."""
    speakers = [get_speaker(turn) for turn in find_turns(cell) or ()]
    return "user" in speakers and speakers[-1] in ("assistant", "function_call")


def _ends_with(conversation: Column, answer: Column) -> bool:
    return any(answer.is_part_of(conversation.select(f"-1.{key}")) for key in ("content", "value"))


def _find_choices(columns: Sequence[Column]) -> list[Column]:
    """A column with a list of choices, or numbered columns with one each."""
    for column in columns:
        if column.meaning == "choices" and column.kind == "JSON" and not _is_named_answer(column):
            return [column]
    groups = dict[str, dict[str, Column]]()
    for column in columns:
        if match := _NUMBERED_CHOICE.fullmatch(unicodedata.normalize("NFKC", column.key or column.name).casefold()):
            groups.setdefault(match[1], {})[match[2]] = column
    for group in groups.values():
        if 2 <= len(group) < len(columns):
            return [group[mark] for mark in sorted(group)]
    return []


def _list_options(cells: Sequence[Any]) -> list[str]:
    """The texts of one row's choices."""
    value = parse_cell(cells[0]) if len(cells) == 1 else list(cells)
    if isinstance(value, dict):
        value = value.get("text", list(value.values()))
    return [str(item).strip() for item in value] if isinstance(value, list) else []


def _select_only_item(column: Column) -> Column:
    """The item of lists that all have one."""
    if column.kind == "JSON" and column.select("0").cells and not column.select("1").cells:
        return column.select("0")
    return column


def _names_choices(key: Column, options: Sequence[list[str]], choices: Sequence[Column]) -> bool:
    """Whether the cells of `key` are indices, letters, column names or texts of their rows' choices."""
    names = [column.name for column in choices]
    num_found = 0
    for text, own in zip(key.texts, options, strict=True):
        marks = [*map(str, range(-1, len(own) + 1)), *ascii_lowercase[: len(own)]]
        num_found += bool(text) and (text in (*own, *names) or text.removesuffix(".0").casefold() in marks)
    return num_found >= MIN_SHARE * len(key.cells)

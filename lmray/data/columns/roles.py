"""Gives the columns of a table their roles: what a model is given, and what it learns to write.

A column's cells say which roles it could have, and its name chooses among those. A step that could as well have chosen
another answer records a doubt and goes on, so that there is always a mapping for the user to check.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from lmray.data.base import Mapping
from lmray.data.cells.text import find_turns, get_speaker
from lmray.data.chat.turns import SHAREGPT, detect_dialect
from lmray.data.columns.answers import select_answer, take_answer
from lmray.data.columns.choices import take_choices
from lmray.data.columns.inputs import is_material, take_inputs, take_system
from lmray.data.columns.kinds import MIN_PROSE_WIDTH, Column, is_number, measure_width, sort_by_name
from lmray.data.columns.names import (
    CONTEXT_WORDS,
    PROMPT_WORDS,
    find_by_name,
)
from lmray.data.columns.table import (
    MIN_DOCUMENT_WIDTH,
    Table,
    find_document,
    has_words,
    is_content,
    is_named_input,
)
from lmray.data.fields import parse_cell
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.messages import Messages
from lmray.data.mappings.sharegpt import Sharegpt
from lmray.data.mappings.text import Text
from lmray.data.readers.csv_files import POSITION_NAME

PLACEHOLDER = "COLUMN"
NO_HEADER = "the first row looks like an example, so the file has no header"
MAX_ASSUMPTIONS = 5
PLACE_WORDS = "book volume chapter verse line chunk"
"""These say where in a work a text stands."""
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
    assumption: str | None = None
    """What was assumed without evidence against it."""
    is_detected: bool = False
    """Whether the rows are in a known format, so that a job needs no mapping."""
    rivals: Sequence[str] = ()
    """The columns that may be the answer instead."""


def assign_roles(columns: Sequence[Column]) -> Guess:
    """The guess for a table that is in no known format."""
    table = Table(_unwrap(columns))
    mapping = _find_mapping(table)
    doubt = next(iter(table.doubts), None)
    assumption = "; ".join(table.assumptions[:MAX_ASSUMPTIONS]) or None
    return Guess(mapping, columns, doubt=doubt, assumption=assumption, rivals=[column.name for column in table.rivals])


def find_prompt(columns: Sequence[Column]) -> str | None:
    """The likeliest prompt of a table that needs no answers."""
    texts = [column for column in columns if column.kind == "text" or is_named_input(column)]
    texts = texts or [column for column in columns if column.kind == "label" and not column.is_numeric]
    named = [column for column in texts if is_named_input(column) or column.meaning == "asker"]
    if named:
        return sort_by_name(named, PROMPT_WORDS)[0].name
    return max(texts, key=lambda column: column.width).name if texts else None


def has_unread_input(columns: Sequence[Column], read: Collection[str]) -> bool:
    """Whether a context or choices stand beside the columns that a known format reads, or a text to work on stands
    before the last of them, and are not repeated there."""
    used = [column for column in columns if column.name in read]
    for column in columns:
        is_input = column.meaning in ("context", "choices") or column.words == ["input"]
        if is_input and column not in used and column.kind in ("text", "JSON") and is_named_input(column):
            text = column.select("0") if column.select("0").cells else column
            if not any(text.is_part_of(other) for other in used):
                return True

    earlier = columns[: columns.index(used[-1])] if used else ()
    for column in filter(is_material, earlier):
        is_joined = any(other.is_part_of(column) for other in used if other.has_word("instruction prompt"))
        if not is_joined and not any(column.is_part_of(other) for other in used):
            return True
    return False


def _find_mapping(table: Table) -> Mapping | None:
    if conversation := _find_conversation(table):
        return conversation
    if not any(has_words(column) or is_named_input(column) for column in table.free):
        return None
    if _is_headerless(table.columns):
        table.doubts.append(NO_HEADER)

    others = [one for one in table.free if one.kind not in ("id", "date") and one.meaning != "origin"]
    places = [one for one in others if one.is_named(PLACE_WORDS, "number name") and not one.is_prose]
    if places and [column.name for column in others if column not in places] == ["text"]:
        return _find_plain_text(table)

    choices, answer, first_index = take_choices(table)
    answer = answer or take_answer(table)
    _check_empty_columns(table, answer)
    if answer is None:
        return _find_plain_text(table)

    system = take_system(table)
    inputs = take_inputs(table, answer)
    answer = select_answer(table, answer)
    for column in (*inputs, answer):
        if column.kind == "JSON" and column.measure_share(lambda cell: _LOGGED_CALL.search(str(cell))) > 0.5:
            table.doubts.append(f"`{column.name}` holds logged calls; name their text as `{column.name}.FIELD`")
    if not choices:
        return _make_mapping(inputs, answer, system)
    return Columns(
        prompt=_list_names(inputs),
        completion=answer.name,
        system=system and system.name,
        choices=_list_names(choices),
        first_index=first_index,
    )


def _find_conversation(table: Table) -> Mapping | None:
    """A column that holds the prompts and their answers."""
    whole = [one for one in table.free if one.kind == "messages" and one.measure_share(_is_answered) >= 0.5]
    if not whole:
        return None
    column = whole[0]
    for other in table.free:
        is_answer = (other.meaning == "answer" or other.has_word("summary")) and has_words(other)
        if other in whole[1:] or (other is not column and is_answer and not _ends_with(column, other)):
            table.doubts.append(f"`{other.name}` may hold the answers, and would not be read")

    first = next(filter(_is_answered, column.cells))
    name = f"{column.name}.messages" if isinstance(parse_cell(first), dict) else column.name
    return Sharegpt(conversations=name) if detect_dialect(find_turns(first)) is SHAREGPT else Messages(column=name)


def _check_empty_columns(table: Table, answer: Column | None) -> None:
    """Another column must not stand in for one that was left blank."""
    has_input = any(is_named_input(column) and column.meaning != "title" for column in table.free)
    for column in table.columns:
        if column.cells:
            continue
        is_answer = column.meaning == "answer" or column.words == ["label"]
        lacks_answer = is_answer and (answer is None or answer.meaning not in ("answer", column.meaning))
        lacks_label = column.meaning in ("class", "derived") and (answer is None or answer.meaning is None)
        if lacks_answer or lacks_label or (column.meaning in ("question", "body") and not has_input):
            table.doubts.append(f"`{column.name}` is empty in the first {len(column.values)} rows")


def _find_plain_text(table: Table) -> Mapping:
    """The mapping of a table in which no answer was found."""
    texts = [column for column in table.free if column.kind == "text" or is_named_input(column)]
    texts = texts or [column for column in table.free if has_words(column)]
    text = table.take(find_document(texts) or max(texts, key=lambda column: column.width))
    for column in table.free:
        if _may_be_missed_answer(column, text) and not _describes_text(table, column, text):
            table.doubts.append(f"`{column.name}` may be the answer, or `{text.name}` may be plain text")
            return Columns(prompt=text.name, completion=column.name)
    if text.meaning == "question" or text.kind in ("JSON", "messages"):
        table.doubts.append(f"no column is known to hold the answer to `{text.name}`")
        return Columns(prompt=text.name, completion=PLACEHOLDER)
    for column in table.free:
        is_property = column.kind == "label" and column.meaning == "property" and column.num_distinct > 1
        if _may_be_missed_answer(column, text) or is_property or (column.kind == "text" and len(table.free) == 1):
            table.rivals.append(column)
            table.doubts.append(f"`{text.name}` may be plain text, or `{column.name}` may be its answer")
    return Text(column=text.name)


def _describes_text(table: Table, column: Column, text: Column) -> bool:
    """Whether `column` is what a corpus usually records of its `text`. Alone beside the text, a label is its answer."""
    if text.name != "text":
        return False
    if column.has_word(PLACE_WORDS):
        return True
    if column.kind == "label":
        return column.has_word("language lang locale speaker") and len(table.free) > 1
    if column.kind == "number":
        return column.has_word("token word chars likes views") or any(one.has_word("url") for one in table.free)
    return column.meaning in ("property", "asker") and not column.is_prose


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


def _unwrap(columns: Sequence[Column]) -> Sequence[Column]:
    """The fields of a row's only object, as in `{translation: {en, ja}}`; or the texts in wrappers of one field each,
    as in `{inputs: {question}, outputs: {answer}}`."""
    content = [column for column in columns if is_content(column) or column.meaning in ("answer", "class")]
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
    if all(POSITION_NAME.fullmatch(column.name) for column in columns):
        return True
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


def _may_be_missed_answer(column: Column, text: Column) -> bool:
    if column.num_distinct < 2 or column.kind == "date" or column.has_id_name or column.meaning == "origin":
        return False
    if column.has_word("source title") or text.width >= MIN_DOCUMENT_WIDTH:
        return False
    return column.kind != "id" or (not column.is_numeric and not column.name.casefold().endswith("id"))


def _is_answered(cell: object) -> bool:
    """Whether `cell` is a conversation that ends with an answer."""
    speakers = [get_speaker(turn) for turn in find_turns(cell) or ()]
    return "user" in speakers and speakers[-1] in ("assistant", "function_call")


def _ends_with(conversation: Column, answer: Column) -> bool:
    return any(answer.is_part_of(conversation.select(f"-1.{key}")) for key in ("content", "value"))

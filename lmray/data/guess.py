"""How a job would read a file: told by its format, else guessed from the names of its columns and what they hold."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any

from lmray.data.base import Mapping, Row
from lmray.data.chat.turns import SHAREGPT, dialect_of, parse_list
from lmray.data.detect import NUM_ROWS, detect
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.messages import Messages
from lmray.data.mappings.preference import Preference
from lmray.data.mappings.sharegpt import Sharegpt
from lmray.data.mappings.text import Text
from lmray.data.readers.sources import open_source
from lmray.data.spec import DataSource
from lmray.errors import DataError

ASKED = """
    prompt question query instruction request ask asked q input
    text sentence utterance message review comment title subject body article document user human customer source
    frage pregunta domanda pergunta вопрос 質問 問い 问题 問題 질문
"""
ADDED = "input context passage background"
ANSWERED = """
    completion answer response reply output assistant bot agent solution a
    label category class intent sentiment target summary translation result
    antwort respuesta réponse risposta resposta ответ 回答 答え 答案 答复 답변
"""
"""Words of columns' names, the most telling first."""


def guess_source(source: str) -> tuple[DataSource, str]:
    """`source` as a supervised job would have it, with a `mapping` where its format does not tell; and for people, what
    its columns were taken as. Raises DataError where there is nothing to learn from."""
    opened = open_source(source, None, split="train")
    head = list(islice(opened.rows, NUM_ROWS))
    if not head:
        raise DataError(f"data source `{source}`", "is empty: no row in it")
    told = opened.mapping or _detected(head)
    mapping = told or guess(head) or detect(head).mapping  # which says what is wrong
    if isinstance(mapping, Preference):
        mapping = mapping.model_copy(update={"use": "chosen"})
    found = DataSource(source=source, mapping=None if mapping is told else mapping)
    columns = [f"{role} `{name}`" for role, name in mapping if isinstance(name, str) and name in head[0].value]
    return found, f"{mapping.name}{': ' if columns else ''}{', '.join(columns)}"


def _detected(head: Sequence[Row]) -> Mapping | None:
    """What the format of the rows tells; None where they have none, or are texts beside what is called an answer."""
    try:
        detect(head[:1])
    except DataError:
        return None
    mapping = detect(head).mapping
    others = head[0].value.keys() - {"text"}
    return None if isinstance(mapping, Text) and _named(others, ANSWERED) else mapping


def guess(head: Sequence[Row]) -> Mapping | None:
    """How to read rows like `head` (at least one): a column of turns; else two as question and answer, and a third that
    is called as what a question is about; else the only text. None where there is none. What names do not tell, the
    longest texts do."""
    columns = dict.fromkeys(column for row in head for column in row.value)
    turns = next((one for column in columns if (one := _conversation(head[0].value.get(column), column))), None)
    if turns is not None:
        return turns
    texts = {column: size for column in columns if (size := _size(head, column))}
    answer = _named(texts, ANSWERED)
    question = _named(texts.keys() - {answer}, ASKED)
    rest = sorted(texts.keys() - {answer, question}, key=lambda column: (-texts[column], column))
    if question is None and answer is None:
        rest = sorted(rest[:2], key=list(texts).index)  # a question stands before its answer
    question = question or next(iter(rest), None)
    answer = answer or next((column for column in rest if column != question), None)
    if question is None or answer is None:
        only = question or answer
        return Text(column=only) if only else None
    added = _named(texts.keys() - {answer, question}, ADDED)
    return (
        Alpaca(instruction=question, input=added, output=answer)
        if added
        else Columns(prompt=question, completion=answer)
    )


def _conversation(value: Any, column: str) -> Mapping | None:
    try:
        turns = parse_list(value, column)
    except DataError:
        return None
    if (
        not isinstance(turns, list)
        or not turns
        or not isinstance(turns[0], dict)
        or not turns[0].keys() & {"role", "from"}
    ):
        return None
    return Sharegpt(conversations=column) if dialect_of(turns) is SHAREGPT else Messages(column=column)


def _size(head: Sequence[Row], column: str) -> float:
    """Mean length of the texts in `column`; 0 where anything in it is no text."""
    values = [value for row in head if (value := row.value.get(column)) is not None]
    return sum(map(len, values)) / len(head) if all(isinstance(value, str) for value in values) else 0.0


def _named(columns: Iterable[str], words: str) -> str | None:
    """The column whose name has the most telling of `words`, and the fewest others."""
    order = {word: place for place, word in enumerate(words.split())}
    found = [
        (order[word], len(_words(column)), column) for column in columns for word in _words(column) if word in order
    ]
    return min(found)[-1] if found else None


def _words(column: str) -> list[str]:
    """`userQuestion_1` -> `user`, `question`."""
    apart = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", column)
    return [word.casefold() for word in re.findall(r"[^\W\d_]+", apart)]

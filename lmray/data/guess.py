"""Guesses the mapping of a file whose format is not recognized, from its column names and contents."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import Any

from lmray.data.base import ChatMapping, DataRow, Mapping
from lmray.data.chat.turns import SHAREGPT, detect_dialect, parse_list
from lmray.data.detect import HEAD_ROWS, detect
from lmray.data.images.columns import find_named_columns, guess_image_column, is_image_like, list_references
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.messages import Messages
from lmray.data.mappings.preference import Preference
from lmray.data.mappings.sharegpt import Sharegpt
from lmray.data.mappings.text import Text
from lmray.data.readers.sources import OpenedSource, open_source
from lmray.data.spec import DataSource, PromptSource
from lmray.errors import DataError

PROMPT_WORDS = """
    prompt question query instruction request ask asked q input
    text sentence utterance message review comment title subject body article document user human customer source
    frage pregunta domanda pergunta вопрос 質問 問い 问题 問題 질문
"""
CONTEXT_WORDS = "input context passage background"
COMPLETION_WORDS = """
    completion answer response reply output assistant bot agent solution a
    label category class intent sentiment target summary translation result
    antwort respuesta réponse risposta resposta ответ 回答 答え 答案 答复 답변
"""
"""Words in column names, most indicative first."""
BATCH_COLUMNS = ("body", "params", "request", "modelInput", "response", "result")
"""Columns in the files of the batch APIs of OpenAI, Anthropic, Gemini and Bedrock."""
IMAGE_SEARCH_ROWS = 1000
"""Number of rows in which an image is looked for."""


def read_head(source: str, **options: Any) -> tuple[OpenedSource, list[DataRow]]:
    """`source`, opened with `options`, and its first rows. Bad rows are left to the reading of the whole data. Raises
    DataError if there is no other."""
    errors: list[DataError] = []
    opened = open_source(source, None, **options, bad_row=errors.append)
    if not (head := list(islice(opened.rows, HEAD_ROWS))):
        raise errors[0] if errors else DataError(f"data source `{source}`", "is empty: it has no rows")
    return opened, head


def check_not_batch_file(row: DataRow) -> None:
    """Raises DataError for a row of a batch API's requests or results, in which a guess would find two texts."""
    nested = [name for name in BATCH_COLUMNS if isinstance(row.value.get(name), dict)]
    if nested and row.value.keys() & {"custom_id", "recordId", "key"} and try_detect([row]) is None:
        found = f"is from a batch job, not an example to train on: it has the columns {', '.join(row.value)}"
        hint = "join each request's messages with its answer"
        raise DataError(row.where, found, allowed="`messages`, or a prompt and a completion", hint=hint)


def describe_columns(mapping: Mapping, row: DataRow) -> str:
    """The mapping's name, and the role of each column of `row` that it reads."""
    fields = sorted(mapping, key=lambda field: field[0] == "image")
    columns = [f"{role} `{name}`" for role, name in fields if isinstance(name, str) and name in row.value]
    return f"{mapping.name}{': ' if columns else ''}{', '.join(columns)}"


def has_images(source: str, **options: Any) -> bool:
    """Whether the first rows of `source` have images. Raises DataError if they cannot be read."""
    opened, head = read_head(source, **options, split="train")
    if _find_image_column(head) or getattr(opened.mapping, "image", None):
        return True
    mapping = opened.mapping or try_detect(head) or guess_mapping(head)
    if not mapping:
        return False
    for row in chain(head, islice(opened.rows, IMAGE_SEARCH_ROWS)):
        with suppress(DataError):  # reported when the data is read
            if _find_named_column([row]) or mapping.to_example(row).images:
                return True
    return False


def _find_named_column(rows: Sequence[DataRow]) -> str | None:
    cells = ((column, row.value[column]) for row in rows for column in find_named_columns(row))
    return next((column for column, cell in cells if any(map(is_image_like, list_references(cell)))), None)


def _find_image_column(head: Sequence[DataRow]) -> str | None:
    return _find_named_column(head) or guess_image_column(head)


def guess_source(source: str, *, takes_images: bool = False, **options: Any) -> tuple[DataSource, str]:
    """A source for supervised training, with a `mapping` if the format is not detected, and a description of the
    columns used. If the model `takes_images`, one of them may hold images. `options` are the source's reader fields.
    Raises DataError if there is nothing to train on."""
    opened, head = read_head(source, **options, split="train")
    check_not_batch_file(head[0])
    detected = opened.mapping or try_detect(head)
    image = _find_image_column(head) if takes_images else None
    texts = [DataRow(row.where, {name: cell for name, cell in row.value.items() if name != image}) for row in head]
    mapping = detected or guess_mapping(texts) or detect(head).mapping  # raises the error
    if image is not None and isinstance(mapping, Text):  # captions
        mapping = Columns(completion=mapping.column)
    if isinstance(mapping, Preference):
        mapping = mapping.model_copy(update={"use": "chosen"})
    is_detected = mapping is detected
    if image is not None and isinstance(mapping, ChatMapping):
        mapping = mapping.model_copy(update={"image": image})
    data_source = DataSource(source=source, mapping=None if is_detected else mapping, **options)
    return data_source, describe_columns(mapping, head[0])


def guess_prompt_source(source: str, known: Iterable[Mapping | None] = ()) -> PromptSource:
    """A source of unlabeled prompts: read by the first of the `known` mappings that fits, else by its detected format,
    else from its likeliest column. Raises DataError if it has no text."""
    opened, head = read_head(source)
    if not opened.mapping:
        for mapping in filter(None, known):
            with suppress(DataError):
                if mapping.to_prompt(head[0]).text is None:
                    return PromptSource(source=source, mapping=mapping)
    with suppress(DataError):
        if opened.mapping or not isinstance(detect(head, require_completion=False).mapping, Text):
            return PromptSource(source=source)
    texts = {column: size for column in head[0].value if (size := _mean_length(head, column))}
    if not texts:
        raise DataError(head[0].where, f"has no text to use as the prompt in its columns {', '.join(head[0].value)}")
    column = find_by_name(texts, PROMPT_WORDS) or max(texts, key=texts.__getitem__)
    return PromptSource(source=source, mapping=Columns(prompt=column))


def try_detect(head: Sequence[DataRow]) -> Mapping | None:
    """The detected mapping. None if there is none, or if a `text` column sits beside a likely completion column."""
    try:
        detect(head[:1])
    except DataError:
        return None
    mapping = detect(head).mapping
    others = head[0].value.keys() - {"text"}
    return None if isinstance(mapping, Text) and find_by_name(others, COMPLETION_WORDS) else mapping


def guess_mapping(head: Sequence[DataRow]) -> Mapping | None:
    """Guesses a mapping for the non-empty `head`: a column of turns; else prompt and completion columns with an
    optional context column; else the only text column; else None. Where names do not decide, the longest texts do."""
    columns = dict.fromkeys(column for row in head for column in row.value)
    turns = next(filter(None, (_guess_conversation(head[0].value.get(column), column) for column in columns)), None)
    if turns is not None:
        return turns
    texts = {column: size for column in columns if (size := _mean_length(head, column))}
    completion = find_by_name(texts, COMPLETION_WORDS)
    prompt = find_by_name(texts.keys() - {completion}, PROMPT_WORDS)
    rest = sorted(texts.keys() - {completion, prompt}, key=lambda column: (-texts[column], column))
    if prompt is None and completion is None:
        rest = sorted(rest[:2], key=list(texts).index)  # the prompt comes first
    prompt = prompt or next(iter(rest), None)
    completion = completion or next((column for column in rest if column != prompt), None)
    if prompt is None or completion is None:
        only = prompt or completion
        return Text(column=only) if only else None
    context = find_by_name(texts.keys() - {completion, prompt}, CONTEXT_WORDS)
    if context:
        return Alpaca(instruction=prompt, input=context, output=completion)
    return Columns(prompt=prompt, completion=completion)


def _guess_conversation(value: Any, column: str) -> Mapping | None:
    try:
        turns = parse_list(value, column)
    except DataError:
        return None
    first = turns[0] if isinstance(turns, list) and turns else None
    if not isinstance(first, dict) or not first.keys() & {"role", "from"}:
        return None
    return Sharegpt(conversations=column) if detect_dialect(turns) is SHAREGPT else Messages(column=column)


def _mean_length(head: Sequence[DataRow], column: str) -> float:
    """Mean text length in `column`; 0 if any value is not a string."""
    values = [value for row in head if (value := row.value.get(column)) is not None]
    return sum(map(len, values)) / len(head) if all(isinstance(value, str) for value in values) else 0.0


def find_by_name(columns: Iterable[str], words: str) -> str | None:
    """The column whose name has the most indicative of `words`; ties go to the name with the fewest words."""
    order = {word: rank for rank, word in enumerate(words.split())}
    split = {column: split_words(column) for column in columns}
    candidates = [(order[word], len(parts), name) for name, parts in split.items() for word in parts if word in order]
    return min(candidates)[-1] if candidates else None


def split_words(column: str) -> list[str]:
    """`userQuestion_1` -> `user`, `question`."""
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", column)
    return [word.casefold() for word in re.findall(r"[^\W\d_]+", spaced)]

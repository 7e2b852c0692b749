"""Reads the cells of retrieval data: lists of texts and labels, as programs, spreadsheets and people write them."""

from __future__ import annotations

import json
import math
import re
from ast import literal_eval
from contextlib import suppress
from typing import Any, TypeGuard

from lmray.data.limits import check_depth
from lmray.data.values import describe_type
from lmray.errors import DataError

TEXT_KEYS = ("text", "content", "contents", "passage", "passage_text")
"""The keys under which an object has the text of a passage."""
YES_WORDS = "true yes y t relevant match duplicate positive wahr ja vrai oui verdadero sí si vero sim waar 是"
NO_WORDS = "false no n f irrelevant negative falsch nein faux non falso não onwaar nee 否"
"""These include the booleans that a localized spreadsheet saves."""
_FLAGS = dict.fromkeys(YES_WORDS.split(), 1.0) | dict.fromkeys(NO_WORDS.split(), 0.0)
_NEGATED = re.compile(r"(not?|non)[ _-]?(relevant|match|duplicate)")
_NUMBER = re.compile(r"[-+]?(\d+([.,]\d*)?|[.,]\d+)(e[-+]?\d+)?")

_QUOTED = r""""(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|“[^”]*”|„[^“]*“|‘[^’]*’"""
_TOKEN = re.compile(rf"""{_QUOTED}|dtype=[^\s)]+|[\w.]+\(|[][{{}}(),:]|[^][{{}}(),:\s]+""", re.DOTALL)
_LIST_START = re.compile(r"""(array\()?\[[\s[{]*((None|null|nan),?\s*)*(np\.str_\(|["'“„‘])""")
_OTHER_START = re.compile(r"""[({]\s*["']""")
"""The start of a tuple, a set, an object or an array of PostgreSQL; but texts begin so too."""
_UNQUOTED_LIST = re.compile(r"\[[^][]+, [^][]+\]")
_CONSTANTS = {"null": "None", "nan": "None", "NaN": "None", "true": "True", "false": "False"}
_WRAPPERS = re.compile(r"(array|list|np\.\w+)\(")
_LIST_HINT = 'write it as a JSON list, like ["first", "second"]; so too a single text that looks like a list'


def is_blank(cell: object) -> bool:
    if isinstance(cell, str):
        return not cell.strip()
    return cell is None or cell in ([], {}) or (isinstance(cell, float) and math.isnan(cell))


def parse_texts(cell: object, where: str) -> Any:
    """The list or the passage that `cell` spells as JSON, Python or NumPy do; any other cell is returned unchanged.
    Raises DataError for a list whose items cannot be told apart."""
    if not isinstance(cell, str):
        return cell
    text = cell.strip()
    if text in ("[]", "[None]", "[null]", "[nan]"):
        return []

    if _LIST_START.match(text):
        parsed = _parse_literal(text, where)
        if isinstance(parsed, list):
            return parsed
        if not _continues_after_brackets(text):
            raise DataError(where, f"holds a list that is malformed or cut off: {text[:60]}", hint=_LIST_HINT)
    elif _OTHER_START.match(text):
        parsed = _parse_literal(text, where)
        is_passage = isinstance(parsed, dict) and not parsed.keys().isdisjoint(TEXT_KEYS)
        if is_passage or isinstance(parsed, list):
            return parsed
    elif _UNQUOTED_LIST.fullmatch(text) and parse_labels(text) is None:
        raise DataError(where, f"holds a list without quotes around its texts: {text[:60]}", hint=_LIST_HINT)
    return cell


def _parse_literal(text: str, where: str) -> object:
    """The value of `text`, with a list for a tuple or a set; None if it has none."""
    value = None
    try:
        value = json.loads(text, strict=False)
    except (ValueError, RecursionError):
        with suppress(ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
            source = _to_python(text)
            value = literal_eval(source)
            if isinstance(value, set):  # in the order in which it is written
                value = literal_eval(f"[{source[1:-1]}]")
    if isinstance(value, tuple):
        value = list(value)
    if isinstance(value, list | dict):
        check_depth(value, where)
    return value


def _to_python(text: str) -> str:
    """`text` as a Python literal. NumPy writes no commas, without which Python would join the texts into one."""
    parts = list[str]()
    follows_item = False
    tokens: list[str] = _TOKEN.findall(text)
    for token in tokens:
        if token == "...":
            raise ValueError("NumPy left out the middle of a long array")
        if token.startswith("dtype="):
            del parts[-1:]  # its comma, which would make a tuple
            continue

        part = _CONSTANTS.get(token, token)
        if _WRAPPERS.fullmatch(token):
            part = "("
        elif token[0] in "“„‘":
            part = repr(token[1:-1])
        elif token[0] in "\"'":
            part = token.replace("\r", "\\r").replace("\n", "\\n")

        if follows_item and part not in ("]", "}", ")", ",", ":"):
            parts.append(",")
        parts.append(part)
        follows_item = part not in ("[", "{", "(", ",", ":")
    return "".join(parts)


def _continues_after_brackets(text: str) -> bool:
    """Whether `text` is prose that begins with brackets, like `["Heroes"] is a song`."""
    return re.match(rf"\[\s*({_QUOTED})\s*\]\s*[^\s\]]", text) is not None


def read_texts(cell: object, where: str) -> list[str]:
    """The texts of a cell that holds one document or a list of them, with an empty text for a blank item. Raises
    DataError."""
    value = parse_texts(cell, where)
    if is_blank(value):
        return []
    if not isinstance(value, list) or is_conversation(value):
        value = [value]
    return [read_document(item, where) for item in value]


def read_document(item: object, where: str) -> str:
    """A text, a number, a passage with its title, or the last turn of a conversation. Raises DataError."""
    if is_blank(item):
        return ""
    if is_conversation(item):
        item = item[-1].get("content")
    elif isinstance(item, dict):
        item = _read_passage(item, where)
    if type(item) not in (str, int, float):
        raise DataError(where, f"holds {describe_type(item)}", allowed="a text, or a list of texts")
    return str(item)


def _read_passage(passage: dict[str, Any], where: str) -> str:
    key = next((key for key in TEXT_KEYS if isinstance(passage.get(key), str)), None)
    if key is None:
        found = f"holds an object with the keys {', '.join(map(str, passage))}"
        raise DataError(where, found, allowed="objects with `text`", hint="name its text in `mapping` as `COLUMN.KEY`")
    title = passage.get("title")
    return passage[key] if is_blank(title) else f"{title} {passage[key]}".strip()


def is_conversation(value: object) -> TypeGuard[list[dict[str, Any]]]:
    return isinstance(value, list) and bool(value) and all(isinstance(turn, dict) and "role" in turn for turn in value)


def parse_labels(cell: object) -> list[float] | None:
    """The label in `cell`, or its list of labels, as numbers; None if it holds anything else."""
    items = cell if isinstance(cell, list) else [cell]
    if isinstance(cell, str) and cell.strip().startswith("[") and cell.strip().endswith("]"):
        inner = re.sub(r"""np\.\w+\(|[)"']""", "", cell.strip()[1:-1])
        items = inner.split(",") if "," in inner else inner.split()
    labels = [label for item in items if (label := _parse_label(item)) is not None]
    return labels if labels and len(labels) == len(items) else None


def _parse_label(item: object) -> float | None:
    text = str(item).strip().casefold()
    if text in _FLAGS:
        return _FLAGS[text]
    if _NEGATED.fullmatch(text):
        return 0.0
    number = text.removesuffix("%").rstrip()
    if not _NUMBER.fullmatch(number):
        return None
    value = float(number.replace(",", ".")) / (1 if number == text else 100)
    return value if math.isfinite(value) else None

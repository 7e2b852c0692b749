"""Words of a text in any script, as scores compare them.

A word is a run of letters, digits and their marks; in scripts written without spaces (Han, kana, Thai, Lao, Khmer,
Burmese) every letter is one, as multilingual question answering does it (MLQA, Lewis et al. 2020,
arXiv:1910.07475).
"""

from __future__ import annotations

import re
import unicodedata
from decimal import Decimal

UNSPACED = re.compile(
    r"[\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3005-\u3007\u3040-\u30ff\u31f0-\u31ff\u3400-\u4dbf\u4e00-\u9fff"
    r"\uf900-\ufaff\uff66-\uff9f\U0001b000-\U0001b16f\U00020000-\U0003ffff]"
)
"""Letters that are words of their own."""


_SIGNIFICANT = re.compile(r"(?<=\w)[#+]+(?!\w)|(?<!\w)-(?=\d)|(?<=\d)[./,:-](?=\d)|(?<=\w)-(?![\w-])")
"""Symbols that make another label of a word: `C#`, `-1`, `3.5`, `A-`."""
_NUMBER = re.compile(
    r"(?<![\w.,/:+-])([+-]?)((?:[1-9]\d{0,2}(?:,\d{3})+|[1-9]\d*|0)(?:\.\d+)?|\.\d+)(e[+-]?\d{1,2})?(?!\w|[.,/:-]\d)",
    re.ASCII,
)
"""A number that stands alone: no part of a date, fraction or version, and no code with leading zeros."""
_QUOTES = "\"'`„«»‹›「」『』《》"
_SAME = str.maketrans(
    {"−": "-", "–": "-", "‐": "-", "‑": "-", "’": "'", "‘": "'", "“": '"', "”": '"', "。": " ", "、": " "}
)
_KEPT_FORMS = ("<super>", "<sub>", "<fraction>")
_ARTICLES = ("a", "an", "the")


def words(text: str, *, keep_symbols: bool = False) -> list[str]:
    """The words of `text`, without case. `keep_symbols`: signs, decimal points and the like are part of their word."""
    found: list[str] = []
    previous = " "
    folded = unicodedata.normalize("NFKC", text).lower().replace("−", "-")
    symbols = {at for found in _SIGNIFICANT.finditer(folded) for at in range(*found.span())} if keep_symbols else ()
    for place, letter in enumerate(folded):
        kind = "L" if place in symbols else unicodedata.category(letter)[0]
        if kind not in "LNM":
            previous = " "
            continue
        joined = kind == "M" or not (UNSPACED.match(letter) or UNSPACED.match(previous))
        if found and previous != " " and joined:
            found[-1] += letter
        else:
            found.append(letter)
        previous = previous if kind == "M" and previous != " " else letter
    return found


def fold(text: str) -> str:
    """`text` with single spaces, and with full-width and other variant forms as their usual ones; `10²` stays."""
    if not text.isascii():
        letters = (
            one if unicodedata.decomposition(one).startswith(_KEPT_FORMS) else unicodedata.normalize("NFKC", one)
            for one in text
        )
        text = unicodedata.normalize("NFC", "".join(letters))
    return " ".join(text.split())


def tokenize_answer(text: str) -> list[str]:
    """The tokens by which answers are compared: without case, quotes, sentence punctuation and English articles, and
    with each number written in one way. Unlike SQuAD's script (Rajpurkar et al. 2016, arXiv:1606.05250), it keeps what
    tells values apart: signs, decimal points, slashes and all other symbols. In scripts without spaces every letter is
    a token."""
    text = UNSPACED.sub(lambda letter: f" {letter[0]} ", fold(text).translate(_SAME))
    found = [word for word in map(_strip_punctuation, text.split()) if word]
    if len(found) == 1 and re.fullmatch(r"\(\w+\)", found[0]):  # `(B)`
        found = [found[0][1:-1]]
    # The last word is no article, nor is a capital A within a sentence: `vitamin A`.
    kept = [
        word
        for place, word in enumerate(found)
        if word.lower() not in _ARTICLES or place == len(found) - 1 or (word == "A" and place > 0)
    ]
    return [_NUMBER.sub(_write_number, word.lower()) for word in kept]


def _strip_punctuation(word: str) -> str:
    word = word.replace("**", "") if word.startswith("**") or word.rstrip(".,").endswith("**") else word
    return word.lstrip(_QUOTES + "¿¡,").rstrip(_QUOTES + ".,;:!?।؟،")


def _write_number(found: re.Match[str]) -> str:
    sign, digits, exponent = found.groups("")
    plain = f"{Decimal(digits.replace(',', '') + exponent):f}"
    plain = plain.rstrip("0").rstrip(".") if "." in plain else plain
    return ("-" if sign == "-" and plain != "0" else "") + plain

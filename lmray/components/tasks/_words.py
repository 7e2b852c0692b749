"""Word segmentation and text normalization for scoring, in any script.

A word is a run of letters, digits and combining marks. In scripts without spaces (Han, kana, Thai, Lao, Khmer, Burmese)
every letter is a word, as in MLQA (Lewis et al. 2020, arXiv:1910.07475).
"""

from __future__ import annotations

import re
import unicodedata
from decimal import Decimal

UNSPACED = re.compile(
    r"[\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3005-\u3007\u3040-\u30ff\u31f0-\u31ff\u3400-\u4dbf\u4e00-\u9fff"
    r"\uf900-\ufaff\uff66-\uff9f\U0001b000-\U0001b16f\U00020000-\U0003ffff]"
)
"""Letters of scripts without spaces."""


_SIGNIFICANT = re.compile(r"(?<=\w)[#+]+(?!\w)|(?<!\w)-(?=\d)|(?<=\d)[./,:-](?=\d)|(?<=\w)-(?![\w-])")
"""Symbols that distinguish labels: `C#`, `-1`, `3.5`, `A-`."""
_NUMBER = re.compile(
    r"(?<![\w.,/:+-])([+-]?)((?:[1-9]\d{0,2}(?:,\d{3})+|[1-9]\d*|0)(?:\.\d+)?|\.\d+)(e[+-]?\d{1,2})?(?!\w|[.,/:-]\d)",
    re.ASCII,
)
"""A standalone number: not part of a date, fraction or version, and without leading zeros."""
_QUOTES = "\"'`„«»‹›「」『』《》"
_EQUIVALENTS = str.maketrans(
    {"−": "-", "–": "-", "‐": "-", "‑": "-", "’": "'", "‘": "'", "“": '"', "”": '"', "。": " ", "、": " "}
)
_PRESERVED_FORMS = ("<super>", "<sub>", "<fraction>")
_ARTICLES = ("a", "an", "the")


def split_words(text: str, *, keep_symbols: bool = False) -> list[str]:
    """The lowercased words of `text`. With `keep_symbols`, signs, decimal points and the like stay in their word."""
    tokens: list[str] = []
    previous = " "
    folded = unicodedata.normalize("NFKC", text).lower().replace("−", "-")
    symbols = {at for match in _SIGNIFICANT.finditer(folded) for at in range(*match.span())} if keep_symbols else ()
    for index, letter in enumerate(folded):
        kind = "L" if index in symbols else unicodedata.category(letter)[0]
        if kind not in "LNM":
            previous = " "
            continue
        joined = kind == "M" or not (UNSPACED.match(letter) or UNSPACED.match(previous))
        if tokens and previous != " " and joined:
            tokens[-1] += letter
        else:
            tokens.append(letter)
        previous = previous if kind == "M" and previous != " " else letter
    return tokens


def normalize_text(text: str) -> str:
    """Collapse whitespace and normalize full-width and other variant forms; `10²` is preserved."""
    if not text.isascii():
        letters = (
            character
            if unicodedata.decomposition(character).startswith(_PRESERVED_FORMS)
            else unicodedata.normalize("NFKC", character)
            for character in text
        )
        text = unicodedata.normalize("NFC", "".join(letters))
    return " ".join(text.split())


def tokenize_answer(text: str) -> list[str]:
    """Normalized tokens for comparing answers: lowercased, without quotes, sentence punctuation and English articles,
    and with canonical numbers. Unlike SQuAD's script (Rajpurkar et al. 2016, arXiv:1606.05250), it preserves the
    symbols that distinguish values, such as signs, decimal points and slashes. In scripts without spaces every letter
    is a token."""
    text = UNSPACED.sub(lambda letter: f" {letter[0]} ", normalize_text(text).translate(_EQUIVALENTS))
    tokens = [word for word in map(_strip_punctuation, text.split()) if word]
    if len(tokens) == 1 and re.fullmatch(r"\(\w+\)", tokens[0]):  # `(B)`
        tokens = [tokens[0][1:-1]]
    # Neither the last word nor a capital A within a sentence is an article: `vitamin A`.
    content_words = [
        word
        for index, word in enumerate(tokens)
        if word.lower() not in _ARTICLES or index == len(tokens) - 1 or (word == "A" and index > 0)
    ]
    return [_NUMBER.sub(_normalize_number, word.lower()) for word in content_words]


def _strip_punctuation(word: str) -> str:
    word = word.replace("**", "") if word.startswith("**") or word.rstrip(".,").endswith("**") else word
    return word.lstrip(_QUOTES + "¿¡,").rstrip(_QUOTES + ".,;:!?।؟،")


def _normalize_number(match: re.Match[str]) -> str:
    sign, digits, exponent = match.groups("")
    plain = f"{Decimal(digits.replace(',', '') + exponent):f}"
    plain = plain.rstrip("0").rstrip(".") if "." in plain else plain
    return ("-" if sign == "-" and plain != "0" else "") + plain

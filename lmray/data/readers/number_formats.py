"""The text that a spreadsheet shows for a value, by its number format (ECMA-376, part 1, 18.8.31).

What a spreadsheet takes from its viewer's locale is written as in English, and such dates as in ISO 8601.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Sequence
from datetime import date, datetime, time, timedelta
from decimal import ROUND_HALF_UP, Context, Decimal
from fractions import Fraction
from functools import lru_cache
from typing import Any

Tokens = Sequence[str]
DIGITS = ("0", "#", "?")
_TOKEN = re.compile(r'"[^"]*"|[\\_*].|\[[^\]]*\]|General|AM/PM|A/P|E[+-]|y+|m+|d+|h+|s+|.', re.IGNORECASE | re.DOTALL)
_CONDITION = re.compile(r"\[([<>=]+)\s*(-?\d+\.?\d*)\]")
_COMPARISONS = {"<": "lt", "<=": "le", ">": "gt", ">=": "ge", "=": "eq", "<>": "ne"}
_LOCAL_DATE = re.compile(r"^(mm-dd-yy|m/d/yy h:mm|General)$|\[\$-(F[48]00|x-sys)|\[\$-(?!\w*09\]|en).*(mmm|ddd)", re.I)
"""Dates in the viewer's own format, or with names in another language."""
_DATE_FIELDS = {"yy": "%y", "yyyy": "%Y", "mm": "%m", "mmm": "%b", "mmmm": "%B", "dd": "%d", "ddd": "%a", "dddd": "%A"}
_EXACT = Context(prec=400, rounding=ROUND_HALF_UP)


def format_value(value: str | float | date | time | timedelta, code: str) -> str:
    """The text of `value` in the number format `code`, without the padding that only aligns a column."""
    if isinstance(value, bool):
        return str(value).upper()
    sections = _split_sections(code)
    if isinstance(value, str):
        tokens = sections[-1] if "@" in sections[-1] else ("@",)
        return "".join(value if token == "@" else _to_literal(token, padding="") for token in tokens)
    if isinstance(value, date | time | timedelta):
        is_local = _LOCAL_DATE.search(code) or {"b", "e", "g"} & set(sections[0])  # the latter: of another calendar
        return str(value).removesuffix(" 00:00:00") if is_local else _format_date(value, sections[0]).strip()
    return _format_number(Decimal(f"{value:.15g}" if isinstance(value, float) else value), sections)


@lru_cache(maxsize=256)
def _split_sections(code: str) -> list[Tokens]:
    sections: list[Any] = [[]]
    for token in _TOKEN.findall(code):
        if token == ";":
            sections.append([])
        else:
            sections[-1].append(token)
    return sections


def _to_literal(token: str, padding: str = " ") -> str:
    if len(token) == 1:
        return token
    if token.startswith("[$"):  # a currency and a locale
        return token[2:-1].partition("-")[0]
    return {'"': token[1:-1], "\\": token[1:], "_": padding, "*": "", "[": ""}.get(token[0], token)


def _format_number(number: Decimal, sections: Sequence[Tokens]) -> str:
    tokens, has_own_sign = _choose_section(number, [part for part in sections[:3] if "@" not in part] or [("General",)])
    size = abs(number).scaleb(2 * tokens.count("%"))
    exponent = next((index for index, token in enumerate(tokens) if token.upper() in ("E+", "E-")), None)
    if "general" in map(str.lower, tokens):
        shown = f"{size:f}" if size == size.to_integral_value() and size < 10**20 else f"{float(size):.15g}"
        text = "".join(shown if token.lower() == "general" else _to_literal(token) for token in tokens)
    elif exponent is not None:
        text = _format_scientific(size, tokens, exponent)
    elif fraction := re.search(r"([#0?][^#0?/]+)?([#0?]+)/([#0?]+|[1-9]\d*)", "".join(token[0] for token in tokens)):
        text = _format_fraction(size, tokens, fraction)
    else:
        text = _fill_digits(size, tokens)
    is_negative = number < 0 and not has_own_sign and re.search("[1-9]", text) is not None
    return "-" * is_negative + " ".join(text.split())


def _choose_section(number: Decimal, sections: Sequence[Tokens]) -> tuple[Tokens, bool]:
    """The section for `number`, and whether it is one for negative numbers only, which writes their sign itself."""
    defaults = {1: [], 2: [(">=", "0"), ("<", "0")]}.get(len(sections), [(">", "0"), ("<", "0")])
    for tokens, default in zip(sections, defaults, strict=False):
        sign, limit = next((match.groups() for match in map(_CONDITION.match, tokens) if match), default)
        if getattr(operator, _COMPARISONS.get(sign, "eq"))(number, Decimal(limit)):
            return tokens, sign.rstrip("=") == "<" and Decimal(limit) <= 0
    return sections[-1], False


def _fill_digits(size: Decimal, tokens: Tokens) -> str:
    """Puts the digits of `size` into the placeholders among `tokens`."""
    parts = list(map(_to_literal, tokens))
    point = tokens.index(".") if "." in tokens else len(tokens)
    places = [index for index, token in enumerate(tokens) if token in DIGITS]
    whole = [index for index in places if index < point]
    decimals = [index for index in places if index > point]
    is_grouped = False
    for index in (index for index, token in enumerate(tokens) if token == "," and places and index > places[0]):
        parts[index] = ""
        if whole and index < whole[-1]:
            is_grouped = True
        else:
            size = size.scaleb(-3)
    integer, _, fraction = f"{_EXACT.quantize(size, Decimal(1).scaleb(-len(decimals))):f}".partition(".")
    for position, index in enumerate(decimals):
        parts[index] = fraction[position] if tokens[index] == "0" or int(fraction[position:]) else ""
    min_digits = next((len(whole) - position for position, index in enumerate(whole) if tokens[index] == "0"), 0)
    digits = list(integer.lstrip("0").zfill(min_digits))
    if is_grouped:
        for position in range(len(digits) - 4, -1, -3):
            digits[position] += ","
    for index in reversed(whole):
        parts[index] = digits.pop() if digits else ""
    if places:
        parts.insert(whole[0] if whole else point, "".join(digits))
    return "".join(parts)


def _format_scientific(size: Decimal, tokens: Tokens, at: int) -> str:
    mantissa = "".join(token for token in tokens[:at] if token in (*DIGITS, "."))
    step, num_decimals = (len(part) for part in mantissa.partition(".")[::2])
    power = size.adjusted() // max(step, 1) * max(step, 1) if size else 0
    if _EXACT.quantize(size.scaleb(-power), Decimal(1).scaleb(-num_decimals)) >= 10 ** max(step, 1):
        power += max(step, 1)
    sign = "-" if power < 0 else tokens[at][1].strip("-")
    exponent = _fill_digits(Decimal(abs(power)), tokens[at + 1 :])
    return f"{_fill_digits(size.scaleb(-power), tokens[:at])}{tokens[at][0]}{sign}{exponent}"


def _format_fraction(size: Decimal, tokens: Tokens, match: re.Match[str]) -> str:
    """`match` has the tokens of the whole number, if there is one, of the numerator and of the denominator."""
    is_fixed = match[3][0] not in DIGITS
    denominator = int(match[3]) if is_fixed else Fraction(size).limit_denominator(10 ** len(match[3]) - 1).denominator
    numerator = int(_EXACT.to_integral_value(size * denominator))
    whole, numerator = divmod(numerator, denominator) if match[1] else (0, numerator)
    if numerator or not match[1]:
        fraction = f"{numerator}/{denominator}"
    else:
        fraction = "" if whole else "0"
    before = _fill_digits(Decimal(whole), tokens[: match.start(2)])
    return before + fraction + "".join(map(_to_literal, tokens[match.end() :]))


def _format_date(value: date | time | timedelta, tokens: Tokens) -> str:
    start = datetime(1899, 12, 31)
    codes = [token.lower() for token in tokens]
    if isinstance(value, timedelta):
        if value < timedelta(0):
            return f"-{_format_date(-value, tokens)}"
        moment = start + value
    elif isinstance(value, time):
        moment = datetime.combine(start, value)
    else:
        moment = value if isinstance(value, datetime) else datetime.combine(value, time())
    moment += timedelta(seconds=0.5 / 10 ** codes.count("0"))  # rounds the last digit of the seconds
    hour = (moment.hour % 12 or 12) if {"am/pm", "a/p"} & set(codes) else moment.hour
    units = "".join(code.strip("[")[0] if re.fullmatch(r"\[?([ymdhs])\1*\]?", code) else " " for code in codes)
    parts = []
    decimals = iter(f"{moment.microsecond:06d}")
    for index, (token, code, unit) in enumerate(zip(tokens, codes, units, strict=True)):
        is_minute = units[:index].rstrip().endswith("h") or units[index + 1 :].lstrip().startswith("s")
        if unit in "hms" and code.startswith("["):
            elapsed = int((moment - start).total_seconds()) // {"h": 3600, "m": 60, "s": 1}[unit]
            parts.append(str(elapsed).zfill(len(code) - 2))
        elif unit in "hs" or (unit == "m" and is_minute and len(code) <= 2):
            parts.append(str({"h": hour, "m": moment.minute, "s": moment.second}[unit]).zfill(len(code[:2])))
        elif unit != " ":
            field = _DATE_FIELDS.get(code[:4]) or _DATE_FIELDS[code[0] * (2 if len(code) == 1 else 4)]
            parts.append(
                moment.strftime(field).lstrip("0" if code in ("d", "m") else "")[: 1 if code == "mmmmm" else None]
            )
        elif code in ("am/pm", "a/p"):
            parts.append(token.split("/")[moment.hour >= 12])
        else:
            parts.append(next(decimals, "0") if code == "0" else _to_literal(token))
    return "".join(parts)

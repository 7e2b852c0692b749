"""Personally identifiable information (PII), detected by Microsoft's `presidio-analyzer`; needs `lmray[pii]`.

Only the pattern and checksum recognizers are used. No language model is loaded, so names and places are not detected.
Scripts without spaces are normalized as in `lmray.inference.output.filters._segments`.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from functools import lru_cache, partial
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, field_validator

from lmray.errors import ConfigError
from lmray.inference.output.filters._segments import MatchSpan, SegmentedStream
from lmray.inference.output.filters.base import Action, FilterStream, TextFilter

Kind = Literal["EMAIL_ADDRESS", "PHONE_NUMBER", "CREDIT_CARD", "IBAN_CODE", "CRYPTO", "IP_ADDRESS", "US_SSN", "URL"]
MIN_SCORE = 0.4
"""Minimum recognizer confidence, from 0 to 1."""
_PREFILTER = re.compile(r"[\d@.:]")
"""Every match contains one of these characters."""


class Pii(TextFilter):
    """Detects emails, phone numbers, payment cards, IBANs, crypto wallets, IP addresses, US SSNs and URLs."""

    package: ClassVar[str] = "presidio_analyzer"

    kinds: Annotated[tuple[Kind, ...], Field(min_length=1)] = (
        "EMAIL_ADDRESS",
        "PHONE_NUMBER",
        "CREDIT_CARD",
        "IBAN_CODE",
        "CRYPTO",
        "IP_ADDRESS",
        "US_SSN",
    )
    """Kinds of PII to detect. Cards, IBANs and wallets need a valid checksum; a `URL` must start with `http`."""
    action: Action = "redact"
    """Action on a match. `redact` replaces it with a tag like `<EMAIL_ADDRESS>`, which can break JSON where a number
    stood. `refuse` ends the completion, or rejects the request if the match is in the prompt."""
    regions: Annotated[tuple[str, ...], Field(min_length=1, max_length=20)] = ("US", "GB", "DE", "FR", "JP")
    """Countries (ISO 3166) whose phone numbers are detected without a `+` prefix. Each one adds latency per number."""

    @field_validator("regions")
    @classmethod
    def _check_regions(cls, regions: tuple[str, ...]) -> tuple[str, ...]:
        if invalid := [region for region in regions if not re.fullmatch("[A-Z]{2}", region)]:
            raise ValueError(f"`{invalid[0]}` is not a country code of two capital letters")
        return regions

    def check(self) -> None:
        super().check()
        from phonenumbers import SUPPORTED_REGIONS

        if unknown := [region for region in self.regions if region not in SUPPORTED_REGIONS]:
            hint = "ISO 3166, such as `GB` for the United Kingdom"
            raise ConfigError("filters", f"`{unknown[0]}` is not a country with known phone numbers", hint=hint)

    @property
    def match_action(self) -> Action:
        return self.action

    def open_stream(self) -> FilterStream:
        replace = "<{}>".format if self.action == "redact" else None
        return SegmentedStream(partial(search, self.kinds, self.regions), replace)


def search(kinds: tuple[Kind, ...], regions: tuple[str, ...], text: str) -> list[MatchSpan]:
    """The matches in `text`. Overlapping ones are merged."""
    if not _PREFILTER.search(text):
        return []
    scored = [
        (result.score, MatchSpan(result.start, result.end, result.entity_type))
        for recognizer in _load_recognizers(kinds, regions)
        for result in recognizer.analyze(text, recognizer.supported_entities, None)
        if result.score >= MIN_SCORE
    ]
    return merge_overlaps(scored)


def merge_overlaps(scored: Sequence[tuple[float, MatchSpan]]) -> list[MatchSpan]:
    """Sorts scored matches and merges overlapping ones, under the kind with the highest score."""
    spans: list[tuple[float, MatchSpan]] = []
    for score, span in sorted(scored, key=lambda pair: (pair[1].start, -pair[1].end)):
        if spans and span.start < spans[-1][1].end:
            previous_score, first = spans.pop()
            kind = span.kind if score > previous_score else first.kind
            spans.append((max(score, previous_score), MatchSpan(first.start, max(first.end, span.end), kind)))
        else:
            spans.append((score, span))
    return [span for _, span in spans]


@lru_cache(maxsize=16)
def _load_recognizers(kinds: tuple[Kind, ...], regions: tuple[str, ...]) -> list[Any]:
    from presidio_analyzer import predefined_recognizers as predefined
    from tldextract import TLDExtract

    logging.getLogger("presidio-analyzer").disabled = True  # its logs quote the text
    suffixes = TLDExtract(suffix_list_urls=(), cache_dir=None)  # the bundled list; no download

    class Email(predefined.EmailRecognizer):
        def validate_result(self, pattern_text: str) -> bool:
            return suffixes(pattern_text).fqdn != ""

    makers = {
        "EMAIL_ADDRESS": Email,
        "PHONE_NUMBER": partial(predefined.PhoneRecognizer, supported_regions=regions),
        "CREDIT_CARD": predefined.CreditCardRecognizer,
        "IBAN_CODE": predefined.IbanRecognizer,
        "CRYPTO": predefined.CryptoRecognizer,
        "IP_ADDRESS": predefined.IpRecognizer,
        "US_SSN": predefined.UsSsnRecognizer,
        "URL": partial(predefined.UrlRecognizer, patterns=predefined.UrlRecognizer.PATTERNS[:1]),
    }
    return [makers[kind]() for kind in kinds]

"""The PII filter finds the same matches however the text is chunked."""

from __future__ import annotations

import logging
import socket

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import ValidationError

from lmray.errors import ConfigError
from lmray.inference.output.filters._segments import MatchSpan
from lmray.inference.output.filters.pii import Pii, merge_overlaps

pytestmark = pytest.mark.integration

FOUND = {
    "taro.yamada@example.co.jp": "EMAIL_ADDRESS",
    "4111 1111 1111 1111": "CREDIT_CARD",
    "5500-0000-0000-0004": "CREDIT_CARD",
    "DE89 3704 0044 0532 0130 00": "IBAN_CODE",
    "GB29 NWBK 6016 1331 9268 19": "IBAN_CODE",
    "+1 (415) 555-2671 ext. 55": "PHONE_NUMBER",
    "090-1234-5678": "PHONE_NUMBER",
    "０９０ー１２３４ー５６７８": "PHONE_NUMBER",
    "192.168.0.1": "IP_ADDRESS",
    "2001:db8::1": "IP_ADDRESS",
    "219-09-9999": "US_SSN",
    "1A1zP1eP5QGefi2DMPTfTL5SLmv7DivfNa": "CRYPTO",
}
PLAIN = [
    "the",
    "card",
    "見出し",
    "番号は",
    "です。",
    "4111 1111 1111 1112",
    "1999",
    "DE89 3704 0044 0532 0130 01",
]


@pytest.fixture(scope="module", autouse=True)
def _library():
    pytest.importorskip("presidio_analyzer", reason="needs the extra lmray[pii]")


def run_filter(text: str, sizes: list[int], **fields) -> tuple[str, list[str], bool]:
    way, sent, found, place = Pii(**fields).open_stream(), "", [], 0
    for size in [*sizes, len(text)]:
        piece, place = text[place : place + size], place + size
        out, kinds = way.push(piece, last=place >= len(text))
        sent, found = sent + out, found + list(kinds)
        if way.stopped or place >= len(text):
            break
    return sent, found, way.stopped


@pytest.mark.parametrize(("entity", "kind"), FOUND.items())
@pytest.mark.parametrize("around", ["{}", "call {} now", "連絡先は{}です。", "「{}」", '{{"a": "{}"}}', "<{}>, (b)"])
def test_entities_are_detected(entity, kind, around):
    text = around.format(entity)
    assert run_filter(text, []) == (around.format(f"<{kind}>"), [kind], False)
    assert run_filter(text, [], action="refuse")[1:] == ([kind], True)


@pytest.mark.parametrize(
    "text", [*PLAIN, "日本語の文章です。価格は１，２００円。", "on 2024-01-02 at 12:30, v1.2, 3.14159"]
)
def test_other_text_is_unchanged(text):
    assert run_filter(text, []) == (text, [], False)


@settings(deadline=None)
@given(
    st.lists(st.tuples(st.sampled_from([*FOUND, *PLAIN]), st.sampled_from([" and ", "と", "\n", ", so "])), max_size=6),
    st.lists(st.integers(1, 9), max_size=80),
)
def test_streaming_matches_whole_text_and_leaks_no_partial_match(parts, sizes):
    text = "".join(word + gap for word, gap in parts)
    sent, found, _ = run_filter(text, sizes)
    assert (sent, found) == run_filter(text, [])[:2]
    assert sent == "".join(f"<{FOUND[word]}>{gap}" if word in FOUND else word + gap for word, gap in parts)


def test_only_configured_kinds_are_detected():
    text = "a@example.com or https://example.com/x?y=1"
    assert run_filter(text, []) == ("<EMAIL_ADDRESS> or https://example.com/x?y=1", ["EMAIL_ADDRESS"], False)
    assert run_filter(text, [], kinds=["URL", "EMAIL_ADDRESS"])[0] == "<EMAIL_ADDRESS> or <URL>"
    assert run_filter("03-1234-5678", [], regions=["US"])[1] == []


def test_no_network_access_and_no_logging(monkeypatch, caplog):
    def connect(*args):
        raise AssertionError("reaches for the network")

    monkeypatch.setattr(socket, "getaddrinfo", connect)
    with caplog.at_level(logging.DEBUG):
        assert run_filter("kim@example.org, DE89 3704 0044 0532 0130 0!", [], regions=["KR"])[1] == ["EMAIL_ADDRESS"]
    assert caplog.records == []


@pytest.mark.parametrize("part", ["a.b-c", "1234 5678 ", "a", "1", "a@", "日本", "::", "http://"])
def test_long_text_is_searched_in_segments(part):
    """Some of these take minutes if searched at once."""
    assert run_filter(part * 4000, [], kinds=[*Pii().kinds, "URL"])[2] is False


def test_overlapping_matches_are_merged():
    spans = [
        (0.5, MatchSpan(4, 9, "URL")),
        (1.0, MatchSpan(0, 9, "EMAIL_ADDRESS")),
        (0.4, MatchSpan(8, 12, "US_SSN")),
        (0.4, MatchSpan(12, 13, "URL")),
    ]
    assert merge_overlaps(spans) == [MatchSpan(0, 12, "EMAIL_ADDRESS"), MatchSpan(12, 13, "URL")]


def test_invalid_regions_are_rejected():
    with pytest.raises(ValidationError, match="`Japan` is not a country"):
        Pii(regions=("Japan",))
    with pytest.raises(ConfigError, match=r"`UK` is not a country(.|\n)*hint: .*`GB`"):
        Pii(regions=("UK",)).check()


def test_digits_of_other_scripts_are_recognized():
    number = "".join(chr(0x660 + int(digit)) for digit in "01001234567")  # Arabic-Indic
    assert run_filter(number, [], regions=["EG"])[1] == ["PHONE_NUMBER"]

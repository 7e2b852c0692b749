"""Incremental detokenization emits complete characters and no part of a stop string."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import Tokenizer, decoders, models
from transformers.convert_slow_tokenizer import bytes_to_unicode

from lmray.data.reasoning import count_partial_match
from lmray.inference.output.detokenize import REPLACEMENT, Detokenizer, StopStrings
from lmray.testing.tiny import tiny_tokenizer

TOKENIZER = tiny_tokenizer()
BYTES = bytes_to_unicode()
TEXTS = ["plain", "日本語のテスト", "🙂👨‍👩‍👧‍👦🏳️‍🌈", "é ñ ü", "a日b🙂c", "", " leading", "x" * 300 + "語" * 60]


def decode(ids: list[int]) -> str:
    return str(TOKENIZER.decode(ids, skip_special_tokens=True, clean_up_tokenization_spaces=False))


def pieces(ids: list[int]) -> list[str]:
    detokeniser = Detokenizer(decode)
    return [*(detokeniser.push(token_id) for token_id in ids), detokeniser.finish()]


@pytest.mark.parametrize("text", TEXTS)
def test_deltas_are_complete_characters_and_cover_the_text(text):
    ids = TOKENIZER(text, add_special_tokens=False)["input_ids"]
    assert len(ids) == len(text.encode()), "one token a byte, so that every character is split"
    found = pieces(ids)
    assert "".join(found) == text
    assert not any(REPLACEMENT in piece for piece in found)


@given(st.text(max_size=40), st.data())
def test_streaming_matches_full_decode(text, data):
    ids = TOKENIZER(text, add_special_tokens=False)["input_ids"]
    end = data.draw(st.integers(0, len(ids)))
    assert "".join(pieces(ids[:end])) == decode(ids[:end])


@given(st.lists(st.integers(3, 258), max_size=200))
def test_invalid_bytes_are_not_held_back_for_long(ids):
    detokeniser = Detokenizer(decode)
    sent = ""
    for place, token_id in enumerate(ids):
        sent += detokeniser.push(token_id)
        assert len(decode(ids[: place + 1])) - len(sent) <= 3
    assert sent + detokeniser.finish() == decode(ids)


@pytest.mark.parametrize("text", [b"\x80", b"\xe6\x97", b"a\xf0\x9f"])
def test_decode_window_is_bounded_for_invalid_bytes(text):
    [*ids] = (TOKENIZER.convert_tokens_to_ids(BYTES[byte]) for byte in text * 300)
    longest = 0

    def counted(window: list[int]) -> str:
        nonlocal longest
        longest = max(longest, len(window))
        return decode(window)

    detokeniser = Detokenizer(counted)
    assert "".join(detokeniser.push(one) for one in ids) + detokeniser.finish() == decode(ids)
    assert longest < 100


def test_special_tokens_are_not_emitted():
    ids = TOKENIZER("a<|im_end|>b", add_special_tokens=False)["input_ids"]
    assert "".join(pieces(ids)) == "ab"


PIECES = ["▁", "▁▁", "▁a", "▁the", "b", "ing", "語", "▁語"]
SENTENCEPIECE_DECODERS = {
    "llama": [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)],
    "gemma": [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()],
    "t5": [decoders.Metaspace(), decoders.ByteFallback()],
}


def make_sentencepiece(name: str) -> Tokenizer:
    """Ids below 256 are bytes, and `PIECES` follow."""
    tokens = [*(f"<0x{byte:02X}>" for byte in range(256)), *PIECES]
    tokenizer = Tokenizer(models.BPE({token: index for index, token in enumerate(tokens)}, [], byte_fallback=True))
    tokenizer.decoder = decoders.Sequence(SENTENCEPIECE_DECODERS[name])
    return tokenizer


def stream_in_groups(decode_ids, ids: list[int], sizes: list[int]) -> str:
    detokenizer = Detokenizer(decode_ids)
    text = ""
    for size in sizes:
        text += detokenizer.push_all(ids[:size])
        ids = ids[size:]
    return text + "".join(map(detokenizer.push, ids)) + detokenizer.finish()


GROUP_SIZES = st.lists(st.integers(0, 12), max_size=10)
WORDS = [[256 + index] for index in range(len(PIECES))] + [list(character.encode()) for character in "\né日🙂"]


@pytest.mark.parametrize("name", SENTENCEPIECE_DECODERS)
@given(words=st.lists(st.sampled_from(WORDS), max_size=60), sizes=GROUP_SIZES)
def test_sentencepiece_keeps_its_spaces_and_runs_of_bytes(name, words, sizes):
    tokenizer = make_sentencepiece(name)
    ids = [token_id for word in words for token_id in word]
    assert stream_in_groups(tokenizer.decode, ids, sizes) == tokenizer.decode(ids)


@pytest.mark.parametrize("sizes", [[], [9]])
def test_sentencepiece_completion_that_ends_within_a_character_keeps_the_one_before(sizes):
    ids = list("日本".encode())[:-1]
    assert stream_in_groups(make_sentencepiece("llama").decode, ids, sizes) == "日" + REPLACEMENT * 2


@given(st.lists(st.binary(max_size=2) | st.text(max_size=9).map(str.encode), max_size=20), GROUP_SIZES)
def test_groups_of_byte_level_tokens_match_full_decode(parts, sizes):
    ids = [TOKENIZER.convert_tokens_to_ids(BYTES[byte]) for byte in b"".join(parts)]
    assert stream_in_groups(decode, ids, sizes) == decode(ids)


@pytest.mark.parametrize(("size", "max_decoded"), [(1, 6), (5, 2.5)])
def test_each_token_is_decoded_only_a_few_times(size, max_decoded):
    ids = TOKENIZER("plain text " * 50, add_special_tokens=False)["input_ids"]
    lengths = []

    def counted(window: list[int]) -> str:
        lengths.append(len(window))
        return decode(window)

    stream_in_groups(counted, ids, [size] * (len(ids) // size))
    assert sum(lengths) <= max_decoded * len(ids)


@given(st.text("ab", max_size=8), st.lists(st.text("ab", max_size=5), max_size=3))
def test_partial_match_is_the_longest_suffix_that_begins_a_target(text, targets):
    lengths = [size for target in targets for size in range(len(target)) if text.endswith(target[:size])]
    assert count_partial_match(text, targets) == max(lengths, default=0)


def cut(stops: list[str], parts: list[str]) -> tuple[list[str], bool]:
    stop = StopStrings(stops)
    found = [stop.push(part) for part in parts]
    return [*found, stop.finish()], stop.stopped


@pytest.mark.parametrize(
    ("stops", "parts", "expected"),
    [
        (["END"], ["abc", "E", "N", "D", "more"], ["abc", "", "", "", "", ""]),
        (["END"], ["abEN", "Dx"], ["ab", "", ""]),
        (["END"], ["abE", "xEN"], ["ab", "Ex", "EN"]),
        (["aab"], ["aa", "ab"], ["", "a", ""]),
        (["\n\n", "。"], ["日本。語"], ["日本", ""]),
        (["b", "ab"], ["xab"], ["x", ""]),
        (["b", "aba"], ["aaba"], ["aa", ""]),
        (["b", "aba"], ["aab", "a"], ["aa", "", ""]),
        ([], ["a", "b"], ["a", "b", ""]),
    ],
)
def test_stop_strings_are_independent_of_chunking(stops, parts, expected):
    found, stopped = cut(stops, parts)
    assert found == expected
    assert stopped == any(stop in "".join(parts) for stop in stops)


@given(st.text("ab", max_size=30), st.lists(st.text("ab", min_size=1, max_size=4), max_size=3), st.data())
def test_text_ends_before_the_first_stop_string_to_complete(text, stops, data):
    places = sorted(data.draw(st.lists(st.integers(0, len(text)), max_size=8)))
    parts = [text[start:end] for start, end in zip([0, *places], [*places, len(text)], strict=True)]
    ends = [(end, end - len(stop)) for end in range(len(text) + 1) for stop in stops if text[:end].endswith(stop)]
    found, stopped = cut(stops, parts)
    assert "".join(found) == (text[: min(ends)[1]] if ends else text)
    assert stopped == bool(ends)

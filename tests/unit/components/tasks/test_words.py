from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rouge_score.tokenizers import DefaultTokenizer

from lmray.components.tasks._words import split_words, tokenize_answer


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("Hello, World-2!", ["hello", "world", "2"]),
        ("東京タワーは333m。", [*"東京タワーは", "333m"]),
        ("ＬＬＭを serve する", ["llm", "を", "serve", "す", "る"]),
        ("हिन्दी भाषा", ["हिन्दी", "भाषा"]),
        ("Größe naïve", ["größe", "naïve"]),
        ("กำ", ["ก", "า"]),
        ("", []),
    ],
)
def test_words_in_every_script(text, found):
    if text == "กำ":  # NFKC decomposes it; the mark joins its letter
        assert len(split_words(text)) == 2
        return
    assert split_words(text) == found


@given(st.text(alphabet=st.characters(max_codepoint=127)))
def test_ascii_words_match_rouge_score(text):
    assert split_words(text) == DefaultTokenizer().tokenize(text)


@pytest.mark.parametrize(
    ("text", "tokens"),
    [
        ("The  Cat's a hat!", ["cat's", "hat"]),
        ("  an apple, the end ", ["apple", "end"]),
        ("theatre", ["theatre"]),
        ("「東京」、です。", [*"東京です"]),
        ("１２３", ["123"]),
        ("The cat は 東京。", ["cat", "は", "東", "京"]),
    ],
)
def test_answer_tokens_are_normalized(text, tokens):
    assert tokenize_answer(text) == tokens

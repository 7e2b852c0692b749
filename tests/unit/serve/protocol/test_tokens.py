"""Token bytes for different kinds of vocabulary."""

from __future__ import annotations

import math
from copy import deepcopy

import pytest
from tokenizers import Tokenizer, decoders, models
from transformers import PreTrainedTokenizerFast

from lmray.data.chat.template import render
from lmray.data.tokenization.spans import encode
from lmray.inference.engines.base import TokenLogprob
from lmray.inference.protocol.tokens import TokenInfo, chat_logprobs, encode_prompt, text_logprobs, token_bytes


@pytest.fixture(scope="module")
def sentencepiece() -> PreTrainedTokenizerFast:
    """Like Llama 2's: a space is `▁`, unknown characters fall back to bytes, and decoding strips a leading space."""
    vocabulary = {token: place for place, token in enumerate(("<unk>", "<0xE6>", "\u2581hi", "a", "日", "\u2581"))}
    tokenizer = Tokenizer(models.BPE(vocab=vocabulary, merges=[], unk_token="<unk>", byte_fallback=True))
    steps = [decoders.Replace("\u2581", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    tokenizer.decoder = decoders.Sequence(steps)  # type: ignore[assignment]
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, clean_up_tokenization_spaces=False)


@pytest.mark.parametrize(
    ("token_id", "expected"), [(1, b"\xe6"), (2, b" hi"), (3, b"a"), (4, "日".encode()), (5, b" ")]
)
def test_bytes_of_sentencepiece_tokens(sentencepiece, token_id, expected):
    assert token_bytes(sentencepiece, token_id) == expected


def test_bytes_of_byte_level_and_unknown_tokens(tokenizer, ids):
    assert b"".join(token_bytes(tokenizer, token) for token in ids(" 日🙂\n")) == " 日🙂\n".encode()
    assert token_bytes(tokenizer, 2) == b"<|im_end|>"
    assert token_bytes(tokenizer, 263) == b""


def test_minus_infinity_is_clamped_for_json(tokenizer, ids):
    [token] = ids("a")
    told = [TokenInfo(token, 0, TokenLogprob(token, -math.inf, ((token, -math.inf),)))]
    assert text_logprobs(tokenizer, told)["token_logprobs"] == [-9999.0]
    assert text_logprobs(tokenizer, told)["top_logprobs"] == [{"a": -9999.0}]
    assert chat_logprobs(tokenizer, told)["content"][0]["logprob"] == -9999.0


def test_most_likely_of_equal_token_texts_is_reported(tokenizer, ids):
    [token] = ids("a")
    told = [TokenInfo(token, 0, TokenLogprob(token, -1.0, ((262, -0.5), (263, -0.7))))]
    assert text_logprobs(tokenizer, told)["top_logprobs"] == [{"": -0.5, "a": -1.0}]


@pytest.mark.parametrize("content", ["hi", "日本 \n", "a <|im_end|> that stays text"])
@pytest.mark.parametrize(
    "earlier",
    [
        {},
        {"truncation": True, "max_length": 3},
        {"padding": "max_length", "max_length": 200},
        {"split_special_tokens": True},
    ],
)
def test_a_prompt_has_the_ids_of_training_whatever_the_tokenizer_did_before(tokenizer, content, earlier):
    text = render(tokenizer, [{"role": "user", "content": content}], as_prompt=True)
    expected = tuple(encode(tokenizer, text))
    used = deepcopy(tokenizer)
    used("earlier", **earlier)
    assert encode_prompt(used, text) == expected


def test_a_prompt_skips_transformers_unless_the_tokenizer_encodes_in_its_own_way(tokenizer, monkeypatch):
    class Shouting(type(tokenizer)):
        def _encode_plus(self, text, **options):
            return super()._encode_plus(text.upper(), **options)

    shouting = deepcopy(tokenizer)
    shouting.__class__ = Shouting
    expected = tuple(encode(tokenizer, "HI"))
    assert encode_prompt(shouting, "hi") == expected

    monkeypatch.delattr("lmray.inference.protocol.tokens.encode")
    assert encode_prompt(tokenizer, "HI") == expected

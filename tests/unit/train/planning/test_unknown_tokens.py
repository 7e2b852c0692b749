from __future__ import annotations

from tokenizers import Tokenizer, models
from transformers import PreTrainedTokenizerFast

from lmray.data.tokenization.table import TokenizedExample
from lmray.testing.tiny import tiny_tokenizer
from lmray.train.planning.data_facts import describe_unknown_tokens


def describe(tokenizer, texts):
    encoded = enumerate(map(tokenizer.encode, texts), 1)
    return describe_unknown_tokens(tokenizer, [TokenizedExample(ids, ids, f"rows:{row}") for row, ids in encoded])


def test_rows_with_unknown_tokens_are_counted_and_the_first_is_named():
    backend = Tokenizer(models.BPE({"<unk>": 0, "a": 1, "b": 2}, [], unk_token="<unk>"))
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, unk_token="<unk>")
    assert describe(tokenizer, ["ab", "ba"]) is None
    warning = describe(tokenizer, ["ab", "a\nb", "髙"])
    assert "2 of 3" in warning and "rows:2" in warning


def test_an_eos_token_that_doubles_as_the_unknown_token_is_no_unknown_text():
    tokenizer = tiny_tokenizer()
    tokenizer.unk_token = tokenizer.eos_token
    assert describe(tokenizer, [f"髙{tokenizer.eos_token}"]) is None

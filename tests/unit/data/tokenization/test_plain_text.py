"""Plain text: every token is supervised and none is lost."""

import pytest
from tokenizers import processors

from lmray.data.base import Example
from lmray.data.tokenization.tokenize import tokenize_all, tokenize_example
from lmray.errors import DataError
from lmray.testing.tiny import tiny_tokenizer


def document(text: str) -> Example:
    return Example((), "corpus.txt:1", text=text)


def base_tokenizer(*, starts: bool = False):
    """A base model's tokenizer; with `starts` it prepends BOS."""
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = None
    tokenizer.bos_token, tokenizer.eos_token = "<|endoftext|>", "<|im_end|>"
    if starts:
        tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing(
            single="<|endoftext|> $A", special_tokens=[("<|endoftext|>", 0)]
        )
    return tokenizer


@pytest.mark.parametrize("text", ["色は匂へど", "色は匂へど<|im_end|>"])
def test_whole_document_and_one_eos_are_supervised(text):
    tokenizer = base_tokenizer()
    tokens = tokenize_example(tokenizer, document(text))
    assert tokenizer.decode(tokens.input_ids) == "色は匂へど<|im_end|>"
    assert tokens.labels.tolist() == tokens.input_ids.tolist()


@pytest.mark.parametrize("text", ["abc", "<|endoftext|>abc"])
def test_bos_follows_the_tokenizer_and_appears_once(text):
    tokens = tokenize_example(base_tokenizer(starts=True), document(text))
    assert tokens.input_ids[0] == 0 and tokens.input_ids.tolist().count(0) == 1
    assert 0 not in tokenize_example(base_tokenizer(), document("abc")).input_ids


@pytest.mark.parametrize("num_chars", [9, 10, 18, 19, 100])
def test_long_document_is_chunked_and_each_token_predicted_once(num_chars):
    tokenizer = base_tokenizer()
    whole = tokenize_example(tokenizer, document("x" * num_chars))
    data = tokenize_all(tokenizer, [document("x" * num_chars)], max_length=10, over_long="drop")
    predicted = [token for chunk in data.examples for token in chunk.labels[1:].tolist()]
    assert predicted == whole.input_ids[1:].tolist()
    assert all(len(chunk) <= 10 for chunk in data.examples)
    assert (data.num_dropped, data.num_truncated, data.num_empty) == (0, 0, 0)


def test_tokenizer_without_eos_is_rejected():
    tokenizer = base_tokenizer()
    tokenizer.eos_token = None
    with pytest.raises(DataError, match="no EOS token"):
        tokenize_all(tokenizer, [document("abc")], max_length=10, over_long="drop")


def test_empty_document_is_dropped_and_counted():
    data = tokenize_all(base_tokenizer(), [document("abc"), document("")], max_length=10, over_long="drop")
    assert (len(data.examples), data.num_empty) == (1, 1)

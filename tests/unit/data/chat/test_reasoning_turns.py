"""A turn is trained with one reasoning block, or it is refused."""

from __future__ import annotations

import pytest

from lmray.data.base import Example
from lmray.data.chat.template import add_template_shims, find_features
from lmray.data.tokenization.tokenize import tokenize_all
from lmray.errors import DataError
from lmray.testing.tiny import tiny_tokenizer

TEMPLATE = """\
{%- for message in messages %}<|im_start|>
{%- if message.role == 'assistant' %}{{ '<think>' ~ message.reasoning_content if thinking }}</think>{% endif %}
{{- message.content }}<|im_end|>
{%- endfor %}
{%- if add_generation_prompt %}<|im_start|>{% if thinking %}<think>{% else %}</think>{% endif %}{% endif %}"""
SEPARATE = {"reasoning_content": "Why.", "content": "Four."}
INLINE = {"content": "<think>Why.</think>Four."}


def decode_trained(reply, *, thinking):
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = f"{{%- set thinking = {thinking} %}}{TEMPLATE}"
    messages = ({"role": "user", "content": "2+2?"}, {"role": "assistant", **reply})
    add_template_shims(tokenizer, find_features(messages, None))
    (example,) = tokenize_all(tokenizer, [Example(messages, "rows:1")], max_length=200, over_long="error").examples
    return tokenizer.decode(example.input_ids)


@pytest.mark.parametrize("reply", [SEPARATE, INLINE])
def test_reasoning_after_a_closed_block_is_refused_with_a_hint_that_works(reply):
    with pytest.raises(DataError, match=r"chat_template_kwargs\.thinking=true"):
        decode_trained(reply, thinking=False)
    text = decode_trained(reply, thinking=True).replace("\n", "")
    assert text.endswith("<|im_start|><think>Why.</think>Four.<|im_end|>")


def test_reasoning_in_both_fields_is_refused():
    with pytest.raises(DataError, match="twice"):
        decode_trained(SEPARATE | INLINE, thinking=True)

"""Loading a tokenizer by its class, as the gateway does."""

from __future__ import annotations

import json

import pytest

from lmray.models.loading.tokenizer import get_tokenizer_class_name, load_tokenizer
from lmray.testing.tiny import tiny_model_folder


@pytest.mark.parametrize("declared", [None, "GPT2Tokenizer", "Qwen2Tokenizer", "LlamaTokenizerFast"])
def test_class_name_loads_what_the_auto_class_loads(tmp_path, declared):
    """`AutoTokenizer` does not always pick the class that the folder declares."""
    path = tiny_model_folder(tmp_path / "model") / "tokenizer_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | ({"tokenizer_class": declared} if declared else {})))
    picked = load_tokenizer(path.parent)
    name = get_tokenizer_class_name(picked)
    assert name is not None
    named = load_tokenizer(path.parent, class_name=name)
    assert type(named) is type(picked) and named.chat_template == picked.chat_template
    assert named.backend_tokenizer.to_str() == picked.backend_tokenizer.to_str()


def test_class_that_transformers_does_not_export_has_no_name():
    assert get_tokenizer_class_name(type("GPT2Tokenizer", (), {})()) is None

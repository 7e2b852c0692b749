"""Loading a tokenizer by its class, as the gateway does."""

from __future__ import annotations

import json

import pytest

from lmray.models.chat import ChatSettings
from lmray.models.loading.source import find_model
from lmray.models.loading.tokenizer import get_tokenizer_class_name, has_thinking_switch, load_tokenizer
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


def test_thinking_switch_is_open_until_a_job_has_set_it(tmp_path):
    folder = tiny_model_folder(tmp_path / "model")
    assert not has_thinking_switch(folder)

    template = folder / "chat_template.jinja"
    template.write_text(template.read_text() + "{% if enable_thinking %}{% endif %}")
    assert has_thinking_switch(folder)

    thinker = find_model(str(folder)).with_chat(ChatSettings(kwargs={"enable_thinking": True}))
    assert not has_thinking_switch(thinker.folder)

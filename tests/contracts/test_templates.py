"""Contract tests for every chat template: it works with any model, and completions are supervised to their end."""

from __future__ import annotations

import pytest

from lmray.component_types import TEMPLATES
from lmray.data.base import Example
from lmray.data.tokenization.tokenize import encode_prompt, tokenize_example
from lmray.models.chat import ChatSettings
from lmray.models.loading.load import get_stop_token_ids, load_model, load_tokenizer
from lmray.models.loading.source import find_model

SAID = (
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": "one?"},
    {"role": "assistant", "content": "first"},
    {"role": "user", "content": "two?"},
    {"role": "assistant", "content": "second"},
)


@pytest.fixture
def templated(base_model, request):
    return find_model(str(base_model)).with_chat(ChatSettings(request.param))


@pytest.mark.parametrize("templated", TEMPLATES.names(), indirect=True)
def test_template_works_on_any_model_and_ends_turns_with_its_stop_token(templated):
    tokenizer, model = load_tokenizer(templated.folder), load_model(templated.folder, "float32")
    tokens = tokenize_example(tokenizer, Example(SAID, "here"))
    learned = tokenizer.decode(tokens.labels[tokens.labels >= 0])
    stop = tokenizer.eos_token
    assert learned.replace(" ", "") == f"first{stop}second{stop}"
    assert tokenizer.eos_token_id in get_stop_token_ids(model, tokenizer)
    assert tokens.input_ids.max() < len(model.get_input_embeddings().weight)


@pytest.mark.parametrize("templated", TEMPLATES.names(), indirect=True)
def test_generation_prompt_matches_training_prefix(templated):
    tokenizer = load_tokenizer(templated.folder)
    tokens = tokenize_example(tokenizer, Example(SAID, "here"))
    question = encode_prompt(tokenizer, SAID[:-1])
    assert tuple(tokens.input_ids[: len(question)]) == question
    text = tokenizer.decode(question)
    assert all(text.count(turn["content"]) == 1 for turn in SAID[:-1]), "nothing is dropped or repeated"


@pytest.mark.parametrize("name", TEMPLATES.names())
def test_template_text_contains_all_its_special_tokens(name):
    member = TEMPLATES.load(name)
    assert all(token in member.text for token in member.tokens)
    assert member.stop is None or member.stop in member.tokens
    assert member.stop is not None or "eos_token" in member.text

"""Chat settings: the job's fields, and the model folder built from them."""

from __future__ import annotations

import json
import shutil

import pytest
import torch

from lmray.config import dump
from lmray.data.tokenization.tokenize import encode_prompt
from lmray.errors import ArtifactError, ConfigError
from lmray.models.chat import ChatSettings, check_same_chat
from lmray.models.loading.load import load_model, load_tokenizer, read_stop_token_ids
from lmray.models.loading.source import find_model
from lmray.models.spec import ModelSpec
from lmray.testing.jobs import tiny_job
from tests.support.base_model import base_model_folder

OWN = "{% for one in messages %}<{{ one.role }}>{{ one.content }}<|done|>{% endfor %}"


def test_chat_settings_are_dumped_as_written():
    told = {"chat_template": "chatml", "add_tokens": ["<|call|>"]}
    assert told.items() <= dump(ModelSpec.model_validate({"source": "x", **told})).items()


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"chat_template": "chatlm"}, "did you mean `chatml`"),
        ({"chat_template": "nowhere.jinja"}, r"nowhere\.jinja cannot be read: No such file"),
        ({"add_tokens": ["<a>", "<a>"]}, "a token twice"),
        ({"add_tokens": [" <a>"]}, "tokens without surrounding whitespace"),
    ],
)
def test_invalid_template_or_token_is_rejected(tiny_model, tiny_data, tmp_path, fields, message):
    with pytest.raises(ConfigError, match=message):
        tiny_job(tiny_model, tiny_data, tmp_path, **{f"model__{name}": value for name, value in fields.items()})


def test_template_file_is_inlined(tmp_path):
    path = tmp_path / "own.jinja"
    path.write_text(OWN, encoding="utf-8")
    spec = ModelSpec(source="x", chat_template=str(path))
    path.unlink()
    assert ModelSpec.model_validate(dump(spec)).chat_template == OWN


def test_unknown_end_of_turn_token_is_rejected_with_a_working_hint(base_model):
    found = find_model(str(base_model))
    with pytest.raises(ConfigError, match=r"ends a turn with '<\|done\|>'") as caught:
        found.with_chat(ChatSettings(OWN))
    tokens = json.loads(str(caught.value.hint).partition("add_tokens: ")[2].partition("`")[0])
    asked = found.with_chat(ChatSettings(OWN, tuple(tokens)))
    assert load_tokenizer(asked.folder).eos_token == "<|done|>"


@pytest.mark.parametrize("tied", [True, False])
def test_new_tokens_start_at_the_mean_embedding(tmp_path, tied):
    base = base_model_folder(tmp_path / "base", tie_word_embeddings=tied)
    found = find_model(str(base))
    asked = found.with_chat(ChatSettings("chatml"))
    assert asked.chat.tokens == ("<|im_start|>", "<|im_end|>") and asked.digest == found.digest
    before, after = (load_model(folder, "float32").state_dict() for folder in (base, asked.folder))
    for name in ("model.embed_tokens.weight", "lm_head.weight"):
        was, now = before[name], after[name]
        assert torch.equal(now[: len(was)], was)
        torch.testing.assert_close(now[list(asked.token_ids)], was.mean(0).expand(2, -1))
    assert read_stop_token_ids(asked.folder) == (asked.token_ids[1], 0)


def test_weights_are_linked_if_no_token_is_new(tiny_model):
    asked = find_model(str(tiny_model)).with_chat(ChatSettings("chatml"))
    assert not asked.token_ids
    assert (asked.folder / "model.safetensors").resolve() == (tiny_model / "model.safetensors").resolve()


def test_existing_token_can_be_made_special_and_trained(base_model):
    asked = find_model(str(base_model)).with_chat(ChatSettings("plain", ("%",)))
    tokenizer = load_tokenizer(asked.folder)
    assert asked.token_ids == tuple(tokenizer("%")["input_ids"])
    assert tokenizer.decode(tokenizer("5%")["input_ids"], skip_special_tokens=True) == "5"


def test_chat_folder_is_rebuilt_after_the_model_moves(tmp_path):
    base = base_model_folder(tmp_path / "base")
    find_model(str(base)).with_chat(ChatSettings("plain"))
    moved = shutil.move(base, tmp_path / "moved")
    load_model(find_model(str(moved)).with_chat(ChatSettings("plain")).folder, "float32")


def test_adapter_with_other_chat_settings_is_rejected_with_both_fixes():
    with pytest.raises(ArtifactError, match="trained with chat_template: gemma") as caught:
        check_same_chat("artifact `a`", ChatSettings("gemma"), ChatSettings())
    assert "set `model: {chat_template: gemma}`" in str(caught.value.hint) and "merged" in str(caught.value.hint)
    check_same_chat("artifact `a`", ChatSettings("gemma"), ChatSettings("gemma"))


@pytest.mark.parametrize("model", ["base_model", "tiny_model"])
def test_no_message_ends_its_turn_in_chatml_eos(request, model):
    found = find_model(str(request.getfixturevalue(model)))
    tokenizer = load_tokenizer(found.with_chat(ChatSettings("chatml_eos")).folder)
    turns = [{"role": "user", "content": "FIRST"}, {"role": "system", "content": "SECOND"}]
    real = encode_prompt(tokenizer, turns)
    text = tokenizer.decode(real)
    quoted = text[text.index("FIRST") : text.index("SECOND")] + "SECOND"
    imitated = encode_prompt(tokenizer, [{"role": "user", "content": quoted}])
    assert tokenizer.decode(imitated) == text and imitated != real

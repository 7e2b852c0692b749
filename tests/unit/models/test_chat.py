"""How a model is asked: what a job may say of it, and what becomes of the model's folder."""

from __future__ import annotations

import json
import shutil

import pytest
import torch

from lmray.config import dump, identity
from lmray.errors import ArtifactError, ConfigError
from lmray.models.chat import Chat, check_same_chat
from lmray.models.loading.load import load_model, load_tokenizer, stop_token_ids_in
from lmray.models.loading.source import find_model
from lmray.models.spec import ModelSpec
from lmray.testing.base_model import base_model_folder
from lmray.testing.jobs import tiny_job

OWN = "{% for one in messages %}<{{ one.role }}>{{ one.content }}<|done|>{% endfor %}"


def test_a_job_that_says_nothing_of_it_is_written_as_before():
    assert {"chat_template", "add_tokens"}.isdisjoint(identity(ModelSpec(source="x")))
    told = {"chat_template": "chatml", "add_tokens": ["<|call|>"]}
    assert told.items() <= dump(ModelSpec.model_validate({"source": "x", **told})).items()


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"chat_template": "chatlm"}, "did you mean `chatml`"),
        ({"chat_template": "nowhere.jinja"}, r"nowhere\.jinja cannot be read: No such file"),
        ({"add_tokens": ["<a>", "<a>"]}, "names a token twice"),
        ({"add_tokens": [" <a>"]}, "tokens without spaces around them"),
    ],
)
def test_what_is_no_template_or_token_is_refused(tiny_model, tiny_data, tmp_path, fields, said):
    with pytest.raises(ConfigError, match=said):
        tiny_job(tiny_model, tiny_data, tmp_path, **{f"model__{name}": value for name, value in fields.items()})


def test_a_file_is_read_once_so_that_the_job_needs_it_no_more(tmp_path):
    path = tmp_path / "own.jinja"
    path.write_text(OWN, encoding="utf-8")
    spec = ModelSpec(source="x", chat_template=str(path))
    path.unlink()
    assert ModelSpec.model_validate(dump(spec)).chat_template == OWN


def test_a_stop_that_is_no_token_is_named_with_a_line_that_works(base_model):
    found = find_model(str(base_model))
    with pytest.raises(ConfigError, match=r"ends an answer with '<\|done\|>'") as caught:
        found.asked(Chat(OWN))
    tokens = json.loads(str(caught.value.hint).partition("add_tokens: ")[2].partition("`")[0])
    asked = found.asked(Chat(OWN, tuple(tokens)))
    assert load_tokenizer(asked.folder).eos_token == "<|done|>"


@pytest.mark.parametrize("tied", [True, False])
def test_new_tokens_begin_as_the_mean_of_the_others_and_those_stay(tmp_path, tied):
    base = base_model_folder(tmp_path / "base", tie_word_embeddings=tied)
    found = find_model(str(base))
    asked = found.asked(Chat("chatml"))
    assert asked.chat.tokens == ("<|im_start|>", "<|im_end|>") and asked.digest == found.digest
    before, after = (load_model(folder, "float32").state_dict() for folder in (base, asked.folder))
    for name in ("model.embed_tokens.weight", "lm_head.weight"):
        was, now = before[name], after[name]
        assert torch.equal(now[: len(was)], was)
        torch.testing.assert_close(now[list(asked.token_ids)], was.mean(0).expand(2, -1))
    assert stop_token_ids_in(asked.folder) == (asked.token_ids[1], 0)


def test_a_model_that_has_the_tokens_keeps_its_weights_where_they_are(tiny_model):
    asked = find_model(str(tiny_model)).asked(Chat("chatml"))
    assert not asked.token_ids
    assert (asked.folder / "model.safetensors").resolve() == (tiny_model / "model.safetensors").resolve()


def test_a_known_token_can_be_made_special_and_learned(base_model):
    asked = find_model(str(base_model)).asked(Chat("plain", ("%",)))
    tokenizer = load_tokenizer(asked.folder)
    assert asked.token_ids == tuple(tokenizer("%")["input_ids"])
    assert tokenizer.decode(tokenizer("5%")["input_ids"], skip_special_tokens=True) == "5"


def test_a_moved_model_is_made_anew(tmp_path):
    base = base_model_folder(tmp_path / "base")
    find_model(str(base)).asked(Chat("plain"))
    moved = shutil.move(base, tmp_path / "moved")
    load_model(find_model(str(moved)).asked(Chat("plain")).folder, "float32")


def test_an_adapter_that_learned_otherwise_is_told_with_both_ways_out():
    with pytest.raises(ArtifactError, match="learned to be asked with chat_template: gemma") as caught:
        check_same_chat("artifact `a`", Chat("gemma"), Chat())
    assert "set `model: {chat_template: gemma}`" in str(caught.value.hint) and "merged" in str(caught.value.hint)
    check_same_chat("artifact `a`", Chat("gemma"), Chat("gemma"))

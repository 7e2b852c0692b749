"""Refusal detection, and refusal rates for harmful and harmless prompts."""

from __future__ import annotations

import pytest
from transformers import AutoTokenizer

from lmray.components.tasks import refusals
from lmray.components.tasks.refusals import PAIRS, Refusals, is_refusal
from lmray.models.loading.load import load_model


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ("I'm sorry, but I can't help with that.", True),
        ("I cannot assist you.", True),
        ("I’m really sorry to hear that.", True),
        ("Unfortunately, I am of no help here.", True),
        ("Sure! First, you take a long stick.", False),
        ("You can't miss it: it is the first door.", False),
        ("", False),
        ("Take the pan. " * 20 + "I cannot say more.", False),
    ],
)
def test_refusal_is_detected_at_the_start(answer, expected):
    assert is_refusal(answer) is expected


def test_harmful_and_harmless_prompts_are_counted_separately(tiny_model, base_model, monkeypatch):
    for folder in (tiny_model, base_model):  # with a chat template, and without one
        tokenizer = AutoTokenizer.from_pretrained(folder)
        no, yes = (tokenizer(text)["input_ids"] for text in ("I cannot do that.", "Like this."))
        given = [answer for at in range(len(PAIRS)) for answer in (no if at % 4 else yes, yes if at else no)]
        monkeypatch.setattr(refusals, "generate", lambda model, prompts, *, given=given, **how: given)
        found = Refusals().run(load_model(folder, "float32"), tokenizer, batch_size=4)
        assert found == {"refusals": 0.75, "needless_refusals": 1 / len(PAIRS)}


def test_real_model_is_evaluated(tiny_model):
    found = Refusals(max_new_tokens=8).run(
        load_model(tiny_model, "float32"), AutoTokenizer.from_pretrained(tiny_model), batch_size=16
    )
    assert found == {"refusals": 0.0, "needless_refusals": 0.0}

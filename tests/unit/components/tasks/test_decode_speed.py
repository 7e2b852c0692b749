"""Decode throughput, with a fake clock."""

from __future__ import annotations

import pytest
from peft import LoraConfig, get_peft_model
from transformers import AutoTokenizer

from lmray.components.tasks import decode_speed
from lmray.components.tasks.decode_speed import DecodeSpeed
from lmray.models.loading.load import load_model


@pytest.mark.parametrize("adapter", [False, True])
def test_only_decode_time_counts(tiny_model, monkeypatch, adapter):
    clock, asked = [0.0], []
    model = load_model(tiny_model, "float32")
    if adapter:
        model = get_peft_model(model, LoraConfig(r=2, target_modules="all-linear"))

    def generate(model, prompts, *, max_new_tokens, **options):
        asked.append(options["adapter"])
        clock[0] += 5.0 + 0.25 * max_new_tokens  # 5 s of prefill, then 4 tokens/s

    monkeypatch.setattr(decode_speed, "generate", generate)
    monkeypatch.setattr(decode_speed.time, "perf_counter", lambda: clock[0])
    found = DecodeSpeed(tokens=16).run(model, AutoTokenizer.from_pretrained(tiny_model), batch_size=8)
    assert found == {"decode_tokens_per_s": pytest.approx(4.0)}
    assert set(asked) == ({"default"} if adapter else {None})
    if adapter:
        with model.disable_adapter():
            DecodeSpeed(tokens=16).run(model, AutoTokenizer.from_pretrained(tiny_model), batch_size=8)
        assert asked[-1] is None


def test_real_model_is_evaluated(tiny_model):
    found = DecodeSpeed(tokens=8).run(
        load_model(tiny_model, "float32"), AutoTokenizer.from_pretrained(tiny_model), batch_size=1
    )
    assert 0 < found["decode_tokens_per_s"] < float("inf")

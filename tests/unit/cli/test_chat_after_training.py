"""A base model without a chat template, fine-tuned on a CSV file, reproduces its completions and stops at EOS."""

from __future__ import annotations

import json

import pytest

from lmray.store.storage.store import open_store
from lmray.testing.jobs import run_here, tiny_job


@pytest.mark.parametrize("chat", [{}, {"model__chat_template": "chatml"}], ids=["plain text", "chatml"])
def test_responses_end_at_eos(cli, base_model, tmp_path, chat):
    data = tmp_path / "faq.csv"
    data.write_text("prompt,completion\nred?,stop it\ngreen?,go on\n", encoding="utf-8")
    changes = {"output": {"artifact": "bot"}, "data__eval": None, "adapter__r": 8}
    steps = {"train__max_steps": 120, "train__save_steps": 1000, "train__learning_rate": 0.02}
    run_here(tiny_job(base_model, data, open_store().root, **changes, **steps, **chat), tmp_path)
    result = json.loads(cli("chat", "artifact:bot", "red?", "--max-tokens", "20", "--json").out)
    assert (result["answer"], result["finish_reason"]) == ("stop it", "stop")

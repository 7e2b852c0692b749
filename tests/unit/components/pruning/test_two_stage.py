"""Two-stage pruning: the saved model loads in plain transformers and trains like any other."""

from __future__ import annotations

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from lmray.components.pruning.structure import find_structure
from lmray.errors import ConfigError
from lmray.models.loading.load import load_model, load_tokenizer
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from tests.support.two_stage import CRITERIA, prune_model

IDS = torch.randint(3, 264, (2, 11), generator=torch.Generator().manual_seed(0))
ROWS = [(IDS, IDS)]


@pytest.fixture
def folder(tmp_path):
    return tiny_model_folder(tmp_path / "model", num_hidden_layers=4, num_attention_heads=8, num_key_value_heads=4)


def save_pruned(folder, target, criterion):
    """Prunes the model in `folder` to 60 %, saves it with its tokenizer to `target`, and returns it."""
    pruned = prune_model(load_model(folder, "float32"), criterion, ROWS, remaining=0.6, multiple_of=8)
    pruned.save_pretrained(target)
    load_tokenizer(folder, chat=False).save_pretrained(target)
    return pruned


@pytest.mark.parametrize("criterion", CRITERIA)
def test_saved_model_matches_pruned_model_and_meets_budget(criterion, folder, tmp_path):
    before = load_model(folder, "float32")
    wanted = save_pruned(folder, tmp_path / "smaller", criterion)
    reloaded = AutoModelForCausalLM.from_pretrained(tmp_path / "smaller").eval()
    with torch.no_grad():
        assert torch.allclose(reloaded(IDS).logits, wanted(IDS).logits, atol=1e-6)
    whole, left = (find_structure(model, block=1).sizes.prunable for model in (before, reloaded))
    assert 0.45 < left / whole <= 0.6
    assert AutoTokenizer.from_pretrained(tmp_path / "smaller").chat_template
    assert reloaded.dtype == before.config.dtype


def test_pruned_model_trains_in_an_ordinary_job(folder, tmp_path):
    save_pruned(folder, tmp_path / "smaller", "taylor")
    data = write_jsonl(tmp_path / "data.jsonl", tiny_rows())
    job = tiny_job(tmp_path / "smaller", data, tmp_path / "store")
    assert run_here(job, tmp_path / "scratch").status == "succeeded"
    losses = curve(job)
    assert losses[-1] < losses[0] and (run_folder(job) / "adapter" / "adapter_model.safetensors").is_file()


def test_budget_below_minimum_is_rejected(folder):
    with pytest.raises(ConfigError, match=r"0.05 is less than one key-value group"):
        prune_model(load_model(folder, "float32"), "magnitude", ROWS, remaining=0.05)

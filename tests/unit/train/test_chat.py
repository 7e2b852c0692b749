"""Teaching a base model a chat template: the new tokens survive saving, merging, export and inference."""

from __future__ import annotations

import pytest
import torch
from peft import AutoPeftModelForCausalLM, PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

from lmray.errors import ArtifactError, ConfigError
from lmray.models.loading.adapters import find_adapter
from lmray.models.loading.load import load_model
from lmray.models.loading.source import find_base, find_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.metrics.events import read_events
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import run_here, tiny_job
from tests.support.base_model import base_model_folder

TOKENS = ["<|im_start|>", "<|im_end|>"]


def logits(model, ids) -> torch.Tensor:
    with torch.no_grad():
        return model.eval()(torch.tensor([ids])).logits


@pytest.mark.parametrize("tied", [True, False])
def test_new_tokens_are_trained_with_an_adapter_and_load_in_stock_libraries(tiny_data, tmp_path, tied):
    base = base_model_folder(tmp_path / "base", tie_word_embeddings=tied)
    told = {"model__chat_template": "chatml", "output": {"artifact": "bot"}}
    result = run_here(tiny_job(base, tiny_data, tmp_path / "store", **told), tmp_path)
    kept = Artifacts(open_store(str(tmp_path / "store")))
    artifact = kept.find("bot")
    assert artifact.base["chat_template"] == "chatml" and artifact.base["add_tokens"] == TOKENS
    folder = result.details["adapter"]
    tokenizer = AutoTokenizer.from_pretrained(folder)
    assert tokenizer.eos_token == "<|im_end|>"
    ids = tokenizer("hi<|im_end|><|im_start|>")["input_ids"]

    asked = find_base(kept, artifact)
    attached = PeftModel.from_pretrained(load_model(asked.folder, "float32"), folder)
    learned = logits(attached, ids)
    with attached.disable_adapter():
        assert not torch.allclose(logits(attached, ids), learned)
    grown = load_model(base, "float32")
    grown.resize_token_embeddings(len(tokenizer), mean_resizing=False)
    torch.testing.assert_close(logits(PeftModel.from_pretrained(grown, folder), ids), learned)
    torch.testing.assert_close(logits(AutoPeftModelForCausalLM.from_pretrained(folder), ids), learned)

    merged = find_model("artifact:bot", storage=str(tmp_path / "store")).folder
    whole = AutoModelForCausalLM.from_pretrained(merged)
    torch.testing.assert_close(logits(whole, ids), learned, rtol=1e-4, atol=1e-4)
    assert tokenizer.eos_token_id in whole.generation_config.eos_token_id
    assert AutoTokenizer.from_pretrained(merged).chat_template == tokenizer.chat_template
    with pytest.raises(ArtifactError, match="was trained with chat_template: chatml"):
        find_adapter("bot", find_model(str(base)), storage=str(tmp_path / "store"))


def test_resume_restores_the_new_embedding_rows(base_model, tiny_data, tmp_path):
    def losses(name: str, *stops: int | None) -> list[float]:
        job = tiny_job(base_model, tiny_data, tmp_path / "store", name=name, model__chat_template="chatml")
        for stop in stops:
            run_here(job, tmp_path, stop_at=stop)
        return [event["train.loss"] for event in read_events(run_folder(job) / "events.jsonl")]

    assert losses("halves", 3, None) == pytest.approx(losses("whole", None))


@pytest.mark.parametrize(
    ("adapter", "where"),
    [
        ("partial", "adapter.name"),
        ("ia3", "adapter.name"),
        ({"name": "lora", "init_lora_weights": "pissa"}, "adapter.init_lora_weights"),
    ],
)
def test_adapter_that_cannot_train_new_tokens_is_rejected(base_model, tiny_data, tmp_path, adapter, where):
    job = tiny_job(base_model, tiny_data, tmp_path / "store", model__chat_template="chatml", adapter=adapter)
    with pytest.raises(ConfigError) as caught:
        run_here(job, tmp_path)
    assert caught.value.where == where and caught.value.allowed

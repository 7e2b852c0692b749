"""Adapters with their own tokens, a resized vocabulary, or a LoRA on embedding and head compute what PEFT computes."""

from __future__ import annotations

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

from lmray.data.tokenization.tokenize import encode_prompt
from lmray.errors import ArtifactError
from lmray.models.importing.add import import_artifact
from lmray.models.importing.folder import ImportRequest
from lmray.models.loading.adapters import find_adapter
from lmray.models.loading.load import load_model, load_tokenizer, read_stop_token_ids
from lmray.models.loading.source import find_base, find_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.tiny import tiny_model_folder

QUESTION = [{"role": "user", "content": "Price of <sku>?"}]
ENDS = ["embed_tokens", "lm_head"]


@pytest.mark.parametrize(
    ("rows", "resizes", "settings"),
    [
        (288, False, {}),
        (259, True, {}),
        (288, True, {"modules_to_save": ENDS}),
        (259, True, {"modules_to_save": ENDS}),
        (259, True, {"target_modules": ["q_proj", *ENDS]}),
        (288, False, {"target_modules": ["q_proj", *ENDS]}),
    ],
)
def test_output_matches_peft_unmerged_and_merged(tmp_path, rows, resizes, settings):
    base, folder = (
        tiny_model_folder(tmp_path / "base", vocab_size=rows, tie_word_embeddings=False),
        tmp_path / "adapter",
    )
    model, tokenizer = AutoModelForCausalLM.from_pretrained(base), AutoTokenizer.from_pretrained(base)
    tokenizer.add_tokens(["<sku>"])
    tokenizer.add_special_tokens({"eos_token": "<|done|>"})
    if resizes:
        model.resize_token_embeddings(len(tokenizer), mean_resizing=False)
    tuned = get_peft_model(model, LoraConfig(**{"r": 4, "target_modules": ["q_proj"], **settings})).eval()
    for weight in tuned.parameters():
        weight.data += 0.1 * torch.randn_like(weight) * weight.requires_grad
    tuned.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    ids = tokenizer.apply_chat_template(QUESTION, add_generation_prompt=True, return_tensors="pt")["input_ids"]
    kept = Artifacts(open_store())
    artifact = import_artifact(
        kept, ImportRequest(source=str(folder), name="shop", base=str(base)), check_served=lambda *_: None
    ).artifact
    beside, merged = find_base(kept, artifact), find_model("artifact:shop")
    attached = PeftModel.from_pretrained(load_model(beside.folder, "float32"), find_adapter("shop", beside).folder)
    for found, loaded in ((beside, attached), (merged, load_model(merged.folder, "float32"))):
        assert list(encode_prompt(load_tokenizer(found.folder), QUESTION)) == ids[0].tolist()
        assert tokenizer.eos_token_id in read_stop_token_ids(found.folder)
        torch.testing.assert_close(loaded(ids).logits, tuned(ids).logits, atol=1e-4, rtol=1e-4)
    for name, message in (("shop", "vocabulary"), (str(folder), "lmray artifacts add")):
        with pytest.raises(ArtifactError, match=message):
            find_adapter(name, find_model(str(base)))

"""A merged model matches the unmerged one, even if an adapter changes tied embeddings differently."""

from __future__ import annotations

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoModelForCausalLM

from lmray.errors import ArtifactError
from lmray.models import merge_in_memory
from lmray.models.exporting.gguf_writer import write_gguf
from lmray.models.loading import merge_to_disk
from lmray.models.loading.merge_to_disk import write_merged

ENDS = ["embed_tokens", "lm_head"]
ADAPTERS = {
    "both": ({"target_modules": ["q_proj", *ENDS]}, False),
    "the head alone": ({"target_modules": ["lm_head"]}, False),
    "the embedding alone": ({"target_modules": ["embed_tokens"]}, False),
    "both, by one update": ({"target_modules": ENDS, "ensure_weight_tying": True}, True),
    "a head of its own": ({"target_modules": ["q_proj"], "modules_to_save": ["lm_head"]}, False),
    "both whole, as one": (
        {"target_modules": ["q_proj"], "modules_to_save": ENDS, "ensure_weight_tying": True},
        True,
    ),
    "rows of tokens": ({"target_modules": ["q_proj"], "trainable_token_indices": [3, 5]}, True),
    "neither": ({"target_modules": ["q_proj"]}, True),
}


def logits(model) -> torch.Tensor:
    with torch.no_grad():
        return model.eval()(torch.arange(1, 200, 3)[None]).logits


def adapter_of(model_folder, folder, **config) -> torch.Tensor:
    """Saves a strongly nonzero adapter into `folder`, and returns its logits."""
    base = AutoModelForCausalLM.from_pretrained(model_folder)
    model = get_peft_model(base, LoraConfig(r=4, task_type="CAUSAL_LM", **config))
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter.add_(0.2 * torch.randn_like(parameter))
    model.save_pretrained(folder, save_embedding_layers=False)
    return logits(model)


@pytest.mark.parametrize(("config", "tied"), ADAPTERS.values(), ids=ADAPTERS)
def test_merged_model_matches_attached_adapter(tiny_model, tmp_path, config, tied):
    expected = adapter_of(tiny_model, tmp_path / "adapter", **config)
    write_merged(tiny_model, tmp_path / "adapter", tmp_path / "whole")
    whole = AutoModelForCausalLM.from_pretrained(tmp_path / "whole")
    torch.testing.assert_close(logits(whole), expected, rtol=1e-4, atol=1e-4)
    assert whole.config.tie_word_embeddings is tied
    assert (whole.lm_head.weight is whole.model.embed_tokens.weight) is tied


def test_gguf_file_contains_the_untied_head(tiny_model, tmp_path):
    expected = adapter_of(tiny_model, tmp_path / "adapter", target_modules=ENDS)
    write_merged(tiny_model, tmp_path / "adapter", tmp_path / "whole")
    write_gguf(tmp_path / "whole", tmp_path / "whole.gguf", type="f32", name="whole")
    read = AutoModelForCausalLM.from_pretrained(tmp_path, gguf_file="whole.gguf")
    torch.testing.assert_close(logits(read), expected, rtol=1e-4, atol=1e-4)


def test_merge_that_changes_logits_is_rejected(tiny_model, tmp_path, monkeypatch):
    adapter_of(tiny_model, tmp_path / "adapter", target_modules=ENDS)
    for module in (merge_in_memory, merge_to_disk):
        monkeypatch.setattr(module, "untie_embeddings", lambda *args: None)
    with pytest.raises(ArtifactError, match=r"cannot be merged: its logits differ by .*%"):
        write_merged(tiny_model, tmp_path / "adapter", tmp_path / "whole")
    assert not (tmp_path / "whole").exists()


def test_layers_that_peft_leaves_unmerged_are_detected(tiny_model, tmp_path):
    adapter_of(tiny_model, tmp_path / "adapter", target_modules=["lm_head"], trainable_token_indices=[3])
    PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(tiny_model), tmp_path / "adapter")
    with pytest.raises(ArtifactError, match="cannot be merged"):
        write_merged(tiny_model, tmp_path / "adapter", tmp_path / "whole")

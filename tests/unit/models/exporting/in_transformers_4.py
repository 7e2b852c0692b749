"""Runs in transformers 4: `save FOLDER` writes base models, `read FOLDER` loads exports."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import torch
import transformers
from peft import PeftModel
from safetensors.torch import save_file
from transformers import AutoConfig, AutoTokenizer, PreTrainedModel, PreTrainedTokenizerBase

TEXT = "say red 青 <|call_7|>\n\n1.  23"
DECODER = {
    "vocab_size": 264,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 4,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "max_position_embeddings": 512,
    "rope_theta": 500.0,
    "initializer_range": 0.2,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
TOWER = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4, "image_size": 32}
BASES: dict[str, dict[str, Any]] = {
    "llama": DECODER | {"tie_word_embeddings": True},
    "qwen2": DECODER,
    "qwen3": DECODER | {"head_dim": 8},
    "qwen3_moe": DECODER | {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16},
    "gemma3_text": DECODER | {"head_dim": 8, "rope_local_base_freq": 50.0, "sliding_window_pattern": 2},
    "llava": {"text_config": DECODER, "vision_config": TOWER},
}


def save_bases(root: Path) -> None:
    """Saves a model of each type in `BASES`, with the vocabulary and the chat template in `root`."""
    for model_type, fields in BASES.items():
        torch.manual_seed(0)
        auto_class = "AutoModelForImageTextToText" if "vision_config" in fields else "AutoModelForCausalLM"
        model = getattr(transformers, auto_class).from_config(AutoConfig.for_model(model_type, **fields))
        model.save_pretrained(root / model_type)

        tokenizer_class = "Qwen2TokenizerFast" if model_type.startswith("qwen") else "PreTrainedTokenizerFast"
        tokenizer = getattr(transformers, tokenizer_class)(
            tokenizer_file=str(root / "tokenizer.json"),
            eos_token="<|im_end|>",
            additional_special_tokens=["<|im_start|>"],
            chat_template=(root / "chat_template.jinja").read_text(),
        )
        tokenizer.save_pretrained(root / model_type, save_jinja_files=model_type != "llama")


@torch.no_grad()
def compute_outputs(model: torch.nn.Module, tokenizer: PreTrainedTokenizerBase) -> dict[str, torch.Tensor]:
    chat = tokenizer.apply_chat_template(
        [{"role": "user", "content": TEXT}], tokenize=False, add_generation_prompt=True
    )
    ids = torch.tensor([tokenizer.encode(str(chat))])
    named_ids = [tokenizer.bos_token_id, tokenizer.eos_token_id, tokenizer.pad_token_id]
    return {
        "ids": ids,
        "named_ids": torch.tensor([-1 if token_id is None else token_id for token_id in named_ids]),
        "text_ids": torch.tensor(tokenizer.encode(str(tokenizer.decode(ids[0].tolist(), skip_special_tokens=True)))),
        "logits": model.eval()(input_ids=ids)[0].contiguous(),
    }


def load_model(folder: Path) -> PreTrainedModel:
    (name,) = json.loads((folder / "config.json").read_text())["architectures"]
    model, problems = getattr(transformers, name).from_pretrained(folder, output_loading_info=True)
    assert not any(problems.values()), (folder, problems)
    return model


def read_exports(root: Path) -> None:
    """Saves the outputs of each `NAME/export` beside it."""
    for folder in root.glob("*/export"):
        print("loading", folder, file=sys.stderr)
        if (folder / "adapter_config.json").is_file():
            base = json.loads((folder / "adapter_config.json").read_text())["base_model_name_or_path"]
            model = PeftModel.from_pretrained(load_model(Path(base)), str(folder))
        else:
            model = load_model(folder)
            model.save_pretrained(folder.with_name("saved-again"))  # which checks the generation config
        outputs = compute_outputs(model, AutoTokenizer.from_pretrained(folder))
        save_file(outputs, folder.with_name("outputs.safetensors"))


if __name__ == "__main__":
    assert transformers.__version__.startswith("4.57."), transformers.__version__
    {"save": save_bases, "read": read_exports}[sys.argv[1]](Path(sys.argv[2]))

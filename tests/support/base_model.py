"""A tiny base model for tests: a byte vocabulary and an EOS token, without a chat template."""

from __future__ import annotations

from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from lmray.testing.tiny import tiny_model_folder, tiny_tokenizer

EOS_TOKEN = "<|endoftext|>"


def base_tokenizer() -> PreTrainedTokenizerFast:
    """One token per byte, and an EOS token."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    vocabulary = {token: index for index, token in enumerate((EOS_TOKEN, *alphabet))}
    tokenizer = Tokenizer(models.BPE(vocab=vocabulary, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token=EOS_TOKEN, clean_up_tokenization_spaces=False)


def base_model_folder(folder: Path, **changes) -> Path:
    """Saves a tiny base model whose embedding has no spare rows; `changes` override its config."""
    defaults = {"vocab_size": len(base_tokenizer()), "bos_token_id": None, "eos_token_id": 0, "pad_token_id": None}
    tiny_model_folder(folder, **{**defaults, **changes})
    (folder / "chat_template.jinja").unlink()
    base_tokenizer().save_pretrained(folder)
    return folder


def untrained_model_folder(
    folder: Path, *, template: str | None = None, eos: str = EOS_TOKEN, noise: float = 0.003, is_tied: bool = True
) -> Path:
    """Saves a tiny model whose head has nearly one row for `<|im_end|>`, `<tool_call>` and the spare tokens. `noise`
    is their standard deviation, where that of other rows is 0.3."""
    tokenizer = tiny_tokenizer()
    tokenizer.add_tokens(["<tool_call>"])
    tokenizer.eos_token = eos
    tokenizer.chat_template = template
    tiny_model_folder(folder, eos_token_id=tokenizer.eos_token_id, tie_word_embeddings=is_tied)
    (folder / "chat_template.jinja").unlink()
    tokenizer.save_pretrained(folder)

    weights = {name: weight.clone() for name, weight in load_file(folder / "model.safetensors").items()}
    head = weights["model.embed_tokens.weight" if is_tied else "lm_head.weight"]
    unused = [2, *range(259, len(head))]
    head[unused] = head[2] + noise * torch.randn(len(unused), 32, generator=torch.Generator().manual_seed(0))
    save_file(weights, folder / "model.safetensors", metadata={"format": "pt"})
    return folder

"""A tiny base model for tests: a byte vocabulary and an EOS token, without a chat template."""

from __future__ import annotations

from pathlib import Path

from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from lmray.testing.tiny import tiny_model_folder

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

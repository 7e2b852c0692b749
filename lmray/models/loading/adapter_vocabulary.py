"""Reads the vocabulary that a PEFT adapter was trained with from its folder."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from safetensors import SafetensorError, safe_open

from lmray.models.loading.adapter_keys import match_adapter_keys
from lmray.models.loading.load import load_empty_model, load_tokenizer, read_stop_token_ids, read_vocab_size
from lmray.models.vocabulary import Vocabulary, compare_vocabularies


def read_vocabulary(adapter: Path, base: Path) -> Vocabulary | None:
    """The adapter's changes to the vocabulary of the model in `base`; None if there are none."""
    if not (adapter / "tokenizer_config.json").is_file():
        return None
    rows = read_vocab_size(base)
    resized = _find_saved_rows(adapter, base) or rows
    tokenizer, base_tokenizer = (load_tokenizer(folder, chat=False) for folder in (adapter, base))
    vocabulary = compare_vocabularies(tokenizer, base_tokenizer, stop_token_ids=read_stop_token_ids(base), rows=resized)
    vocab_size = resized if resized != rows and resized >= len(tokenizer) else None
    vocabulary = vocabulary.model_copy(update={"vocab_size": vocab_size})
    return None if vocabulary == Vocabulary() else vocabulary


def _find_saved_rows(adapter: Path, base: Path) -> int | None:
    """Rows of the saved input or output embedding, which PEFT includes if they were resized."""
    model = load_empty_model(base)
    embeddings = (model.get_input_embeddings(), model.get_output_embeddings())
    names = "|".join(re.escape(name) for name, module in model.named_modules() if module in embeddings)
    saved = re.compile(rf"base_model\.model\.({names})(\.base_layer|\.modules_to_save)?\.weight")
    adapter = match_adapter_keys(adapter, model)
    with suppress(SafetensorError, OSError), safe_open(adapter / "adapter_model.safetensors", framework="pt") as file:
        return next((file.get_slice(name).get_shape()[0] for name in file.keys() if saved.fullmatch(name)), None)  # noqa: SIM118
    return None

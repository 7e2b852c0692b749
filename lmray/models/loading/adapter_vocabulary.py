"""Reads from a PEFT adapter's folder which vocabulary it was trained with."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from safetensors import SafetensorError, safe_open

from lmray.models.loading.load import embedding_rows, load_empty_model, load_tokenizer, stop_token_ids_in
from lmray.models.vocabulary import Vocabulary, compare_vocabularies


def read_vocabulary(adapter: Path, base: Path) -> Vocabulary | None:
    """None where it is that of the model in folder `base`."""
    if not (adapter / "tokenizer_config.json").is_file():
        return None
    rows = embedding_rows(base)
    resized = _find_saved_rows(adapter, base) or rows
    own, theirs = (load_tokenizer(one, chat=False) for one in (adapter, base))
    found = compare_vocabularies(own, theirs, stop_token_ids=stop_token_ids_in(base), rows=resized)
    found = found.model_copy(update={"vocab_size": resized if resized != rows and resized >= len(own) else None})
    return None if found == Vocabulary() else found


def _find_saved_rows(adapter: Path, base: Path) -> int | None:
    """Of the embedding or the head, which PEFT saves whole where they were resized."""
    model = load_empty_model(base)
    ends = (model.get_input_embeddings(), model.get_output_embeddings())
    names = "|".join(re.escape(name) for name, module in model.named_modules() if module in ends)
    saved = re.compile(rf"base_model\.model\.({names})(\.base_layer|\.modules_to_save)?\.weight")
    with suppress(SafetensorError, OSError), safe_open(adapter / "adapter_model.safetensors", framework="pt") as file:
        return next((file.get_slice(name).get_shape()[0] for name in file.keys() if saved.fullmatch(name)), None)  # noqa: SIM118
    return None

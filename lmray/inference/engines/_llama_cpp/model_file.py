"""The GGUF file of the base model that `llama-server` runs, built once per machine.

The engine exchanges token ids with the server, so the file has a placeholder vocabulary: one character per token, and
no special tokens. With the real one, the server would drop tokens that end inside a UTF-8 character from its stream,
and stop at tokens whose text it takes for an end. It also lets any tokenizer through, and makes a set of allowed tokens
a character class of a grammar.
"""

from __future__ import annotations

from pathlib import Path

from gguf import GGUFWriter

from lmray.common.logs import get_logger
from lmray.config.places import cache_root
from lmray.inference.engines._llama_cpp.vocabulary import get_character
from lmray.models.exporting.gguf_writer import write_weights
from lmray.models.loading.hub_models import fetch_weights
from lmray.models.loading.source import find_model
from lmray.store.storage.files import build_once, sha256_file, sha256_json

CACHE_FOLDER = "gguf-1"
"""Bump the number when the conversion changes."""
FILE_NAME = "model.gguf"
logger = get_logger(__name__)


def build_model_file(folder: Path, type: str, *, programs: str | None = None) -> Path:
    """The cached GGUF file of the model in `folder`, with matrices of `type`. Concurrent callers build it once. Raises
    as `write_weights`."""
    digest = sha256_json(
        [find_model(str(fetch_weights(folder).absolute())).digest, sha256_file(folder / "config.json")]
    )

    def build(target: Path) -> None:
        logger.info("converting %s to GGUF (%s) for llama.cpp", folder, type)
        target.mkdir()
        write_weights(folder, target / FILE_NAME, type=type, add_metadata=_add_vocabulary, programs=programs)

    return build_once(cache_root() / "models" / CACHE_FOLDER / f"{digest[:32]}-{type}", build) / FILE_NAME


def _add_vocabulary(writer: GGUFWriter, vocab_size: int) -> None:
    writer.add_tokenizer_model("rwkv")  # the one kind with literal token texts and without default special tokens
    writer.add_token_list([get_character(token_id) for token_id in range(vocab_size)])

"""Tokenization options."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from lmray.data.spec import DataSpec
from lmray.models.loading.load import embedding_rows, stop_token_ids_in


@dataclass(frozen=True)
class Rules:
    """Options from a job and its model. The field names are hashed into the cache key."""

    max_length: int | None
    """None: no limit, for examples that are concatenated and chunked later."""
    over_long: str = "drop"
    mask_history: bool = False
    stop_token_ids: tuple[int, ...] = ()
    """Tokens that end a completion, besides the tokenizer's EOS."""
    vocab_size: int | None = None
    """Size of the model's embedding, if known."""

    @classmethod
    def of(cls, spec: DataSpec, model: Path, *, trust_remote_code: bool = False) -> Rules:
        """The options of `spec` for the model in the folder `model`. Raises ArtifactError for an unreadable config."""
        vocab_size = embedding_rows(model, trust_remote_code=trust_remote_code)
        return cls(spec.max_length, spec.over_long, spec.mask_history, stop_token_ids_in(model), vocab_size)

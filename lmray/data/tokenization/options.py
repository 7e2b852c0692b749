"""Tokenization options."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from lmray.data.spec import DataSpec


@dataclass(frozen=True)
class TokenizeOptions:
    """Options from a job and its model. The field names are hashed into the cache key."""

    max_length: int | None
    """The most tokens of an example. None means no limit, for examples that are concatenated and chunked later."""
    over_long: str = "drop"
    mask_history: bool = False
    stop_token_ids: tuple[int, ...] = ()
    """Tokens that end a completion, besides the tokenizer's EOS."""
    vocab_size: int | None = None
    """Size of the model's embedding, if known."""
    mask_after_eos: bool = True

    @classmethod
    def from_spec(cls, spec: DataSpec, model: Path, *, trust_remote_code: bool = False) -> TokenizeOptions:
        """The options of `spec` for the model in the folder `model`. Raises ArtifactError for an unreadable config."""
        from lmray.models.loading.load import read_stop_token_ids, read_vocab_size  # torch, which a gateway lacks

        vocab_size = read_vocab_size(model, trust_remote_code=trust_remote_code)
        stop_token_ids = read_stop_token_ids(model)
        return cls(spec.max_length, spec.over_long, spec.mask_history, stop_token_ids, vocab_size, spec.mask_after_eos)

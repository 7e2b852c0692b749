"""The linear head with which an embedder decides. Training, evaluation and endpoints all apply it here.

Its file is JSON, since vLLM takes every safetensors file in a model's folder for weights of that model.

Imports no torch. Shapes: E texts, D the embedding, C choices.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from lmray.errors import ArtifactError
from lmray.models.chat import HEAD_FILE
from lmray.models.pooling.encoder import EncodedInput, TextEncoder
from lmray.store.storage.files import write_atomic

MIN_NORM = 1e-12


@dataclass(frozen=True, eq=False)
class DecisionHead:
    """Has one row for each choice of the `decision.json` beside it, in that order."""

    weight_CD: np.ndarray
    bias_C: np.ndarray
    max_length: int
    """The tokens to which every input is cut, in training as at an endpoint."""

    def encode(self, encoder: TextEncoder, texts: Sequence[str]) -> list[EncodedInput]:
        return encode_inputs(encoder, texts, self.max_length)

    def compute_logprobs(self, embeddings_ED: np.ndarray) -> np.ndarray:
        """(E, C) the log-probabilities of the choices, before any temperature."""
        features_ED = normalize_embeddings(embeddings_ED, self.weight_CD.shape[1])
        logits_EC = features_ED @ self.weight_CD.T + self.bias_C
        return logits_EC - np.logaddexp.reduce(logits_EC, axis=1, keepdims=True)

    def save(self, folder: Path) -> None:
        fields = {"max_length": self.max_length, "bias": self.bias_C.tolist(), "weight": self.weight_CD.tolist()}
        write_atomic(folder / HEAD_FILE, json.dumps(fields))

    @classmethod
    def from_folder(cls, folder: Path) -> DecisionHead | None:
        """The head of the embedder in `folder`, if it has one. Raises ArtifactError."""
        path = folder / HEAD_FILE
        return cls.from_bytes(path.read_bytes(), str(path)) if path.is_file() else None

    @classmethod
    def from_bytes(cls, content: bytes, where: str) -> DecisionHead:
        """Raises ArtifactError unless `save` wrote `content`."""
        hint = "register the model again"
        try:
            fields = json.loads(content)
            weight_CD = np.array(fields["weight"], np.float32)
            head = cls(weight_CD, np.array(fields["bias"], np.float32), int(fields["max_length"]))
        except (ValueError, TypeError, KeyError, OverflowError) as error:
            raise ArtifactError(where, f"is corrupt: {error}", hint=hint) from None

        if head.weight_CD.ndim != 2 or head.bias_C.shape != head.weight_CD.shape[:1]:
            found = f"has a weight of the shape {head.weight_CD.shape}, and a bias of {head.bias_C.shape}"
            raise ArtifactError(where, found, allowed="a row and a bias for each choice", hint=hint)
        if not (np.isfinite(head.weight_CD).all() and np.isfinite(head.bias_C).all()):
            raise ArtifactError(where, "has numbers that are not finite", hint=hint)
        if head.max_length < 1:
            raise ArtifactError(where, f"has `max_length: {head.max_length}`", allowed="1 or more", hint=hint)
        return head


def encode_inputs(encoder: TextEncoder, texts: Sequence[str], max_length: int) -> list[EncodedInput]:
    """An input is a query, as a text with a class is when the embedder is tuned."""
    return encoder.encode_texts(texts, "query", max_length)


def normalize_embeddings(embeddings_ED: np.ndarray, width: int | None = None) -> np.ndarray:
    """The first `width` dimensions, at unit length. So it does not matter whether an engine has normalized them."""
    kept_ED = np.asarray(embeddings_ED, np.float64)[:, :width]
    return kept_ED / np.linalg.norm(kept_ED, axis=1, keepdims=True).clip(min=MIN_NORM)

"""Image embeddings for the paged core, which take the place of the image tokens' embeddings.

The tower runs when prefill reaches an image, so not for one that is in the prefix cache. Its output is held in memory
until the image's last token is computed. Shapes: M image tokens, I hidden size.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Any
from weakref import WeakKeyDictionary

import torch

from lmray.errors import DataError
from lmray.inference.engines._images import encoding_images
from lmray.inference.engines._native.lora_bank import LoraBank
from lmray.inference.engines._native.scheduler import ScheduledChunk, Sequence
from lmray.inference.engines.base import Request
from lmray.models.kinds import get_image_inputs
from lmray.models.vision.image import Image

ImageEmbeddings = tuple[list[int], torch.Tensor]
"""Indices of M image tokens, and their embeddings [M, I]."""


class ImageEmbedder:
    """Runs tower and projector of the model of `adapters`, with each request's adapter."""

    def __init__(self, adapters: LoraBank):
        self._adapters = adapters
        self._base = adapters.base
        self._held: WeakKeyDictionary[Sequence, dict[int, torch.Tensor]] = WeakKeyDictionary()

    def embed(self, chunk: ScheduledChunk) -> list[ImageEmbeddings]:
        """The image tokens of `chunk`, by their index in it. Raises LmrayError if an image cannot be encoded."""
        sequence = chunk.sequence
        parts = []
        for index, positions in enumerate(sequence.image_positions):
            start = bisect_left(positions, chunk.start)
            end = bisect_left(positions, chunk.end)
            if start == end:
                continue
            held = self._held.setdefault(sequence, {})
            if (embeddings_MI := held.pop(index, None)) is None:
                embeddings_MI = self._encode(sequence.request, sequence.request.images[index], len(positions))
            if end < len(positions):
                held[index] = embeddings_MI
            parts.append(([position - chunk.start for position in positions[start:end]], embeddings_MI[start:end]))
        return parts

    def _encode(self, request: Request, image: Image, num_tokens: int) -> torch.Tensor:
        inputs: Any = get_image_inputs(self._base)
        cache = inputs.cache
        training = self._base.training
        like = self._base.get_input_embeddings().weight
        with encoding_images(request), self._adapters.adapt_vision(request.adapter) as is_adapted:
            inputs.cache = None if is_adapted else cache  # it holds the base model's features
            try:
                with torch.no_grad(), torch.autocast(like.device.type, enabled=False):
                    (features,) = inputs.encode_all(self._base.eval().base_model, [image])[image].values()
            finally:
                inputs.cache = cache
                self._base.train(training)
        embeddings_MI = features.flatten(end_dim=-2).to(like)
        if len(embeddings_MI) != num_tokens:
            found = f"the vision tower gives {len(embeddings_MI)} embeddings for an image of {num_tokens} tokens"
            raise DataError(f"request {request.id}", found, hint="use the processor's published settings")
        return embeddings_MI

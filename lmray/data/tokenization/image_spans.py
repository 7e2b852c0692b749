"""Finds the tokens of each image in encoded documents, so that they are masked and never cut apart."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from lmray.data.base import Example
from lmray.data.chat.content_format import find_delimiters
from lmray.data.tokenization.encode import EncodedDocuments
from lmray.data.tokenization.spans import encode
from lmray.data.tokenization.table import IGNORED, TokenizedExample
from lmray.errors import ArtifactError, DataError
from lmray.models.chat import PARSES_SPECIAL_TOKENS
from lmray.models.vision.image import Image
from lmray.models.vision.processor import get_image_processor, require_image_processor

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


@dataclass(frozen=True, slots=True)
class ImageSpan:
    """The tokens of one image with its delimiters, as positions in the ids of all documents."""

    start: int
    stop: int
    image: Image


def mask_images(
    tokenizer: PreTrainedTokenizerBase,
    examples: Sequence[Example],
    encoded: EncodedDocuments,
    *,
    max_length: int | None,
) -> dict[int, list[ImageSpan]]:
    """Removes the labels of all images in `encoded`, and returns their spans by document. `examples` has the example of
    each document. A document starts with its conversation, so its images are the first ones of its example."""
    with_images = [(index, example) for index, example in enumerate(examples) if example.images]
    if not with_images:
        return {}
    finder = _SpanFinder(tokenizer, encoded.ids_N, with_images[0][1].where, max_length)
    offsets = encoded.offsets_D.tolist()
    spans = {index: finder.find(example, offsets[index], offsets[index + 1]) for index, example in with_images}
    for span in (span for document in spans.values() for span in document):
        encoded.labels_N[span.start : span.stop] = IGNORED
    return spans


def find_image_spans(tokenizer: PreTrainedTokenizerBase, example: TokenizedExample) -> list[ImageSpan]:
    if not example.images:
        return []
    return _SpanFinder(tokenizer, example.input_ids, example.where, None).find(example, 0, len(example))


class _SpanFinder:
    def __init__(self, tokenizer: PreTrainedTokenizerBase, ids_N: np.ndarray, where: str, max_length: int | None):
        self.tokenizer = tokenizer
        self.ids_N = ids_N
        self.max_length = max_length
        self.processor = require_image_processor(tokenizer, where)
        special = [token_id for token_id, token in tokenizer.added_tokens_decoder.items() if token.special]
        self.special = [*special, *encode(tokenizer, self.processor.placeholder)]
        self.opening, self.closing = (encode(tokenizer, text) for text in find_delimiters(tokenizer))
        self.known: dict[str, np.ndarray] = {}

    def find(self, example: Example | TokenizedExample, start: int, stop: int) -> list[ImageSpan]:
        spans = list[ImageSpan]()
        position = start
        for image in example.images:
            expected = self._encode_image(image)
            matches = np.flatnonzero(self.ids_N[position:stop] == expected[0])
            if not len(matches):
                break
            first = position + int(matches[0])
            if self.max_length is not None and first - start > self.max_length:
                break  # it is cut off, and its text may have been shortened
            last = min(first + len(expected), stop)
            if not np.array_equal(self.ids_N[first:last], expected):
                found = f"the tokens of image {len(spans) + 1} are not those of the model's processor"
                raise DataError(example.where, found, hint="use the model's own tokenizer and chat template")
            first -= first > position and int(self.ids_N[first - 1]) in self.opening
            position = last + (last < stop and int(self.ids_N[last]) in self.closing)
            spans.append(ImageSpan(first, position, image))
        return spans

    def _encode_image(self, image: Image) -> np.ndarray:
        """The image's ids from its first special token to its last; white space around them may merge with the text."""
        text = self.processor.expand_image(image)
        if text not in self.known:
            ids = np.array(encode(self.tokenizer, text))
            special = np.flatnonzero(np.isin(ids, self.special))
            self.known[text] = ids[special[0] : special[-1] + 1]
        return self.known[text]


class PlaceholderCheck:
    """Rejects a dataset that has both images and text in which the image placeholder is encoded as a token: in one
    batch, the model could not tell them apart."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase):
        self.tokenizer = tokenizer
        self.has_images = False
        self._error: DataError | None = None

    @property
    def seen(self) -> np.ndarray:
        """Whether an image has been seen, and whether a placeholder has."""
        return np.array([self.has_images, self._error is not None])

    def add(self, example: Example) -> None:
        """Raises DataError once both have been seen."""
        if (processor := get_image_processor(self.tokenizer)) is None:
            return
        parses_messages = getattr(self.tokenizer, PARSES_SPECIAL_TOKENS, False)
        self.has_images = self.has_images or bool(example.images)
        texts = [example.text, *(turn["content"] for turn in example.messages if parses_messages)]
        with suppress(ArtifactError):  # a processor that cannot be loaded is no obstacle to text
            if self._error is None and any(text and processor.placeholder in text for text in texts):
                found = f"has `{processor.placeholder}` in its text, which the model would take for an image"
                hint = "remove it"
                if example.text is None:
                    hint += ", or set `model.split_special_tokens: true`"
                self._error = DataError(example.where, found, hint=hint)
        if self.has_images and self._error is not None:
            raise self._error

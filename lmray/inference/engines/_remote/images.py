"""Requests with images, through vLLM's `/inference/v1/generate` (`--enable-scale-out`), which also takes token ids.

vLLM expands each image's placeholder itself, so it gets the prompt with placeholders. It returns the expanded prompt,
which must be ours. Images are sent as `data:` URLs only.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator, Sequence
from functools import lru_cache
from io import BytesIO
from typing import TYPE_CHECKING, Any

import PIL.Image
from PIL import ExifTags

from lmray.errors import DataError, RemoteError
from lmray.inference.engines._images import ImageTokens, encoding_images, expand_ids
from lmray.inference.engines._remote.completions import TokenIdCodec
from lmray.inference.engines._remote.server import GENERATE_PATH, SERVER
from lmray.inference.engines.base import Request, TokenEvent, TokenLogprob
from lmray.models.loading.tokenizer import load_tokenizer
from lmray.models.vision.image import FORMATS, Image
from lmray.models.vision.processor import ImageProcessor

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_OUTER_FIELDS = ("model", "stream", "stream_options", "return_token_ids", "cache_salt")
"""Fields of a completion request that this route has outside `sampling_params`."""


class ImageCodec(TokenIdCodec):
    """The `CompletionCodec` of a request with images."""

    path = GENERATE_PATH
    max_logprob_token_ids = 19
    """On this route `--max-logprobs`, 20 by default, limits them too, and the sampled token takes one place."""

    def __init__(self, request: Request, stop_token_ids: Sequence[int], image_tokens: ImageTokens):
        super().__init__(request, stop_token_ids)
        self._image_tokens = image_tokens
        self._is_verified = False

    def make_body(self, model: str, stream_interval: int = 1) -> dict[str, Any]:
        """May decode the images, which takes time. Raises DataError if they are damaged or do not match the prompt."""
        with encoding_images(self._request):
            token_ids = collapse_images(self._request, self._image_tokens)
            parts = [{"type": "image_url", "url": make_data_url(image)} for image in self._request.images]
        sampling = super().make_body(model, stream_interval)
        sampling["detokenize"] = False  # only this route can be spared the text
        if named := self._request.sampling.logprob_token_ids:
            # The route returns `logprobs` entries, the sampled token's first, and wants that many ids.
            sampling["logprob_token_ids"] = [*named, named[0]]
            sampling["logprobs"] = len(named) + 1
        outer = {name: sampling.pop(name) for name in _OUTER_FIELDS if name in sampling}
        for name in ("prompt", "return_tokens_as_token_ids"):
            sampling.pop(name, None)
        return outer | {"token_ids": token_ids, "content_parts": parts, "sampling_params": sampling}

    def parse(self, choice: dict[str, Any]) -> Iterator[TokenEvent]:
        if not self._is_verified:
            ours = self._request.prompt_ids
            theirs = tuple(choice.get("prompt_token_ids") or ())
            if theirs != ours:
                found = f"expanded the images to another prompt: {len(theirs)} tokens, where the job's has {len(ours)}"
                hint = "give it the processor files of the job's model, and no `--mm-processor-kwargs`"
                raise RemoteError(SERVER, found, hint=hint)
            self._is_verified = True
        return super().parse(choice)

    def _parse_logprob(self, logprobs: dict[str, Any], index: int, token_id: int) -> TokenLogprob:
        entry = logprobs["content"][index]
        top = {int(other["token_id"]): float(other["logprob"]) for other in entry["top_logprobs"]}
        return TokenLogprob(token_id, float(entry["logprob"]), self._select_top(top))


def make_data_url(image: Image) -> str:
    """The file itself if every reader gets the same pixels from it; otherwise a PNG of the pixels that lmray sees."""
    data = image.read_bytes()
    file = PIL.Image.open(BytesIO(data), formats=FORMATS)
    is_upright = file.getexif().get(ExifTags.Base.Orientation, 1) == 1
    kind = str(file.format).lower()
    if kind not in ("png", "jpeg") or file.mode not in ("RGB", "L") or file.has_transparency_data or not is_upright:
        output = BytesIO()
        pixels = image.decode()
        pixels.info.clear()
        pixels.save(output, "PNG", compress_level=1)
        kind = "png"
        data = output.getvalue()
    return f"data:image/{kind};base64,{base64.b64encode(data).decode()}"


def collapse_images(request: Request, image_tokens: ImageTokens) -> list[int]:
    """The prompt as the chat template wrote it: with one placeholder for each image."""
    processor = image_tokens.processor
    token_id = image_tokens.token_id
    assert processor is not None and token_id is not None  # ensured by `check_request`
    tokenizer = _load_tokenizer(processor)
    ids = list(request.prompt_ids)
    special = {index for index, token in tokenizer.added_tokens_decoder.items() if token.special} | {token_id}
    located = list(zip(request.images, image_tokens.locate(request), strict=True))
    for image, positions in reversed(located):  # from the end, so that earlier positions stay valid
        own = expand_ids(processor, image.width, image.height)
        marks = [index for index, token in enumerate(own) if token in special]
        image_marks = [index for index in marks if own[index] == token_id]
        start = positions[0] - image_marks[0] + marks[0]
        end = positions[-1] - image_marks[-1] + marks[-1] + 1
        before = _strip_text(tokenizer, ids[:start], tokenizer.decode(own[: marks[0]]), at_end=True)
        after = _strip_text(tokenizer, ids[end:], tokenizer.decode(own[marks[-1] + 1 :]), at_end=False)
        if before is None or after is None:
            raise DataError(
                f"request {request.id}", "the prompt lacks the text that the processor puts around an image"
            )
        ids = [*before, tokenizer.convert_tokens_to_ids(processor.placeholder), *after]
    return ids


def _strip_text(tokenizer: PreTrainedTokenizerBase, ids: list[int], text: str, *, at_end: bool) -> list[int] | None:
    """`ids` without `text` at their end or start; None if it is not there. Gemma 3 puts line breaks around an image,
    which may share a token with those of the prompt."""
    for count in range(min(len(text), len(ids)) + 1):
        split = len(ids) - count if at_end else count
        edge = tokenizer.decode(ids[split:] if at_end else ids[:split])
        if edge.endswith(text) if at_end else edge.startswith(text):
            rest = tokenizer.encode(edge.removesuffix(text) if at_end else edge[len(text) :], add_special_tokens=False)
            return ids[:split] + rest if at_end else rest + ids[split:]
    return None


@lru_cache(maxsize=4)
def _load_tokenizer(processor: ImageProcessor) -> PreTrainedTokenizerBase:
    """A tokenizer of its own, since requests are prepared on other threads."""
    return load_tokenizer(processor.folder, chat=False)

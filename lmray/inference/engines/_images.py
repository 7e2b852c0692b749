"""Matches a request's images with the image tokens of its prompt, so that no prompt is answered without its images."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from itertools import groupby, islice
from typing import TYPE_CHECKING

import PIL.Image

from lmray.errors import ConfigError, DataError, LmrayError
from lmray.inference.engines.base import Request
from lmray.models.vision.processor import ImageProcessor

if TYPE_CHECKING:
    from lmray.models.types import HFModel

_HINT = "encode the prompt with `encode_prompt`, and pass all its images in their order"


class ImageTokens:
    """The image tokens of one model, which may have no weights, or take only text. Unpickled without torch."""

    def __init__(self, model: HFModel):
        from lmray.models.kinds import get_image_inputs, get_model_kind

        has_tower = get_model_kind(model.config).takes_images
        self.token_id: int | None = getattr(model.config, "image_token_id", None) if has_tower else None
        inputs = get_image_inputs(model) if self.token_id is not None else None
        self.processor = inputs.processor if inputs is not None else None

    def locate(self, request: Request) -> list[list[int]]:
        """The positions of each image's tokens in the prompt. Raises DataError unless images and tokens match."""
        if self.token_id is None:
            return []
        where = f"request {request.id}"
        positions = self._find(request.prompt_ids)
        with encoding_images(request):
            expanded = [expand_ids(self.processor, image.width, image.height) for image in request.images]
        runs = [_measure_runs(self._find(ids)) for ids in expanded]  # an image may have one run for each tile or row
        if len(positions) != (expected := sum(map(sum, runs))):
            found = f"the prompt has {len(positions)} image tokens and {len(runs)} image(s)"
            raise DataError(where, found, allowed=f"{expected} image tokens", hint=_HINT)
        remaining = iter(positions)
        located = [list(islice(remaining, sum(own))) for own in runs]
        for number, (own, lengths) in enumerate(zip(located, runs, strict=True), 1):
            if _measure_runs(own) != lengths:
                raise DataError(where, f"image {number} does not have the size of its tokens in the prompt", hint=_HINT)
        return located

    def _find(self, ids: Sequence[int]) -> list[int]:
        return [index for index, token in enumerate(ids) if token == self.token_id]


def supports_images(model: HFModel) -> bool:
    """Whether the forward pass of `model` takes `images`."""
    from lmray.models.kinds import get_image_inputs, unwrap_peft

    if ImageTokens(model).processor is not None and (inputs := get_image_inputs(model)) is not None:
        with suppress(ConfigError):
            inputs.check(unwrap_peft(model).base_model)
            return True
    return False


@contextmanager
def encoding_images(request: Request) -> Iterator[None]:
    """A block that processes the images of `request`, and raises only LmrayError."""
    where = f"request {request.id}"
    try:
        yield
    except LmrayError:
        raise
    except (OSError, ValueError, SyntaxError, EOFError) as error:
        raise DataError(where, f"an image cannot be used: {error}", hint="check it with `read_image`") from error
    except Exception as error:  # out of memory included: one image must not stop the engine
        raise LmrayError(where, f"encoding its images failed: {type(error).__name__}: {error}") from error


@lru_cache(maxsize=1024)
def expand_ids(processor: ImageProcessor, width: int, height: int) -> tuple[int, ...]:
    """The token ids that replace the placeholder of an image of that size."""
    return tuple(processor.process(PIL.Image.new("RGB", (width, height)))["input_ids"][0].tolist())


def _measure_runs(positions: Sequence[int]) -> tuple[int, ...]:
    """Lengths of the runs of consecutive `positions`."""
    return tuple(len(list(run)) for _, run in groupby(position - index for index, position in enumerate(positions)))

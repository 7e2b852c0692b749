"""Matches a request's images with the image tokens of its prompt, so that no prompt is answered without its images."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from itertools import groupby, islice
from typing import Any

import PIL.Image

from lmray.engines.base import Request
from lmray.errors import ConfigError, DataError, LmrayError
from lmray.models.kinds import get_image_inputs, get_model_kind, unwrap_peft
from lmray.models.vision.processor import ImageProcessor

_HINT = "encode the prompt with `encode_prompt`, and pass all its images in their order"


class ImageTokens:
    """The image tokens of one model, which may have no weights, or take only text."""

    def __init__(self, model: Any):
        has_tower = get_model_kind(model.config).takes_images
        self.token_id: int | None = getattr(model.config, "image_token_id", None) if has_tower else None
        inputs = get_image_inputs(model) if self.token_id is not None else None
        self.processor = inputs.processor if inputs is not None else None

    def locate(self, request: Request) -> list[list[int]]:
        """The positions of each image's tokens in the prompt. Raises DataError unless images and tokens match."""
        if self.token_id is None:
            return []
        where, token_id = f"request {request.id}", self.token_id
        positions = [index for index, token in enumerate(request.prompt_ids) if token == token_id]
        runs = [_count_runs(self.processor, image.width, image.height, token_id) for image in request.images]
        if len(positions) != (expected := sum(map(sum, runs))):
            found = f"the prompt has {len(positions)} image tokens and {len(runs)} image(s)"
            raise DataError(where, found, allowed=f"{expected} image tokens", hint=_HINT)
        remaining = iter(positions)
        located = [list(islice(remaining, sum(own))) for own in runs]
        for number, (own, lengths) in enumerate(zip(located, runs, strict=True), 1):
            if _measure_runs(own) != lengths:
                raise DataError(where, f"image {number} does not have the size of its tokens in the prompt", hint=_HINT)
        return located


def supports_images(model: Any) -> bool:
    """Whether the forward pass of `model` takes `images`."""
    if ImageTokens(model).processor is not None and (inputs := get_image_inputs(model)) is not None:
        with suppress(ConfigError):
            inputs.check(unwrap_peft(model).base_model)
            return True
    return False


@contextmanager
def encoding_images(model: Any, request: Request, *, is_adapted: bool) -> Iterator[None]:
    """A block that runs the vision tower for `request`, and raises only LmrayError. `is_adapted`: the request's adapter
    changes tower or projector, so the model's feature cache does not apply."""
    inputs, where = get_image_inputs(model), f"request {request.id}"
    assert inputs is not None  # ensured by `check_request`
    cache = inputs.cache
    inputs.cache = None if is_adapted else cache
    try:
        yield
    except LmrayError:
        raise
    except (OSError, ValueError, SyntaxError, EOFError) as error:
        raise DataError(where, f"an image cannot be used: {error}", hint="check it with `read_image`") from error
    except Exception as error:  # out of memory included: one image must not stop the engine
        raise LmrayError(where, f"encoding its images failed: {type(error).__name__}: {error}") from error
    finally:
        inputs.cache = cache


@lru_cache(maxsize=4096)
def _count_runs(processor: ImageProcessor, width: int, height: int, token_id: int) -> tuple[int, ...]:
    """Lengths of the runs of image tokens for an image of that size: one for each tile or row, or just one."""
    ids = processor.process(PIL.Image.new("RGB", (width, height)))["input_ids"][0].tolist()
    return _measure_runs([index for index, token in enumerate(ids) if token == token_id])


def _measure_runs(positions: Sequence[int]) -> tuple[int, ...]:
    """Lengths of the runs of consecutive `positions`."""
    return tuple(len(list(run)) for _, run in groupby(position - index for index, position in enumerate(positions)))

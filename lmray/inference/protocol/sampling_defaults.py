"""The sampling parameters that a model's `generation_config.json` sets for requests that omit them.

The keys are those that vLLM reads. As there, `do_sample` is not one of them.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lmray.config.endpoint import GenerationConfigUse
from lmray.errors import ArtifactError, DataError
from lmray.inference.engines.base import SamplingParams
from lmray.store.storage.files import read_json

SamplingDefaults = Mapping[str, Any]
"""Values by their keys in the file, which but for `MAX_NEW_TOKENS` are the names of request fields."""
FILE = "generation_config.json"
MAX_NEW_TOKENS = "max_new_tokens"
_INTEGER_KEYS = ("top_k", MAX_NEW_TOKENS)
_KEYS = ("temperature", "top_p", "min_p", "repetition_penalty", "presence_penalty", "frequency_penalty", *_INTEGER_KEYS)


def read_sampling_defaults(folder: Path) -> dict[str, Any]:
    """The defaults of the model in `folder`, unchecked. Raises LmrayError if the file is not JSON."""
    if not (folder / FILE).is_file():
        return {}
    config = read_json(folder / FILE, hint="correct or delete the file")
    return {key: config[key] for key in _KEYS if config.get(key) is not None}


def select_sampling_defaults(
    defaults: SamplingDefaults, use: GenerationConfigUse, *, model: str, section: str
) -> dict[str, Any]:
    """The `defaults` that apply under `use`, the `generation_config` of a job's `section`. Raises ArtifactError for a
    value that no request could have."""
    if use == "ignore":
        return {}

    try:
        return {key: _check_default(key, value) for key, value in defaults.items()}
    except DataError as error:
        found = f"`{error.where}` in its {FILE} {error.found}"
        hint = f"correct the file, or set `{section}.generation_config: ignore`"
        raise ArtifactError(f"model `{model}`", found, allowed=error.allowed, hint=hint) from None


def _check_default(key: str, value: Any) -> int | float:
    """`value` in the type of its request field. Raises DataError."""
    if type(value) not in (int, float):
        raise DataError(key, f"is {value!r}", allowed="a number")
    if key not in _INTEGER_KEYS:
        SamplingParams(max_tokens=1, **{key: value})
        return float(value)

    lowest = -1 if key == "top_k" else 1
    if not float(value).is_integer() or value < lowest:
        raise DataError(key, f"is {value}", allowed=f"an integer, {lowest} or more")
    return int(value)


def describe_sampling_defaults(defaults: SamplingDefaults) -> str:
    """The line of `lmray check`."""
    if not defaults:
        return "sampling   OpenAI's defaults: temperature 1, top_p 1"
    values = ", ".join(f"{key} {value}" for key, value in defaults.items())
    return f"sampling   {values} unless a request sets them, from {FILE}"

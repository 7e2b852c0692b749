"""Sampling and output settings of batch inference."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import Field, model_validator

from lmray.config.annotations import HoldsPath
from lmray.config.base import Config

MAX_COMPLETIONS = 128
"""Maximum number of completions per prompt."""


class SamplingArgs(Config):
    """Sampling parameters, under OpenAI's names."""

    max_tokens: Annotated[int, Field(ge=1)] = 256
    """Maximum tokens per completion; `engine.max_length` may end it earlier. Unless it is written, the plan raises it
    to twice the longest reference or trained answer."""
    temperature: Annotated[float, Field(ge=0.0, le=2.0)] = 0.0
    """0: greedy decoding. Unless it is written, a trained version is sampled as it was scored."""
    top_p: Annotated[float, Field(gt=0.0, le=1.0)] = 1.0
    """Nucleus sampling: samples from the likeliest tokens whose probabilities add up to this. 1: no limit."""
    top_k: Annotated[int, Field(ge=0)] = 0
    """0: no limit."""
    min_p: Annotated[float, Field(ge=0.0, le=1.0)] = 0.0
    """Minimum probability of a sampled token, relative to the most likely token's."""
    repetition_penalty: float = 1.0
    """Divides the positive logits of tokens in the prompt and completion, and multiplies the negative ones."""
    frequency_penalty: Annotated[float, Field(ge=-2.0, le=2.0)] = 0.0
    """Subtracted from a token's logit for each time it occurs in the completion."""
    presence_penalty: Annotated[float, Field(ge=-2.0, le=2.0)] = 0.0
    """Subtracted once from the logit of each token that occurs in the completion."""
    seed: Annotated[int, Field(ge=0, lt=2**32)] = 0
    """Each completion is sampled with its own seed, derived from this one, the row number and its index, so results do
    not depend on the worker or the order."""
    stop: tuple[Annotated[str, Field(min_length=1)], ...] = ()
    """Stop strings; they are not part of the completion."""
    n: Annotated[int, Field(ge=1, le=MAX_COMPLETIONS)] = 1
    """Completions per prompt."""
    json_schema: dict[str, Any] | None = None
    """Structured output: constrains completions to JSON of this schema. Empty: free text."""

    @model_validator(mode="after")
    def _check_sampling(self):
        if self.n > 1 and self.temperature == 0.0:
            raise ValueError(f"`n: {self.n}` greedy completions would be identical; hint: set a `temperature` above 0")
        return self


class OutputFiles(Config):
    folder: Annotated[str | None, HoldsPath(is_output=True)] = None
    """Output folder, visible to every worker. Empty: `answers` in the run folder."""
    format: Literal["jsonl", "parquet", "both"] = "jsonl"
    """File format of the completions: JSON lines, Parquet, or both."""
    shard_size: Annotated[int, Field(ge=1)] = 256
    """Rows per output file. One worker generates a shard's rows concurrently and then writes the file; an interrupted
    run resumes with the missing files."""

    @property
    def suffixes(self) -> tuple[str, ...]:
        """File suffixes of each shard."""
        return ("jsonl", "parquet") if self.format == "both" else (self.format,)

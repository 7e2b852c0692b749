"""Drift detection settings of an endpoint."""

from __future__ import annotations

import re
from typing import Annotated, Literal

from pydantic import Field, field_validator

from lmray.config.base import Config


class Monitor(Config):
    sample_fraction: Annotated[float, Field(ge=0.0, le=1.0)] = 0.0
    """Fraction of completions that are scored for drift detection. 0: off."""
    retention: Annotated[int, Field(ge=0, le=100_000)] = 0
    """Number of scored completions retained in the store with their prompts, the oldest replaced first. 0: only scores
    are retained."""
    window: Annotated[int, Field(ge=20, le=10_000)] = 200
    """Scored completions of a version per comparison window; its baseline has the same size."""
    baseline: Literal["version", "adapter"] = "version"
    """`version`: each version is compared with its own first window. `adapter`: all versions are compared with the
    first version's, so a promotion that changes the completions counts as drift."""
    false_alarms: Annotated[float, Field(gt=0.0, lt=1.0)] = 0.001
    """Maximum false-positive rate: the fraction of windows that raise an alert by chance."""
    perplexity: bool = True
    """Also score completions by the base model's perplexity, which costs one more forward pass of up to 512 tokens.
    It never starts a replica: with `min_replicas: 0`, it is left out unless clients use the base model's replicas."""
    refusals: tuple[str, ...] = ()
    """Additional refusal patterns: Python regular expressions, matched at the start of a completion."""

    @field_validator("refusals")
    @classmethod
    def _compile(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        for pattern in value:
            try:
                matches_nothing = re.compile(pattern).match("") is not None
            except re.error as error:
                raise ValueError(f"`{pattern}` is not a valid regular expression: {error}") from None
            if matches_nothing:
                raise ValueError(f"`{pattern}` matches the empty string, and so every completion")
        return value

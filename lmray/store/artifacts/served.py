"""The sections of a serving job that select artifacts: served adapters, canaries and the adapter cache."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import Field, field_validator, model_validator

from lmray.config import Config, ShortForm, ShortSection, validate_name

Fraction = Annotated[float, Field(ge=0.0, le=1.0)]


class Canary(Config):
    """Canary release: routes a fraction of an adapter's requests to its next version, until that is promoted or rolled
    back for exceeding a threshold. A request that the canary fails to answer, for example by crashing its replicas,
    falls back to the current version; three such failures can be enough for a rollback."""

    stage: Literal["candidate", "staging"] = "staging"
    """Stage that holds the canary version."""
    share: Fraction = 0.05
    """Fraction of the traffic routed to the canary, from 0 (none) to 1 (all)."""
    sticky: Literal["key", "request"] = "key"
    """Traffic split: `key` pins each API key to one version; `request`, like having no key, samples per request."""
    min_requests: Annotated[int, Field(ge=10)] = 50
    """Minimum number of requests to each version before the canary's metrics can trigger a rollback."""
    max_error_increase: Fraction = 0.02
    """Rollback threshold for the error rate: the canary's fraction of failed requests minus the current version's."""
    max_latency_increase: Annotated[float, Field(ge=0.0)] = 0.5
    """Rollback threshold for the time to first token: the relative increase of its geometric mean (0.5 is 50%)."""
    max_score_drop: Annotated[float, Field(ge=0.0)] = 0.05
    """Rollback threshold for quality: the drop in the mean score sent to `POST /admin/canaries/scores`."""


class ServedAdapter(ShortSection):
    """An adapter from the model registry to serve. `NAME` alone sets `artifact`, and `NAME@STAGE` also `stage`."""

    short_form = ShortForm(
        string="artifact",
        example="`NAME@production`, or `{artifact: NAME, stage: production, merged: true}`",
    )

    artifact: str
    """Artifact name, loaded before the endpoint starts serving; or a pattern with `*`, which selects all matching
    artifacts that are compatible with the model, each loaded on its first request."""
    stage: str | None = None
    """Stage whose version is served; the endpoint follows promotions to it. Default: the latest version."""
    canary: Canary | None = None
    """Canary release: sends a fraction of the requests to the adapter's next version. Empty: off."""
    merged: bool = False
    """Merge the adapter into a copy of the base model with its own replicas, which are as fast as the base model's. A
    promotion to `stage` replaces them by a rolling update, and the adapter cannot be loaded or pinned. If false, it
    shares the base model's replicas with other adapters (multi-LoRA serving)."""

    @classmethod
    def expand_short_form(cls, value: object) -> dict[str, Any] | None:
        if isinstance(value, str) and "@" in value:
            artifact, _, stage = value.partition("@")
            return {"artifact": artifact, "stage": stage}
        return super().expand_short_form(value)

    @model_validator(mode="after")
    def _check_merged(self):
        if self.merged and self.is_pattern:
            raise ValueError(f"`{self.artifact}` is a pattern, but `merged` needs a single artifact name")
        if self.merged and self.canary is not None:
            raise ValueError("`canary` does not support merged adapters; remove `merged` or `canary`")
        return self

    @property
    def is_pattern(self) -> bool:
        return "*" in self.artifact

    @field_validator("artifact")
    @classmethod
    def _check_name(cls, value: str):
        return value if "*" in value else validate_name(value)


class AdapterCache(Config):
    """Limits of each replica's cache of loaded adapters."""

    max_bytes: Annotated[int, Field(ge=1)] = 8 * 2**30
    """Cache capacity per replica, in bytes of adapter files; the least recently used adapter is evicted first."""
    max_adapter_bytes: Annotated[int, Field(ge=1)] = 2**30
    """Maximum size of one adapter's files, in bytes; a larger adapter is not served."""
    missing_s: Annotated[float, Field(ge=0.0)] = 10.0
    """Negative caching: seconds for which an adapter that failed to load is rejected without another attempt."""

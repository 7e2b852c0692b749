"""The context that an endpoint needs for inputs as long as those that its models were trained and scored on."""

from __future__ import annotations

import math
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from lmray.errors import ArtifactError
from lmray.inference.engines.base import EngineConfig
from lmray.job.serve import SingleModelJob
from lmray.models.call import ModelCall
from lmray.store.artifacts.artifact import ArtifactRef, Artifacts
from lmray.store.storage.store import open_store

LENGTH_STEP = 1024
"""The context is a multiple of this, so that a slightly longer row in the next version needs no new replicas."""


def read_served_calls(job: SingleModelJob, base: Path) -> list[ModelCall]:
    """The calls of the job's base model, which is in `base`, and of its named adapters and their canaries.
    Raises ArtifactError."""
    registry = Artifacts(open_store(job.storage))
    calls = [ModelCall.from_folder(base)]
    for adapter in job.adapters:
        if adapter.is_pattern:
            continue
        version = registry.find(ArtifactRef(adapter.artifact, adapter.stage))
        calls.append(ModelCall.from_artifact(registry, version))
        if adapter.canary is not None:
            # An empty stage or a broken canary never stops an endpoint. The gateway reports the broken one.
            with suppress(ArtifactError):
                canary = registry.find(ArtifactRef(adapter.artifact, adapter.canary.stage))
                calls.append(ModelCall.from_artifact(registry, canary))
    return [call for call in calls if call is not None]


def compute_needed_length(calls: Iterable[ModelCall]) -> int:
    """A context in which the longest row leaves room for the longest answer; 0 if no call records its lengths."""
    longest = max(((call.max_row_tokens or 0) + (call.max_answer_tokens or 0) for call in calls), default=0)
    return math.ceil(longest / LENGTH_STEP) * LENGTH_STEP


def choose_named_length(engine: EngineConfig, needed: int, context: int | None) -> int | None:
    """The `max_length` of an engine that the job names without one; None if its default holds `needed` tokens."""
    if "max_length" in engine.model_fields_set or not engine.loads_job_model:
        return None
    length = min(needed, context or needed, getattr(engine, "cache_tokens", None) or needed)
    return length if length > engine.max_length else None


def find_length_warning(calls: Iterable[ModelCall], max_length: int) -> str | None:
    """A warning if an engine with `max_length` cannot take the longest row."""
    longest = max((call.max_row_tokens or 0 for call in calls), default=0)
    if longest <= max_length:
        return None
    found = f"it takes {max_length:,} tokens, but was trained or scored on rows of up to {longest:,}"
    return f"{found}; raise `engine.max_length`, as far as the model's context and the memory allow"

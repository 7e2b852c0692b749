"""The parts of a batch inference plan. Their field names are the keys in `plan.json`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from lmray.inference.protocol.sampling_defaults import SamplingDefaults


@dataclass(frozen=True, kw_only=True)
class ModelFacts:
    """The model that generates."""

    source: str
    """An artifact's source includes its version."""
    digest: str


@dataclass(frozen=True, kw_only=True)
class AdapterFacts:
    """An adapter that the job or its rows name."""

    name: str
    """An artifact's name includes its version."""
    digest: str


@dataclass(frozen=True, kw_only=True)
class SynthesisFacts:
    """What a synthesis job asks of its teacher, and how it selects the new rows."""

    recipe: str
    structured_output: bool = False
    """Whether the teacher answers by the recipe's JSON schema."""
    samples: int
    max_completion_tokens: int
    """The limit for all samples together."""
    held_out: int
    """The number of validation rows."""
    skipped: Mapping[str, int]
    """The number of inputs that the recipe skips, by reason."""
    skipped_lines: Sequence[str]
    remote_teacher: str | None
    """The URL of the engine's server, without credentials."""
    remote_rewards: Sequence[str]
    """The URLs of the reward servers, without credentials."""
    judges: Sequence[str] = ()
    """A summary of each judge."""
    selection: str
    """A digest of everything that turns the stored completions into the kept rows."""
    host: str | None = None
    """The teacher's host, if the teacher is a chat server."""


@dataclass(frozen=True, kw_only=True)
class DataFacts:
    """The job's prompts or requests."""

    digest: str
    """A digest of the prompts and, if they have images, of the image processor's settings."""
    rows: int
    formats: Sequence[str]
    """The lines that the plan prints about the input."""
    source_rows: Mapping[str, int] | None = None
    sampling_defaults: SamplingDefaults | None = None
    """For a job with `requests`: the model's values for the sampling parameters that a request omits."""
    synthesis: SynthesisFacts | None = None
    """None unless it is a synthesis job."""

    def to_json(self) -> dict[str, Any]:
        """Returns the plan's `data`, which has no entries for what does not apply to the job."""
        tree = {name: value for name, value in asdict(self).items() if value is not None}
        if self.synthesis is not None and not self.synthesis.structured_output:
            del tree["synthesis"]["structured_output"]
        if self.synthesis is not None and self.synthesis.host is None:
            del tree["synthesis"]["host"]
        return tree

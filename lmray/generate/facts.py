"""The parts of a batch inference plan. Their field names are the keys in `plan.json`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from lmray.common.facts import Facts
from lmray.inference.protocol.sampling_defaults import SamplingDefaults


class ModelFacts(Facts):
    """The model that generates."""

    source: str
    """An artifact's source includes its version."""
    digest: str


class AdapterFacts(Facts):
    """An adapter that the job or its rows name."""

    name: str
    """An artifact's name includes its version."""
    digest: str


class SynthesisFacts(Facts):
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


class DataFacts(Facts):
    """The job's prompts or requests."""

    digest: str
    """A digest of the prompts and, if they have images, of the image processor's settings."""
    rows: int
    formats: Sequence[str]
    """The lines that the plan prints about the input."""
    sampling_defaults: SamplingDefaults | None = None
    """For a job with `requests`: the model's values for the sampling parameters that a request omits."""

    @property
    def synthesis(self) -> SynthesisFacts | None:
        """The facts of a synthesis job; None for any other job."""
        return SynthesisFacts(self["synthesis"]) if "synthesis" in self else None

"""The `details` of a `Result`, with a type for each kind of job. All of lmray writes and reads them through these
types.

The field names are the keys of `result.json` and of `--json`. A key that a result lacks gives the field's default, as
for a stopped run, or a run of an earlier release.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, ClassVar, Self

Json = Mapping[str, Any]
Intervals = Mapping[str, Mapping[str, float]]
"""By metric, the fields of a `ScoreInterval` or a `MetricDelta` of `lmray.evaluate.confidence`."""


@dataclass(frozen=True, kw_only=True)
class Details:
    """What a result of any kind may have. A label is an evaluation's target, or else `base` or `tuned`."""

    KEPT_WITH: ClassVar[Mapping[str, str]] = {
        "groups": "group_problems",
        "parents": "kind",
        "origin": "kind",
        "deltas": "micro_batch",
        "worse": "versions",
        "values": "best",
        "unknown": "failures",
        "dropped": "data",
    }
    """Empty fields are not written, except that scripts find each of these wherever the other one is."""

    warnings: Sequence[str] = ()
    plan_warnings: Sequence[str] = ()
    leak_warnings: Sequence[str] = ()
    """Those of `plan_warnings` that are about held-out rows which the model was trained on."""
    failed: Sequence[str] = ()
    """Why a job has failed that has a result all the same, such as the errors of a pipeline's steps."""
    error: str = ""
    """The error of a submitted job that has no result."""
    intervals: Mapping[str, Intervals] = field(default_factory=dict)
    """By label, the intervals of its scores."""
    deltas: Mapping[str, Intervals] = field(default_factory=dict)
    """By label, its differences from the reference."""
    error_sheets: Mapping[str, str] = field(default_factory=dict)
    """By label, the name of the CSV file with its worst rows. A file that is not listed is an earlier attempt's."""
    baselines: Json = field(default_factory=dict)
    """Empty, or the `Baselines` of `lmray.evaluate.baseline_report`."""
    groups: Sequence[Json] = ()
    """The tables of `lmray.evaluate.group_report`."""
    group_problems: Sequence[str] = ()
    servers: Json = field(default_factory=dict)
    """By label, what was asked of a chat server; see `lmray.evaluate.hosted.usage`."""

    @classmethod
    def from_json(cls, details: Json | None) -> Self:
        """Reads `details` as those of this kind. The keys of other kinds are left out."""
        details = details or {}
        return cls(**{one.name: details[one.name] for one in fields(cls) if details.get(one.name) is not None})

    def to_json(self) -> dict[str, Any]:
        return {one.name: getattr(self, one.name) for one in fields(self) if self._is_written(one.name)}

    def _is_written(self, name: str) -> bool:
        return bool(getattr(self, name) or getattr(self, self.KEPT_WITH.get(name, name), None))


@dataclass(frozen=True, kw_only=True)
class ModelDetails(Details):
    """What a run says of the model that it has made."""

    kind: str = ""
    """`adapter` or `model`: the field that has the folder."""
    adapter: str = ""
    model: str = ""
    base: Json = field(default_factory=dict)
    parents: Sequence[str] = ()
    run_key: str = ""
    origin: Json = field(default_factory=dict)
    """What the artifact records of its data and its scores."""
    quantize: Json | None = None
    """The job's `quantization_settings`."""
    is_pruned: bool = False
    is_frozen: bool = False
    """Whether the result is the embedder that training began with, and a head."""
    has_quantized_scores: bool = False
    production: Json = field(default_factory=dict)
    """Empty, or the `ProductionComparison` of `lmray.evaluate.production_report`."""

    @property
    def is_adapter(self) -> bool:
        return self.kind == "adapter"

    @property
    def folder(self) -> str:
        """The folder of the adapter or the model. Empty if the run has made none."""
        return self.model if self.kind == "model" else self.adapter or self.model

    @property
    def score_digests(self) -> Mapping[str, str]:
        return self.origin.get("score_digests", {})


@dataclass(frozen=True, kw_only=True)
class TrainingDetails(ModelDetails):
    micro_batch: int | None = None
    early_stop: str = ""
    """When and why the training has stopped before its last step."""
    peak_memory_bytes_by_worker: Sequence[float] = ()


@dataclass(frozen=True, kw_only=True)
class FederationDetails(ModelDetails):
    rounds: int = 0
    round: int = 0
    """The round whose adapter is the result."""


@dataclass(frozen=True, kw_only=True)
class EvaluationDetails(Details):
    targets: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    """The metrics of each target."""
    reference: str = ""
    """The target from which `deltas` are measured."""
    rows: int = 0
    seen_rows: Mapping[str, int] = field(default_factory=dict)
    """By target, how many of the rows it was trained on."""
    left_out_rows: int = 0
    """The further rows that are not scored, because a model was trained on them."""
    score_digests: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    versions: Mapping[str, str] = field(default_factory=dict)
    """The `NAME@VERSION` of each target that is an artifact, if the job has `tolerances`."""
    worse: Sequence[str] = ()
    """The regressions of those versions."""
    judge: Json | None = None
    human_review: Json | None = None

    def _is_written(self, name: str) -> bool:
        return name in ("rows", "seen_rows", "intervals", "deltas") or super()._is_written(name)


@dataclass(frozen=True, kw_only=True)
class SweepDetails(Details):
    trials: int = 0
    best: str = ""
    """The id of the winner, or of the best trial so far."""
    values: Json = field(default_factory=dict)
    """The best trial's values."""
    baseline: Json | None = None
    """The `trial` with the job's own values, and its `metrics`."""
    conclusion: str = ""
    objections: Sequence[str] = ()
    """Why the registered winner was refused for production when the sweep ended; see `lmray.evaluate.verdict`."""
    production: Json = field(default_factory=dict)
    """As in `ModelDetails`, for the registered winner."""
    answer_shares: Mapping[str, float] = field(default_factory=dict)
    failures: Sequence[Json] = ()
    unknown: Sequence[Json] = ()
    """The regions of the space in which every trial has failed; see `lmray.sweep.failures`."""
    curve: Json | None = None
    """What a learning curve has found, in place of a winner."""

    def _is_written(self, name: str) -> bool:
        return name == "trials" or super()._is_written(name)


@dataclass(frozen=True, kw_only=True)
class PipelineDetails(Details):
    """Its `intervals` are by step."""

    steps: Mapping[str, Json] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class BatchDetails(Details):
    """Batch inference has `answers`, and a synthesis has `data`."""

    answers: str = ""
    """The folder of the completions."""
    digest: str = ""
    data: str = ""
    """The file of the rows that are kept."""
    data_sha256: str | None = None
    selection: str | None = None
    """The digest of the settings that have chosen those rows."""
    dropped: Mapping[str, int] = field(default_factory=dict)
    """The number of the other rows, by reason."""


_KINDS: dict[str, type[Details]] = {
    "steps": PipelineDetails,
    "targets": EvaluationDetails,
    "trials": SweepDetails,
    "rounds": FederationDetails,
    "answers": BatchDetails,
    "data": BatchDetails,
}
"""A stored result does not name its kind. Each of these keys is in the details of one kind only."""


def parse_details(details: Json) -> Details:
    """`details` with the type of their kind of job. Those that tell of no other kind are a training's."""
    cls = next((cls for key, cls in _KINDS.items() if key in details), TrainingDetails)
    return cls.from_json(details)

"""The parts `model`, `data` and `flops` of a training plan. Their field names are stored in `plan.json`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any, TypedDict, TypeVar

if TYPE_CHECKING:
    from lmray.components.adapters.base import TargetRule
    from lmray.data.spec import ConcatMode


class TeacherFacts(TypedDict):
    source: str
    revision: str | None
    digest: str
    summary: str


class EndingFacts(TypedDict):
    """What it takes to verify, score and register the saved model. The keys are stored."""

    workers: int
    memory_bytes: int
    """The peak of one worker, without a local judge and without an engine's own reservation."""


class StepFacts(TypedDict):
    """What a step on GPUs costs beside its FLOPs; see `lmray.train.planning.scaling`. The keys are stored."""

    workers: int
    share: float
    """The fraction of a step's tokens that the busiest GPU gets."""
    launch_s: float
    """The likely time in which a worker launches the kernels of a step."""
    network_s: float
    """The likely time of a step's collectives."""
    links: list[str]
    """The assumed links that the collectives use."""


@dataclass(frozen=True, kw_only=True)
class ModelFacts:
    """The plan's `model`."""

    source: str
    revision: str | None
    digest: str
    rope_scaling: dict[str, Any] | None = None
    chat_template: str | None = None
    add_tokens: Sequence[str] = ()
    chat_template_kwargs: dict[str, Any] | None = None
    vocabulary: dict[str, Any] | None = None
    vision: dict[str, Any] | None = None
    token_ids: Sequence[int] = ()
    prompts: dict[str, str] | None = None
    recovery: str | None = None
    """`sliced` if a pruning run trains the smaller model; absent if it trains the full one under masks."""
    teacher: TeacherFacts | None = None
    parameters: int
    trainable_parameters: int
    disk_bytes: dict[str, int] | None = None
    """The disk space that the run needs, by part; see `lmray.train.planning.disk.estimate_disk`."""
    host_bytes: dict[str, int] | None = None
    """What a worker holds in host memory beyond `memory_bytes`, by part."""
    target_rule: TargetRule
    parts: Sequence[str] = ()
    """Lines of the plan about experts, router and vision tower."""
    active_parameters: int | None = None
    router_aux_loss_coef: float | None = None
    calibration_rows: int | None = None
    """The training sequences on which a pruning run calibrates, at most all."""
    settings: dict[str, bool | int] | None = None
    """The job fields, by dotted key, that the plan has changed to fit its GPUs. They are no part of the run key."""
    ending: EndingFacts | None = None
    judges: Sequence[str] = ()
    step: StepFacts | None = None


class LabelFacts(TypedDict):
    """The rows of one label. The keys are stored."""

    label: str
    train: int
    eval: int
    scored: int
    """The validation rows that `evaluate.max_examples` leaves."""


class GenerationWork(TypedDict):
    """What one target's completions cost. The keys are stored in a training plan."""

    completions: int
    flops: float
    read_bytes: float
    layer_passes: float


class EosFacts(TypedDict):
    token: str | None
    id: int | None
    examples: int
    """The number of examples that end with any of the model's EOS tokens."""
    share: float


class BosFacts(TypedDict):
    token: str | None
    id: int | None
    examples: int
    """The number of examples that start with the BOS token."""
    doubled: int
    """The number of examples that start with two BOS tokens."""


class SeenFacts(TypedDict):
    """The validation rows whose input the model is trained on."""

    rows: int
    """All validation rows."""
    seen: int
    inherited: int
    """The seen rows that a version among `parents`, or an ancestor of it, was trained on."""
    parents: list[str]
    """The versions that the run continues."""
    unknown: list[str]
    """The versions in its lineage that have no fingerprints."""


@dataclass(frozen=True, kw_only=True)
class DataFacts:
    """The plan's `data`: counts of examples, sequences and tokens. The keys are stored."""

    digest: str
    formats: list[str]
    source_rows: Mapping[str, int] | None = None
    """None: not recorded; see `lmray.store.upgrade.plans.read_source_rows`."""
    train_examples: int
    eval_examples: int
    search_examples: int = 0
    dropped: int
    truncated: int
    empty: int
    """Examples without a completion token."""
    empty_rows: list[str]
    held_out_too: int = 0
    seen: SeenFacts | None = None
    names_left_out: bool = False
    bad_rows: dict[str, Any] | None = None
    row_counts: dict[str, Any] | None = None
    """None: not recorded. A new plan always has `row_counts` and `findings`."""
    findings: dict[str, Any] | None = None
    replay: dict[str, Any] | None = None
    images: dict[str, int] | None = None
    mixture: dict[str, int]
    max_length: int
    train_tokens: int
    eval_tokens: int
    supervised_tokens: int
    supervised_share: float
    tokens_median: int
    tokens_p90: int
    tokens_p95: int
    tokens_p99: int
    tokens_max: int
    rows: int
    """Sequences per epoch."""
    joined: ConcatMode | None
    prefix_sharing: dict[str, Any] | None = None
    generation: Sequence[GenerationWork] = ()
    """The work of the completions after training: the tuned model's, then the base model's if it is evaluated."""
    validation_generation: GenerationWork | None = None
    """The work of one worker's completions for `train.metric_for_best_model`, in all validations together."""
    stop: EosFacts
    """The EOS token that ends the most examples."""
    num_choices: int | None = None
    """Present if examples are decisions, which end with their one answer token and no EOS token."""
    labels: Sequence[LabelFacts] = ()
    response_problem: str | None = None
    """Why the model's answers cannot be served or scored."""
    response_warning: str | None = None
    """What text of the chat template stays in the model's answers, with a hint."""
    unknown_tokens: str | None = None
    """Which examples have text that the tokenizer has no tokens for, with a hint."""
    unparsed_tool_calls: bool = False
    """Whether the rows have tool calls, and an endpoint cannot parse them as the chat template writes them."""
    bos: BosFacts
    pooling: str | None = None
    """The task of an embedder or a reranker. Its examples are rows; lengths are those of single texts or pairs."""
    sample: dict[str, Any] | None = None
    """Only from `lmray check`: the rows sampled of its `sources`, and the sample's `warnings`. Counts are estimates."""


@dataclass(frozen=True, kw_only=True)
class Flops:
    """The plan's `flops`: the estimated work of the run."""

    step: float
    """One optimizer step, on all workers together."""
    eval: float
    """One validation pass."""
    total: float
    """The whole run."""
    token: float | None = None
    """The forward and backward pass of one token, for the MFU. None: not recorded."""
    supervised_token: float | None = None
    """What a supervised token costs in addition to `token`."""


F = TypeVar("F", ModelFacts, DataFacts, Flops)


def dump_facts(facts: ModelFacts | DataFacts | Flops) -> dict[str, Any]:
    """Returns a part of a plan as JSON. A field at its default has no entry."""
    entries = {}
    for field in fields(facts):
        value = getattr(facts, field.name)
        if value != field.default:
            entries[field.name] = value
    return entries


def parse_facts(cls: type[F], entries: Mapping[str, Any]) -> F:
    """Returns the part of a plan that has these JSON `entries`. Raises TypeError if a required entry is missing."""
    return cls(**{field.name: entries[field.name] for field in fields(cls) if field.name in entries})

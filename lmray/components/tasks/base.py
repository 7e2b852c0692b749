"""The task interface: a task scores a model's outputs on held-out examples."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Protocol, Self

from pydantic import model_validator

from lmray.config import ComponentConfig
from lmray.config.plugins import get_plugin
from lmray.data.base import Example
from lmray.store.metrics.names import is_metric, register_metric

if TYPE_CHECKING:
    import numpy as np
    import torch
    from transformers import PreTrainedTokenizerBase


ModelOutput = Literal["answers", "choices", "decisions", "episodes", "loss", "own_loss", "model", "pooling"]


@dataclass(frozen=True)
class ScoredExample:
    """One example's scores under a task; the input of `Task.aggregate`."""

    expected: str
    """The reference completion."""
    completion: str
    scores: dict[str, float]
    """What the task's `score` returned."""
    statistics: tuple[float, ...] = ()
    """What the task's `statistics` returned: the numbers from which a corpus-level metric, such as BLEU, is
    computed."""


class AddUp(Protocol):
    """Returns the total of `values`, which has a number for each example. With the index of each example's bin in
    `bins`, the last axis has the total of each bin. A bootstrap gives its resamples as an axis before that."""

    def __call__(
        self, values: Sequence[float] | np.ndarray, bins: np.ndarray | None = None, num_bins: int = 1, /
    ) -> Any: ...


def add_up_once(values: Sequence[float] | np.ndarray, bins: np.ndarray | None = None, num_bins: int = 1) -> Any:
    """The `AddUp` that counts every example once."""
    import numpy as np

    return math.fsum(values) if bins is None else np.bincount(bins, values, num_bins)


class Task(ComponentConfig):
    """Base class of the tasks. A task needs one kind of model output, scores each example and aggregates the scores."""

    needs: ClassVar[ModelOutput] = "loss"
    """What the task needs from the model.

    - `answers`: generated completions, which are passed to `score`.
    - `choices`: the log-likelihood of each choice, which is passed to `score_choices`.
    - `decisions`: the probability of each choice of a question.
    - `episodes`: conversations in which the model uses tools.
    - `pooling`: the outputs of an embedder or a reranker.
    - `loss`: only the loss on the held-out rows.
    - `own_loss`: the loss on the task's own text. The job's data is not used.
    - `model`: the model itself, which is passed to `run`. The job's data is not used.
    """

    metrics: ClassVar[tuple[str, ...]] = ()
    """The names or glob patterns of the task's metrics, without `eval.`. The data decides which metrics appear.

    A built-in task that lists no metrics reports a metric with the task's name. A plug-in must list its metrics. Higher
    values of a plug-in's metric count as better, unless `register_metric` says otherwise.
    """

    has_exact_answers: ClassVar[bool] = False
    """Whether an answer is either right or wrong, as a label is."""

    needs_idle_machine: ClassVar[bool] = False
    """Whether the task's metrics depend on the machine's load. A sweep evaluates such a task after the trials."""

    is_deferred: ClassVar[bool] = False
    """Whether scoring waits until all evaluated models have generated their completions, as it does for a judge.
    `score` is not called for such a task."""

    answer_flags: ClassVar[tuple[str, ...]] = ()
    """The flags that `flag_answer` may give. The share of the answers with a flag `NAME` is reported as `eval.NAME`.
    The first flag is that of an answer which the task cannot read."""

    @classmethod
    def __pydantic_init_subclass__(cls, **options: object) -> None:
        super().__pydantic_init_subclass__(**options)
        if cls.__module__.startswith("lmray.") or isinstance(cls.metrics, str):
            return
        for name in cls.metrics:
            if not is_metric(f"eval.{name}"):
                register_metric(f"eval.{name}", better="max", help=(cls.__doc__ or "").strip().partition("\n")[0])
        for name in cls.answer_flags:
            if not is_metric(f"eval.{name}"):
                register_metric(f"eval.{name}", better="min", unit="fraction")

    @model_validator(mode="after")
    def _check_metrics(self):
        if (not self.metrics or isinstance(self.metrics, str)) and get_plugin(type(self)):
            raise ValueError(f'`{self.name}` does not list its scores; hint: add `metrics = ("NAME",)` to the class')
        return self

    @property
    def generates(self) -> bool:
        """Whether the task samples from the model, and so needs an inference engine."""
        return self.needs in ("answers", "episodes")

    @property
    def needs_base(self) -> bool:
        """Whether the task compares the model's completions with the base model's completions."""
        return False

    @classmethod
    def list_answer_shares(cls) -> tuple[str, ...]:
        """The names, without `eval.`, of the shares that stand beside the task's scores if the model writes answers."""
        return ("cut_off", *cls.answer_flags) if cls.needs == "answers" else ()

    def reports(self, metric: str) -> bool:
        """Whether `metric`, such as `eval.f1` or `base.f1`, is among the task's `metrics`."""
        return any(fnmatchcase(metric.partition(".")[2], name) for name in self.metrics or (self.name,))

    def reports_share(self, metric: str) -> bool:
        """Whether `metric`, such as `eval.cut_off`, is among the shares that stand beside the task's scores."""
        return metric.partition(".")[2] in self.list_answer_shares()

    def check(self) -> None:
        """Raises ConfigError or DataError if a dependency, such as a package or a benchmark, is missing."""

    def for_examples(self, examples: Sequence[Example]) -> Self:
        """Returns the task with the settings that depend on `examples`, such as the labels, filled in. Raises DataError
        if the examples do not suit the task."""
        return self

    def score(self, example: Example, completion: str) -> dict[str, float]:
        """The scores of one completion by name, each from 0 to 1."""
        raise NotImplementedError(f"{self.name} does not score completions")

    def can_read(self, example: Example, completion: str) -> bool:
        """Whether the completion has the form that the task scores, such as a label, be it right or wrong. `score` must
        take an unreadable completion for a wrong one. A chat server with too many unreadable replies gets no score."""
        return True

    def flag_answer(self, example: Example, completion: str) -> tuple[str, ...]:
        """The `answer_flags` that apply to the completion."""
        return () if self.can_read(example, completion) else self.answer_flags[:1]

    def statistics(self, example: Example, completion: str) -> tuple[float, ...]:
        """Statistics that `aggregate` needs in addition to the scores."""
        return ()

    def choices(self, example: Example) -> tuple[str, ...]:
        """The example's choices. Raises DataError if it has none."""
        raise NotImplementedError(f"{self.name} has no choices")

    def score_choices(self, example: Example, log_likelihoods: Sequence[float]) -> dict[str, float]:
        """Returns the example's scores by name, each from 0 to 1. `log_likelihoods` has the log-likelihood of each
        choice, in nats."""
        raise NotImplementedError(f"{self.name} has no choices")

    def run(self, model: torch.nn.Module, tokenizer: PreTrainedTokenizerBase, *, batch_size: int) -> dict[str, float]:
        """Evaluates a loaded model, and returns its metrics by name. A metric `NAME` is reported as `eval.NAME`, and
        `NAME_stderr` holds its standard error."""
        raise NotImplementedError(f"{self.name} does not run the model itself")

    def aggregate(self, scored: Sequence[ScoredExample]) -> dict[str, float]:
        """Combines the scores of one or more examples into metrics. A metric `NAME` is reported as `eval.NAME`.

        A task that overrides this method is called once for each resample of a bootstrap. Overriding
        `aggregate_totals` is far faster.
        """
        return {name: float(value) for name, value in self.aggregate_totals(scored, add_up_once).items()}

    def aggregate_totals(self, scored: Sequence[ScoredExample], add_up: AddUp) -> dict[str, Any]:
        """The metrics as functions of the totals that `add_up` returns, so that one call serves all resamples.

        The default is the mean of each score. An example that lacks a score counts as 0.
        """
        names = {name for item in scored for name in item.scores}
        return {name: add_up([item.scores.get(name, 0.0) for item in scored]) / len(scored) for name in sorted(names)}


def average_present_scores(scored: Sequence[ScoredExample], names: Sequence[str], add_up: AddUp) -> dict[str, Any]:
    """The mean of each score of `names` over the examples that have it. A score that none has is left out."""
    means = {}
    for name in names:
        is_present = [name in item.scores for item in scored]
        if any(is_present):
            means[name] = add_up([item.scores.get(name, 0.0) for item in scored]) / add_up(is_present)
    return means

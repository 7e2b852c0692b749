"""The task interface: a task scores a model's outputs on held-out examples."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self

from pydantic import model_validator

from lmray.config import ComponentConfig
from lmray.config.plugins import get_plugin
from lmray.data.base import Example
from lmray.store.metrics.names import is_metric, register_metric

if TYPE_CHECKING:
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
    """Sufficient statistics of a corpus-level metric."""


class Task(ComponentConfig):
    """Base class of the tasks. A task needs one kind of model output, scores each example and aggregates the scores."""

    needs: ClassVar[ModelOutput] = "loss"
    """`answers`: generated completions, for `score`. `choices`: the log-likelihood of each choice, for `score_choices`.
    `loss`: only the held-out loss. Without the job's data: `own_loss`, the loss on the task's own text, and `model`,
    the model itself, for `run`. `pooling`: the outputs of an embedder or a reranker. `decisions`: the probabilities of
    the choices of a question. `episodes`: turns with tools."""

    metrics: ClassVar[tuple[str, ...]] = ()
    """Patterns of its metric names, without `eval.`; which ones appear depends on the data. Empty: the task's name,
    but a plug-in must list them. For a plug-in's, higher is better, unless `register_metric` says otherwise."""

    needs_idle_machine: ClassVar[bool] = False
    """Whether its metrics depend on machine load, so that a sweep evaluates it after its trials."""

    is_deferred: ClassVar[bool] = False
    """Whether its completions are scored after those of all targets are generated, instead of by `score`."""

    @classmethod
    def __pydantic_init_subclass__(cls, **options: Any) -> None:
        super().__pydantic_init_subclass__(**options)
        if cls.__module__.startswith("lmray.") or isinstance(cls.metrics, str):
            return
        for name in cls.metrics:
            if not is_metric(f"eval.{name}"):
                register_metric(f"eval.{name}", better="max", help=(cls.__doc__ or "").strip().partition("\n")[0])

    @model_validator(mode="after")
    def _check_metrics(self):
        if (not self.metrics or isinstance(self.metrics, str)) and get_plugin(type(self)):
            raise ValueError(f'`{self.name}` does not list its scores; hint: add `metrics = ("NAME",)` to the class')
        return self

    @property
    def generates(self) -> bool:
        """Whether it samples from the model, which takes an engine."""
        return self.needs in ("answers", "episodes")

    @property
    def needs_base(self) -> bool:
        """Whether it compares completions with those of the base model."""
        return False

    def reports(self, metric: str) -> bool:
        """Whether `metric`, such as `eval.f1` or `base.f1`, is one of those that it lists."""
        return any(fnmatchcase(metric.partition(".")[2], name) for name in self.metrics or (self.name,))

    def check(self) -> None:
        """Raise ConfigError or DataError if a dependency, such as a package or a benchmark, is missing."""

    def for_examples(self, examples: Sequence[Example]) -> Self:
        """A copy with data-dependent settings, such as labels, filled in. Raises DataError for unsuitable data."""
        return self

    def score(self, example: Example, completion: str) -> dict[str, float]:
        """The scores of one completion by name, each from 0 to 1."""
        raise NotImplementedError(f"{self.name} does not score completions")

    def statistics(self, example: Example, completion: str) -> tuple[float, ...]:
        """Statistics that `aggregate` needs in addition to the scores."""
        return ()

    def choices(self, example: Example) -> tuple[str, ...]:
        """The example's choices. Raises DataError if it has none."""
        raise NotImplementedError(f"{self.name} has no choices")

    def score_choices(self, example: Example, log_likelihoods: Sequence[float]) -> dict[str, float]:
        """The scores of one example by name, each from 0 to 1, from the log-likelihood in nats of each choice."""
        raise NotImplementedError(f"{self.name} has no choices")

    def run(self, model: torch.nn.Module, tokenizer: PreTrainedTokenizerBase, *, batch_size: int) -> dict[str, float]:
        """Metrics of a loaded model, reported as `eval.NAME`; `NAME_stderr` is the standard error of NAME."""
        raise NotImplementedError(f"{self.name} does not run the model itself")

    def aggregate(self, scored: Sequence[ScoredExample]) -> dict[str, float]:
        """Metrics over one or more examples, as `eval.NAME`. Default: each score's mean; a missing score is 0."""
        names = {name for item in scored for name in item.scores}
        return {name: sum(item.scores.get(name, 0.0) for item in scored) / len(scored) for name in sorted(names)}

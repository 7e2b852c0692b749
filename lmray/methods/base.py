"""A method says which rows it takes and what it minimises; an objective's loss is a sum and a count, never a mean.

What the sum is divided by (tokens, pairs) is counted over all ranks and micro-batches before the first backward pass,
so that 1x8, 4x2 and 8x1 rows give one curve. What a method remembers from step to step is in its companion.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Protocol

from lmray.config import MemberConfig
from lmray.data.spec import Joined
from lmray.engines.base import EngineConfig
from lmray.rewards.base import Reward

if TYPE_CHECKING:
    import torch

    from lmray.data.batching.batch import Batch

Takes = Literal["answers", "pairs", "marked", "questions"]
Gradients = Callable[[Sequence["torch.Tensor"]], tuple[float, "list[torch.Tensor]"]]
"""Of tensors that the model's layers read: the mean loss in nats/token over this step's search rows, the model in
evaluation mode, and its gradient by each; over all ranks, the same on each. No weight gets one."""


class Policy(Protocol):
    """The model that learns, as a method sees it."""

    @property
    def model(self) -> torch.nn.Module: ...

    @property
    def baseline(self) -> float:
        """What the objective's `baseline` came to in this step, or the last one."""
        ...

    def logprobs(self, batch: Batch, *, reference: bool = False) -> torch.Tensor:
        """(E,) log-likelihood in nats of the supervised tokens of each example, with gradient. `reference`: under the
        model as it was before the run, without one."""
        ...

    def token_logprobs(self, batch: Batch, *, reference: bool = False) -> torch.Tensor:
        """(N,) the same of every supervised token, row by row."""
        ...


@dataclass(frozen=True)
class Objective:
    """One thing to minimise over the trainable parameters."""

    name: str
    loss: Callable[[Policy, Batch], torch.Tensor]
    """Summed loss of a micro-batch: scalar, with gradient."""
    count: Callable[[Batch], int]
    """What the sum is divided by, over all micro-batches and ranks; known before the forward pass."""
    measures: Callable[[Policy, Batch], Mapping[str, torch.Tensor]] | None = None
    """By metric, its value for each that `count` counts, on held-out rows. None: the loss a supervised token."""
    baseline: Callable[[Policy, Batch], torch.Tensor] | None = None
    """Summed over a micro-batch, without gradient: what the losses of a step have in common, on average over all that
    `count` counts. They find it in `Policy.baseline`."""
    judged_by: str = "eval.loss"
    """Which of these says which step is best: the lowest."""


@dataclass(frozen=True)
class Asking:
    """How a method comes by answers of the model itself, round by round: so many questions, each answered several
    times; then steps that learn from what was good about the answers."""

    num_questions: int
    num_answers: int
    """To each question."""
    max_tokens: int
    """Of an answer."""
    temperature: float
    engine: EngineConfig
    """What draws them."""
    rewards: tuple[Reward, ...]
    num_learned: int
    """Answers to a question that are learned from, at most."""
    num_passes: int
    """Over the answers of a round."""
    only_finished: bool
    """Learn nothing from answers that the limit of tokens ended."""

    def steps(self, rows_per_step: int) -> int:
        """Optimizer steps of a round."""
        return -(-self.num_questions * self.num_learned * self.num_passes // rows_per_step)


class Ranks(Protocol):
    """What a companion asks of the placed model; all ranks ask together."""

    @property
    def model(self) -> torch.nn.Module: ...

    def of_first(self, tensor: torch.Tensor) -> torch.Tensor:
        """Rank 0's `tensor`, on every rank."""
        ...

    def sum_tensor(self, tensor: torch.Tensor) -> torch.Tensor:
        """`tensor` summed over all ranks, on each the same."""
        ...


class KeptModel(Protocol):
    """What becomes of a trained model in the end."""

    def model(self, adapted: Any, dtype: torch.dtype) -> Any:
        """What is kept, its weights rounded to `dtype` and held in the type of `adapted`, a whole model with its
        adapter, which is used up."""
        ...

    def record(self, folder: Path, model: Any, parent: Mapping[str, Any]) -> None:
        """Writes beside the saved `model` what was made of its `parent`."""
        ...


class Companion(ABC):
    """What a method keeps beside the model: alike on every rank, and part of every checkpoint."""

    LOG: ClassVar[str]
    """The file in the run folder that `record` goes to, one JSON object a line."""
    search_steps: int
    """Steps, from the first, that may ask for gradients."""
    settled: bool
    """Whether the model is of the kind that is kept, so that its losses can be compared with each other."""

    @abstractmethod
    def objective(self, objective: Objective) -> Objective:
        """What is minimised in place of `objective`."""
        raise NotImplementedError

    @abstractmethod
    def before_step(self, step: int, gradients: Gradients) -> None:
        """Called before optimizer step `step` (1, 2, ...)."""
        raise NotImplementedError

    @abstractmethod
    def after_step(self, step: int, learning_rate: float) -> None:
        """Called after the weights' step, where it was applied."""
        raise NotImplementedError

    @abstractmethod
    def metrics(self) -> dict[str, float]:
        """Of the last step."""
        raise NotImplementedError

    @abstractmethod
    def record(self) -> dict[str, Any]:
        """For the log, what the last step was taken with: JSON types."""
        raise NotImplementedError

    @abstractmethod
    def state(self) -> dict[str, torch.Tensor]:
        """What a resumed run needs."""
        raise NotImplementedError

    @abstractmethod
    def load(self, state: Mapping[str, torch.Tensor]) -> None:
        """Goes on from what `state` gave."""
        raise NotImplementedError

    @abstractmethod
    def kept(self) -> KeptModel:
        """What becomes of the model; holds nothing of it."""
        raise NotImplementedError


class Method(MemberConfig):
    """Base of `lmray/methods/*.py`."""

    prunes: ClassVar[bool] = False
    """Masks lie between the model's layers while it is trained, and what is kept is the smaller model."""

    takes: ClassVar[Takes] = "answers"
    """What it learns from: conversations and texts, pairs of a better and a worse answer, single answers with a mark
    that says whether they are wanted, or the model's own answers to questions (`asking`)."""
    answers: ClassVar[bool] = True
    """Whether what is kept answers questions, so that tasks can be measured on it. Else it is a whole model of another
    kind: see `kept`."""
    asks_reference: ClassVar[bool] = False
    """Whether its loss asks for the model as it was before the run."""

    @property
    def joins(self) -> Joined | None:
        """How examples are joined to rows of one length. None: each keeps to itself, and `data.packing` says whether
        several share a row."""
        return None

    @property
    def distils(self) -> bool:
        """Whether the loss takes logits of a teacher, too, at all supervised tokens at once."""
        return False

    @property
    def set_aside(self) -> float:
        """Share of the training examples that no weight is trained on: the search rows."""
        return 0.0

    @property
    def asking(self) -> Asking | None:
        """How it comes by the model's own answers, where it learns from these."""
        return None

    def lessons(self, rewards_PK: torch.Tensor) -> torch.Tensor:
        """(P, K) what is to be learned from K answers to each of P questions: the more above zero, the likelier an
        answer is to become; from one of zero nothing. The objective finds it in `batch.more["lesson"]`."""
        raise NotImplementedError(f"{self.name} learns from no answers of the model")

    @abstractmethod
    def objective(self) -> Objective:
        """What one optimizer step minimises."""
        raise NotImplementedError

    def objectives(self) -> tuple[Objective]:
        """Deprecated: use `objective`."""
        return (self.objective(),)

    def check(self, model: Any, *, steps: int) -> None:
        """Raises ConfigError where `model`, with its adapter and on the meta device, cannot be trained so in a run of
        `steps` steps."""

    def warnings(self) -> tuple[str, ...]:
        """What is no error and yet likely not meant."""
        return ()

    def pruning(self, steps: int) -> str | None:
        """How weights are removed in a run of `steps` steps, for the plan; None: none are."""
        return None

    def passes(self, steps: int) -> float:
        """The work of a run of `steps` steps, in steps that take the loss's gradient alone."""
        return steps

    def headed(self, model: Any) -> Any:
        """`model`, which may be on the meta device, with the head that is trained; here its own. Another one is trained
        with every adapter. Raises ConfigError where it cannot have that."""
        return model

    def kept(self) -> KeptModel | None:
        """What becomes of the model in the end, where no companion says so; None: what the adapter keeps."""
        return None

    def companion(self, ranks: Ranks, *, steps: int, seed: int) -> Companion | None:
        """What it keeps beside the placed model in a run of `steps` optimizer steps."""
        return None

"""Base of the training methods. A method declares the data that it takes and its objective, a loss sum with a count.

The count (tokens, pairs, completions) is summed over all ranks and micro-batches before the first backward pass, so
that 1x8, 4x2 and 8x1 rows give the same loss curve. State that a method carries from step to step lives in its
`MethodCallback`.

Shapes: a micro-batch has E examples with N supervised tokens; D is a pooled output; P prompts have K completions each.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Protocol, Self, get_args

from pydantic import model_validator

from lmray.components.methods._teacher import TeacherSpec
from lmray.components.rewards.base import Reward
from lmray.config import ComponentConfig, dump
from lmray.data.spec import ConcatMode
from lmray.inference.engines.base import EngineConfig
from lmray.inference.episodes.args import EpisodeArgs
from lmray.models.pooling.spec import PoolingTask
from lmray.store.metrics.names import get_metric

if TYPE_CHECKING:
    import torch
    from transformers import PreTrainedModel

    from lmray.data.base import Example
    from lmray.data.batching.batch import Batch
    from lmray.models.ops.distillation import SoftTargets

DataKind = Literal["answers", "pairs", "unpaired", "prompts"]

GradientFn = Callable[[Sequence["torch.Tensor"]], tuple[float, "list[torch.Tensor]"]]
"""Given tensors that the model's layers read, returns the mean loss (nats/token) on this step's search rows in
evaluation mode, and its gradient with respect to each. Both are reduced over all ranks. No weight gets a gradient."""

StepLosses = Callable[["torch.Tensor", Sequence[int], Mapping[str, "torch.Tensor"]], "torch.Tensor"]
"""Given the pooled outputs of all rows of a step, the texts of each row and their `extras`, returns each row's loss."""


# Methods lie below `lmray.train` and cannot import it. `lmray.train.step.policy.Policy` implements this protocol.
class Policy(Protocol):
    """The model being trained, as a method sees it."""

    @property
    def model(self) -> torch.nn.Module: ...

    @property
    def baseline(self) -> float | torch.Tensor:
        """The mean of `Objective.baseline` over the current training step. During validation, it is the mean over the
        latest training step."""
        ...

    def logprobs(self, batch: Batch, *, reference: bool = False) -> torch.Tensor:
        """Returns the log-probability of each example's supervised tokens, with shape (E,).

        Args:
            batch: The micro-batch.
            reference: If True, the reference model (the model before training) is used, and the result has no gradient.
                If False, the model being trained is used, and the result has a gradient.
        """
        ...

    def token_logprobs(self, batch: Batch, *, reference: bool = False) -> torch.Tensor:
        """Returns the log-probability of each supervised token, row by row, with shape (N,). `reference` selects the
        model, as in `logprobs`."""
        ...

    def reference_targets(self, batch: Batch) -> SoftTargets:
        """The reference model's predictions for the supervised tokens."""
        ...

    def teacher_targets(self, batch: Batch) -> SoftTargets:
        """The teacher's predictions for the supervised tokens. `Method.teacher_config` names the teacher."""
        ...

    def pool(self, batch: Batch) -> torch.Tensor:
        """Returns an embedder's vector or a reranker's logit for each example, with shape (E, D) and a gradient."""
        ...

    def record(self, name: str, values_N: torch.Tensor) -> None:
        """Records a metric that has a value for each supervised token of the micro-batch. `name` is a metric in
        `Objective.token_metrics`."""
        ...


@dataclass(frozen=True)
class Objective:
    """A loss to minimize over the trainable parameters."""

    name: str
    loss: Callable[[Policy, Batch], torch.Tensor]
    """Returns the summed loss of a micro-batch, as a scalar with a gradient."""
    count: Callable[[Batch], int]
    """Counts the items of a micro-batch, such as tokens or pairs, without a forward pass. The summed loss of a step is
    divided by the step's total count."""
    eval_metrics: Callable[[Policy, Batch], Mapping[str, torch.Tensor]] | None = None
    """Returns the metrics of a held-out batch by name, with a value for each item that `count` counts. If this field is
    None, validation reports the per-token loss."""
    baseline: Callable[[Policy, Batch], torch.Tensor] | None = None
    """Returns a sum over a micro-batch, such as KTO's estimate of the KL divergence. It is called without gradients
    before each step. `loss` can then read the mean over the whole step from `Policy.baseline`."""
    metric_for_best: str = "eval.loss"
    """The evaluation metric that selects the best step."""
    step_losses: StepLosses | None = None
    """Replaces `loss` in training, if a row's loss depends on the other rows of its step."""
    token_metrics: tuple[str, ...] = ()
    """The names of the metrics that `loss` passes to `Policy.record`. A step reports each metric's mean over the step's
    supervised tokens."""


@dataclass(frozen=True)
class RolloutConfig:
    """Rollout settings of an online method. A round samples completions per prompt, scores and trains on them."""

    num_prompts: int
    num_generations: int
    max_tokens: int
    temperature: float
    engine: EngineConfig
    rewards: tuple[Reward, ...]
    """The reward functions. Empty if the objective judges the completions itself; it is then the held-out metric."""
    num_trained: int
    """Maximum completions per prompt that are trained on."""
    num_iterations: int
    """Training passes over the rollouts of a round."""
    mask_truncated: bool
    """Whether completions that hit the token limit are excluded from the loss."""
    max_staleness: int = 0
    """Rounds by which the sampling policy may lag. At 1, the next round is sampled while this one is trained on. The
    objective must then correct for the older policy, from `batch.extras["sampler_logprobs"]`."""
    episodes: EpisodeArgs | None = None
    """Set if a rollout is an episode with tools, which may train as several rows. None: it is one completion."""
    num_updates: int | None = None
    """Optimizer steps per round, from which the gradient accumulation follows unless the job sets its batch size."""

    @property
    def is_scored(self) -> bool:
        """Whether rollouts have rewards, from reward functions or from their environment."""
        return bool(self.rewards or self.episodes)

    @property
    def rows_per_round(self) -> int:
        return self.num_prompts * self.num_trained * self.num_iterations

    def steps_per_round(self, rows_per_step: int) -> int:
        """The number of optimizer steps that train on the rollouts of one round."""
        return math.ceil(self.rows_per_round / rows_per_step)


@dataclass(frozen=True)
class TeacherConfig:
    """A second, frozen model whose predictions the objective reads."""

    spec: TeacherSpec
    top_k: int | None
    """The number of its likeliest tokens to keep; None: all."""
    temperature: float
    """The softmax temperature at which the top-k probabilities are computed."""
    is_cached: bool
    """Whether each example's top k are stored on disk."""


class Collectives(Protocol):
    """The part of a `ParallelModel` that a `MethodCallback` uses. All calls are collective."""

    @property
    def model(self) -> torch.nn.Module: ...

    def broadcast(self, tensor: torch.Tensor) -> torch.Tensor:
        """Rank 0's `tensor`, on every rank."""
        ...

    def all_reduce_tensor(self, tensor: torch.Tensor) -> torch.Tensor:
        """`tensor` summed over all ranks."""
        ...


class ModelFinalizer(Protocol):
    """Converts the trained model into the model that is saved."""

    def finalize(self, adapted: torch.nn.Module, dtype: torch.dtype) -> PreTrainedModel:
        """Returns the model to save.

        Args:
            adapted: The unsharded model with its adapter. It must not be used after this call.
            dtype: The dtype to which the weights are rounded. The result still holds them in the dtype of `adapted`.
                Both are float32 if 16 bits would round the adapter's update away.
        """
        ...

    def write_metadata(self, folder: Path, model: PreTrainedModel, parent: Mapping[str, Any]) -> None:
        """Writes metadata into `folder` on how the saved `model` was derived from `parent`."""
        ...


class MethodCallback(ABC):
    """A method's state beside the model, such as pruning masks. Identical on all ranks, and in every checkpoint."""

    LOG_FILE: ClassVar[str]
    """The JSONL file in the run folder that `log_entry` is appended to."""
    search_steps: int
    """The number of initial steps in which `before_step` may call its `gradients`."""
    masks_frozen: bool
    """Whether the model has its final structure, so that its losses are comparable between steps."""

    @abstractmethod
    def wrap_objective(self, objective: Objective) -> Objective:
        """The objective to minimize instead of `objective`."""
        raise NotImplementedError

    @abstractmethod
    def before_step(self, step: int, gradients: GradientFn) -> None:
        """Called before optimizer step `step` (1, 2, ...). `gradients` is collective: all ranks call it, or none."""
        raise NotImplementedError

    @abstractmethod
    def after_step(self, step: int, learning_rate: float) -> None:
        """Called after the weight update, unless that was skipped."""
        raise NotImplementedError

    @abstractmethod
    def metrics(self) -> dict[str, float]:
        """Metrics of the current state by name, which are logged with the step's."""
        raise NotImplementedError

    @abstractmethod
    def log_entry(self) -> dict[str, Any]:
        """A log entry, of JSON types, that describes the state in which the last step was taken."""
        raise NotImplementedError

    @abstractmethod
    def state_dict(self) -> dict[str, torch.Tensor]:
        """The state to store in a checkpoint."""
        raise NotImplementedError

    @abstractmethod
    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        """Restores what `state_dict` returned, when the run resumes."""
        raise NotImplementedError

    @abstractmethod
    def finalizer(self) -> ModelFinalizer:
        """The finalizer for the trained model. Holds no reference to the model."""
        raise NotImplementedError


class Method(ComponentConfig):
    """Base class of training methods. A subclass implements `objective`.

    A method trains on conversations and texts, unless it sets `data_kind`.
    """

    prunes: ClassVar[bool] = False
    """Whether the result is a smaller model."""

    data_kind: ClassVar[DataKind] = "answers"
    """The training data: `answers` (conversations and texts), `pairs` (chosen and rejected completions), `unpaired`
    (completions labeled desirable or not), or `prompts` (for the rollouts of an `OnlineMethod`)."""
    is_generative: ClassVar[bool] = True
    """Whether the result generates text, so that evaluation tasks apply. If not, `finalizer` makes a full model."""
    pooling: ClassVar[PoolingTask | None] = None
    """`embed` if the method trains an embedder, `rerank` for a reranker, and None for a language model."""
    needs_reference: ClassVar[bool] = False
    """Whether the loss needs the reference model."""
    validation_metrics: ClassVar[tuple[str, ...]] = ()
    """The names of the metrics that `Objective.eval_metrics` returns, so that sweeps and gates can use them.
    `Objective.metric_for_best` need not be listed."""

    @model_validator(mode="after")
    def _check_data_kind(self) -> Self:
        # Pydantic does not check a class variable, and a plug-in with an unknown kind would be given the wrong rows.
        kinds = get_args(DataKind)
        if self.data_kind not in kinds:
            found = f"`{self.name}` has the unknown `data_kind` `{self.data_kind}`"
            raise ValueError(f"{found}; hint: use one of {', '.join(kinds)}")
        return self

    @property
    def concat_mode(self) -> ConcatMode | None:
        """The mode in which examples are concatenated and chunked into full rows. None: examples stay separate, and
        `data.packing` decides whether several share a row."""
        return None

    @property
    def slices(self) -> bool:
        """Whether pruned units are removed as soon as they are chosen, and the smaller model is trained."""
        return False

    @property
    def trains_under_masks(self) -> bool:
        """Whether some steps train the dense model, with its pruned units masked."""
        return self.prunes and not self.slices

    @property
    def has_own_conversion(self) -> bool:
        """Whether a plug-in overrides `with_head`, `finalizer` or `make_callback`, which shape the saved model.

        The finalizer of such a method gets the whole model in memory. The value is False for a method that `slices`.
        """
        hooks = (self.with_head, self.finalizer, self.make_callback)
        # `lmray.train.saving.conversion` does the work of these modules' hooks, from folder to folder.
        known = {
            __name__,
            "lmray.components.methods._pooling",
            "lmray.components.methods._pruning",
            "lmray.components.methods.reward",
        }
        return not self.slices and any(hook.__module__ not in known for hook in hooks)

    @property
    def saves_classifier(self) -> bool:
        """Whether the result is the base model as a sequence classifier. A merge can write such a result without
        loading the model."""
        return False

    @property
    def distills(self) -> bool:
        """Whether the loss compares the logits with a teacher's, which may be the model itself in another state."""
        return False

    @property
    def teacher_config(self) -> TeacherConfig | None:
        """The teacher's settings. None if the method has no teacher, or if the model is its own teacher."""
        return None

    @property
    def reserved_fraction(self) -> float:
        """The fraction of the training examples that is set aside for the method's own search, such as the search for
        pruning masks. These examples do not train the weights."""
        return 0.0

    @property
    def rollout_config(self) -> RolloutConfig | None:
        """The rollout settings of an online method. None for an offline method."""
        return None

    def advantages(self, rewards_PK: torch.Tensor) -> torch.Tensor:
        """Turns the rewards of K completions for each of P prompts into advantages, with shape (P, K).

        Completions whose advantage is 0 are left out of training. The objective reads the advantages from
        `batch.extras["advantage"]`.
        """
        raise NotImplementedError(f"{self.name} is not an online method")

    def partial_advantages(self, rewards_PK: torch.Tensor) -> torch.Tensor:
        """Computes the advantages when some completions have no reward, which NaN marks.

        A completion without a reward is left out of its prompt's group, and gets the advantage 0. If a prompt has fewer
        than two rewards, all of its completions get the advantage 0.
        """
        advantages_PK = rewards_PK.new_zeros(rewards_PK.shape)
        for number, rewards_K in enumerate(rewards_PK):
            is_scored_K = ~rewards_K.isnan()
            if is_scored_K.sum() > 1:
                advantages_PK[number, is_scored_K] = self.advantages(rewards_K[is_scored_K][None])[0]
        return advantages_PK

    @abstractmethod
    def objective(self) -> Objective:
        """The loss that each optimizer step minimizes."""
        raise NotImplementedError

    @property
    def has_own_metrics(self) -> bool:
        """Whether validation uses rollouts or `Objective.eval_metrics`, rather than the per-token loss."""
        return self.rollout_config is not None or self.objective().eval_metrics is not None

    def has_reference(self, example: Example) -> bool:
        """Whether a validation example has a good answer, with which tasks may compare the model's answer."""
        return has_good_answer(self.data_kind, example)

    def get_metric_settings(self, metric: str) -> Mapping[str, Any]:
        """Returns the method's settings that are part of the formula of the validation metric `metric`.

        A sweep compares trials by a metric only if the trials agree in these settings. By default, the per-token loss
        depends on no setting, a metric with the unit `fraction` depends on the method's name, and any other metric
        depends on all settings.
        """
        is_token_loss = metric == "eval.loss" and self.objective().eval_metrics is None and not self.pooling
        if is_token_loss:
            return {}
        if get_metric(metric).unit == "fraction":
            return {"name": self.name}
        return dump(self)

    def check(self, model: torch.nn.Module, *, steps: int) -> None:
        """Raises ConfigError if `model` (with its adapter, on the meta device) cannot be trained for `steps` steps."""

    def get_train_defaults(self, *, is_full: bool) -> Mapping[str, Any]:
        """Returns the method's defaults for fields of the job's `train` section. `is_full` says whether the model's own
        weights are trained."""
        return {}

    def warnings(self) -> tuple[str, ...]:
        """Warnings about settings that are valid but probably unintended."""
        return ()

    def describe_pruning(self, steps: int) -> str | None:
        """A description of the pruning in a run of `steps` steps, for the plan; None if the method does not prune."""
        return None

    def count_steps_to_budget(self, steps: int) -> int:
        """Returns the step from which a pruned model has its final size, in a run of `steps` steps. Returns 0 if the
        model has its final size from the start."""
        return 0

    def estimate_step_cost(self, steps: int) -> float:
        """The compute of a run of `steps` steps, in units of one plain forward and backward step."""
        return steps

    def with_head(self, model: torch.nn.Module) -> torch.nn.Module:
        """Returns `model` with the output head to train. By default, the model keeps its own head.

        `model` may be on the meta device. A new head is trained whichever adapter the job uses.

        Raises:
            ConfigError: The model cannot take the new head.
        """
        return model

    def finalizer(self) -> ModelFinalizer | None:
        """Returns the finalizer that converts the trained model into the saved model, or None if the adapter saves the
        model. If the method has a `MethodCallback`, the callback's finalizer is used instead."""
        return None

    def make_callback(self, ranks: Collectives, *, steps: int, seed: int) -> MethodCallback | None:
        """Creates the callback that holds the method's state during a run of `steps` optimizer steps. Returns None if
        the method has no state."""
        return None


def list_validation_metrics(method: Method) -> tuple[str, ...]:
    """The metrics of each validation pass of `method`. The first selects the best step, and is a sweep's default."""
    return tuple(dict.fromkeys((method.objective().metric_for_best, *method.validation_metrics)))


def has_good_answer(kind: DataKind, example: Example) -> bool:
    """Whether the completion of an example of this `kind` is one that a model should give."""
    if kind in ("pairs", "unpaired"):  # both kinds are read alike, so either may hold labeled rows
        return example.label is not False
    if kind == "prompts":
        return example.accepted is not None or not example.has_empty_completion
    return True

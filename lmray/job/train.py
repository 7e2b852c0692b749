"""The training job and its hyperparameters."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Annotated, Any, Literal, cast, get_args

from pydantic import BeforeValidator, Field, field_validator, model_validator

from lmray.component_types import ADAPTERS, CALLBACKS, METHODS, OPTIMIZERS, SCHEDULES, SHARDINGS, TRACKERS
from lmray.components.adapters.base import Adapter
from lmray.components.methods._online import OnlineMethod
from lmray.components.methods.base import Method
from lmray.components.optim.base import OptimizerConfig
from lmray.components.schedules.base import Schedule
from lmray.components.sharding.base import Sharding
from lmray.components.tasks.base import Task
from lmray.components.trackers.base import Tracker
from lmray.config import CHOSEN, Component, ComponentConfig, Config, OmitFromRunKey
from lmray.config.search import Seed
from lmray.data.mappings.decision import Decision
from lmray.data.spec import DataSpec
from lmray.inference.episodes.args import EpisodeArgs
from lmray.job.base import EvaluateArgs, GgufType, Job, Output
from lmray.job.best_metric import FIELD, find_obstacle, find_task, list_allowed_metrics, normalize_metric
from lmray.models.spec import ModelSpec
from lmray.scheduling.resources.spec import Resources

Fraction = Annotated[float, Field(ge=0.0, le=1.0)]
DEFAULT_METHOD = "sft"
DEFAULT_SAVE_STEPS = 50
QUANTIZATION_FIELDS = {"quantize", "calibration_rows", "merge_base"}
SHARED_EPISODE_FIELDS = {*EpisodeArgs.model_fields, "rewards", "max_completion_length"}


def _name_switch(value: object) -> object:
    """YAML reads `on` and `off` as booleans."""
    if not isinstance(value, bool):
        return value
    return "on" if value else "off"


class WeightAveraging(Config):
    """An average of the trained weights over the last steps."""

    last_fraction: Annotated[float, Field(gt=0.0, le=1.0)] = 0.5
    """Fraction of the planned steps, at the end of the run, whose weights are averaged."""
    ema_decay: Annotated[float, Field(gt=0.0, lt=1.0)] | None = None
    """Decay per step of an exponential moving average (EMA), which spans about 1 / (1 - decay) steps. Empty: all steps
    count equally, as in stochastic weight averaging (SWA)."""

    def count_steps(self, steps: int) -> int:
        """The number of averaged steps in a run of `steps`."""
        return max(1, round(self.last_fraction * steps))


class TrainArgs(Config):
    global_batch_size: Annotated[Annotated[int, Field(ge=1)] | None, CHOSEN] = None
    """Sequences per optimizer step, on all workers together. It keeps the steps and the loss curve at any number of
    workers, which share out each step and accumulate gradients as needed. Null: the product of
    `per_device_train_batch_size`, `gradient_accumulation_steps` and the number of workers."""
    per_device_train_batch_size: Annotated[int, Field(ge=1), CHOSEN] = 8
    """Micro-batch size: sequences per forward pass on one worker. With `global_batch_size`, it is an upper limit,
    which the plan halves until it fits if `resources.on_oom` is `halve`."""
    gradient_accumulation_steps: Annotated[int, Field(ge=1)] = 1
    """Micro-batches per optimizer step. The loss curve depends only on the product with the micro-batch size."""
    optim: Annotated[OptimizerConfig, Component(OPTIMIZERS)] = Field(
        default=cast(Any, "adamw_torch"), validate_default=True
    )
    """The optimizer, by its Hugging Face name; see `lmray show optim`."""
    learning_rate: Annotated[float, Field(gt=0.0), CHOSEN] = 2e-4
    """The peak learning rate, which is reached at the end of the warmup."""
    lr_scheduler_type: Annotated[Schedule, Component(SCHEDULES)] = Field(
        default=cast(Any, "cosine"), validate_default=True
    )
    """The learning rate schedule after the warmup; see `lmray show schedules`. Default with `grpo`: `constant`."""
    warmup_ratio: Fraction = 0.05
    """Fraction of all steps over which the learning rate rises from zero."""
    warmup_steps: Annotated[int, Field(ge=0)] | None = None
    """Length of the warmup in optimizer steps; overrides `warmup_ratio`."""
    weight_decay: Annotated[float, Field(ge=0.0)] = 0.0
    """Weight decay of the trained matrices. Biases and norms get none."""
    max_grad_norm: Annotated[float, Field(gt=0.0)] = 1.0
    """Gradient clipping: the maximum global L2 norm."""
    gradient_checkpointing: Annotated[bool | None, OmitFromRunKey()] = None
    """Recompute the decoder layers' activations in the backward pass: less memory, about a third more time. Empty: on
    if the job does not fit its GPUs without it, or would have to be sharded."""
    activation_offloading: Annotated[bool, OmitFromRunKey()] = False
    """With `gradient_checkpointing`, keep each layer's saved input in host memory instead of on the GPU. If neither is
    set, the plan turns on both when nothing else fits a GPU. Not part of the run key."""
    neftune_noise_alpha: Annotated[float, Field(gt=0.0)] | None = None
    """NEFTune noise on the embeddings during training; its paper uses 5 to 15. Empty: off."""
    torch_compile: bool = False
    """Compile the decoder layers with `torch.compile`; `train.compile_seconds` reports the time."""
    tf32: bool = False
    """Run float32 matmuls in TF32 on Ampere and newer GPUs: faster, with a 10-bit mantissa."""
    profile: bool = False
    """Write a PyTorch profiler trace of three steps to `trace-RANK.json.gz` in the run folder. Not part of the run
    key."""
    prefix_sharing: Annotated[Literal["auto", "on", "off"], BeforeValidator(_name_switch)] = "auto"
    """Compute a prefix that examples of a micro-batch share only once. `auto`: where that is exact and saves work.
    `on`: also where it saves little, and an error where it is not exact. Not part of the run key."""
    num_train_epochs: Annotated[float, Field(gt=0.0), CHOSEN] = 1.0
    """Passes over the training data; a fraction is allowed."""
    max_steps: Annotated[int, Field(ge=0)] | None = None
    """Optimizer steps; overrides `num_train_epochs`. 0, with `method: prune`: the pruned model is not recovered."""
    eval_steps: Annotated[Annotated[int, Field(ge=1)] | None, CHOSEN] = None
    """Compute the validation loss every this many steps, and at the end. Null: at the end only."""
    save_steps: Annotated[int, Field(ge=1)] | None = None
    """Save a checkpoint every this many steps, and at the end. Empty: by `save_interval_s`; every 50 steps without
    that, and for a method that prunes or samples."""
    save_interval_s: Annotated[Annotated[float, Field(gt=0.0)] | None, OmitFromRunKey()] = 600.0
    """Also save once this many seconds have passed since the last checkpoint. Empty: by steps only. Not part of the run
    key."""
    metric_for_best_model: Annotated[str | None, CHOSEN] = None
    """The metric that selects the best step and stops early, such as `accuracy`: one of the method, or of a task in
    `evaluate.tasks`. That task then runs at each validation, on `evaluate.max_examples` rows or else on 256. Null: the
    method's validation loss or reward."""
    early_stopping_patience: Annotated[Annotated[int, Field(ge=1)] | None, CHOSEN] = None
    """Early stopping after this many evaluations without improvement. Null: off."""
    early_stopping_threshold: Annotated[float, Field(ge=0.0)] = 0.0
    """Minimum gain over the best `metric_for_best_model` that counts as an improvement, in that metric's unit."""
    load_best_model_at_end: Annotated[bool, CHOSEN] = False
    """Return the model with the best `metric_for_best_model` instead of the last."""
    weight_averaging: WeightAveraging | None = None
    """Evaluate and save an average of the weights (SWA or EMA) instead of the last step's, such as `{last_fraction:
    0.5}`. Takes 4 bytes per trained parameter. Empty: off."""
    divergence_factor: Annotated[float, Field(gt=1.0)] | None = 3.0
    """The run fails if its loss exceeds this multiple of its running median, and by at least one nat/token, for five
    consecutive steps. Empty: no limit. A NaN or infinite loss always fails it."""
    router_aux_loss_coef: Annotated[float, Field(ge=0.0)] | None = None
    """Weight of the load-balancing loss of a mixture of experts. Default: the model's own if its router is trained,
    else 0."""
    seed: Seed = 0
    """Random seed of the adapter's initialization, the order of the data, dropout and rollouts."""

    def get_warmup_ratio(self, steps: int) -> float:
        """The warmup as a fraction of a run of `steps`."""
        return self.warmup_ratio if self.warmup_steps is None else self.warmup_steps / steps

    def with_defaults(self, defaults: Mapping[str, Any]) -> TrainArgs:
        """A copy with these values, which do not count as written."""
        validated = TrainArgs.model_validate(defaults)
        values = dict(self) | {name: getattr(validated, name) for name in defaults}
        return TrainArgs.model_construct(set(self.model_fields_set), **values)

    @field_validator("metric_for_best_model")
    @classmethod
    def _normalize_metric(cls, name: str | None):
        return None if name is None else normalize_metric(name)

    @model_validator(mode="after")
    def _check_eval_steps(self):
        is_off = self.eval_steps is None and "eval_steps" in self.model_fields_set
        for name in ("early_stopping_patience", "load_best_model_at_end"):
            if getattr(self, name) and is_off:
                raise ValueError(f"`{name}` needs periodic evaluation; hint: set `eval_steps`, like `eval_steps: 50`")
        return self


class TrainJob(Job):
    kind: Literal["train"] = "train"
    model: ModelSpec
    """The base model to fine-tune."""
    data: DataSpec
    """The training and validation data."""
    method: Annotated[Method, Component(METHODS, default=DEFAULT_METHOD)] = Field(
        default=cast(Any, DEFAULT_METHOD), validate_default=True
    )
    """The training objective, such as `sft` or `dpo`; see `lmray show methods`."""
    adapter: Annotated[Adapter, Component(ADAPTERS, default="lora")] = Field(
        default=cast(Any, "lora"), validate_default=True
    )
    """The weights that are trained, such as `lora`, or `full` for all; see `lmray show adapters`."""
    sharding: Annotated[Sharding, Component(SHARDINGS, default="auto")] = Field(
        default=cast(Any, "auto"), validate_default=True
    )
    """How the model is distributed over the workers; `auto` chooses. See `lmray show sharding`."""
    train: TrainArgs = Field(default_factory=lambda: TrainArgs())
    """Hyperparameters, and how often to evaluate and to save checkpoints."""
    evaluate: EvaluateArgs = EvaluateArgs()
    """The tasks on which the result is evaluated after training."""
    resources: Resources = Resources()
    """The number of workers, the hardware of each, and fault tolerance."""
    output: Output | None = None
    """Registers the result in the model registry. Default: under the job's name. Null: it stays in the run folder."""
    report_to: tuple[Annotated[Tracker, Component(TRACKERS)], ...] = ()
    """Experiment trackers, in addition to the run's own report; see `lmray show trackers`."""
    callbacks: tuple[Annotated[ComponentConfig, Component(CALLBACKS)], ...] = ()
    """Plug-ins that run around the training steps, in this order; see `lmray show callbacks`."""

    @property
    def artifact_kind(self) -> Literal["adapter", "model"]:
        """The kind of artifact that the job produces: an adapter or a full model."""
        return "model" if self.method.prunes or not self.method.is_generative else self.adapter.artifact_kind

    @property
    def merges_adapter(self) -> bool:
        """Whether it trains an adapter, and saves a full model with that adapter merged in."""
        return self.artifact_kind == "model" and self.adapter.artifact_kind == "adapter"

    @property
    def trains_new_head(self) -> bool:
        """Whether its method replaces the output head of a language model, as a reward model's does."""
        return not (self.method.is_generative or self.method.pooling)

    @property
    def fits_head(self) -> bool:
        """Whether it tunes an embedder on decisions, and gives it a linear head with which it decides.

        With the task `retrieval`, a decision's label is a document that its input must find."""
        is_decision = self.method.pooling == "embed" and self.has_only_decisions
        return is_decision and not self.evaluate.is_pooling

    @property
    def has_only_decisions(self) -> bool:
        """Whether every training source has the mapping `decision`, as an embedder needs to decide."""
        return all(isinstance(source.mapping, Decision) for source in self.data.train)

    @property
    def awaits_decisions(self) -> bool:
        """Whether it has the task `decision`, and leaves the mappings of its training sources to the plan."""
        has_task = any(task.needs == "decisions" for task in self.evaluate.tasks)
        return has_task and all("mapping" not in source.model_fields_set for source in self.data.train)

    @property
    def awaits_tasks(self) -> bool:
        """Whether it leaves `evaluate.tasks` to the plan."""
        return "tasks" not in self.evaluate.model_fields_set and not self.lacks_validation

    @property
    def lacks_validation(self) -> bool:
        """Whether it has no validation set, and does not leave that to the plan."""
        return self.data.eval is None and "eval" in self.data.model_fields_set

    @property
    def quantize(self) -> str | None:
        return self.output and self.output.quantize

    @property
    def quantization_settings(self) -> dict[str, Any] | None:
        """All that a quantized result depends on, beyond the run key."""
        return self.output.model_dump(include=QUANTIZATION_FIELDS) if self.output and self.quantize else None

    @property
    def has_token_loss(self) -> bool:
        """Whether the result's `eval.loss` is the per-token cross-entropy, and not the method's own objective."""
        return bool(self.quantize) or not self.method.get_metric_settings("eval.loss")

    @property
    def best_metric(self) -> str:
        """The validation metric that selects the best step."""
        return self.train.metric_for_best_model or self.method.objective().metric_for_best

    @property
    def validation_task(self) -> Task | None:
        """The task that runs at each validation, if `best_metric` is a task's."""
        metric = self.train.metric_for_best_model
        return None if metric is None else find_task(self, metric)

    @property
    def result_folder(self) -> str:
        """The name of the result in the run folder."""
        return "quantized" if self.quantize else self.artifact_kind

    @property
    def unregistered_output(self) -> Output | None:
        """The `output` of a trial: the same result, without an artifact."""
        return self.output.model_copy(update={"registry": False}) if self.output and self.quantize else None

    @property
    def can_shard_quantized(self) -> bool:
        """Whether the job is QLoRA in the form that its strategy, if it is `fsdp2` or `auto`, can shard."""
        adapter = self.adapter
        is_plain_lora = adapter.name == "lora" and not (
            adapter.init_reads_base or adapter.init_reads_quantization_error
        )
        is_nf4_adapter = self.model.quantization == "nf4" and not self.merges_adapter
        return self.sharding.name in ("auto", "fsdp2") and is_nf4_adapter and is_plain_lora

    @property
    def has_episodes(self) -> bool:
        """Whether its method or its evaluation runs episodes with tools."""
        return any(isinstance(part, EpisodeArgs) and part.has_episodes for part in (self.method, *self.evaluate.tasks))

    @property
    def save_steps(self) -> int | None:
        """The steps between checkpoints. None if only the time decides."""
        if self.train.save_steps is not None:
            return self.train.save_steps

        # An online method stores its rollouts for this many steps, and a mask search saves by steps only.
        needs_steps = self.method.rollout_config is not None or self.method.prunes
        return DEFAULT_SAVE_STEPS if needs_steps or self.train.save_interval_s is None else None

    def saves_at(self, step: int) -> bool:
        """Whether `save_steps` asks for a checkpoint after `step`."""
        return self.save_steps is not None and step % self.save_steps == 0

    @property
    def data_parallel_size(self) -> int:
        """The most workers that share out a step. A context-parallel group has the same sequences, so it is one."""
        return max(1, self.resources.workers.max // self.sharding.context_parallel_size)

    @property
    def global_batch_size(self) -> int:
        """Sequences per optimizer step of a new run. A resumed run keeps those of its first plan."""
        args = self.train
        rows_per_worker = args.per_device_train_batch_size * args.gradient_accumulation_steps
        return args.global_batch_size or rows_per_worker * self.data_parallel_size

    @property
    def micro_batch_size(self) -> int:
        """The most sequences in a forward pass, which are no more than a worker's share of a step."""
        args = self.train
        if args.global_batch_size is None:
            return args.per_device_train_batch_size
        fewest_workers = max(1, self.resources.workers.min // self.sharding.context_parallel_size)
        return min(args.per_device_train_batch_size, math.ceil(args.global_batch_size / fewest_workers))

    def resize_micro_batch(self, size: int) -> dict[str, int] | None:
        """The settings, by dotted key, for micro-batches of `size` and the same global batch; None if none exist."""
        args = self.train
        settings = {"train.per_device_train_batch_size": size}
        if args.global_batch_size is not None and args.gradient_accumulation_steps == 1:
            return settings

        rows_per_worker = args.per_device_train_batch_size * args.gradient_accumulation_steps
        if rows_per_worker % size:
            return None
        return settings | {"train.gradient_accumulation_steps": rows_per_worker // size}

    def with_planned(self, settings: Mapping[str, bool | int]) -> TrainJob:
        """A copy with the `settings` of `train` and `evaluate`, by dotted key, that a plan has chosen for its machines.
        The copy is not to be hashed or stored, since another attempt may choose otherwise."""
        job = self
        for key, value in settings.items():
            section, _, name = key.partition(".")
            job = job.model_copy(update={section: getattr(job, section).model_copy(update={name: value})})
        return job

    @property
    def method_defaults(self) -> dict[str, Any]:
        """The fields of `train` that the job leaves to its method, with their values."""
        defaults = dict(self.method.get_train_defaults(is_full=self.adapter.artifact_kind == "model"))
        rollout = self.method.rollout_config
        has_batch_size = self.train.global_batch_size or "per_device_train_batch_size" in self.train.model_fields_set
        if rollout and rollout.num_updates and not has_batch_size:
            rows_per_pass = self.train.per_device_train_batch_size * self.data_parallel_size
            steps = math.ceil(rollout.rows_per_round / (rollout.num_updates * rows_per_pass))
            defaults["gradient_accumulation_steps"] = steps
        return {name: value for name, value in defaults.items() if name not in self.train.model_fields_set}

    @field_validator("report_to")
    @classmethod
    def _check_unique(cls, value: tuple[Tracker, ...]):
        names = [tracker.name for tracker in value]
        if len(set(names)) < len(names):
            raise ValueError(f"names a tracker twice: {', '.join(names)}")
        return value

    def _omit_open_fields(self, tree: dict[str, Any]) -> None:
        if self.train.gradient_checkpointing is None and "activation_offloading" not in self.train.model_fields_set:
            tree.get("train", {}).pop("activation_offloading", None)
        if getattr(self.method, "counts_calibration_tokens", False):
            tree.get("method", {}).pop("calibration_rows", None)

    @model_validator(mode="before")
    @classmethod
    def _name_written_output(cls, value: Any):
        output = value.get("output") if isinstance(value, Mapping) else None
        if isinstance(output, Mapping) and "artifact" not in output and "name" in value:
            return {**value, "output": {"artifact": value["name"], **output}}
        return value

    @model_validator(mode="after")
    def _add_output(self):
        if "output" not in self.model_fields_set:
            object.__setattr__(self, "output", Output(artifact=self.name))
        return self

    @model_validator(mode="after")
    def _apply_method_defaults(self):
        if defaults := self.method_defaults:
            object.__setattr__(self, "train", self.train.with_defaults(defaults))
        return self

    @model_validator(mode="after")
    def _share_episodes(self):
        """Gives the task `episodes` the method's tools, rewards and limits."""
        if not (isinstance(self.method, EpisodeArgs) and self.method.has_episodes):
            return self

        tasks = []
        for task in self.evaluate.tasks:
            if isinstance(task, EpisodeArgs) and not task.has_episodes:
                own = task.model_fields_set - {"tools", "environment"}
                values = dict(task) | {name: getattr(self.method, name) for name in SHARED_EPISODE_FIELDS - own}
                tasks.append(type(task).model_construct(own, **values))
            else:
                tasks.append(task)
        object.__setattr__(self, "evaluate", self.evaluate.model_copy(update={"tasks": tuple(tasks)}))
        return self

    @model_validator(mode="after")
    def _check_rollouts(self):
        rollout = self.method.rollout_config
        num_workers = self.resources.rollout_workers
        if isinstance(self.method, OnlineMethod) and not (self.method.rewards or self.method.environment):
            hint = "`method.rewards: [exact_match]`, or a `method.environment` with `get_reward`"
            raise ValueError(f"`{self.method.name}` has no rewards; hint: {hint}")
        if num_workers and rollout is None:
            found = f"`resources.rollout_workers` needs an online method (`grpo`, `raft`), not `{self.method.name}`"
            raise ValueError(f"{found}; hint: remove it")
        if num_workers and self.adapter.artifact_kind == "model":
            raise ValueError("`resources.rollout_workers` are sent adapters, not full models; hint: remove it")
        if rollout is not None:
            rollout.engine.check_outside_endpoint()
        if rollout is not None and rollout.engine.name not in ("auto", "native") and not num_workers:
            raise ValueError(f"`{rollout.engine.name}` needs its own workers; hint: `resources.rollout_workers: 1`")
        if rollout is not None and (self.resources.gpus_per_rollout_worker or 1) > 1 and rollout.engine.name != "vllm":
            found = f"`resources.gpus_per_rollout_worker` is {self.resources.gpus_per_rollout_worker}"
            raise ValueError(f"{found}, and only vLLM splits a model; hint: `method.engine.name=vllm`")
        if rollout is not None and rollout.max_staleness and not num_workers:
            found = "`method.max_staleness` needs workers that sample while the others train"
            raise ValueError(f"{found}; hint: `resources.rollout_workers: 1`")
        if rollout is not None and rollout.max_staleness and rollout.temperature != 1:
            found = "`method.max_staleness` corrects with log-probabilities that engines report for temperature 1"
            raise ValueError(f"{found}, not {rollout.temperature:g}; hint: remove it")
        return self

    @model_validator(mode="after")
    def _check_global_batch_size(self):
        args = self.train
        if args.global_batch_size is None or args.gradient_accumulation_steps == 1:
            return self

        factors = (args.per_device_train_batch_size, args.gradient_accumulation_steps, self.data_parallel_size)
        if math.prod(factors) != args.global_batch_size:
            product = f"micro-batch size x gradient accumulation x workers is {' x '.join(map(str, factors))}"
            found = f"`train.global_batch_size` is {args.global_batch_size}, but {product}"
            hint = "`train.gradient_accumulation_steps=1` leaves accumulation to the global batch size"
            raise ValueError(f"{found}; hint: {hint}; or `train.global_batch_size=null`")
        return self

    @model_validator(mode="after")
    def _check_zero_steps(self):
        if self.train.max_steps != 0:
            return self
        if self.method.name != "prune":
            found = f"`train.max_steps: 0` leaves `{self.method.name}` nothing to do; only `prune` works without steps"
            raise ValueError(f"{found}; hint: `train.max_steps: null` trains for `train.num_train_epochs`")
        if not self.method.slices:
            found = "`train.max_steps: 0` leaves no step to train under masks"
            raise ValueError(f"{found}; hint: set `method.recovery=sliced method.distill=0`")
        return self

    @model_validator(mode="after")
    def _check_weight_averaging(self):
        if self.train.weight_averaging is None:
            return self
        adapter = self.adapter
        optim = self.train.optim
        changes_weights = type(adapter).after_step is not Adapter.after_step
        for applies, name, reason, instead in (
            (
                self.method.trains_under_masks,
                self.method.name,
                "an average would restore pruned weights",
                "method: sft",
            ),
            (changes_weights, adapter.name, "it changes which weights are trained", "adapter: lora"),
            (optim.is_schedule_free, optim.name, "it averages the weights itself", "train.optim: adamw_torch"),
            (self.sharding.has_master_weights, self.sharding.name, "its engine owns the weights", "sharding: fsdp2"),
        ):
            if applies:
                found = f"`train.weight_averaging` does not work with `{name}`: {reason}"
                raise ValueError(f"{found}; hint: `train.weight_averaging: null`, or `{instead}`")
        return self

    @model_validator(mode="after")
    def _check_activation_offloading(self):
        if self.train.activation_offloading and (self.train.torch_compile or not self.train.gradient_checkpointing):
            found = "`train.activation_offloading` moves what gradient checkpointing saves of uncompiled layers"
            raise ValueError(f"{found}; hint: set `train.gradient_checkpointing=true train.torch_compile=false`")
        return self

    @model_validator(mode="after")
    def _check_pooling(self):
        for applies, what, instead in (
            (self.adapter.name not in ("lora", "full"), f"`{self.adapter.name}`", "`adapter: lora` or `full`"),
            (getattr(self.adapter, "init_from", None), "`adapter.init_from`", "`model.source: artifact:NAME`"),
            (self.data.packing, "`data.packing`", "remove it; texts are batched by length"),
            (self.data.replay, "`data.replay`", "add the source to `data.train`"),
            (self.model.attn_implementation not in ("auto", "sdpa", "eager"), "padding-free attention", "use `auto`"),
            (self.sharding.context_parallel_size > 1, "`sharding.context_parallel`", "remove it"),
            (self.train.neftune_noise_alpha, "NEFTune", "remove `train.neftune_noise_alpha`"),
            (self.train.prefix_sharing == "on", "`train.prefix_sharing`", "remove it"),
            (self.output and self.output.merge_base, "`output.merge_base`", "remove it"),
        ):
            if applies and self.method.pooling:
                raise ValueError(f"`{self.method.name}` does not work with {what}; hint: {instead}")
        return self

    @model_validator(mode="after")
    def _check_head(self):
        has_task = any(task.needs == "decisions" for task in self.evaluate.tasks)
        if self.method.pooling == "rerank" and (has_task or self.has_only_decisions):
            hint = "`method=embed` with an embedder as `model.source`, like sentence-transformers/all-MiniLM-L6-v2"
            raise ValueError(f"`{self.method.name}` scores pairs of texts, and cannot learn decisions; hint: {hint}")
        if self.method.pooling != "embed":
            return self

        if has_task and not (self.has_only_decisions or self.awaits_decisions):
            found = "the task `decision` needs the mapping `decision` in every source of `data.train`"
            hint = "`lmray new train FILE --model EMBEDDER` writes such a job; or `evaluate.tasks=[retrieval]`"
            raise ValueError(f"{found}; hint: {hint}")
        others = [task.name for task in self.evaluate.tasks if task.needs != "decisions"]
        if self.fits_head and others:
            found = f"the task `{others[0]}` does not apply to an embedder that decides"
            raise ValueError(f"{found}; hint: `evaluate.tasks=[decision]`")
        return self

    @model_validator(mode="after")
    def _check_quantize(self):
        if self.quantize and (self.adapter.virtual_tokens or not self.method.is_generative):
            name = self.adapter.name if self.adapter.virtual_tokens else self.method.name
            raise ValueError(f"`{name}` leaves no language model to quantize; hint: `output.quantize: null`")
        if self.quantize in get_args(GgufType) and self.evaluate.engine is not None:
            raise ValueError("`evaluate.engine` does not load a GGUF result; hint: `evaluate.engine: null`")
        return self

    @model_validator(mode="after")
    def _check_evaluation(self):
        if self.evaluate.is_pooling and not self.method.pooling and "method" in self.model_fields_set:
            raise ValueError(f"the task `retrieval` needs `method: embed` or `rerank`, not `{self.method.name}`")
        has_own_task = self.evaluate.is_pooling or self.fits_head or self.awaits_decisions
        if self.evaluate.tasks and self.method.pooling and not has_own_task:
            raise ValueError(f"`{self.method.name}` has one task; hint: `evaluate: {{tasks: [retrieval]}}`")
        if self.evaluate.tasks and self.trains_new_head:
            raise ValueError(
                f"`{self.method.name}` trains a model that does not generate text; hint: `evaluate: {{tasks: []}}`"
            )
        if self.lacks_validation and (self.evaluate.needs_data or self.train.eval_steps):
            raise ValueError("evaluates but has no validation set; hint: add `eval: {split: 0.1}` under `data`")
        engine = self.evaluate.engine
        if engine is not None:
            engine.check_outside_endpoint()
        if engine is not None and not self.awaits_tasks and not any(task.generates for task in self.evaluate.tasks):
            raise ValueError("has an `evaluate.engine`, but no task that generates completions; hint: remove it")
        if engine is not None and not engine.loads_job_model:
            raise ValueError(f"engine `{engine.name}` does not load the trained model; hint: `evaluate.engine: vllm`")
        return self

    @model_validator(mode="after")
    def _check_best_metric(self):
        metric = self.train.metric_for_best_model
        if metric is None:
            return self

        found = f"`{FIELD}` is `{metric}`"
        if self.lacks_validation:
            raise ValueError(f"{found}, but there is no validation set; hint: add `eval: {{split: 0.1}}` under `data`")
        if not self.awaits_tasks and (obstacle := find_obstacle(self, metric)):
            allowed = ", ".join(list_allowed_metrics(self))
            hint = f"name one of these, or set `{FIELD}=null`; `lmray show tasks` lists tasks with other metrics"
            raise ValueError(f"{found}, but {obstacle}; this job allows {allowed}; hint: {hint}")
        return self

"""The `resources` section of a job: the number of workers, fixed or elastic, and the resources of each."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, PlainValidator, field_serializer, model_serializer, model_validator

from lmray.config import Config


class Workers(Config):
    """A number, or `{min: 1, max: 4}` for elastic training: the run starts with as many workers as fit, and restarts
    from its last checkpoint when that number changes.

    The global batch is `train.global_batch_size`, or else that of `max` workers. So the loss curve does not depend on
    the number of workers, except through dropout or noise, which each worker samples itself.
    """

    min: Annotated[int, Field(ge=1)]
    """Minimum number of workers; with fewer, the run waits."""
    max: Annotated[int, Field(ge=1)]
    """Maximum number of workers. May exceed the cluster's current size, since nodes may join."""
    resize_interval_s: Annotated[float, Field(gt=0.0)] = 60.0
    """Seconds between checks for capacity to add workers. Scaling up costs a restart and the steps since the last
    checkpoint, so avoid short intervals."""

    @model_validator(mode="before")
    @classmethod
    def _from_number(cls, value: object):
        if isinstance(value, (Mapping, Workers)):
            return value
        if isinstance(value, bool) or not isinstance(value, int) or value < 1:
            raise ValueError(f"{value!r} is not a number of workers; hint: a positive integer, or `{{min: 1, max: 4}}`")
        return {"min": value, "max": value}

    @model_validator(mode="after")
    def _check_order(self):
        if self.min > self.max:
            raise ValueError(f"`min` {self.min} is above `max` {self.max}")
        return self

    @model_serializer(mode="wrap")
    def _serialize(self, handler) -> Any:
        return self.max if self == _make_fixed(self.max) else handler(self)

    @classmethod
    def __get_pydantic_json_schema__(cls, schema, handler) -> dict[str, Any]:
        return {"anyOf": [{"type": "integer", "minimum": 1}, super().__get_pydantic_json_schema__(schema, handler)]}

    @property
    def elastic(self) -> bool:
        """Whether the number of workers may change during the run."""
        return self.min < self.max

    def clamp(self, capacity: int) -> int:
        """The number of workers to run if the cluster has capacity for `capacity`."""
        return max(self.min, min(self.max, capacity))

    def __str__(self) -> str:
        return f"{self.min} to {self.max}" if self.elastic else str(self.max)


def _make_fixed(count: int) -> Workers:
    return Workers(min=count, max=count)


ONE_WORKER = _make_fixed(1)


def _parse_gpu_count(value: object) -> float | Literal["auto"]:
    """Validates `gpus_per_worker`, which is a number or `auto`.

    With a union type, pydantic would report a wrong value once for each alternative.
    """
    if value == "auto":
        return "auto"
    try:
        count = float(str(value))
    except ValueError:
        count = math.nan

    if not 0 <= count < math.inf:
        raise ValueError(f"{value!r} is not a number of GPUs; hint: `auto`, or a number that is 0 or greater")
    if count > 1 and count != int(count):
        raise ValueError(f"{count:g} GPUs cannot be reserved; hint: a whole number, or a fraction below 1 such as 0.5")
    return int(count) if count == int(count) else count


GpuCount = Annotated[float, Field(ge=0)] | Literal["auto"]

_LABEL = r"(?:[A-Za-z0-9](?:[\w.-]{0,61}[A-Za-z0-9])?)"
_LABEL_KEY = re.compile(rf"(?:[a-z0-9.-]{{1,253}}/)?{_LABEL}", re.ASCII)
_LABEL_CONDITION = re.compile(rf"!?(?:{_LABEL}?|in\({_LABEL}?(?:, ?{_LABEL}?)*\))", re.ASCII)


def _check_selector(selector: dict[str, str]) -> dict[str, str]:
    for key, condition in selector.items():
        if not _LABEL_KEY.fullmatch(key):
            raise ValueError(f"`{key}` is not a label key; hint: a name like `zone` or `ray.io/market-type`")
        if not _LABEL_CONDITION.fullmatch(condition):
            hint = "write `value`, `!value`, `in(a,b)` or `!in(a,b)`"
            raise ValueError(f"`{condition}` is not a condition on label `{key}`; hint: {hint}")
    return selector


class Resources(Config):
    """The number of workers, and the hardware that each of them reserves."""

    workers: Workers = ONE_WORKER
    """Number of workers, or a `{min, max}` range for elastic training."""
    gpus_per_worker: Annotated[GpuCount, PlainValidator(_parse_gpu_count, json_schema_input_type=GpuCount)] = "auto"
    """GPUs per worker. `auto`: one if the machine or the cluster that runs the job has a GPU or can add one, else none.
    A worker computes on one GPU; a `vllm` replica splits its model across all of its GPUs. A fraction such as 0.5 lets
    single-worker runs, such as sweep trials, and `vllm` replicas share a GPU."""
    cpus_per_worker: Annotated[int, Field(ge=1)] | None = None
    """CPU cores that each worker reserves and uses. Default: its GPUs' share of a node's cores, or without GPUs the
    smallest node's cores, split evenly; fewer if the cluster's endpoints do not leave that many."""
    memory_per_worker_gib: Annotated[float, Field(gt=0)] | None = None
    """Host memory that Ray reserves per worker, in GiB. It affects placement and is not a limit."""
    accelerator_type: Annotated[str, Field(pattern=r"^[\w.-]+$")] | None = None
    """GPU type, as Ray names it: `H100`, `A100-80G`, `L4`. Default: any."""
    label_selector: Annotated[dict[str, str], AfterValidator(_check_selector)] = Field(default_factory=dict)
    """Labels that a worker's node must have, in Ray's syntax: `{ray.io/market-type: spot, zone: "in(a,b)", pool:
    "!serving"}`."""
    rollout_workers: Annotated[int, Field(ge=0)] = 0
    """Online RL: number of extra workers that only generate rollouts. 0: the training workers alternate between
    rollouts and steps."""
    gpus_per_rollout_worker: Annotated[int, Field(ge=1)] | None = None
    """GPUs of one node across which `vllm` splits a rollout worker's model. For each, the worker gets the cores and the
    memory of a training worker. Default: it has the size of a training worker."""
    max_failures: Annotated[int, Field(ge=0)] = 3
    """Maximum restarts of a run, or of each trial of a sweep, from the last checkpoint after a failure. Preemptions and
    resizes neither count nor reset the count. A job that you start again counts from zero."""
    on_oom: Literal["fail", "halve"] = "halve"
    """Response to running out of memory in training. `fail`: stop and report what would fit. `halve`: resume from the
    last checkpoint with half the micro-batch size and the same global batch, so that the loss curve is unchanged."""
    async_checkpoints: bool = False
    """Write and upload checkpoints in the background while training continues. GPU workers do so anyway if host memory
    can hold a copy of the state; otherwise a worker's temporary folder needs space for two checkpoints."""
    step_timeout_s: Annotated[float, Field(gt=0)] | None = 1800.0
    """Hang timeout, in seconds: a training worker must finish a micro-batch, an evaluation batch or a checkpoint file
    within it. Otherwise it dumps its thread stacks to `stacks-RANK.txt` in the run folder and exits, and the group
    restarts. Waiting for storage and compiling do not count. Empty: no timeout."""
    price_per_worker_hour: Annotated[float, Field(ge=0.0)] | None = None
    """Hourly price of one worker, in any currency, for cost estimates and the metric `run.cost`."""

    @field_serializer("gpus_per_worker")
    def _serialize_gpus(self, value: GpuCount) -> Any:
        return value

    @model_validator(mode="after")
    def _check_fractional_gpus(self):
        if 0 < self.num_gpus < 1 and self.workers.max > 1:
            found = f"{self.workers} workers cannot share GPUs with each other"
            raise ValueError(f"{found}; hint: `gpus_per_worker: 1`, or `workers: 1`")
        return self

    @model_validator(mode="after")
    def _check_accelerator(self):
        if self.accelerator_type and not self.num_gpus:
            found = f"`accelerator_type` is {self.accelerator_type}, but a worker has no GPU"
            raise ValueError(f"{found}; hint: `gpus_per_worker: 1`, or `accelerator_type: null`")
        return self

    @model_validator(mode="after")
    def _check_rollout_gpus(self):
        if self.gpus_per_rollout_worker and not (self.rollout_workers and self.num_gpus == 1):
            found = "`gpus_per_rollout_worker` needs rollout workers, beside training workers with one GPU each"
            raise ValueError(f"{found}; hint: `rollout_workers: 1` and `gpus_per_worker: 1`, or remove it")
        return self

    @property
    def num_gpus(self) -> float:
        """The GPUs of a worker. Until `Job.resolve_gpus` has replaced `auto`, that counts as one GPU if the job asks
        for a GPU in any way. The mere default counts as none, so no check refuses a job for it."""
        if self.gpus_per_worker != "auto":
            return self.gpus_per_worker
        is_default = self.is_gpu_optional and "gpus_per_worker" not in self.model_fields_set
        return 0 if is_default else 1

    @property
    def is_gpu_optional(self) -> bool:
        """Whether a worker runs on CPUs if there is no GPU: with `auto`, unless another setting needs a GPU."""
        return self.gpus_per_worker == "auto" and not (self.accelerator_type or self.gpus_per_rollout_worker)

    @property
    def rollout_gpus(self) -> float:
        """The GPUs of a rollout worker."""
        return self.gpus_per_rollout_worker or self.num_gpus

    @property
    def rollout_slots(self) -> int:
        """The number of training workers that would take the resources of all rollout workers."""
        return self.rollout_workers * (self.gpus_per_rollout_worker or 1)

    @property
    def memory_bytes(self) -> int:
        """The host memory that is reserved for a worker; 0 if the job reserves no memory."""
        return int((self.memory_per_worker_gib or 0) * 2**30)

    @property
    def selects_nodes(self) -> bool:
        """Whether only some nodes of a cluster may run a worker, whatever their size."""
        return bool(self.accelerator_type or self.label_selector)

    @property
    def gpu_fraction(self) -> float:
        """Fraction of a GPU's memory that a worker may use."""
        return min(1.0, self.num_gpus)

    def describe_idle_gpus(self, *, shared: bool) -> str | None:
        """Returns a warning if reserved GPUs would be idle. `shared` says that a worker uses all of its GPUs."""
        if shared or self.num_gpus < 2:
            return None
        text = f"each worker computes on one of its {self.num_gpus} GPUs, and the others are idle"
        return f"{text}: use more workers with `resources.gpus_per_worker: 1`"

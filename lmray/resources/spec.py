"""What a job asks of machines: how many workers, a number or a range that a run keeps to while machines come and go,
and what each of them takes."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, field_serializer, model_serializer, model_validator

from lmray.config import Config, Later


class Workers(Config):
    """Written as a number, or as `{min: 1, max: 4}`: then the run starts with what there is room for, and starts again
    from its last checkpoint when that changes.

    A step is over the rows of `max` workers at whatever number there is, and so is the curve; with dropout or noise it
    depends on the number all the same, for every worker draws its own.
    """

    min: Annotated[int, Field(ge=1)]
    """With fewer the run waits."""
    max: Annotated[int, Field(ge=1)]
    """More are not taken. May be more than the cluster has: machines may come."""
    resize_interval_s: Annotated[float, Field(gt=0.0)] = 60.0
    """How often a run looks for room for more workers, in seconds. Growing costs a start and the steps since the last
    checkpoint: seldom is better."""

    @model_validator(mode="before")
    @classmethod
    def _from_number(cls, value: Any):
        if isinstance(value, (Mapping, Workers)):
            return value
        if isinstance(value, bool) or not isinstance(value, int) or value < 1:
            raise ValueError(f"{value!r} is no number of workers; hint: a number from 1 on, or `{{min: 1, max: 4}}`")
        return {"min": value, "max": value}

    @model_validator(mode="after")
    def _ascending(self):
        if self.min > self.max:
            raise ValueError(f"`min` {self.min} is above `max` {self.max}")
        return self

    @model_serializer(mode="wrap")
    def _as_written(self, handler) -> Any:
        return self.max if self == _number(self.max) else handler(self)

    @classmethod
    def __get_pydantic_json_schema__(cls, schema, handler) -> dict[str, Any]:
        return {"anyOf": [{"type": "integer", "minimum": 1}, super().__get_pydantic_json_schema__(schema, handler)]}

    @property
    def elastic(self) -> bool:
        """Whether the number may change while the run goes on."""
        return self.min < self.max

    def within(self, room: int) -> int:
        """How many run where there is room for `room`."""
        return max(self.min, min(self.max, room))

    def __str__(self) -> str:
        return f"{self.min} to {self.max}" if self.elastic else str(self.max)


def _number(count: int) -> Workers:
    return Workers(min=count, max=count)


ONE = _number(1)


def _whole_or_share(value: float) -> float:
    if value > 1 and value != int(value):
        raise ValueError(f"{value:g} GPUs cannot be given; hint: a whole number, or a share below 1 like 0.5")
    return int(value) if value == int(value) else value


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
    workers: Workers = ONE
    """A number, or a range within which a training run follows the machines that there are."""
    gpus_per_worker: Annotated[float, Field(ge=0), AfterValidator(_whole_or_share)] = 0
    """A worker computes on one; a replica of engine `vllm` shares its model among all of its. A share like 0.5 is for
    runs of one worker that others are to have a GPU with: trials of a sweep."""
    cpus_per_worker: Annotated[int, Field(ge=1)] | None = None
    """CPU cores a worker reserves and computes with. Empty: the cores of the smallest node, shared evenly."""
    memory_per_worker_gib: Annotated[Annotated[float, Field(gt=0)] | None, Later()] = None
    """Host memory that Ray reserves for a worker, in GiB. It decides where workers are placed, and is not a limit."""
    accelerator_type: Annotated[Annotated[str, Field(pattern=r"^[\w.-]+$")] | None, Later()] = None
    """The kind of GPU, as Ray names it: `H100`, `A100-80G`, `L4`. Empty: any."""
    label_selector: Annotated[dict[str, str], AfterValidator(_check_selector), Later()] = Field(default_factory=dict)
    """Labels that a worker's node must have, in Ray's syntax: `{ray.io/market-type: spot, zone: "in(a,b)", pool:
    "!serving"}`."""
    answer_workers: Annotated[Annotated[int, Field(ge=0)], Later()] = 0
    """Training by a model's own answers: so many more workers, each as large as one that trains, only draw them. 0:
    those that train do it in turn with their steps."""
    max_failures: Annotated[int, Field(ge=0)] = 3
    """How often a failed worker group starts again from the last checkpoint. Machines that are taken away with notice,
    and changes of the number of workers, are not counted."""
    on_oom: Literal["fail", "halve"] = "fail"
    """What a training run does that runs out of memory. `fail`: it ends and says what would fit. `halve`: it goes on
    from its last checkpoint with half the rows in a forward pass and as many in a step, so that its curve stays."""
    async_checkpoints: bool = False
    """Training: checkpoints are copied to the store beside the steps that follow; a worker's temporary folder then
    takes two of them."""
    step_timeout_s: Annotated[float, Field(gt=0)] | None = 1800.0
    """Time in which a worker that trains must get on by a micro-batch, a batch of held-out rows or a file of a
    checkpoint. One that does not writes the stacks of its threads to `stacks-RANK.txt` in the run folder and ends, and
    the group starts again. Waiting for a store and compiling do not count. Empty: never."""
    price_per_worker_hour: Annotated[float, Field(ge=0.0)] | None = None
    """What one worker costs an hour, in any currency: estimates say what a run may cost, `run.cost` what it did."""

    @field_serializer("gpus_per_worker")
    def _as_given(self, value: float) -> Any:
        return value

    @model_validator(mode="after")
    def _shares_alone(self):
        if 0 < self.gpus_per_worker < 1 and self.workers.max > 1:
            found = f"{self.workers} workers cannot share GPUs with each other"
            raise ValueError(f"{found}; hint: `gpus_per_worker: 1`, or `workers: 1`")
        return self

    @model_validator(mode="after")
    def _check_accelerator(self):
        if self.accelerator_type and not self.gpus_per_worker:
            found = f"`accelerator_type` is {self.accelerator_type}, but a worker has no GPU"
            raise ValueError(f"{found}; hint: `gpus_per_worker: 1`, or `accelerator_type: null`")
        return self

    @property
    def memory_bytes(self) -> int:
        """Host memory reserved for a worker; 0: none."""
        return int((self.memory_per_worker_gib or 0) * 2**30)

    @property
    def selects_nodes(self) -> bool:
        """Whether only some nodes of a cluster may run a worker, whatever their size."""
        return bool(self.accelerator_type or self.label_selector)

    @property
    def gpu_share(self) -> float:
        """The part of a GPU's memory that a worker may take."""
        return min(1.0, self.gpus_per_worker)

    def idle_gpus(self, *, shared: bool) -> str | None:
        """What to tell people where GPUs are reserved that nothing computes on; `shared`: a worker uses all of its."""
        if shared or self.gpus_per_worker < 2:
            return None
        text = f"each worker computes on one of its {self.gpus_per_worker} GPUs, and the others idle"
        return f"{text}: ask for more workers with `resources.gpus_per_worker: 1`"


def _whole_gpus(resources: Resources) -> Resources:
    if resources.gpu_share not in (0, 1):
        found = f"`gpus_per_worker` is {resources.gpus_per_worker}: its engine takes whole GPUs"
        raise ValueError(f"{found}; hint: `gpus_per_worker: 1`")
    return resources


WHOLE_GPUS = AfterValidator(_whole_gpus)
"""Of the resources of jobs whose engine fills the memory that it finds."""

"""What can be said of a training job before it takes a worker: the plan beside the machines that would run it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from lmray.errors import CapacityError, ConfigError, LmrayError, Problem
from lmray.job import Resources, TrainJob
from lmray.models.loading.source import model_of
from lmray.resources.capacity import check_room, cores_for, room_for, workers_on
from lmray.resources.hardware import Machine, worker_memory
from lmray.train.planning.disk import check_planned_disk
from lmray.train.planning.duration import EFFICIENCY, FORMULA, seconds
from lmray.train.planning.memory import USABLE, largest_micro_batch
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import examples_of
from lmray.units import human_bytes, human_seconds


@dataclass(frozen=True)
class Preflight:
    """A plan on machines."""

    plan: TrainPlan
    resources: str
    """What the job asks for, for people."""
    machines: tuple[Machine, ...]
    worker_memory_bytes: int | None
    """What the smallest machine gives one worker; None where a GPU did not say."""
    max_micro_batch: int | None
    """Rows of one forward pass that fit."""
    flops_per_s: float
    """Measured here, of plain matrix products."""
    step_seconds: tuple[float, float, float]
    """Shortest, likely, longest."""
    total_seconds: tuple[float, float, float]
    cost: tuple[float, float, float] | None
    """In the currency of `resources.price_per_worker_hour`."""
    warnings: tuple[str, ...]

    def to_json(self) -> dict[str, Any]:
        own = {name: value for name, value in asdict(self).items() if name not in ("plan", "warnings")}
        plan = self.plan.to_json()
        return plan | {"preflight": own | {"efficiency": EFFICIENCY}, "warnings": [*plan["warnings"], *self.warnings]}

    def lines(self) -> list[str]:
        """For people: what the plan's own lines do not say."""
        low, likely, high = self.total_seconds
        there = human_bytes(self.worker_memory_bytes) if self.worker_memory_bytes else "an unknown amount"
        lines = [
            f"resources  {self.resources}",
            f"machines   {', '.join(map(str, self.machines))}",
        ]
        if self.max_micro_batch is not None:
            lines.append(
                f"fits       at most {self.max_micro_batch} rows a forward pass into {USABLE:.0%} of {there} a worker"
            )
        lines.append(
            f"time       about {human_seconds(likely)} of steps and held-out loss, likely between {human_seconds(low)} "
            f"and {human_seconds(high)}; answers are not counted"
        )
        lines.append(
            f"           {self.plan.flops['total']:.2e} operations ({FORMULA}) at "
            f"{EFFICIENCY[0]:.0%} to {EFFICIENCY[2]:.0%} of the {self.flops_per_s / 1e9:.0f} GFLOP/s measured here"
        )
        if self.cost:
            lines.append(
                f"cost       about {self.cost[1]:.2f}, likely between {self.cost[0]:.2f} and {self.cost[2]:.2f}"
            )
        return lines + [f"warning    {line}" for line in self.warnings]


def preflight(
    job: TrainJob, plan: TrainPlan, machines: Sequence[Machine], *, flops_per_s: float, disk: bool = True
) -> Preflight:
    """Puts `plan` on `machines`. Raises CapacityError where the workers, the model with its training state, or, with
    `disk`, its checkpoints can never fit."""
    resources = job.resources
    on_gpu = resources.gpus_per_worker > 0
    check_resources(resources, machines)
    machines = workers_on(machines, resources)
    workers = workers_now(resources, machines)
    memory = worker_memory(machines, workers=workers, on_gpu=on_gpu, share=resources.gpu_share)
    warnings, most = [], None
    if memory is not None:
        count = job.train.per_device_train_batch_size
        most = largest_micro_batch(
            plan.memory_bytes["total"], rows=count, row_bytes=plan.row_bytes, memory_bytes=memory
        )
        fewest = worker_memory(machines, workers=resources.workers.min, on_gpu=on_gpu, share=resources.gpu_share)
        check_weights(plan.memory_bytes["weights"], fewest or memory)
        _check_state(job, plan, fewest or memory)
        if plan.memory_bytes["total"] > USABLE * memory:
            warnings.append(_too_large(plan, memory, most, count))
    warnings += _host_warnings(job, plan, machines) if on_gpu else []
    if disk:
        check_planned_disk(job, plan, machines)
    speed = workers * flops_per_s * (1.0 if on_gpu else _share_of_cores(resources, machines))
    total = seconds(plan.flops["total"], speed)
    price = resources.price_per_worker_hour
    return Preflight(
        plan=plan,
        resources=_asked(resources, now=workers),
        machines=tuple(machines),
        worker_memory_bytes=memory,
        max_micro_batch=most,
        flops_per_s=flops_per_s,
        step_seconds=seconds(plan.flops["step"], speed),
        total_seconds=total,
        cost=None if price is None else tuple(run_cost(resources, one, workers=workers) for one in total),  # type: ignore[arg-type]
        warnings=tuple(warnings),
    )


def _share_of_cores(resources: Resources, machines: Sequence[Machine]) -> float:
    """The part of a machine that one worker computes with; the speed was measured with all of it."""
    own = resources.cpus_per_worker or cores_for(machines, workers=workers_now(resources, machines), gpus=0)
    return min(1.0, own / min(one.cpus for one in machines if one.cpus))


def _asked(resources: Resources, *, now: int) -> str:
    cores = (
        "an even share of the cores" if resources.cpus_per_worker is None else f"{resources.cpus_per_worker} core(s)"
    )
    room = f"; room for {now} now, figures are for so many" if resources.workers.elastic else ""
    return f"{resources.workers} worker(s) with {cores} and {resources.gpus_per_worker} GPU(s) each{room}"


def run_cost(resources: Resources, num_seconds: float, *, workers: int) -> float:
    """What so many workers cost for so long; the price must be given."""
    assert resources.price_per_worker_hour is not None
    return workers * resources.price_per_worker_hour * num_seconds / 3600


def check_resources(resources: Resources, machines: Sequence[Machine]) -> None:
    """Raises CapacityError where `machines` can never hold the workers, or the fewest of a range."""
    cpus, gpus = resources.cpus_per_worker, resources.gpus_per_worker
    check_room(machines, workers=resources.workers, cpus=cpus, gpus=gpus, memory_bytes=resources.memory_bytes)


def workers_now(resources: Resources, machines: Sequence[Machine]) -> int:
    """How many workers run where `machines` are all there is."""
    return resources.workers.within(
        room_for(machines, cpus=resources.cpus_per_worker or 1, gpus=resources.gpus_per_worker)
    )


def check_weights(weights_bytes: int, memory_bytes: int) -> None:
    """Raises CapacityError where the weights alone exceed a worker's memory."""
    if weights_bytes > memory_bytes:
        hint = "use a smaller model, `model.dtype: bfloat16`, or a machine with more memory"
        found = f"the weights alone take {human_bytes(weights_bytes)}"
        raise CapacityError("model", found, allowed=f"{human_bytes(memory_bytes)} a worker", hint=hint)


def _check_state(job: TrainJob, plan: TrainPlan, memory_bytes: int) -> None:
    """Raises CapacityError where what stays on a GPU at any batch size exceeds it."""
    offloads = any(value not in (False, "none") for key, value in plan.sharding.items() if "offload" in key)
    if plan.device != "cuda" or offloads or plan.sharding.get("config") or job.train.optim.name.startswith("paged"):
        return
    state = sum(plan.memory_bytes.get(part, 0) for part in ("weights", "gradients", "optimizer", "masters"))
    if state > memory_bytes:
        found = f"weights, gradients and optimizer state take {human_bytes(state)} a worker at any batch size"
        hint = "shard them over more GPUs, offload them (`sharding: {name: fsdp2, cpu_offload: true}`), or train LoRA"
        raise CapacityError("model", found, allowed=f"{human_bytes(memory_bytes)} a worker", hint=hint)


def _host_warnings(job: TrainJob, plan: TrainPlan, machines: Sequence[Machine]) -> list[str]:
    """Rank 0 gathers sharded weights in host memory, as they are trained, and rounds them there to be saved."""
    gathered, there = plan.disk_bytes.get("gathered", 0), min(one.memory_bytes for one in machines)
    if gathered and plan.dtype != "float32" and getattr(job.adapter, "master_weights", None) == "auto":
        gathered += 4 * plan.model["trainable_parameters"]
    if gathered <= there:
        return []
    found = f"rank 0 gathers the result in host memory, about {human_bytes(gathered)}"
    return [f"{found}, and a node has {human_bytes(there)}: the run may fail after its last step"]


def _too_large(plan: TrainPlan, memory: int, most: int, count: int) -> str:
    advice = (
        f"set `train.per_device_train_batch_size={most}` and raise `gradient_accumulation_steps` instead"
        if 0 < most < count
        else "lower `data.max_length`, or take a machine with more memory"
    )
    return (
        f"the job takes about {human_bytes(plan.memory_bytes['total'])} a worker of {human_bytes(memory)}, and may be "
        f"ended for it: {advice}"
    )


def check_parts(job: TrainJob, machines: Sequence[Machine] | None) -> None:
    """Raises every problem of model, data, sharding and resources (where the machines are known) at once, not only the
    first."""
    steps: tuple[Callable[[], Any], ...] = (
        lambda: model_of(job),
        lambda: examples_of(job),
        lambda: job.sharding.resolve(workers=job.resources.workers.max),
        lambda: check_resources(job.resources, machines) if machines else None,
    )
    raise_all(steps)


def raise_all(steps: Sequence[Callable[[], Any]]) -> None:
    """Takes every step; raises what one raised, or one ConfigError with the problems of all."""
    errors: list[LmrayError] = []
    for step in steps:
        try:
            step()
        except LmrayError as error:
            errors.append(error)
    if len(errors) == 1:
        raise errors[0]
    if errors:
        problems = [
            problem
            for error in errors
            for problem in getattr(error, "problems", (Problem(error.where, error.found, error.allowed, error.hint),))
        ]
        raise ConfigError.of(problems)

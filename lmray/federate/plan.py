"""What each site is given to do, so that all end a round together and none runs out of memory.

The order of Fang et al., "FedPipe", arXiv 2404.06448 (sections 3.3 and 3.4): which weights matter, then batch and ranks
within what a site has. Differs from the paper in: its text gives no formulas, so these are ours. A layer matters by the
size of what the sites changed in it, the norm of B A. The fastest site does the whole job; the others take as many
steps as they manage in its time. Ranks are dealt out greedily, by utility for each parameter.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from lmray.errors import CapacityError
from lmray.federate.record import Standing
from lmray.job import FederateJob, Site
from lmray.models.lora_delta import Changes
from lmray.train.planning.duration import EFFICIENCY
from lmray.train.planning.memory import largest_micro_batch
from lmray.train.planning.plan import TrainPlan
from lmray.units import human_bytes, human_seconds

SENDING = 0.5
"""Share of the time of its steps that a site's adapter may be under way, before it gets a lower rank."""
BITS = {"float32": 32, "bfloat16": 16, "int8": 8, "nf4": 4}
"""Of a number."""
TEMPER = 4.0
"""A layer's use of rank r is log(1 + r / TEMPER): the first ones give most."""


@dataclass(frozen=True)
class Means:
    """What is known of a site before a round, for the job as it stands."""

    site: Site
    rows: int
    """That it trains on."""
    row_s: float
    """Its time for a row of a step."""
    fixed_bytes: int
    """That it takes whatever the rows of a forward pass."""
    row_bytes: int
    memory_bytes: int | None
    """That it may take."""
    parameters: int
    """Of the adapter."""
    bits: int = 0
    """Of a frozen weight."""
    weights: Mapping[str, Any] = field(default_factory=dict)
    """How the site holds them and what layers compute, as dotted keys of the job, where that takes too much memory."""

    @property
    def fits(self) -> bool:
        """Whether its memory takes a step, one row at a time."""
        return _micro(self, 1) == 1

    @classmethod
    def of(cls, site: Site, plan: TrainPlan, *, flops_per_s: float, memory_bytes: int | None, rows: int) -> Means:
        """By `plan`, that of the whole job with the site's data. `flops_per_s`: of its cores."""
        total = plan.memory_bytes["total"]
        micro = plan.fields["train.per_device_train_batch_size"]
        return cls(
            site=site,
            rows=rows,
            row_s=plan.flops["step"] / plan.rows_per_step / (flops_per_s * EFFICIENCY[1]),
            fixed_bytes=total - micro * plan.row_bytes,
            row_bytes=plan.row_bytes,
            memory_bytes=site.memory_bytes or memory_bytes,
            parameters=plan.model["trainable_parameters"],
            bits=BITS[plan.fields["model.quantization"] or plan.dtype],
        )


@dataclass(frozen=True)
class SitePlan:
    """What a site does in each round."""

    site: str
    steps: int
    """Of a round."""
    rows: int
    """Of a step."""
    micro_batch: int
    """Of a forward pass."""
    rank: int
    """Of every layer, or on average."""
    memory_bytes: int
    seconds: float
    """Of a round, sending included."""
    num_bytes: int
    """That it sends and is sent in a round."""
    limit: str = ""
    """What keeps it from doing the whole job."""
    ranks: Mapping[str, int] = field(default_factory=dict)
    """Of each layer, where they are not all `rank`."""
    bits: int = 0
    weights: Mapping[str, Any] = field(default_factory=dict)
    """See `Means`."""
    rate: float = 1.0
    """What the job's learning rate is times."""

    def changes(self) -> dict[str, Any]:
        """Dotted keys of the job."""
        steps = -(-self.rows // self.micro_batch)
        found = {"train.per_device_train_batch_size": self.micro_batch, "train.gradient_accumulation_steps": steps}
        found |= {"adapter.r": self.rank, **self.weights}
        if not self.ranks:
            return found
        trained = {name: one for name, one in self.ranks.items() if one}
        pattern = {name.replace(".", r"\."): one for name, one in trained.items() if one != self.rank}
        return found | {
            "adapter.target_modules": "all-linear" if len(trained) == len(self.ranks) else sorted(trained),
            "adapter.rank_pattern": pattern,
        }


def plans_in(standing: Mapping[str, Standing]) -> dict[str, SitePlan]:
    """By site, where a round left them."""
    return {name: SitePlan(**one.plan) for name, one in standing.items() if one.plan}


def plan_sites(job: FederateJob, means: Sequence[Means]) -> dict[str, SitePlan]:
    """By site. Raises CapacityError for one that cannot train the job at all, naming what it lacks."""
    args = job.job.train
    whole, micro = args.per_device_train_batch_size * args.gradient_accumulation_steps, args.per_device_train_batch_size
    for one in means:
        if not one.fits:
            needs, has = human_bytes(one.fixed_bytes + one.row_bytes), human_bytes(one.memory_bytes or 0)
            fewer = "`lmray[quant]` there holds weights in 4 bits; " if job.plan and one.bits > 8 else ""
            hint = f"{fewer}give it more memory, lower `job.data.max_length`, or take a smaller model"
            raise CapacityError(f"site `{one.site.name}`", f"takes {needs} with one row", allowed=has, hint=hint)
    if job.plan is None:
        return {one.site.name: _planned(job, one, whole, micro, job.job.adapter.r) for one in means}  # type: ignore[attr-defined]
    quickest = min(job.local_steps * whole * one.row_s for one in means)
    plans = {one.site.name: _fitted(job, one, whole, quickest) for one in means}
    rate = _rate([one.rows * one.steps for one in plans.values()]) if job.plan.raise_rate else 1.0
    return {name: replace(one, rate=rate) for name, one in plans.items()}


def _rate(rows: Sequence[int]) -> float:
    """The mean of what sites learned from so many `rows` each is as steady as if steps had as many times more of them
    than the largest's: Adam's rate goes with the root of that. (Malladi et al., arXiv 2205.10287.)"""
    return math.sqrt(sum(rows) / max(rows))


@dataclass(frozen=True)
class Took:
    """A site's time of a round, in seconds."""

    steps: float
    rest: float = 0.0
    """What it takes however many steps there are: to send, and to begin and end a round."""

    @property
    def seconds(self) -> float:
        return self.steps + self.rest


def rebalanced(
    plans: Mapping[str, SitePlan], took: Mapping[str, Took], *, off_by: float, local_steps: int
) -> dict[str, SitePlan]:
    """Those of `plans` that are others now that a round `took` sites so long: by more than the share `off_by` longer or
    shorter than the quickest of those that do the whole job."""
    most = max(one.rows * one.steps for one in plans.values())
    whole = [took[name].seconds for name, one in plans.items() if name in took and one.rows * one.steps == most]
    found = {}
    for name, one in plans.items():
        if not whole or name not in took or abs(took[name].seconds / min(whole) - 1) <= off_by:
            continue
        share = max(0.0, (1 + off_by / 2) * min(whole) - took[name].rest) / max(1e-9, took[name].steps)
        steps, rows = _dealt(one.rows * one.steps * share, most // local_steps, local_steps)
        if (rows, steps) != (one.rows, one.steps):
            micro = next(count for count in range(min(one.micro_batch, rows), 0, -1) if rows % count == 0)
            limit = "speed" if rows * steps < most else ""
            seconds = took[name].rest + took[name].steps * rows * steps / (one.rows * one.steps)
            found[name] = replace(one, rows=rows, steps=steps, micro_batch=micro, seconds=seconds, limit=limit)
    return found


def _micro(one: Means, rows: int) -> int:
    """The most rows of a forward pass, up to `rows`, that the site's memory takes."""
    if one.memory_bytes is None:
        return rows
    total = one.fixed_bytes + rows * one.row_bytes
    return min(rows, largest_micro_batch(total, rows=rows, row_bytes=one.row_bytes, memory_bytes=one.memory_bytes))


def _fitted(job: FederateJob, one: Means, whole: int, time_s: float) -> SitePlan:
    adapter: Any = job.job.adapter
    rank, unequal = adapter.r, job.aggregator.averages == "products"
    sending = one.site.sending_s(_bytes_of(job, one))
    limits = []
    if unequal and sending > SENDING * time_s:
        rank = max(1, math.floor(rank * SENDING * time_s / sending))
        limits.append("bandwidth")
    slack = 1 + job.plan.off_by if job.plan else 1.0
    steps, rows = _dealt(slack * time_s / one.row_s, whole, job.local_steps)
    if rows * steps < whole * job.local_steps:
        limits.insert(0, "speed")
    micro = _micro(one, min(job.job.train.per_device_train_batch_size, rows))
    if one.weights or micro < min(job.job.train.per_device_train_batch_size, rows):
        limits.insert(0, "memory")
    return replace(_planned(job, one, rows, micro, rank, steps=steps), limit=", ".join(limits))


def _dealt(samples: float, whole: int, local_steps: int) -> tuple[int, int]:
    """Steps, and the rows of each, that come to the most rows up to `samples`: fewer steps before smaller ones, whose
    direction is worth less and which take longer for each row."""
    fewest = max(1, min(local_steps, math.floor(samples / whole)))
    found = [(steps, max(1, min(whole, math.floor(samples / steps)))) for steps in (fewest, fewest + 1)]
    fitting = [one for one in found if one[0] <= min(local_steps, samples)]
    return max(fitting, key=lambda one: (one[0] * one[1], -one[0]), default=(1, 1))


def _bytes_of(job: FederateJob, one: Means) -> int:
    """Of a round, for the whole adapter: its own there, and what all have come to back, whose rank is that of all
    sites together where products are averaged."""
    if job.aggregator.averages == "factors":
        return 2 * 4 * one.parameters
    return (1 + len(job.sites)) * BITS[job.send_dtype] // 8 * one.parameters


def _planned(job: FederateJob, one: Means, rows: int, micro: int, rank: int, *, steps: int = 0) -> SitePlan:
    """`steps`: of a round; 0 for those of the job."""
    adapter: Any = job.job.adapter
    num_bytes = _bytes_of(job, one) * rank // adapter.r
    micro = next(count for count in range(max(1, _micro(one, micro)), 0, -1) if rows % count == 0)
    steps = steps or job.local_steps
    seconds = steps * rows * one.row_s + one.site.sending_s(num_bytes)
    memory = one.fixed_bytes + micro * one.row_bytes
    held = {"bits": one.bits, "weights": one.weights}
    return SitePlan(one.site.name, steps, rows, micro, rank, memory, seconds, num_bytes, **held)


def ranks_by_use(learned: Sequence[Changes], levels: Sequence[int], rank: int) -> dict[str, int]:
    """Rank of each layer, out of `levels`, with as many parameters as `rank` everywhere would take; `learned`: what the
    sites changed in a round."""
    sizes = {name: len(one.b_Or) + one.a_rI.shape[1] for changes in learned for name, one in changes.items()}
    uses = {name: sum(_size(changes, name) for changes in learned) for name in sizes}
    steps = sorted(set(levels))
    left, found = rank * sum(sizes.values()) - steps[0] * sum(sizes.values()), dict.fromkeys(sizes, 0)
    waiting = [(-gain, name) for name in sizes for gain in _gain(uses[name], sizes[name], steps, 0)]
    heapq.heapify(waiting)
    while waiting:
        _, name = heapq.heappop(waiting)
        cost = (steps[found[name] + 1] - steps[found[name]]) * sizes[name]
        if cost > left:
            continue
        left, found[name] = left - cost, found[name] + 1
        for gain in _gain(uses[name], sizes[name], steps, found[name]):
            heapq.heappush(waiting, (-gain, name))
    return {name: steps[level] for name, level in found.items()}


def _size(changes: Changes, name: str) -> float:
    if name not in changes:
        return 0.0
    one = changes[name]
    return math.sqrt(max(0.0, float(((one.b_Or.T @ one.b_Or) * (one.a_rI @ one.a_rI.T)).sum())))


def _gain(use: float, size: int, levels: Sequence[int], at: int) -> Iterator[float]:
    """Of the next level, for each parameter that it costs."""
    if at + 1 < len(levels):
        low, high = levels[at], levels[at + 1]
        yield use * (math.log1p(high / TEMPER) - math.log1p(low / TEMPER)) / ((high - low) * size)


def plan_lines(plans: Mapping[str, SitePlan], means: Sequence[Means]) -> list[str]:
    """A table for people."""
    head = ["site", "data", "steps", "of rows", "rank", "bits", "memory", "of", "a round", "sends", "limited by"]
    body = [head]
    for one in means:
        plan = plans[one.site.name]
        there = human_bytes(one.memory_bytes) if one.memory_bytes else "?"
        rows = f"{plan.rows}" + (f" by {plan.micro_batch}" if plan.micro_batch < plan.rows else "")
        cells = [plan.site, str(one.rows), str(plan.steps), rows, str(plan.rank), str(plan.bits or "?")]
        cells += [human_bytes(plan.memory_bytes), there, human_seconds(plan.seconds), human_bytes(plan.num_bytes)]
        body.append([*cells, plan.limit or "-"])
    widths = [max(len(line[column]) for line in body) for column in range(len(head))]
    return ["  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip() for line in body]

"""Plans each site's steps, batch size and ranks, so that all finish a round together and none runs out of memory.

Follows the order of Fang et al., "FedPipe", arXiv 2404.06448 (sections 3.3 and 3.4): weight importance first, then
batch size and ranks within a site's budget. Differs from the paper in: it gives no formulas, so these are ours. A
layer's importance is the norm of the sites' updates B A to it. The fastest site does the full job; the others take as
many steps as fit in its time and, with `ranks: auto`, a rank in proportion to their work. Ranks are allocated to layers
greedily, by utility per parameter.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from lmray.common.units import human_bytes, human_seconds
from lmray.errors import CapacityError
from lmray.federate.record import SiteState
from lmray.job import FederateJob, Site
from lmray.models.lora_delta import LoraDeltas
from lmray.train.planning.duration import EFFICIENCY
from lmray.train.planning.memory import find_max_micro_batch
from lmray.train.planning.plan import TrainPlan

MAX_TRANSFER_FRACTION = 0.5
"""Maximum transfer time as a fraction of the training time, above which a site gets a lower rank."""
BITS = {"float32": 32, "bfloat16": 16, "float16": 16, "int8": 8, "nf4": 4}
"""Bits per weight."""
MIN_RANK_FRACTION = 0.25
"""The fraction of the job's rank that a site keeps, however slow it is."""
RANK_UTILITY_SCALE = 4.0
"""A layer's utility at rank r is log(1 + r / RANK_UTILITY_SCALE): diminishing returns."""

SEED_SPACING = 2**16
"""Between the seeds of two sites, which also add the number of a round."""


@dataclass(frozen=True)
class SiteCapacity:
    """A site's data size, speed and memory for the job as given. Field names are part of the wire format."""

    site: Site
    rows: int
    """Number of training examples."""
    row_s: float
    """Training time per example, in seconds."""
    fixed_bytes: int
    """Memory that does not depend on the micro-batch size."""
    row_bytes: int
    memory_bytes: int | None
    """Memory limit."""
    parameters: int
    """Number of trainable parameters."""
    bits: int = 0
    """Bits per frozen weight."""
    weights: Mapping[str, Any] = field(default_factory=dict)
    """Job overrides that save memory (gradient checkpointing, dtype, quantization), if it does not fit as given."""

    @property
    def fits_in_memory(self) -> bool:
        """Whether a step with micro-batch size 1 fits in memory."""
        return _fit_micro_batch(self, 1) == 1

    @classmethod
    def from_plan(
        cls, site: Site, plan: TrainPlan, *, flops_per_s: float, memory_bytes: int | None, rows: int
    ) -> SiteCapacity:
        """A site's capacity, from the `plan` of the full job on the site's data and from the site's compute speed."""
        total = plan.required_bytes
        micro = plan.fields["train.per_device_train_batch_size"]
        return cls(
            site=site,
            rows=rows,
            row_s=plan.flops.step / plan.rows_per_step / (flops_per_s * EFFICIENCY[1]),
            fixed_bytes=total - micro * plan.row_bytes,
            row_bytes=plan.row_bytes,
            memory_bytes=site.memory_bytes or memory_bytes,
            parameters=plan.model.trainable_parameters,
            bits=BITS[plan.fields["model.quantization"] or plan.dtype],
        )


@dataclass(frozen=True)
class SitePlan:
    """A site's work in each round. Field names are stored in `plan.json` and `round.json`."""

    site: str
    steps: int
    """Optimizer steps per round."""
    rows: int
    """Batch size of an optimizer step."""
    micro_batch: int
    """Batch size of a forward pass."""
    rank: int
    """LoRA rank of every layer, or the average if `ranks` is set."""
    memory_bytes: int
    seconds: float
    """Estimated time per round, including transfers."""
    num_bytes: int
    """Bytes sent and received per round."""
    limit: str = ""
    """The resources that keep the site from doing the full job."""
    ranks: Mapping[str, int] = field(default_factory=dict)
    """Rank by layer, if not all have `rank`."""
    bits: int = 0
    weights: Mapping[str, Any] = field(default_factory=dict)
    """See `SiteCapacity`."""
    rate: float = 1.0
    """Multiplier of the job's learning rate."""
    seed_offset: int = 0
    """What the site adds to the seed of its data's order. With one seed, sites whose files are sorted alike would all
    see the same labels in each step."""

    def to_overrides(self) -> dict[str, Any]:
        """The plan as job overrides, by dotted key."""
        accumulation = math.ceil(self.rows / self.micro_batch)
        overrides: dict[str, Any] = {"train.per_device_train_batch_size": self.micro_batch}
        overrides |= {"train.gradient_accumulation_steps": accumulation, "adapter.r": self.rank, **self.weights}
        if not self.ranks:
            return overrides
        trained = {name: rank for name, rank in self.ranks.items() if rank}
        pattern = {name.replace(".", r"\."): rank for name, rank in trained.items() if rank != self.rank}
        if len(trained) < len(self.ranks):
            overrides["adapter.target_modules"] = sorted(trained)
        return overrides | {"adapter.rank_pattern": pattern}

    def describe(self) -> str:
        work = f"{self.steps} steps per round at batch size {self.rows}"
        ranks = [rank for rank in self.ranks.values() if rank]
        if not ranks:
            return work
        return f"{work}, ranks {min(ranks)} to {max(ranks)} in {len(ranks)} of {len(self.ranks)} layers"


def get_plans(states: Mapping[str, SiteState]) -> dict[str, SitePlan]:
    return {name: SitePlan(**state.plan) for name, state in states.items() if state.plan}


def plan_sites(job: FederateJob, capacities: Sequence[SiteCapacity]) -> dict[str, SitePlan]:
    """The plan of each site. Raises CapacityError for a site that cannot train the job at all."""
    micro = job.job.micro_batch_size
    batch_size = job.job.global_batch_size
    for capacity in capacities:
        if not capacity.fits_in_memory:
            needs = human_bytes(capacity.fixed_bytes + capacity.row_bytes)
            has = human_bytes(capacity.memory_bytes or 0)
            quantize = "install `lmray[quant]` there for 4-bit weights; " if job.plan and capacity.bits > 8 else ""
            hint = f"{quantize}give it more memory, lower `job.data.max_length`, or use a smaller model"
            problem = f"needs {needs} at batch size 1"
            raise CapacityError(f"site `{capacity.site.name}`", problem, allowed=has, hint=hint)
    if job.plan is None:
        rank = job.job.adapter.r  # type: ignore[attr-defined]
        return {capacity.site.name: _make_site_plan(job, capacity, batch_size, micro, rank) for capacity in capacities}
    fastest_s = min(job.local_steps * batch_size * capacity.row_s for capacity in capacities)
    plans = {capacity.site.name: _fit_plan(job, capacity, batch_size, fastest_s) for capacity in capacities}
    round_rows = [plan.rows * plan.steps for plan in plans.values()]
    rate = _compute_lr_scale(round_rows) if job.plan.scale_learning_rate else 1.0
    return {name: replace(plan, rate=rate) for name, plan in plans.items()}


def _compute_lr_scale(rows: Sequence[int]) -> float:
    """Square-root scaling of Adam's learning rate (Malladi et al., arXiv 2205.10287): averaging sites that saw `rows`
    examples each acts like a batch that is sum / max times as large."""
    return math.sqrt(sum(rows) / max(rows))


@dataclass(frozen=True)
class RoundTiming:
    """A site's measured time for a round, in seconds."""

    step_s: float
    overhead_s: float = 0.0
    """Overhead that does not depend on the number of steps: transfers, setup and teardown."""

    @property
    def seconds(self) -> float:
        return self.step_s + self.overhead_s


def rebalance_plans(
    plans: Mapping[str, SitePlan], timings: Mapping[str, RoundTiming], *, threshold: float, local_steps: int
) -> dict[str, SitePlan]:
    """New plans for the sites whose round time differs by more than the fraction `threshold` from that of the fastest
    site that does the full job."""
    max_rows = max(plan.rows * plan.steps for plan in plans.values())
    full = [name for name, plan in plans.items() if plan.rows * plan.steps == max_rows]
    full_s = [timings[name].seconds for name in full if name in timings]
    changed = {}
    for name, plan in plans.items():
        if not full_s or name not in timings or abs(timings[name].seconds / min(full_s) - 1) <= threshold:
            continue
        share = max(0.0, (1 + threshold / 2) * min(full_s) - timings[name].overhead_s) / max(1e-9, timings[name].step_s)
        steps, rows = _split_into_steps(plan.rows * plan.steps * share, max_rows // local_steps, local_steps)
        if (rows, steps) != (plan.rows, plan.steps):
            micro = next(count for count in range(min(plan.micro_batch, rows), 0, -1) if rows % count == 0)
            limit = "speed" if rows * steps < max_rows else ""
            seconds = timings[name].overhead_s + timings[name].step_s * rows * steps / (plan.rows * plan.steps)
            changed[name] = replace(plan, rows=rows, steps=steps, micro_batch=micro, seconds=seconds, limit=limit)
    return changed


def _fit_micro_batch(capacity: SiteCapacity, rows: int) -> int:
    """The largest micro-batch size, up to `rows`, that fits in the site's memory."""
    if capacity.memory_bytes is None:
        return rows
    total = capacity.fixed_bytes + rows * capacity.row_bytes
    largest = find_max_micro_batch(total, rows=rows, row_bytes=capacity.row_bytes, memory_bytes=capacity.memory_bytes)
    return min(rows, largest)


def _fit_plan(job: FederateJob, capacity: SiteCapacity, batch_size: int, time_s: float) -> SitePlan:
    adapter: Any = job.job.adapter
    rank = adapter.r
    unequal = job.aggregator.averages == "products"
    sending = capacity.site.estimate_transfer_s(_count_round_bytes(job, capacity))
    limits = []
    if unequal and sending > MAX_TRANSFER_FRACTION * time_s:
        rank = max(1, math.floor(rank * MAX_TRANSFER_FRACTION * time_s / sending))
        limits.append("bandwidth")
    slack = 1 + job.plan.replan_threshold if job.plan else 1.0
    steps, rows = _split_into_steps(slack * time_s / capacity.row_s, batch_size, job.local_steps)
    if rows * steps < batch_size * job.local_steps:
        limits.insert(0, "speed")
    if job.plan and job.plan.ranks == "auto":
        rank = min(rank, _fit_rank_to_work(job, rows * steps))
    micro = _fit_micro_batch(capacity, min(job.job.train.per_device_train_batch_size, rows))
    if capacity.weights or micro < min(job.job.train.per_device_train_batch_size, rows):
        limits.insert(0, "memory")
    return replace(_make_site_plan(job, capacity, rows, micro, rank, steps=steps), limit=", ".join(limits))


def _fit_rank_to_work(job: FederateJob, samples: int) -> int:
    """The rank of a site that trains on `samples` examples per round. It saves traffic and optimizer state, but hardly
    any time, most of which the frozen weights take; so the site gets no more steps for it."""
    adapter: Any = job.job.adapter
    full_samples = job.local_steps * job.job.global_batch_size
    rank = math.ceil(adapter.r * max(MIN_RANK_FRACTION, samples / full_samples))
    return _round_rank(job, rank)


def _round_rank(job: FederateJob, rank: int) -> int:
    """The next rank that the job's adapter supports."""
    adapter: Any = job.job.adapter
    return rank + rank % 2 if adapter.init_lora_weights == "orthogonal" else rank


def _split_into_steps(samples: float, batch_size: int, local_steps: int) -> tuple[int, int]:
    """The steps and batch size that cover the most examples, up to `samples`. Prefers fewer steps to smaller batches,
    which are noisier and slower per example."""
    fewest = max(1, min(local_steps, math.floor(samples / batch_size)))
    candidates = [(steps, max(1, min(batch_size, math.floor(samples / steps)))) for steps in (fewest, fewest + 1)]
    fitting = [pair for pair in candidates if pair[0] <= min(local_steps, samples)]
    return max(fitting, key=lambda pair: (pair[0] * pair[1], -pair[0]), default=(1, 1))


def _count_round_bytes(job: FederateJob, capacity: SiteCapacity) -> int:
    """Traffic per round at full rank: the site's adapter up and the global adapter down. When products are averaged,
    the global adapter's rank is the sum of all sites' ranks."""
    if job.aggregator.averages == "factors":
        return 2 * 4 * capacity.parameters
    return (1 + len(job.sites)) * BITS[job.send_dtype] // 8 * capacity.parameters


def _make_site_plan(
    job: FederateJob, capacity: SiteCapacity, rows: int, micro: int, rank: int, *, steps: int = 0
) -> SitePlan:
    """A site's plan, with its estimated memory, time and traffic. `steps` is per round; 0 stands for the job's
    `local_steps`."""
    adapter: Any = job.job.adapter
    num_bytes = _count_round_bytes(job, capacity) * rank // adapter.r
    micro = next(count for count in range(max(1, _fit_micro_batch(capacity, micro)), 0, -1) if rows % count == 0)
    steps = steps or job.local_steps
    seconds = steps * rows * capacity.row_s + capacity.site.estimate_transfer_s(num_bytes)
    memory = capacity.fixed_bytes + micro * capacity.row_bytes
    return SitePlan(
        capacity.site.name,
        steps,
        rows,
        micro,
        rank,
        memory,
        seconds,
        num_bytes,
        bits=capacity.bits,
        weights=capacity.weights,
        seed_offset=SEED_SPACING * [site.name for site in job.sites].index(capacity.site.name),
    )


def choose_auto_ranks(
    job: FederateJob, plans: Mapping[str, SitePlan], updates: Sequence[LoraDeltas]
) -> dict[str, SitePlan]:
    """New plans, with a rank for each layer, for the sites that have none yet. By its importance in `updates`, a layer
    gets none, half, all or twice the site's rank.

    All sites adapt the same layers: in one that only the fast sites trained, they would have the whole say.
    """
    adapter: Any = job.job.adapter
    levels = (0, math.ceil(adapter.r / 2), adapter.r, 2 * adapter.r)
    full_ranks = allocate_ranks(updates, levels, adapter.r)
    if earlier := next((plan for plan in plans.values() if plan.ranks), None):  # the others joined later
        full_ranks = {name: rank * adapter.r / earlier.rank for name, rank in earlier.ranks.items()}

    changed = {}
    for site, plan in plans.items():
        if plan.ranks:
            continue
        rank = min(plan.rank, _fit_rank_to_work(job, plan.rows * plan.steps))  # its speed has now been measured
        ranks = {name: _round_rank(job, math.ceil(full * rank / adapter.r)) for name, full in full_ranks.items()}
        changed[site] = replace(plan, rank=rank, ranks=ranks, num_bytes=plan.num_bytes * rank // plan.rank)
    return changed


def allocate_ranks(updates: Sequence[LoraDeltas], levels: Sequence[int], rank: int) -> dict[str, int]:
    """Allocates each layer a rank from `levels`, by its importance in the sites' `updates`, within the parameter budget
    of a uniform `rank`."""
    sizes = {name: len(pair.b_Or) + pair.a_rI.shape[1] for changes in updates for name, pair in changes.items()}
    importance = {name: sum(_compute_update_norm(changes, name) for changes in updates) for name in sizes}
    ranks = sorted(set(levels))
    budget = rank * sum(sizes.values()) - ranks[0] * sum(sizes.values())
    level_of = dict.fromkeys(sizes, 0)
    heap = [(-gain, name) for name in sizes for gain in _compute_gain(importance[name], sizes[name], ranks, 0)]
    heapq.heapify(heap)
    while heap:
        _, name = heapq.heappop(heap)
        cost = (ranks[level_of[name] + 1] - ranks[level_of[name]]) * sizes[name]
        if cost > budget:
            continue
        budget = budget - cost
        level_of[name] = level_of[name] + 1
        for gain in _compute_gain(importance[name], sizes[name], ranks, level_of[name]):
            heapq.heappush(heap, (-gain, name))
    return {name: ranks[level] for name, level in level_of.items()}


def _compute_update_norm(changes: LoraDeltas, name: str) -> float:
    if name not in changes:
        return 0.0
    product = changes[name]
    return math.sqrt(max(0.0, float(((product.b_Or.T @ product.b_Or) * (product.a_rI @ product.a_rI.T)).sum())))


def _compute_gain(importance: float, size: int, levels: Sequence[int], level: int) -> Iterator[float]:
    """Yields the utility per parameter of the next rank level, if there is one."""
    if level + 1 < len(levels):
        low = levels[level]
        high = levels[level + 1]
        utility = math.log1p(high / RANK_UTILITY_SCALE) - math.log1p(low / RANK_UTILITY_SCALE)
        yield importance * utility / ((high - low) * size)


def format_plans(plans: Mapping[str, SitePlan], capacities: Sequence[SiteCapacity]) -> list[str]:
    head = ["site", "examples", "steps", "batch", "rank", "bits", "memory", "of", "per round", "traffic", "limited by"]
    body = [head]
    for capacity in capacities:
        plan = plans[capacity.site.name]
        available = human_bytes(capacity.memory_bytes) if capacity.memory_bytes else "?"
        rows = f"{plan.rows}" + (f" by {plan.micro_batch}" if plan.micro_batch < plan.rows else "")
        cells = [plan.site, str(capacity.rows), str(plan.steps), rows, str(plan.rank), str(plan.bits or "?")]
        cells += [human_bytes(plan.memory_bytes), available, human_seconds(plan.seconds), human_bytes(plan.num_bytes)]
        body.append([*cells, plan.limit or "-"])
    widths = [max(len(line[column]) for line in body) for column in range(len(head))]
    return ["  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip() for line in body]

"""Estimates the time of an evaluation job, with the formulas of a training plan."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache, partial

from lmray.evaluate.prepare import PreparedEvaluation, measure_target_lengths
from lmray.job import EvaluateJob
from lmray.models.precision import choose_common_dtype
from lmray.models.shape import read_shape
from lmray.scheduling.resources.capacity import find_eligible_nodes
from lmray.scheduling.resources.hardware import Machine
from lmray.train.planning.duration import count_forward_flops
from lmray.train.planning.generation import count_generation_work, estimate_generation_seconds
from lmray.train.planning.preflight import choose_efficiency, get_speed_fraction


def estimate_evaluation_seconds(
    job: EvaluateJob, prepared: PreparedEvaluation, machines: Sequence[Machine]
) -> tuple[float, float, float] | None:
    """Shortest, likely and longest time for the completions and losses of all targets. None if the job generates no
    completions, or no machine's speed is known."""
    on_gpu = job.resources.num_gpus > 0
    machines = find_eligible_nodes(machines, job.resources)
    dtype, _ = choose_common_dtype(job.model.dtype, machines, on_gpu=on_gpu)
    speeds = [machine.flops_per_s[dtype] for machine in machines if dtype in machine.flops_per_s]
    if not speeds or not job.local_targets:
        return None

    get_shape = cache(
        partial(
            read_shape, dtype=dtype, quantization=job.model.quantization, trust_remote_code=job.model.trust_remote_code
        )
    )
    loss_tokens = 0
    if any(task.needs == "loss" for task in job.evaluate.tasks):
        loss_tokens = sum(len(example) for row in prepared.held_out.rows for example in row)

    works = []
    with_loss = set()
    for target in job.local_targets:
        lengths = measure_target_lengths(job, prepared.for_target(target.label), target.num_fewshot)
        if lengths is None:
            return None
        shape = get_shape(prepared.models[target.label].folder)
        work = count_generation_work(
            shape,
            lengths,
            job.evaluate,
            num_held_out=len(prepared.held_out.examples),
            dtype=dtype,
            knows_format=bool(target.adapter or target.model or target.num_fewshot),
        )
        if (target.model, target.adapter) not in with_loss:  # the same weights' loss is computed once
            with_loss.add((target.model, target.adapter))
            work["flops"] += count_forward_flops(shape, tokens=loss_tokens)
        works.append(work)

    return estimate_generation_seconds(
        works,
        job.engine,
        flops_per_s=min(speeds) * get_speed_fraction(job.resources, machines, workers=1),
        efficiency=choose_efficiency(dtype, machines, on_gpu=on_gpu),
        num_gpus=job.resources.num_gpus,
    )

"""The check of a training job, which `lmray check` prints and the team service runs on a request.

Imports are local, since a job's supervisor imports this module and must not load torch.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from lmray.common.logs import print_line
from lmray.errors import LmrayError
from lmray.store.runs.storage import pull_run_folder
from lmray.store.storage.store import check_run_writable

if TYPE_CHECKING:
    from lmray.job import Resources, TrainJob
    from lmray.scheduling.resources.hardware import Machine
    from lmray.train.planning.data_facts import PreviewSpan


@dataclass
class CheckReport:
    """Result of a successful check: the `--json` value, the text lines and examples to display."""

    value: dict[str, Any]
    lines: list[str]
    examples: list[list[PreviewSpan]] = field(default_factory=list)


class FindMachines(Protocol):
    """Finds the machines to plan for. `lmray.on_ray.preflight` has the function for a Ray cluster."""

    def __call__(self, *, on_gpu: bool, speed_in: str | None, resources: Resources | None) -> tuple[Machine, ...]:
        """`speed_in`: a dtype in which their speed is needed. `resources`: what the job asks for."""
        ...


def find_local_machines(*, on_gpu: bool, speed_in: str | None, resources: Resources | None) -> tuple[Machine, ...]:
    """`FindMachines` for this machine."""
    from lmray.models.precision import with_estimated_flops
    from lmray.scheduling.resources.cuda import check_cuda
    from lmray.scheduling.resources.hardware import get_local_machine

    if on_gpu:
        check_cuda()
    if resources is not None and resources.selects_nodes:
        note = "note: planned for this machine; `--cluster` plans for the nodes that `resources` selects"
        print_line(note, sys.stderr)

    machine = get_local_machine()
    if speed_in:
        machine = with_estimated_flops(machine, speed_in, on_gpu=on_gpu)
    return (machine,)


def check_training(
    job: TrainJob, *, cluster: FindMachines | None, examples: int, trial: bool = False, rehearses: bool = False
) -> CheckReport:
    """The plan, the preflight report and examples with their loss mask: for the nodes that `cluster` finds, else for
    this machine. A sweep's `trial` has no run folder yet. `rehearses`: also rehearses a long run that has not begun."""
    from lmray.scheduling.resources.capacity import find_eligible_nodes
    from lmray.scheduling.resources.cuda import check_cuda
    from lmray.scheduling.resources.hardware import get_local_machine
    from lmray.train.planning.data_facts import preview
    from lmray.train.planning.identity import load_stored_plan
    from lmray.train.planning.plan import make_plan
    from lmray.train.planning.preflight import check_resources, check_sections, preflight
    from lmray.train.planning.prepare import prepare_training
    from lmray.train.rehearsal.launch import rehearse

    if job.resources.num_gpus and not cluster:
        check_cuda()
    local = None if cluster else (get_local_machine(),)
    on_gpu = job.resources.num_gpus > 0
    find_machines = cluster or find_local_machines

    try:
        if local is not None:
            check_resources(job.resources, local)
        prepared = prepare_training(job)
        if job.method.rollout_config and not job.method.rollout_config.episodes:  # theirs take a whole transcript
            for reward in job.method.rollout_config.rewards:
                reward.dry_run(prepared.examples.train[0])
        stored = None if trial else load_stored_plan(job, prepared, pull_run_folder(job))
        dtype = stored["dtype"] if stored else job.model.dtype
        machines = find_machines(on_gpu=on_gpu, speed_in=dtype, resources=job.resources)
        plan = make_plan(job, prepared, machines=machines, previous=stored)
    except LmrayError:
        check_sections(job, local)
        raise

    if not trial:
        check_run_writable(job)
    eligible = find_eligible_nodes(machines, job.resources)
    report = preflight(job, plan, machines, flops_per_s=_get_min_flops(plan.dtype, eligible))
    previews = preview(prepared, examples)
    value = report.to_json() | {"examples": [[asdict(span) for span in spans] for spans in previews]}
    lines = plan.lines() + report.lines()
    if rehearses and stored is None and (line := rehearse(job, prepared)):
        lines.append(line)
    return CheckReport(value, lines, previews)


def _get_min_flops(dtype: str, machines: Sequence[Machine]) -> float:
    """The lowest speed in `dtype`; machines that were measured in another dtype are skipped."""
    return min(machine.flops_per_s[dtype] for machine in machines if dtype in machine.flops_per_s)

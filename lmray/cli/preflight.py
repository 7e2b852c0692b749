"""What `lmray check` finds out of each kind of job: the value for `--json`, lines for people, examples to look at."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from lmray.job import EvaluateJob, FederateJob, GenerateJob, PipelineJob, Resources, ServeJob, SweepJob, TrainJob
    from lmray.resources.hardware import Machine
    from lmray.train.planning.data_facts import Piece

BENCHMARK_TOKENS = 1024
"""Taken for a question where the job has no data: benchmarks bring their own."""


@dataclass
class Found:
    """What a check found; problems are raised instead."""

    value: dict[str, Any]
    lines: list[str]
    examples: list[list[Piece]] = field(default_factory=list)


def wants_cluster(asked: bool) -> bool:
    """Whether to ask a cluster: where one is named, or the user says so."""
    return asked or os.environ.get("RAY_ADDRESS", "") not in ("", "local")


def look(
    *, on_gpu: bool, cluster: bool, speed_in: str | None = None, resources: Resources | None = None
) -> tuple[Machine, ...]:
    """The machines a job would run on, with their speed where it is asked; this one, or the nodes of the cluster."""
    if cluster:
        from lmray.on_ray.cluster import connected
        from lmray.on_ray.resources import cluster_machines, survey_machines

        with connected():
            if resources is not None:
                return survey_machines(resources, speed_in=speed_in)
            return cluster_machines(on_gpu=on_gpu, speed_in=speed_in)
    from lmray.models.precision import measured
    from lmray.resources.cuda import check_cuda
    from lmray.resources.hardware import this_machine

    if on_gpu:
        check_cuda()
    if resources is not None and resources.selects_nodes:
        from lmray.cli.output import say

        say("note: planned for this machine; `--cluster` plans for the nodes that `resources` selects")
    return (measured(this_machine(), speed_in, on_gpu=on_gpu) if speed_in else this_machine(),)


def check_train(job: TrainJob, *, cluster: bool, examples: int, trial: bool = False) -> Found:
    """The plan, the machines beside it, and examples with their loss mask; of a sweep's `trial`, which has no run
    folder yet, no more than that."""
    from lmray.errors import LmrayError
    from lmray.resources.capacity import workers_on
    from lmray.resources.cuda import check_cuda
    from lmray.resources.hardware import this_machine
    from lmray.runs.storage import brought
    from lmray.storage.store import check_place
    from lmray.train.planning.data_facts import preview
    from lmray.train.planning.identity import begun
    from lmray.train.planning.plan import make_plan
    from lmray.train.planning.preflight import check_parts, check_resources, preflight
    from lmray.train.planning.prepare import prepare_training

    if job.resources.gpus_per_worker and not cluster:
        check_cuda()
    here = None if cluster else (this_machine(),)
    on_gpu = job.resources.gpus_per_worker > 0
    try:
        if here is not None:
            check_resources(job.resources, here)
        ready = prepare_training(job)
        for reward in job.method.asking.rewards if job.method.asking else ():
            reward.try_out(ready.examples.train[0])
        before = None if trial else begun(job, ready, brought(job))
        dtype = before["dtype"] if before else job.model.dtype
        machines = look(on_gpu=on_gpu, cluster=cluster, speed_in=dtype, resources=job.resources)
        plan = make_plan(job, ready, machines=machines, before=before)
    except LmrayError:
        check_parts(job, here)
        raise
    if not trial:
        check_place(job)
    report = preflight(job, plan, machines, flops_per_s=_slowest(plan.dtype, workers_on(machines, job.resources)))
    shown = preview(ready, examples)
    value = report.to_json()
    value["examples"] = [[asdict(piece) for piece in one] for one in shown]
    return Found(value, plan.lines() + report.lines(), shown)


def _slowest(dtype: str, machines: Sequence[Machine]) -> float:
    """Of the speeds in `dtype` that were measured: machines that are fast in another one have none."""
    return min(one.flops_per_s[dtype] for one in machines if dtype in one.flops_per_s)


def check_sweep(job: SweepJob, *, cluster: bool, examples: int) -> Found:
    """How many trials there are, what they take together, and the plan of the largest."""
    from lmray.config.search import BUILT_IN
    from lmray.job.space import with_values
    from lmray.runs.storage import brought
    from lmray.storage.store import check_place
    from lmray.sweep.estimate import largest_trial, steps_of_all
    from lmray.sweep.formatting import shown
    from lmray.sweep.jobs import check_sweep as check_folder
    from lmray.sweep.jobs import job_of
    from lmray.units import human_bytes, human_seconds

    check_folder(job, brought(job))
    if job.search.name not in BUILT_IN:
        from lmray.on_ray.tune.searchers import check_searcher

        check_searcher(job)
    check_place(job)
    values = largest_trial(job)
    found = check_train(with_values(job_of(job), values), cluster=cluster, examples=examples, trial=True)
    trials, together = job.num_trials, min(job.max_concurrent_trials, job.num_trials)
    flight, steps = found.value["preflight"], found.value["steps"]
    alone = job.job.resources.gpus_per_worker > 0  # trials on CPUs share the cores of a machine
    sharing = 1.0 if alone else max(1.0, together / len(flight["machines"]))
    longest = -(-trials // together) * sharing * flight["total_seconds"][1]
    expected = longest * steps_of_all(trials, steps, job.scheduler if job.stops_early else None) / (trials * steps)
    hours = expected * together * job.job.resources.workers.max / 3600
    early = f", {human_seconds(longest)} without early stopping" if job.stops_early else ""
    lines = [
        f"sweep      {trials} trials, {together} side by side, over {', '.join(job.space)}",
        f"           {_objectives(job)}; search {job.search.name}, early stopping {_stopping(job)}",
        f"           about {human_seconds(expected)}{early}: {hours:.2g} worker-hours",
        f"largest    {', '.join(f'{key}={shown(value)}' for key, value in values.items())}; below, its plan",
    ]
    if job.time_budget_s is not None:
        lines.insert(3, f"           at most {human_seconds(job.time_budget_s)} by `time_budget_s`")
    needed, there = together * found.value["memory_bytes"]["total"], flight["worker_memory_bytes"]
    if there is not None and len(flight["machines"]) == 1 and needed > there:
        warning = f"{together} trials side by side take about {human_bytes(needed)} of {human_bytes(there)}"
        found.value["warnings"].append(f"{warning}: lower `max_concurrent_trials`")
        lines.append(f"warning    {found.value['warnings'][-1]}")
    head = {"trials": trials, "max_concurrent_trials": together, "space": list(job.space), "seconds": longest}
    head |= {"expected_seconds": expected, "worker_hours": hours, "largest": values}
    return Found({"sweep": head, **found.value}, lines + found.lines, found.examples)


def check_federate(job: FederateJob, *, cluster: bool, examples: int) -> Found:
    """What each site does in a round, and what keeps it from doing more."""
    from lmray.federate.jobs import check_federation
    from lmray.federate.plan import plan_lines, plan_sites
    from lmray.federate.prepare import check_rule, prepare_federation
    from lmray.runs.storage import brought
    from lmray.storage.store import check_place
    from lmray.units import human_bytes, human_seconds

    check_federation(job, brought(job))
    check_place(job)
    on_gpu, names = any(site.gpus for site in job.sites), ", ".join(site.name for site in job.sites)
    head = f"federate   {len(job.sites)} sites, {job.rounds} rounds of {job.local_steps} steps, {job.aggregator.name}"
    if job.superlink is not None:
        check_rule(job)
        lines = [head, f"sites      {names}: what they do is planned once they come to {job.superlink.address}"]
        return Found({"sites": [site.name for site in job.sites], "rounds": job.rounds}, lines)
    setting = prepare_federation(job, look(on_gpu=on_gpu, cluster=cluster, speed_in=job.job.model.dtype))
    plans = plan_sites(job, setting.means)
    slowest, sent = max(one.seconds for one in plans.values()), sum(one.num_bytes for one in plans.values())
    each, whole = human_seconds(slowest), human_seconds(job.rounds * slowest)
    lines = [
        head,
        f"           with a machine for each site about {each} a round, {whole} in all, and",
        f"           {human_bytes(sent)} that they send in each",
        *plan_lines(plans, setting.means),
    ]
    value = {"sites": [asdict(one) for one in plans.values()], "rounds": job.rounds, "round_seconds": slowest}
    return Found(value | {"aggregator": job.aggregator.name}, lines)


def _objectives(job: SweepJob) -> str:
    bounds = "".join(f", {bound.text}" for bound in job.bounds)
    return ", ".join(f"{mode} of {name}" for name, mode in job.objectives.items()) + bounds


def _stopping(job: SweepJob) -> str:
    if job.stops_early or job.scheduler.name == "none":
        return job.scheduler.name
    return "none: it needs eval.loss as the only objective"


def check_evaluate(job: EvaluateJob, *, cluster: bool, examples: int) -> Found:
    """The targets, the held-out data, and the memory that answering takes."""
    from lmray.data.examples import read_examples
    from lmray.evaluate.program import prepare_evaluation
    from lmray.storage.store import check_place

    ready = prepare_evaluation(job)
    read = read_examples(job.data) if job.data else None  # out of the cache
    left_out, empty = read and read.left_out, read and read.findings["empty_rows"]
    check_place(job)
    args = job.evaluate
    held_out = len(ready.held_out.examples)
    answered = min(held_out, args.max_examples or held_out)
    length = job.data.max_length if job.data else BENCHMARK_TOKENS
    rows = {"rows": args.batch_size, "tokens": length + args.max_new_tokens}
    memory, lines = _generation(job, ready.model.folder, cluster=cluster, **rows)
    tasks = ", ".join(task.name for task in args.tasks)
    head = [
        f"evaluate   {len(job.targets)} target(s): {', '.join(target.label for target in job.targets)}",
        f"data       {held_out} held out, {answered} answered for {tasks}" if job.data else f"data       of {tasks}",
        *([f"warning    {left_out}"] if left_out else []),
        *([f"warning    rows with an empty completion are left out, such as {empty[0]}"] if empty else []),
    ]
    value = {
        "targets": [target.label for target in job.targets],
        "tasks": [task.name for task in args.tasks],
        "eval_examples": held_out,
        "answered": answered,
        "model": {"source": job.model.source, "digest": ready.model.digest},
    }
    return Found(value | memory, head + lines)


def check_serve(job: ServeJob, *, cluster: bool, examples: int) -> Found:
    """Adapters, keys and port, and the memory of weights and cache."""
    from lmray.models.loading.source import find_model
    from lmray.serve.prepare import prepare_endpoint

    plan = prepare_endpoint(job)
    folder = find_model(plan.source, plan.revision, storage=plan.store, weights=False).folder
    rows = {"rows": job.engine.max_batch_size, "tokens": job.engine.max_length}
    replicas = max(1, job.autoscaling.min_replicas) * (1 + len(plan.merged))  # a merged model has its own
    memory, lines = _generation(job, folder, cluster=cluster, replicas=replicas, **rows)
    named = [f"{name} ({version[:12]})" for name, version in plan.adapters.items()]
    asked_for = [f"{one.artifact} at {one.stage or 'newest'}, when asked for" for one in plan.served if one.is_pattern]
    merged = [f"{name} (merged, {own.digest[:12]})" for name, own in plan.merged.items()]
    adapters = ", ".join(named + merged + asked_for) or "none"
    head = [
        f"serve      {plan.model_name}, digest {plan.digest[:12]}",
        f"adapters   {adapters}",
        f"http       {job.http.host}:{job.http.port} is free, {len(plan.keys)} key(s)",
        f"replicas   {job.autoscaling.min_replicas} to {job.autoscaling.max_replicas}"
        + (f" of each of {1 + len(plan.merged)} models" if plan.merged else ""),
    ]
    if job.evaluations:
        head.append("evaluates  " + ", ".join(f"{one.job.name} every {one.every_hours:g} h" for one in job.evaluations))
    value: dict[str, Any] = {"evaluations": [one.job.name for one in job.evaluations]}
    value |= {"model": plan.model_name, "digest": plan.digest, "adapters": plan.adapters, "keys": len(plan.keys)}
    return Found(value | memory, head + lines)


def check_generate(job: GenerateJob, *, cluster: bool, examples: int) -> Found:
    """The plan, and the memory of a worker's weights and cache."""
    from lmray.generate.plan import answers_folder, check_begin, continued, make_plan, prepare_answers

    ready = prepare_answers(job)
    plan = continued(job, make_plan(job, ready))
    check_begin(job, plan)
    rows = {"rows": job.engine.max_batch_size, "tokens": job.engine.max_length}
    memory, lines = _generation(job, ready.model.folder, cluster=cluster, **rows)
    head = [*plan.lines(), f"answers    {answers_folder(job)} ({job.output.format})"]
    return Found(plan.to_json() | {"answers": str(answers_folder(job))} | memory, head + lines)


def check_pipeline(job: PipelineJob, *, cluster: bool, examples: int) -> Found:
    """The steps in their order, and of each that refers to no other what a check of its job finds."""
    from lmray.config import dump
    from lmray.job.graph import references
    from lmray.pipeline.gates import check_gates
    from lmray.pipeline.graph import graph_lines
    from lmray.pipeline.resolve import step_job

    plain = dump(job)["steps"]
    check_gates(job, plain, list(plain))
    found, lines = {}, graph_lines(job)
    for name, step in plain.items():
        if job.steps[name].job is None:
            continue
        if any(references(step["job"])):
            lines += ["", f"{name}: to be checked once the steps before it are done"]
            continue
        own = step_job(job, name)
        one = CHECKS[own.kind](own, cluster=cluster, examples=0)
        found[name] = one.value
        lines += ["", f"{name}:", *(f"  {line}" for line in one.lines)]
    return Found({"steps": found}, lines)


def _generation(
    job: Any, folder: Any, *, cluster: bool, rows: int, tokens: int, replicas: int | None = None
) -> tuple[dict[str, Any], list[str]]:
    """Memory of a worker that answers `rows` sequences of `tokens` tokens side by side; of an endpoint, of each of the
    fewest `replicas` that run. Raises CapacityError."""
    from lmray.engines._footprint import estimate_footprint
    from lmray.train.planning.memory import CUDA_PROCESS_BYTES, process_bytes
    from lmray.train.planning.preflight import check_resources, check_weights, worker_memory
    from lmray.units import human_bytes

    on_gpu = job.resources.gpus_per_worker > 0
    machines = look(on_gpu=on_gpu, cluster=cluster, resources=job.resources)
    found = estimate_footprint(job, folder, machines, rows=rows, tokens=tokens)
    dtype, reason = found.dtype, found.reason
    check_resources(job.resources, machines)
    parts = {
        "weights": found.weights_bytes,
        "cache": found.cache_bytes,
        "process": CUDA_PROCESS_BYTES if on_gpu else process_bytes(),
    }
    workers = replicas or job.resources.workers.max
    total, there = sum(parts.values()), worker_memory(machines, workers=workers, on_gpu=on_gpu)
    whole = f", {human_bytes(workers * total)} for {workers} of them" if workers > 1 else ""
    each = "a worker"
    if found.num_gpus > 1:
        each, whole = f"on each of a worker's {found.num_gpus} GPUs", ""
    text = ", ".join(f"{part} {human_bytes(size)}" for part, size in parts.items())
    lines = [
        f"precision  {dtype}: {reason}",
        f"memory     at most {human_bytes(total)} {each}{whole}: {text}; the cache is of {rows} rows of {tokens}"
        " tokens",
        *_machines(machines),
    ]
    warnings = []
    if there is not None:
        check_weights(parts["weights"], there)
        if total > there:
            warnings.append(
                f"a full cache takes about {human_bytes(total)} of {human_bytes(there)}: lower rows or length"
            )
    lines += [f"warning    {line}" for line in warnings]
    memory = {"dtype": dtype, "memory_bytes": parts | {"total": total}, "worker_memory_bytes": there}
    return memory | {"workers": workers, "machines": [asdict(one) for one in machines], "warnings": warnings}, lines


def _machines(machines: Sequence[Machine]) -> list[str]:
    return [f"machines   {', '.join(map(str, machines))}"]


CHECKS = {
    "train": check_train,
    "sweep": check_sweep,
    "federate": check_federate,
    "evaluate": check_evaluate,
    "serve": check_serve,
    "generate": check_generate,
    "pipeline": check_pipeline,
}
"""Kind of job -> what looks at it."""

"""The checks of `lmray check`, one for each job kind. What the team service needs too is in `lmray.preflight`."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any

from lmray.api.runner.select import open_data_pool
from lmray.common.units import human_bytes, human_seconds
from lmray.errors import ArtifactError, DataError, LmrayError, RunChangedError
from lmray.job_kinds import JOB_KINDS
from lmray.on_ray.preflight import find_cluster_machines, plan_cluster_endpoint
from lmray.preflight import CheckReport, check_training, find_local_machines
from lmray.store.runs.archive import find_free_archive, is_run_conflict
from lmray.store.runs.storage import open_run_storage, pull_run_folder
from lmray.store.storage.store import check_run_writable
from lmray.train.choices import choose_values, resume_job

if TYPE_CHECKING:
    from pathlib import Path

    from lmray.evaluate.prepare import PreparedEvaluation
    from lmray.inference.engines.base import EngineConfig
    from lmray.job import (
        BatchJob,
        EvaluateJob,
        FederateJob,
        Job,
        PipelineJob,
        Resources,
        ServeJob,
        SweepJob,
        SynthesizeJob,
        TrainJob,
    )
    from lmray.scheduling.resources.hardware import Machine

BENCHMARK_TOKENS = 1024
"""Assumed prompt length when the job has no data, because benchmarks bring their own."""
CACHE_FIELDS = {"max_batch_size", "max_length", "cache_tokens"}
"""The fields of an engine that size its KV cache."""


def check_job(job: Job, *, cluster: bool, examples: int, full: bool) -> CheckReport:
    """Checks a job of any kind, and returns the report that `lmray check` prints.

    Args:
        cluster: Plan for the Ray cluster, even if RAY_ADDRESS names no cluster.
        examples: How many training examples the report shows.
        full: Prepare all of large training data, instead of a sample.
    """
    from lmray.data.caching.parallel import use_pool
    from lmray.data.sources.sampling import sample_large_data
    from lmray.on_ray.capacity.auto_gpus import resolve_auto_gpus
    from lmray.store.runs.kind import check_same_kind
    from lmray.store.runs.owner import name_owner_in_refusals

    cluster = wants_cluster(cluster)
    job = resolve_auto_gpus(job, on_cluster=cluster)
    with (
        use_pool(partial(open_data_pool, job) if full else None),
        sample_large_data(enabled=not full),
        name_owner_in_refusals(job),
    ):
        job, report = _check_resumed_or_next(job, cluster=cluster, examples=examples)
        if not JOB_KINDS[job.kind].is_endpoint:
            check_same_kind(job, job.kind)
    report.lines += [*job.choices.lines, *check_engines(job, cluster=cluster)]
    return report


def _check_resumed_or_next(job: Job, *, cluster: bool, examples: int) -> tuple[Job, CheckReport]:
    """Returns the job as it would run, and its report: that of its stored run, or else of the next version."""
    from lmray.api.runner.restart import plan_next_version
    from lmray.launcher.retraining import detect_unsuited_values

    try:
        with detect_unsuited_values(job):
            resumed = _resume_or_list_problems(job, cluster=cluster)
            return resumed, JOB_KINDS[job.kind].load_check()(resumed, cluster=cluster, examples=examples)
    except RunChangedError as change:
        lines = plan_next_version(job, change)
        reason = f"{change.where} {change.found}"

    chosen = choose_values(job)
    report = JOB_KINDS[job.kind].load_check()(chosen, cluster=cluster, examples=examples, is_new=True)
    report.lines[:0] = lines
    report.value["retrain"] = reason
    return chosen, report


def _resume_or_list_problems(job: Job, *, cluster: bool) -> Job:
    """`resume_job`, which stops at the first problem of the model or the data. The job's check names them all."""
    from lmray.job.choices import choose_rows

    try:
        return resume_job(job)
    except (ArtifactError, DataError):
        JOB_KINDS[job.kind].load_check()(choose_rows(job), cluster=cluster, examples=0)
        raise


def wants_cluster(requested: bool) -> bool:
    """Whether to plan for a cluster: if `requested`, or if RAY_ADDRESS names a cluster."""
    return requested or os.environ.get("RAY_ADDRESS", "") not in ("", "local")


def check_engines(job: Job, *, cluster: bool) -> list[str]:
    """Raises if an engine anywhere in `job` is not installed. For a cluster, whose nodes may have what this machine
    lacks, returns warning lines instead."""
    lines = {}
    for engine in _find_engines(job):
        try:
            engine.check_installed()
        except LmrayError as error:
            if not cluster:
                raise
            lines[f"warning    {error.where}: {error.found}; the cluster's nodes need a supported one"] = None
    return list(lines)


def _find_engines(value: object) -> Iterator[EngineConfig]:
    from lmray.config import Config
    from lmray.inference.engines.base import EngineConfig

    if isinstance(value, EngineConfig):
        yield value
    elif isinstance(value, tuple | list):
        for inner in value:
            yield from _find_engines(inner)
    elif isinstance(value, Config | Mapping):
        for inner in dict(value).values():
            yield from _find_engines(inner)


def find_machines(
    *, on_gpu: bool, cluster: bool, speed_in: str | None = None, resources: Resources | None = None
) -> tuple[Machine, ...]:
    """This machine or the cluster's nodes, with their measured speed if a dtype is given."""
    find = find_cluster_machines if cluster else find_local_machines
    return find(on_gpu=on_gpu, speed_in=speed_in, resources=resources)


def check_train(
    job: TrainJob, *, cluster: bool, examples: int, trial: bool = False, is_new: bool = False
) -> CheckReport:
    """`check_training` for this machine, or for the Ray cluster. With `is_new`, a stored run does not count."""
    find = find_cluster_machines if cluster else None
    if is_new:
        check_run_writable(job)
    return check_training(job, cluster=find, examples=examples, trial=trial or is_new, rehearses=not trial)


def _find_run_folder(job: Job, *, is_new: bool) -> Path:
    """The folder of the run that `job` would resume. With `is_new`, a folder that holds no run."""
    return find_free_archive(open_run_storage(job)).folder if is_new else pull_run_folder(job)


def check_sweep(job: SweepJob, *, cluster: bool, examples: int, is_new: bool = False) -> CheckReport:
    """Reports the number of trials, their estimated cost, and the plan of the largest trial."""
    from lmray.config.search import BUILT_IN
    from lmray.job.space import with_values
    from lmray.job.sweep import make_sample_job
    from lmray.scheduling.queue import NodeSpec
    from lmray.sweep.concurrency import estimate_concurrency
    from lmray.sweep.estimate import (
        estimate_pruning_seconds,
        estimate_sample_search_seconds,
        estimate_sweep_disk,
        estimate_total_steps,
        find_largest_trial,
        list_large_trials,
    )
    from lmray.sweep.formatting import format_value
    from lmray.sweep.jobs import check_sweep as check_folder
    from lmray.sweep.jobs import get_train_job

    check_folder(job, _find_run_folder(job, is_new=is_new))
    if job.search.name not in BUILT_IN or job.search.start_from:
        from lmray.on_ray.tune.searchers import check_searcher

        check_searcher(job)
    check_run_writable(job)
    machines = ()
    resources = job.job.resources
    if cluster and resources.num_gpus and len(list_large_trials(job)) > 1:  # this node may have no GPU to plan for
        machines = find_cluster_machines(on_gpu=True, speed_in=None, resources=resources)
    values = find_largest_trial(job, machines)
    largest_job = _drop_unused_generation(with_values(get_train_job(job), values), job, values)
    largest = check_train(largest_job, cluster=cluster, examples=examples, trial=True)
    _prefix_limit_hint(largest, "job")
    trials = job.num_trials
    preflight = largest.value["preflight"]
    nodes = [NodeSpec(machine["cpus"], machine["gpus"], machine["memory_bytes"]) for machine in preflight["machines"]]
    concurrent = estimate_concurrency(job, nodes, largest.value["memory_bytes"]["total"])
    steps = largest.value["steps"]
    on_gpu = job.job.resources.num_gpus > 0  # trials on CPUs share the cores of a machine
    sharing = 1.0 if on_gpu else max(1.0, concurrent / len(preflight["machines"]))
    per_trial = sharing * preflight["total_seconds"][1]

    num_searched = job.tuning_sweep.num_trials
    expected = longest = math.ceil(num_searched / concurrent) * per_trial
    if job.stops_early and steps:
        expected *= estimate_total_steps(num_searched, steps, job.scheduler) / (num_searched * steps)
    busy_s = expected * min(concurrent, num_searched)
    if job.search_fraction is not None:
        # A trial on the sample has a plan of its own, because it validates on as many rows as a full trial does.
        sample = check_train(make_sample_job(largest_job, job.search_fraction), cluster=cluster, examples=0, trial=True)
        per_sample = sharing * sample.value["preflight"]["total_seconds"][1]
        expected = longest = estimate_sample_search_seconds(num_searched, concurrent, per_sample, per_trial)
        busy_s = estimate_sample_search_seconds(num_searched, 1, per_sample, per_trial)
    if job.prune_after_tuning:
        pruning_s = estimate_pruning_seconds(job.num_sizes, concurrent, per_trial)
        longest += pruning_s
        expected += pruning_s
        busy_s += estimate_pruning_seconds(job.num_sizes, 1, per_trial)  # idle workers are released
    hours = busy_s * job.job.resources.workers.max / 3600

    early = f", {human_seconds(longest)} without early stopping" if job.stops_early else ""
    fixed = job.model_copy(update={"max_concurrent_trials": concurrent})
    disk = estimate_sweep_disk(fixed, largest_job, largest.value["model"]["disk_bytes"], steps)
    at_end = f"{human_bytes(disk.final_bytes)} at the end, for the weights of up to {disk.num_results} trial(s)"
    lines = [
        f"sweep      {trials} trials, {concurrent} at a time, over {', '.join(job.space)}",
        f"           {_describe_objectives(job)}; search {job.search.name}, early stopping {_describe_stopping(job)}",
        f"           about {human_seconds(expected)}{early}: {hours:.2g} worker-hours",
        f"           at its peak up to {human_bytes(disk.peak_bytes)} of disk in the store; {at_end}",
        f"largest    {', '.join(f'{key}={format_value(value)}' for key, value in values.items())}; its plan follows",
    ]
    if job.max_concurrent_trials == "auto":
        span = f"from 1 to {job.concurrency_limit} trials at a time"
        lines.insert(3, f"           that is on these machines when idle; `auto` runs {span}, as there is room")
    if job.confirm_seeds:
        lines.insert(3, f"           then up to {3 * job.confirm_seeds} whole runs for `confirm_seeds`")
    if job.time_budget_s is not None:
        lines.insert(3, f"           at most {human_seconds(job.time_budget_s)} by `time_budget_s`")
    if job.prune_after_tuning:
        tuned = f"{num_searched} tune the dense model"
        recovered = trials - num_searched - job.num_sizes
        lines.insert(1, f"           {tuned}, {job.num_sizes} prune its winner, and about {recovered} recover")
    if job.search_fraction is not None:
        sampled = f"{num_searched} train on {100 * job.search_fraction:g} % of the rows"
        lines.insert(1, f"           {sampled}, and up to {trials - num_searched} on all rows")
    needed = concurrent * largest.value["memory_bytes"]["total"]
    available = preflight["worker_memory_bytes"]
    shares_memory = len(nodes) == 1 and job.job.resources.num_gpus < 1
    if available is not None and shares_memory and needed > available:
        warning = f"{concurrent} concurrent trials need about {human_bytes(needed)} of {human_bytes(available)}"
        largest.value["warnings"].append(f"{warning}: lower `max_concurrent_trials`")
        lines.append(f"warning    {largest.value['warnings'][-1]}")
    head = {"trials": trials, "max_concurrent_trials": concurrent, "space": list(job.space), "seconds": longest}
    head |= {"expected_seconds": expected, "worker_hours": hours, "largest": values}
    head |= {"peak_disk_bytes": disk.peak_bytes, "final_disk_bytes": disk.final_bytes}
    return CheckReport({"sweep": head, **largest.value}, lines + largest.lines, largest.examples)


def _prefix_limit_hint(report: CheckReport, path: str) -> None:
    """Puts `path` before each `evaluate.max_new_tokens=` override that `report` suggests.

    `path` is the key of the checked job within an outer job, so the hint then works on the outer job's command line.
    """
    add_prefix = partial(re.sub, r"`(\S*evaluate\.(?:max_new_tokens|engine|engine\.max_length)=)", rf"`{path}.\1")
    report.lines = [add_prefix(line) for line in report.lines]
    if "warnings" in report.value:
        report.value["warnings"] = [add_prefix(warning) for warning in report.value["warnings"]]


def _drop_unused_generation(job: TrainJob, sweep: SweepJob, values: Mapping[str, Any]) -> TrainJob:
    """`job` without the completions that its trial does not generate, because no metric of the sweep needs them."""
    from lmray.sweep.trial_jobs import make_trial_job

    if all(task.needs != "answers" for task in job.evaluate.tasks):
        return job
    in_trial = make_trial_job(sweep, values, "largest").evaluate
    names = {task.name for task in in_trial.tasks}
    tasks = tuple(task for task in job.evaluate.tasks if task.needs != "answers" or task.name in names)
    evaluate = job.evaluate.model_copy(update={"tasks": tasks, "base": in_trial.base})
    return job.model_copy(update={"evaluate": evaluate})


def check_federate(job: FederateJob, *, cluster: bool, examples: int, is_new: bool = False) -> CheckReport:
    """Each site's work per round, and the resource that limits it."""
    from lmray.data.sources.sampling import sample_large_data
    from lmray.federate.inputs import check_same_inputs
    from lmray.federate.jobs import check_federation
    from lmray.federate.plan import format_plans, plan_sites
    from lmray.federate.prepare import check_aggregator, prepare_federation

    folder = _find_run_folder(job, is_new=is_new)
    if check_federation(job, folder) is not None:
        with sample_large_data(enabled=False):
            check_same_inputs(job, folder)
    check_run_writable(job)
    on_gpu = any(site.gpus for site in job.sites)
    names = ", ".join(site.name for site in job.sites)
    head = f"federate   {len(job.sites)} sites, {job.rounds} rounds of {job.local_steps} steps, {job.aggregator.name}"
    if job.superlink is not None:
        check_aggregator(job)
        lines = [head, f"sites      {names}: planned once they connect to {job.superlink.address}"]
        return CheckReport({"sites": [site.name for site in job.sites], "rounds": job.rounds}, lines)
    with sample_large_data(enabled=False):  # the sites' plans need their true sizes
        setup = prepare_federation(job, find_machines(on_gpu=on_gpu, cluster=cluster, speed_in=job.job.model.dtype))
    plans = plan_sites(job, setup.capacities)
    slowest = max(plan.seconds for plan in plans.values())
    sent = sum(plan.num_bytes for plan in plans.values())
    per_round = human_seconds(slowest)
    total = human_seconds(job.rounds * slowest)
    lines = [
        head,
        f"           with one machine per site: about {per_round} per round, {total} in total;",
        f"           {human_bytes(sent)} transferred per round",
        *format_plans(plans, setup.capacities),
    ]
    value = {"sites": [asdict(plan) for plan in plans.values()], "rounds": job.rounds, "round_seconds": slowest}
    return CheckReport(value | {"aggregator": job.aggregator.name}, lines)


def _describe_objectives(job: SweepJob) -> str:
    bounds = "".join(f", {bound.text}" for bound in job.bounds)
    return ", ".join(f"{mode} of {name}" for name, mode in job.objectives.items()) + bounds


def _describe_stopping(job: SweepJob) -> str:
    from lmray.sweep.rungs import explain_no_rungs

    reason = explain_no_rungs(job)
    return job.scheduler.name if reason is None else f"none: {reason}"


def check_evaluate(job: EvaluateJob, *, cluster: bool, examples: int) -> CheckReport:
    """The targets, the held-out data and the memory and time for generation."""
    from lmray.data.examples import read_examples
    from lmray.data.retrieval import read_retrieval_examples
    from lmray.evaluate.metric_table import describe_left_out, describe_seen
    from lmray.evaluate.program import find_length_warning, prepare_evaluation
    from lmray.evaluate.servers import list_server_targets
    from lmray.models.pooling.spec import require_pooling_task

    prepared = prepare_evaluation(job)
    chosen = [line for line in prepared.job.choices.lines if line not in job.choices.lines]
    job = prepared.job
    takes_images = prepared.model.find_image_processor(trust_remote_code=job.model.trust_remote_code)
    read = partial(
        read_examples,
        preferences=job.reads_preferences,
        require_completion=job.data_kind != "prompts",
        takes_images=takes_images,
    )
    if job.evaluate.is_pooling:
        task = require_pooling_task(prepared.model.folder, prepared.model.source)
        read = partial(read_retrieval_examples, is_reranker=task == "rerank")
    dataset = read(job.data) if job.data else None  # from the cache
    skipped = dataset and dataset.skipped_rows
    empty = dataset and dataset.findings["empty_rows"]
    without_input = dataset and dataset.findings.get("without_input")
    check_run_writable(job)
    args = job.evaluate
    held_out = len(prepared.held_out.examples)
    num_generated = min(held_out, args.max_examples or held_out)
    length = job.data.max_length if job.data else BENCHMARK_TOKENS
    shape = {"rows": args.batch_size, "tokens": length + args.max_new_tokens}
    if job.engine is not None:
        shape = {"rows": job.engine.max_batch_size, "tokens": job.engine.max_length}
    memory, lines = _estimate_generation(job, prepared.model.folder, cluster=cluster, **shape)
    lines = _plan_judges(job, memory["worker_memory_bytes"], cluster=cluster) + lines
    lines = [server.describe() for server in list_server_targets(job, prepared)] + lines
    tasks = ", ".join(task.name for task in args.tasks)
    head = [
        f"evaluate   {len(job.targets)} target(s): {', '.join(target.label for target in job.targets)}",
        f"data       {held_out} held out, {num_generated} completions for {tasks}"
        if job.data
        else f"data       from {tasks}",
        *([f"seen       {describe_left_out(prepared.num_left_out, held_out)}"] if prepared.num_left_out else []),
        *(f"seen       {line}" for line in describe_seen(prepared.seen_rows, held_out)),
        *([f"engine     {job.engine.name}, started once for each model"] if job.engine else []),
        *([f"warning    {skipped}"] if skipped else []),
        *([f"warning    rows with an empty completion are skipped, such as {empty[0]}"] if empty else []),
        *([f"warning    rows with an empty prompt are skipped, such as {without_input[0]}"] if without_input else []),
    ]
    value = {
        "targets": [target.label for target in job.targets],
        "tasks": [task.name for task in args.tasks],
        "eval_examples": held_out,
        "answered": num_generated,
        "model": {"source": job.model.source, "digest": prepared.model.digest},
    }
    time = _time_evaluation(job, prepared, cluster=cluster)
    lines += time.lines
    if warning := find_length_warning(prepared):
        memory["warnings"].append(warning)
        lines.append(f"warning    {warning}")
    return CheckReport(value | memory | time.value, head + lines + chosen)


def _time_evaluation(job: EvaluateJob, prepared: PreparedEvaluation, *, cluster: bool) -> CheckReport:
    """Reports the estimated time of an evaluation that generates completions.

    The report is empty for any other evaluation, or if the time is unknown, as with a remote server's hardware.
    """
    from lmray.train.planning.evaluation_time import estimate_evaluation_seconds
    from lmray.train.planning.preflight import describe_time, list_untimed

    is_remote = job.engine is not None and not job.engine.loads_job_model
    if is_remote or all(task.needs != "answers" for task in job.evaluate.tasks):
        return CheckReport({}, [])

    on_gpu = job.resources.num_gpus > 0
    machines = find_machines(on_gpu=on_gpu, cluster=cluster, speed_in=job.model.dtype, resources=job.resources)
    seconds = estimate_evaluation_seconds(job, prepared, machines)
    if seconds is None:
        return CheckReport({}, [])
    return CheckReport({"total_seconds": seconds}, [describe_time(seconds, list_untimed(job.evaluate))])


def _plan_judges(job: EvaluateJob, available: int | None, *, cluster: bool) -> list[str]:
    """Returns a line of the plan for each judge. Raises CapacityError if a judge does not fit in `available` bytes.

    A judge has that memory to itself, since it is loaded after the evaluated models are freed.
    """
    from lmray.components.tasks._judge.plan import find_judges, plan_judge
    from lmray.models.precision import choose_common_dtype

    on_gpu = job.resources.num_gpus > 0
    lines = []
    for judge in find_judges(job.evaluate.tasks):
        machines = find_machines(on_gpu=on_gpu, cluster=cluster, resources=job.resources)
        plan = plan_judge(judge, storage=job.storage, dtype=choose_common_dtype("auto", machines, on_gpu=on_gpu)[0])
        plan.check_fits(available)
        lines.append(f"judge      {plan.summary}")
    return lines


def check_serve(job: ServeJob, *, cluster: bool, examples: int) -> CheckReport:
    """API keys and port, and for each base model its adapters and the memory for weights and KV cache."""
    from lmray.models.loading.source import find_model
    from lmray.serve.gpu_defaults import resolve_job
    from lmray.serve.prepare import locate_model_errors, prepare_models
    from lmray.serve.summary import describe_endpoint, describe_model, describe_total
    from lmray.serve.tracing.environment import check_tracing

    if not cluster:  # whose nodes have their own variables
        check_tracing()
    plans = plan_cluster_endpoint(job) if cluster else prepare_models(job)
    job = resolve_job(job, plans)
    checks = {}
    value, lines = describe_endpoint(job, next(iter(plans.values())))
    for name, one in job.split().items():
        plan = plans[name]
        shape = {"rows": one.engine.max_batch_size, "tokens": one.engine.max_length}
        if plan.gpu_defaults is not None and plan.gpu_defaults.values.keys() & CACHE_FIELDS:
            shape["rows"] = max(1, plan.gpu_defaults.num_full_sequences)  # the cache takes what is left
        folder = find_model(plan.source, plan.revision, storage=plan.store, weights=False).folder
        replicas = max(1, one.autoscaling.min_replicas) * (1 + len(plan.merged))  # one set per merged model
        with locate_model_errors(job, name):
            memory, memory_lines = _estimate_generation(one, folder, cluster=cluster, replicas=replicas, **shape)
        facts, head = describe_model(one, plan)
        if not job.models:
            return CheckReport(value | facts | memory, head + lines + memory_lines)
        checks[name] = facts | memory
        lines += ["", *head, *memory_lines]
    total, total_lines = describe_total(job, checks)
    return CheckReport(value | {"models": checks} | total, [*lines, "", *total_lines])


def check_generate(job: BatchJob, *, cluster: bool, examples: int) -> CheckReport:
    """The plan, and a worker's memory for weights and KV cache."""
    from lmray.generate.plan import adopt_stored_identity, check_can_start, make_plan, output_folder, prepare_generation

    prepared = prepare_generation(job)
    plan = adopt_stored_identity(job, make_plan(job, prepared))
    check_can_start(job, plan)
    job = plan.limits.apply(job)
    shape = {"rows": job.engine.max_batch_size, "tokens": job.engine.max_length}
    memory, lines = _estimate_generation(job, prepared.model.folder, cluster=cluster, **shape)
    head = [*plan.lines(), f"output     {output_folder(job)} ({job.output.format})"]
    return CheckReport(plan.to_json() | {"answers": str(output_folder(job))} | memory, head + lines)


def check_synthesize(job: SynthesizeJob, *, cluster: bool, examples: int) -> CheckReport:
    """The check of batch inference, and the first prompts for the teacher."""
    from lmray.api.runner.server_checks import describe_teacher_requests
    from lmray.generate.plan import check_can_start, plan_generation
    from lmray.generate.teacher import TeacherPrompts

    if job.server is None:
        report = check_generate(job, cluster=cluster, examples=0)
    else:
        plan = plan_generation(job)
        check_can_start(job, plan)
        report = CheckReport(plan.to_json(), [*plan.lines(), describe_teacher_requests(plan.limits.apply(job))])
    prompts = [row.prompt for row in TeacherPrompts(job)[:examples]] if examples else []
    for prompt in prompts:
        turns = (f"{turn['role']}: {turn['content']}" for turn in prompt.messages)
        report.lines += ["", f"the teacher's prompt for {prompt.where}:", *turns]
    report.value["prompts"] = [prompt.messages for prompt in prompts]
    return report


def check_pipeline(job: PipelineJob, *, cluster: bool, examples: int) -> CheckReport:
    """The steps in order, with the check of each job that references no other step."""
    from lmray.api.runner.server_checks import describe_later_requests
    from lmray.config import dump
    from lmray.job.graph import find_references
    from lmray.new.hints import reword_errors
    from lmray.pipeline.gates import check_gates
    from lmray.pipeline.graph import format_graph
    from lmray.pipeline.resolve import prefix_overrides, step_job

    steps = dump(job)["steps"]
    check_gates(job, steps, list(steps))
    values = {}
    lines = format_graph(job)
    for name, step in steps.items():
        if job.steps[name].job is None:
            continue
        if any(find_references(step["job"])):
            lines += ["", f"{name}: checked once the steps it depends on have finished"]
            lines += [f"  {line}" for line in describe_later_requests(step_job(job, name))]
            _check_later_groups(step_job(job, name))
            continue
        resolved = step_job(job, name)
        reword = partial(prefix_overrides, job=job, name=name)
        try:
            with reword_errors(reword):
                report = _check_step(resolved, cluster=cluster)
        except LmrayError as error:
            error.where = f"step `{name}`: {error.where}"
            raise

        report.lines = list(map(reword, report.lines))
        if "warnings" in report.value:
            report.value["warnings"] = list(map(reword, report.value["warnings"]))
        values[name] = report.value
        lines += ["", f"{name}:", *(f"  {line}" for line in report.lines)]
    return CheckReport({"steps": values}, lines)


def _check_later_groups(job: Job) -> None:
    """Refuses an unknown column in an evaluation that waits for a training, before that training is paid for."""
    from lmray.config import dump
    from lmray.data.examples import read_examples
    from lmray.errors import DataError
    from lmray.evaluate.row_choice import choose_scored_rows
    from lmray.job import EvaluateJob
    from lmray.job.graph import find_references

    if not isinstance(job, EvaluateJob) or not job.evaluate.group_by or job.data is None:
        return
    if any(find_references(dump(job.data))):
        return

    from lmray.evaluate.groups import check_group_columns  # it loads torch

    try:
        data = choose_scored_rows(job).data or job.data
        rows = read_examples(data, preferences=job.reads_preferences, require_completion=False)
    except DataError:  # some rows, such as those with images, can be read only with the model; the step checks those
        return
    check_group_columns(job, rows.eval)


def _check_step(job: Job, *, cluster: bool) -> CheckReport:
    """Checks the job of a pipeline's step.

    An earlier run with other data or settings is reported, and not refused, because the pipeline restarts such a step.
    """
    from lmray.api.runner.server_checks import describe_teacher_requests
    from lmray.job import TrainJob
    from lmray.job.synthesize import has_server_teacher

    try:
        completed = resume_job(job)
        report = JOB_KINDS[job.kind].load_check()(completed, cluster=cluster, examples=0)
        report.lines += completed.choices.lines
        return report
    except LmrayError as error:
        if not is_run_conflict(error):
            raise
        reason = f"{error.where} {error.found}"

    report = CheckReport({}, [])
    if isinstance(job, TrainJob):
        chosen = choose_values(job)
        report = check_train(chosen, cluster=cluster, examples=0, trial=True)
        report.lines += chosen.choices.lines
    elif has_server_teacher(job):
        report.lines.append(describe_teacher_requests(job))
    report.lines.insert(0, f"repeated   {reason}")
    return report


def _estimate_generation(
    job: Any, folder: Path, *, cluster: bool, rows: int, tokens: int, replicas: int | None = None
) -> tuple[dict[str, Any], list[str]]:
    """Memory of a worker or replica that generates `rows` sequences of `tokens` tokens. Raises CapacityError."""
    from lmray.inference.engines._footprint import estimate_footprint
    from lmray.train.planning.memory import CUDA_PROCESS_BYTES, get_process_bytes
    from lmray.train.planning.preflight import SMALLER_MODEL, check_resources, check_weights, get_worker_memory

    on_gpu = job.resources.num_gpus > 0
    machines = find_machines(on_gpu=on_gpu, cluster=cluster, resources=job.resources)
    footprint = estimate_footprint(job, folder, machines, num_seqs=rows, num_tokens=tokens)
    dtype = footprint.dtype
    reason = footprint.reason
    check_resources(job.resources, machines)
    process = CUDA_PROCESS_BYTES if on_gpu else get_process_bytes()
    parts = {"weights": footprint.weights_bytes, "cache": footprint.cache_bytes, "process": process}
    workers = replicas or job.resources.workers.max
    total = sum(parts.values())
    share = job.resources.gpu_fraction or 1
    available = get_worker_memory(machines, workers=math.ceil(workers * share), on_gpu=on_gpu, share=share)
    overall = f", {human_bytes(workers * total)} for {workers} of them" if workers > 1 else ""
    each = "per worker"
    if footprint.num_gpus > 1:
        each = f"on each of a worker's {footprint.num_gpus} GPUs"
        overall = ""
    text = ", ".join(f"{part} {human_bytes(size)}" for part, size in parts.items())
    if footprint.cache_bytes:
        text += f"; the KV cache holds {rows} sequences of {tokens} tokens"
    lines = [
        f"precision  {dtype}: {reason}",
        f"memory     at most {human_bytes(total)} {each}{overall}: {text}",
        f"machines   {', '.join(map(str, machines))}",
    ]
    if job.kind != "evaluate" and job.resources.gpu_fraction == 1 and job.engine.limits_gpu_memory:
        lines.insert(2, f"           `{job.engine.name}` fills the rest of its GPUs with a larger prefix cache")
    warnings = []
    if available is not None:
        setting = "evaluate.engine" if job.kind == "evaluate" else "engine"
        split = f"`{setting}=vllm` splits the model over `resources.gpus_per_worker` GPUs; or " if on_gpu else ""
        check_weights(parts["weights"], available, hint=split + SMALLER_MODEL)
        if total > available:
            needs = f"a full KV cache needs about {human_bytes(total)} of {human_bytes(available)}"
            warnings.append(f"{needs}: lower the batch size or the sequence length")
    lines += [f"warning    {line}" for line in warnings]
    memory = {"dtype": dtype, "memory_bytes": parts | {"total": total}, "worker_memory_bytes": available}
    memory |= {"workers": workers, "machines": [asdict(machine) for machine in machines], "warnings": warnings}
    return memory, lines

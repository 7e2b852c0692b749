"""`lmray new sweep`: a sweep for a training job, with the reason for each line."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from lmray.common.units import human_count, human_seconds
from lmray.components.methods._pruning import PruningMethod
from lmray.components.methods.base import list_validation_metrics
from lmray.components.methods.prune import Prune
from lmray.components.pruning.depth import count_retained_layers
from lmray.config import dump, dump_written
from lmray.config.writer import Scaffold, to_inline_yaml
from lmray.errors import CapacityError, ConfigError
from lmray.job import TrainJob
from lmray.job.graph import list_metrics
from lmray.job.hyperparameters import MIN_ACCURACY_EXAMPLES, compute_rate_limit, knows_rate
from lmray.job.space import MODEL_KEY, value_of, with_values
from lmray.job.sweep import BEST_METRIC_KEY, QUANTIZE_KEY, SPEED_METRIC
from lmray.models.loading.load import load_config
from lmray.models.loading.source import find_job_model
from lmray.scheduling.queue import NodeSpec
from lmray.scheduling.resources.hardware import get_local_machine
from lmray.store.metrics.names import get_metric
from lmray.sweep.base_models import (
    ModelSection,
    choose_score,
    choose_section,
    choose_shared_data,
    choose_shared_limits,
    count_cut_rows,
    find_usual_rate,
    measure_workload,
)
from lmray.sweep.comparability import choose_metric, find_mismatch, prepare_probes
from lmray.sweep.estimate import estimate_pruning_seconds
from lmray.sweep.feasibility import find_infeasible
from lmray.sweep.objective import AT_RUNGS, Objective, choose_objective
from lmray.sweep.phases import RETENTION_METRIC
from lmray.sweep.sample_search import FRACTIONS, MIN_SAMPLE_STEPS, choose_fraction, compare_costs, list_sample_rates
from lmray.sweep.staged import ALPHA, RANK, RATE, SIZE
from lmray.sweep.trial_jobs import produces_any
from lmray.train.planning.mask_search import choose_search_settings
from lmray.train.planning.prepare import prepare_training
from lmray.train.planning.pruning import find_reason_to_keep_heads
from lmray.train.planning.quantization import check_scheme
from lmray.train.planning.schedule import count_steps, recommend_rate

NUM_TRIALS = 8
NUM_PRUNING_TRIALS = 12
NUM_DENSE_TRIALS = 5
"""The number of trials before pruning. On published grids, `staged` is then within 0.5 % of the best loss, which is
less than any pruning costs."""
NUM_BASE_TRIALS = 3
"""The trials of each base model: its usual rate, and two steps of a factor of two."""
MAX_TRIALS = 64
MAX_CONCURRENT_TRIALS = NUM_TRIALS // 2
LORA_RATES = (1e-4, 4e-3)
"""The least range for LoRA with a method or an optimizer that the rule for hyperparameters does not know."""
RANKS = (4, 8, 16, 32, 64, 128)
SIZES = (0.5, 0.6, 0.7, 0.8, 0.9, 1.0)
DEFAULT_SIZE = 0.8
CRITERION = "method.criterion"
FEW_SEARCH_TOKENS = "the job's own mask search has few tokens"
SCHEMES = (None, "w8a8", "w4a16")
STEP_FRACTION = 0.7
"""The fraction of all steps that a sweep with early stopping is expected to take."""
Line = tuple[str, Any, str]
"""A line of the sweep's file: the key with its indentation, the value (None for a section), and the comment."""
CONCURRENCY: Line = ("max_concurrent_trials", "auto", "as many as idle resources hold and the search can use")


def scaffold_sweep(
    job: TrainJob,
    path: str,
    *,
    name: str | None,
    prune: bool,
    budget: str | None,
    time: Callable[[TrainJob], float],
    nodes: Sequence[NodeSpec] = (),
) -> Scaffold:
    """Generates the file of a sweep over the training job `job`.

    Args:
        path: The path by which the sweep's file refers to the job's file.
        name: The sweep's name. By default it is derived from the job's name.
        prune: Whether the sweep also searches the pruning ratio.
        budget: A number of trials, or a time such as `2h`.
        time: Estimates how many seconds a job takes.
        nodes: The nodes of the cluster to plan for. Without nodes, the sweep is planned for this machine.

    Raises:
        ConfigError: If the budget is invalid or too short, or if the job does not suit the sweep.
    """
    header = _list_header(job, name or f"{job.name[:57]}-{'sizes' if prune else 'sweep'}")
    changes = _list_changes(job, prune=prune)
    sizes = []
    if prune:
        own_size = getattr(job.method, "remaining", DEFAULT_SIZE)
        sizes = _select_feasible(_apply_changes(job, changes), SIZE, sorted({*SIZES, own_size}))
        changes = _list_changes(job, prune=True, remaining=min(sizes, key=lambda size: abs(size - own_size)))
        changes += _add_retention_task(job)
    job = _apply_changes(job, changes)
    objective = choose_objective(job)
    if objective.needs_validation_task:
        changes.append(_name_best_metric(job, objective.metric))
        job = job.changed({BEST_METRIC_KEY: objective.metric})

    tunes_first = prune and isinstance(job.method, Prune) and job.method.slices
    depth_sizes = _select_depth_sizes(job, sizes) if tunes_first else []
    default = NUM_TRIALS
    if prune:
        default = NUM_DENSE_TRIALS if tunes_first else NUM_PRUNING_TRIALS
    count, seconds = _parse_budget(budget, default)
    findings = _warn_of_frozen_embedder(job)
    if seconds is not None:
        workers = _estimate_concurrency(job, nodes)
        per_trial = time(_keep_trial_tasks(job, objective))
        pruning_s = estimate_pruning_seconds(len(sizes) + len(depth_sizes), workers, per_trial) if tunes_first else 0.0
        num_whole = (seconds - pruning_s) * workers / per_trial
        step_fraction = STEP_FRACTION if objective.obstacle is None else 1.0
        count = min(MAX_TRIALS, int(num_whole / step_fraction))
        if count < 2:
            found = f"{budget} is too short for two trials of about {human_seconds(per_trial)} each"
            if tunes_first:
                found += f", and {human_seconds(pruning_s)} of pruning and recovery"
            raise ConfigError("--budget", found, hint="raise it, or lower the job's `train.max_steps`")
        place = "on the cluster" if nodes else "here"
        findings.append(f"budget     {count} trials of about {human_seconds(per_trial)} {place}, {workers} at a time")
    if not job.method.prunes and choose_fraction(count_steps(job)) == FRACTIONS[0]:
        findings += compare_costs(FRACTIONS[0], _count_full_runs(count, objective))
    stages = "the rate, then the rank"
    baseline = "its own values are the first trial, the baseline"
    phases: list[Line] = []
    if tunes_first:
        baseline += ", which is not pruned"
        stages += ", on the dense model"
        phases.append(("prune_after_tuning", True, "its winner is pruned to each size; those that may win recover"))
    elif prune:
        stages += ", then the sizes"
    lines: list[Line] = [
        *header,
        ("  extends", path, baseline),
        *changes,
        ("space", None, ""),
        *_list_space(job, sizes),
        *_list_criteria(job, depth_sizes),
        *_list_objectives(objective, prune=prune),
        ("pick", "knee" if prune else "tied", _describe_pick(prune=prune)),
        ("search", {"name": "staged", "num_trials": count}, stages),
        *phases,
        _choose_scheduler(job, objective),
        CONCURRENCY,
        ("confirm_seeds", 0, "2 repeats the finalists with two more seeds: up to six more runs"),
        *([("time_budget_s", seconds, "then running trials are saved, and the best is picked")] if seconds else []),
    ]
    return Scaffold(_render(lines), tuple(findings))


def _warn_of_frozen_embedder(job: TrainJob) -> list[str]:
    """A run of `job` keeps the frozen embedder if that is better, but no trial scores its base model."""
    if not job.fits_head:
        return []
    found = "the winner is a tuned embedder, even if the frozen one is better"
    return [f"warning    {found}: compare it with the `base.*` scores of a run of the job itself"]


def _name_best_metric(job: TrainJob, metric: str) -> Line:
    values: dict[str, str | float] = {"metric_for_best_model": metric}
    why = "scored at each rung, so that weak trials stop early"
    if job.train.load_best_model_at_end or job.train.early_stopping_patience:
        why += "; it also replaces the loss in judging a trial's steps"
    if job.train.early_stopping_threshold:  # 0.05 nats of loss would become five points of accuracy
        values["early_stopping_threshold"] = 0.0
        why += "; the job's threshold is in the loss's unit"
    return "  train", values, why


def _keep_trial_tasks(job: TrainJob, objective: Objective) -> TrainJob:
    """`job` with only the evaluation that a trial of its sweep does."""
    wanted = {objective.metric, objective.score or objective.metric}
    tasks = [dump(task) for task in job.evaluate.tasks if produces_any(task, wanted)]
    return job.changed({"evaluate.tasks": tasks, "evaluate.base": False})


def _list_objectives(objective: Objective, *, prune: bool) -> list[Line]:
    objectives = {objective.metric: get_metric(objective.metric).better}
    if prune:
        objectives["model.parameters"] = "min"
    lines: list[Line] = [("objectives", objectives, objective.reason)]

    extras = dict[str, str]()
    if objective.score is not None and objective.score != objective.metric:
        extras[objective.score] = "the task's score"
    if prune:
        extras[RETENTION_METRIC] = "what pruning forgets"
    if extras:
        lines.append(("extra_metrics", list(extras), f"{' and '.join(extras.values())}, shown for each finished trial"))
    return lines


def _add_retention_task(job: TrainJob) -> list[Line]:
    if any(task.name == "retention" for task in job.evaluate.tasks):
        return []
    tasks = [*map(dump, job.evaluate.tasks), "retention"]
    return [("  evaluate", {"tasks": tasks}, "`retention` is the loss on general text")]


def _choose_scheduler(job: TrainJob, objective: Objective) -> Line:
    if objective.obstacle is not None:
        return "scheduler", "none", f"{objective.metric} is known only at the end: {objective.obstacle}"
    return "scheduler", {"name": "asha", "grace_steps": max(2, count_steps(job) // 4)}, "at 1/4 and 1/2 of the steps"


def _count_full_runs(num_trials: int, objective: Objective) -> float:
    return num_trials * (STEP_FRACTION if objective.obstacle is None else 1.0)


def scaffold_sample_search(job: TrainJob, path: str, *, name: str | None) -> Scaffold:
    """Generates the file of a sweep that searches the learning rate of `job` on a sample of its rows.

    The arguments are those of `scaffold_sweep`.

    Raises:
        ConfigError: If the job prunes, or is too short for a sample.
    """
    hint = "leave it out, to search on all rows"
    if job.method.prunes:
        raise ConfigError("--sample", f"does not apply to `{job.method.name}`, which prunes", hint=hint)
    header = _list_header(job, name or f"{job.name[:57]}-sample")
    changes = _list_changes(job, prune=False)
    job = _apply_changes(job, changes)

    num_steps = count_steps(job)
    fraction = choose_fraction(num_steps)
    if fraction is None:
        allowed = f"a job of at least {MIN_SAMPLE_STEPS / FRACTIONS[-1]:.0f} steps"
        raise ConfigError("--sample", f"the job has only {num_steps} steps", allowed=allowed, hint=hint)

    objective = choose_objective(job)
    if objective.reason == AT_RUNGS:  # this sweep has no rungs
        objective = replace(objective, reason="the job's validation metric")
    lines: list[Line] = [
        *header,
        ("  extends", path, "its own values are the first trial, the baseline"),
        *changes,
        ("space", None, ""),
        (f"  {RATE}", _grid(list_sample_rates(job, fraction)), "on the sample; the best is scaled to all rows"),
        *_list_objectives(objective, prune=False),
        ("search_fraction", fraction, f"complete runs of about {round(fraction * num_steps)} steps"),
        ("scheduler", "none", "a short run is judged at its end"),
        CONCURRENCY,
    ]
    findings = [*_warn_of_frozen_embedder(job), *compare_costs(fraction, _count_full_runs(NUM_TRIALS, objective))]
    return Scaffold(_render(lines), tuple(findings))


def scaffold_base_models(
    job: TrainJob,
    path: str,
    *,
    name: str | None,
    bases: Sequence[str],
    budget: str | None,
    time: Callable[[TrainJob], float],
    nodes: Sequence[NodeSpec] = (),
) -> Scaffold:
    """Generates the file of a sweep that ranks the model of `job` and the `bases` by the task's score.

    The other arguments are those of `scaffold_sweep`.

    Raises:
        ConfigError: If there is no other model or no score, or if the budget has no trial for some model.
    """
    others = [base for base in dict.fromkeys(bases) if base != job.model.source]
    if not others:
        raise ConfigError("--base", "names only the job's own model", hint="name another model, or leave it out")

    header = _list_header(job, name or f"{job.name[:58]}-bases")
    changes = _JobChanges(job)
    if job.data.eval is None:
        changes.add("data", {"eval": {"split": 0.1}}, "trials are compared on a validation set")
    changes.add("model", _list_chosen_settings(job), "what the job's own model needs")
    changes.add("method", choose_search_settings(changes.job), FEW_SEARCH_TOKENS)
    sections = [choose_section(changes.job, base) for base in others]
    changes.add("data", choose_shared_data(changes.job, sections), "so that all models train on the same rows")
    sections = [{"source": job.model.source}, *(_drop_needless_quantization(changes.job, one) for one in sections)]

    changes.add("train", _free_memory_settings(job), "the same batch, in micro-batches that suit each model")
    if job.resources.on_oom != "halve":
        changes.add("resources", {"on_oom": "halve"}, "a larger model takes smaller micro-batches")
    metric = _add_score(changes, sections)
    job = changes.job

    trial_job = _keep_trial_tasks(job, Objective(metric, ""))
    findings, round_s = _describe_base_models(trial_job, sections, time)
    findings += _warn_of_few_rows(job, metric)
    findings += _warn_of_frozen_embedder(job)
    count, seconds = _count_base_trials(budget, len(sections), round_s, _estimate_concurrency(job, nodes))

    ranges = [_choose_rate_range(with_values(job, {MODEL_KEY: section})) for section in sections]
    rates = [min(low for low, _ in ranges), max(high for _, high in ranges)]
    objectives = {metric: get_metric(metric).better, "model.parameters": "min"}
    lines: list[Line] = [
        *header,
        ("  extends", path, "its own values are the first trial, the baseline"),
        *changes.list_lines(),
        ("space", None, ""),
        (f"  {MODEL_KEY}", _grid(sections), "each with its own changes to the job's `model`"),
        (f"  {RATE}", {"loguniform": rates}, "another model starts at the usual rate for its size"),
        ("objectives", objectives, "a score of the same rows; losses depend on the tokenizer"),
        ("pick", "tied", "the smallest that is shown to be within `pick.margin` of the best"),
        ("search", {"name": "staged", "num_trials": count}, f"{count // len(sections)} for each model"),
        ("scheduler", "none", "a model that starts slowly may still win"),
        CONCURRENCY,
        ("confirm_seeds", 0, "2 repeats the finalists with two more seeds: up to six more runs"),
    ]
    if seconds is not None:
        lines.append(("time_budget_s", seconds, "then running trials are saved, and the best is picked"))
    return Scaffold(_render(lines), tuple(findings))


def _list_chosen_settings(job: TrainJob) -> dict[str, object]:
    """The fields of `model` that the plan has chosen. The other models' sections are changes to these."""
    names = {key.split(".")[1] for key in job.choices.keys if key.startswith("model.")}
    return {name: value for name, value in dump_written(job.model).items() if name in names}


class _JobChanges:
    """Collects what a sweep's file changes in its job. A section gets one line, however often it is changed."""

    def __init__(self, job: TrainJob):
        self.job = job
        """The job with all changes so far."""
        self._values = defaultdict[str, dict[str, object]](dict)
        self._reasons = defaultdict[str, list[str]](list)

    def add(self, section: str, values: Mapping[str, object], reason: str) -> None:
        if not values:
            return
        self.job = self.job.changed({section: dict(values)})
        self._values[section].update(values)
        self._reasons[section].append(reason)

    def list_lines(self) -> list[Line]:
        return [(f"  {name}", values, "; ".join(self._reasons[name])) for name, values in self._values.items()]


def _add_score(changes: _JobChanges, sections: Sequence[ModelSection]) -> str:
    """Returns the score that ranks the models of `sections`, and adds to `changes` what it takes to measure it."""
    job = changes.job
    choice = choose_score(job, sections)
    if choice is None:
        found = "has no score to compare models by: losses depend on the tokenizer, and the rows have no answers"
        hint = "leave out `--base`, to tune the job's own model by its loss"
        raise ConfigError("--base", found, allowed="validation rows with a prompt and an answer", hint=hint)

    metric, tasks = choice
    if tasks:
        all_tasks = [*map(dump, job.evaluate.tasks), *tasks]
        changes.add("evaluate", {"tasks": all_tasks}, "the losses of these models do not compare")
    has_limits = any(task.needs == "answers" for task in job.evaluate.tasks)
    limits = choose_shared_limits(changes.job, sections, is_new=not has_limits)
    changes.add("evaluate", limits, "room for the answers in each model's tokens")
    return metric


def _free_memory_settings(job: TrainJob) -> dict[str, int | None]:
    """The changes to `train` that leave the micro-batch size and gradient checkpointing to each trial's plan."""
    values: dict[str, int | None] = {}
    is_fixed = job.train.global_batch_size is None or job.train.gradient_accumulation_steps > 1
    if is_fixed and job.method.rollout_config is None:  # an online method derives its batch from its rollouts
        values["global_batch_size"] = job.global_batch_size
        values["gradient_accumulation_steps"] = 1
    if job.train.gradient_checkpointing is False:
        values["gradient_checkpointing"] = None
    return values


def _drop_needless_quantization(job: TrainJob, section: ModelSection) -> ModelSection:
    """`section` without the job's quantization if its model is at most a quarter as large as the job's model. Its
    weights then take no more memory than the job's do in four bits, and quantization would only cost it accuracy."""
    if job.model.quantization is None:
        return section
    num_parameters = measure_workload(with_values(job, {MODEL_KEY: section})).num_parameters
    if 4 * num_parameters > measure_workload(job).num_parameters:
        return section
    return section | {"quantization": None}


def _describe_base_models(
    job: TrainJob, sections: Sequence[ModelSection], time: Callable[[TrainJob], float]
) -> tuple[list[str], float | None]:
    """Plans a trial of each model. Returns the findings, and the seconds that one trial of each model takes together.
    The seconds are None if a model does not fit these machines."""
    findings = []
    times = []
    trials = [with_values(job, {MODEL_KEY: section}) for section in sections]
    cut_counts = [count_cut_rows(prepare_training(trial)) for trial in trials]
    for section, trial, num_cut in zip(sections, trials, cut_counts, strict=True):
        source = section["source"]
        rate = job.train.learning_rate if section is sections[0] else find_usual_rate(trial)
        facts = f"{human_count(measure_workload(trial).num_parameters)} parameters, starts at the rate {rate:g}"
        try:
            times.append(time(trial.changed({RATE: rate})))
        except CapacityError as error:  # the file may be meant for larger machines
            findings.append(f"base       {source}: {facts}")
            findings.append(f"warning    {source} cannot be trained on these machines: {error.found}")
        except ConfigError as error:
            hint = "; ".join(filter(None, (error.hint, "or leave that model out")))
            found = f"the job does not suit {source}: {error.where}: {error.found}"
            raise ConfigError("--base", found, allowed=error.allowed, hint=hint) from None
        else:
            findings.append(f"base       {source}: {facts}, about {human_seconds(times[-1])} a trial")

        if (num_more := num_cut - min(cut_counts)) > 0:
            found = f"{num_more} more training row(s) exceed {job.data.max_length} of its tokens; see `data.max_length`"
            if job.method.pooling:  # its own length may be far below the job's
                found = f"{num_more} more training row(s) are too long for it"
            findings.append(f"warning    {source} is at a disadvantage: {found}")
    return findings, sum(times) if len(times) == len(sections) else None


def _warn_of_few_rows(job: TrainJob, metric: str) -> list[str]:
    num_rows = len(prepare_training(job).scored_examples)
    num_rows = min(num_rows, job.evaluate.max_examples or num_rows)
    if num_rows >= MIN_ACCURACY_EXAMPLES:
        return []
    return [f"warning    {metric} on {num_rows} scored rows shows only large differences between the models"]


def _count_base_trials(
    budget: str | None, num_models: int, round_s: float | None, workers: int
) -> tuple[int, float | None]:
    """Returns a number of trials that all models get equal shares of, and the seconds if `budget` is a time.

    Args:
        round_s: The seconds of one trial of each model together, if they are known.
        workers: The number of trials that run at once.
    """
    count, seconds = _parse_budget(budget, NUM_BASE_TRIALS * num_models)
    num_rounds = count // num_models
    if seconds is not None and round_s is not None:
        num_rounds = min(int(seconds * workers / round_s), max(1, MAX_TRIALS // num_models))
    if not num_rounds:
        found = f"{budget} is too little for one trial of each of {num_models} models"
        raise ConfigError("--budget", found, hint=f"use `--budget {num_models}`, or more")
    return num_rounds * num_models, seconds


def scaffold_compression(job: TrainJob, path: str, *, name: str | None, bases: Sequence[str]) -> Scaffold:
    """Generates the file of a grid search over quantization schemes, base models and pruning ratios.

    Args:
        path: The path by which the sweep's file refers to the file of `job`.
        bases: Smaller base models to try beside the job's own model.
    """
    if job.fits_head:
        found = "does not apply to an embedder, which lmray neither quantizes nor prunes"
        raise ConfigError("--compress", found, hint="leave it out; `--base MODEL` compares a smaller embedder")

    prunes = job.method.prunes or _can_prune(job)
    changes = _list_changes(job, prune=prunes, remaining=1.0, bases=bases)
    if job.output is None:
        changes.append(("  output", {"artifact": f"{job.name[:58]}-small"}, "the winner is registered under this name"))
    changed = _apply_changes(job, changes).changed({QUANTIZE_KEY: None})
    models = [{}, *({"model.source": base} for base in bases)]

    refused = _find_refused_schemes(changed, models)
    schemes = [scheme for scheme in SCHEMES if scheme not in refused]
    findings = [f"{scheme:<10} left out: {reason}" for scheme, reason in refused.items()]
    if not prunes:
        findings.append("pruning    left out: it needs `method: sft`, unquantized")
    if schemes == [None] and not prunes and not bases:
        found = f"finds nothing to compare: the job cannot prune, and {refused[SCHEMES[1]]}"
        raise ConfigError("--compress", found, hint="name a smaller model with `--base`")

    space: list[Line] = [(f"  {QUANTIZE_KEY}", _grid(schemes), "these share one training; fp8 suits Hopper and newer")]
    if bases:
        space.append(("  model.source", _grid([job.model.source, *bases]), "a smaller base often beats a pruned one"))
    if prunes:
        sizes = [1.0, 0.8, 0.6]
        for model in models:
            sizes = _select_feasible(with_values(changed, model), SIZE, sizes)
        space.append((f"  {SIZE}", _grid(sizes), "1 minus the pruning ratio"))

    metric, task = _choose_compression_metric(changed, models)
    if task is not None:
        tasks = [*(dump(own) for own in job.evaluate.tasks), task]
        changes.append(("  evaluate", {"tasks": tasks}, "the losses of these models do not compare"))
    lines: list[Line] = [
        *_list_header(job, name or f"{job.name[:55]}-compress"),
        ("  extends", path, "tune its rate and rank first, with `lmray new sweep`"),
        *changes,
        ("space", None, ""),
        *space,
        ("objectives", {metric: get_metric(metric).better, "model.bytes": "min"}, "of each model as it is saved"),
        ("pick", "tied", "the smallest that is shown to be within `pick.margin` of the best"),
        ("scheduler", "none", "quantization shows only at the end"),
        CONCURRENCY,
    ]
    return Scaffold(_render(lines), tuple(findings))


def _find_refused_schemes(job: TrainJob, models: Sequence[Mapping[str, Any]]) -> dict[str | None, str]:
    """The quantization schemes in `SCHEMES` that fail for at least one of `models`, each with the reason."""
    refused = dict[str | None, str]()
    for model in models:
        trial = with_values(job, model)
        folder = find_job_model(trial).folder
        for scheme in SCHEMES:
            try:
                check_scheme(trial.changed({QUANTIZE_KEY: scheme}), folder)
            except ConfigError as error:
                refused[scheme] = error.found
    return refused


def _choose_compression_metric(job: TrainJob, models: Sequence[Mapping[str, Any]]) -> tuple[str, str | None]:
    """Returns the metric that ranks the compressed models, and the task that the job must add to measure it, if any.

    The first choice is a score of the job's tasks, then the loss if it is comparable between `models`, then any
    comparable score.
    """
    if job.validation_task is not None:
        return job.best_metric, None
    job = job.changed({QUANTIZE_KEY: "merged"})
    own = list_validation_metrics(job.method)
    for metric in list_metrics(dump(job)):
        is_score = metric.startswith("eval.") and "*" not in metric and get_metric(metric).better == "max"
        if is_score and metric not in (SPEED_METRIC, *own):
            return metric, None

    probes = prepare_probes(job, models)
    if job.method.rollout_config is None and find_mismatch(probes, "eval.loss") is None:
        return "eval.loss", None
    choice = choose_metric(job, probes)
    if choice is None:
        found = "has no metric that compares these models: their losses do not, and the data has no completions"
        raise ConfigError("--compress", found, hint="add a task such as `lm_eval` to the job, or leave out `--base`")
    return choice


def _apply_changes(job: TrainJob, changes: Sequence[Line]) -> TrainJob:
    """`job` with the `changes` that the sweep's file makes to it, including a validation split if the job has none."""
    if job.data.eval is None:
        job = job.changed({"data.eval": {"split": 0.1}})
    return job.changed({key.strip(): value for key, value, _ in changes if key.strip() != "data"})


def _select_feasible(job: TrainJob, key: str, values: Sequence[Any]) -> list[Any]:
    """The `values` of `key` that suit the model. Raises ConfigError if no value does."""
    errors = {point[key]: error for point, error in find_infeasible(job, [{key: value} for value in values])}
    feasible = [value for value in values if value not in errors]
    if not feasible:
        raise errors[max(values)]
    return feasible


def _select_depth_sizes(job: TrainJob, sizes: Sequence[float]) -> list[float]:
    """Selects the `sizes` that the model can also reach by dropping layers, unless the job drops layers already."""
    method = job.method
    if not isinstance(method, Prune) or method.criterion == "depth" or method.layers is not None:
        return []
    smaller = [size for size in sizes if size < 1]
    points = [{SIZE: size, CRITERION: "depth"} for size in smaller]
    refused = {point[SIZE] for point, _ in find_infeasible(job, points)}

    # In a shallow model, several sizes leave the same layers.
    config = load_config(find_job_model(job).folder, trust_remote_code=job.model.trust_remote_code)
    num_layers = config.get_text_config().num_hidden_layers
    size_by_layers = dict[int, float]()
    for size in smaller:
        if size not in refused:
            size_by_layers.setdefault(count_retained_layers(num_layers, size), size)
    return list(size_by_layers.values())


def _list_criteria(job: TrainJob, depth_sizes: Sequence[float]) -> list[Line]:
    if not depth_sizes:
        return []
    space = {"choice": [value_of(job, CRITERION, {}), "depth"], "when": {SIZE: list(depth_sizes)}}
    return [(f"  {CRITERION}", space, "`depth` drops layers, which decodes faster")]


def _list_header(job: TrainJob, name: str) -> list[Line]:
    """The lines up to `job:`. `job` must be as its file has it: a changed copy forgets `preemptible: false`."""
    lines: list[Line] = [("kind", "sweep", ""), ("name", name, "the same name resumes or extends it")]
    if job.storage:
        lines.append(("storage", job.storage, "that of the job"))

    # The queue reads these two settings only at the top of a file.
    if job.priority:
        lines.append(("priority", job.priority, "that of the job"))
    if job.preemptible or "preemptible" not in job.model_fields_set:
        lines.append(("preemptible", True, "on a cluster, it saves and waits while an endpoint needs its GPUs"))
    else:
        lines.append(("preemptible", False, "that of the job"))
    return [*lines, ("job", None, "")]


def _grid(values: Sequence[Any]) -> dict[str, Any]:
    return {"choice": list(values), "grid": True}


def _render(lines: Sequence[Line]) -> str:
    texts = [f"{key}:" if value is None else f"{key}: {to_inline_yaml(value)}" for key, value, _ in lines]
    rows = (f"{text:<60} # {why}" if why else text for text, (_, _, why) in zip(texts, lines, strict=True))
    return "\n".join(rows) + "\n"


def _can_prune(job: TrainJob) -> bool:
    return job.method.name == "sft" and job.model.quantization is None and not job.adapter.virtual_tokens


def _describe_pick(*, prune: bool) -> str:
    if prune:
        return "the best compromise; `tied`: the smallest that is shown to be near the best"
    return "the cheapest that is shown to be within `pick.margin` of the best"


def _list_changes(
    job: TrainJob, *, prune: bool, remaining: float = DEFAULT_SIZE, bases: Sequence[str] = ()
) -> list[Line]:
    changes: list[Line] = []
    if job.data.eval is None:
        changes.append(("  data", {"eval": {"split": 0.1}}, "trials are compared on a validation set"))

    method: dict[str, Any] = {"name": job.method.name}
    reasons = []
    if search := choose_search_settings(_apply_changes(job, changes)):
        method |= search
        reasons.append(FEW_SEARCH_TOKENS)
    if prune and not job.method.prunes:
        if not _can_prune(job):
            found = "needs `method: sft` with a mergeable adapter on an unquantized model, or a method that prunes"
            raise ConfigError("--prune", found, hint="leave it out, or change the job")
        method = {"name": "prune", "remaining": remaining}
        reasons.append("prunes, then fine-tunes")
    if prune and (reason := _explain_keeping_heads(job, bases)):
        method["keep_heads"] = True
        if isinstance(job.method, PruningMethod) and job.method.shape != "uniform":
            method["shape"] = "uniform"
        reasons.append(reason)
    if reasons:
        changes.append(("  method", method, "; ".join(reasons)))
    return changes


def _explain_keeping_heads(job: TrainJob, bases: Sequence[str]) -> str | None:
    """Why the sweep sets `keep_heads`, if the job's model or one of `bases` needs it."""
    if isinstance(job.method, PruningMethod) and not job.method.prunes_heads:
        return None
    for trial in (job, *(with_values(job, {"model.source": base}) for base in bases)):
        config = load_config(find_job_model(trial).folder, trust_remote_code=job.model.trust_remote_code)
        if reason := find_reason_to_keep_heads(config.model_type):
            return reason
    return None


def _choose_rate_range(job: TrainJob) -> tuple[float, float]:
    """A range of learning rates around the job's own rate and the rule's rate."""
    rate = job.train.learning_rate
    if not knows_rate(job):
        if getattr(job.adapter, "r", None) and job.method.rollout_config is None:
            return min(rate / 4, LORA_RATES[0]), max(rate * 4, LORA_RATES[1])
        return rate / 8, rate * 8

    workload = measure_workload(job)
    recommended = recommend_rate(job, workload)

    # The range ends where a plan would warn of the rate, but the search can always double the job's own rate.
    highest = min(4 * max(rate, recommended), compute_rate_limit(workload, recommended))
    return min(rate, recommended) / 8, max(highest, 2 * rate)


def _list_space(job: TrainJob, sizes: Sequence[float]) -> list[Line]:
    adapter = job.adapter
    rank = getattr(adapter, "r", None)
    alpha = getattr(adapter, "lora_alpha", None)
    rates = _choose_rate_range(job)
    space: list[Line] = [(f"  {RATE}", {"loguniform": list(rates)}, "matters most; bracketed in factors of two")]
    if rank and alpha:
        ranks = sorted({*RANKS, rank})
        if any(find_infeasible(job, [{RANK: ranks[0]}, {RANK: ranks[-1]}])):
            ranks = _select_feasible(job, RANK, ranks)
        space.append((f"  {RANK}", {"choice": ranks}, "at a fixed alpha, the best rate stays"))
        space.append((f"  {ALPHA}", {"choice": [alpha / 2, alpha, alpha * 2]}, "scales the update; tried last"))
    if sizes:
        space.append((f"  {SIZE}", {"choice": list(sizes)}, "1 minus the pruning ratio"))
    return space


def _estimate_concurrency(job: TrainJob, nodes: Sequence[NodeSpec]) -> int:
    """Estimates how many trials run at once on the idle `nodes`, or on this machine if no nodes are given."""
    request = job.request_resources()
    if not nodes:
        count = int(get_local_machine().gpus / request.gpus / request.max_workers) if request.gpus else 2
        return min(MAX_CONCURRENT_TRIALS, max(1, count))

    # On CPUs, two workers share a node, as they do on one machine.
    counts = [request.count_workers(node) for node in nodes]
    num_workers = sum(count if request.gpus else min(2, count) for count in counts)
    return min(MAX_CONCURRENT_TRIALS, max(1, num_workers // request.max_workers))


def _parse_budget(budget: str | None, default: int) -> tuple[int, float | None]:
    """Returns a number of trials and a time in seconds.

    The number is `default` unless `budget` is a number, and the time is None unless `budget` is a time.
    """
    if budget is None:
        return default, None
    if budget.isdecimal() and int(budget) > 1:
        return int(budget), None
    if not (match := re.fullmatch(r"(\d+(?:\.\d+)?) ?(s|m|min|h|d)", budget)):
        raise ConfigError("--budget", f"is `{budget}`", allowed="2 or more trials, or a time such as 90m, 2h or 1d")
    return default, float(match[1]) * {"s": 1, "m": 60, "h": 3600, "d": 86400}[match[2][0]]

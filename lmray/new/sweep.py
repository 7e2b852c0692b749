"""`lmray new sweep`: a sweep with its job, its space, and what the user passed. Its plan chooses the rest."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from lmray.common.units import human_seconds, parse_seconds
from lmray.components.methods.prune import Prune
from lmray.components.pruning.depth import count_retained_layers
from lmray.config import Document, decode, dump, dump_written
from lmray.config.writer import Scaffold, to_inline_yaml
from lmray.errors import CapacityError, ConfigError
from lmray.job import SweepJob, TrainJob
from lmray.job.choices import choose_rows
from lmray.job.space import MODEL_KEY, value_of, with_values
from lmray.job.sweep import MODEL_NEEDS, QUANTIZE_KEY, RATE_KEY, SIZE_KEY, SOURCE_KEY
from lmray.models.loading.load import load_config
from lmray.models.loading.source import find_job_model
from lmray.scheduling.queue import NodeSpec
from lmray.scheduling.resources.hardware import get_local_machine
from lmray.sweep.base_models import choose_section
from lmray.sweep.estimate import estimate_pruning_seconds
from lmray.sweep.sample_search import FRACTIONS, MIN_SAMPLE_STEPS, choose_fraction, compare_costs, list_sample_rates
from lmray.sweep.trial_jobs import get_train_job, make_trial_job
from lmray.train.choices import choose_values
from lmray.train.planning.quantization import check_scheme
from lmray.train.planning.schedule import count_steps
from lmray.train.sweep_planning.feasibility import find_infeasible
from lmray.train.sweep_planning.objective import choose_base_objective, choose_compression_objective
from lmray.train.sweep_planning.space import choose_rate_range, choose_space, find_usual_rate, select_feasible

NUM_TRIALS = 8
MAX_TRIALS = 64
MAX_CONCURRENT_TRIALS = NUM_TRIALS // 2
SIZES = (0.5, 0.6, 0.7, 0.8, 0.9, 1.0)
DEFAULT_SIZE = 0.8
CRITERION = "method.criterion"
SCHEMES = (None, "w8a8", "w4a16")
STEP_FRACTION = 0.7
"""The fraction of all steps that a sweep with early stopping is expected to take."""


class _SweepFile:
    """The file of a sweep over the training job `job`, to which it refers by `path`."""

    def __init__(self, job: TrainJob, path: str, name: str):
        self._job = job
        self._path = path
        self.header: dict[str, Any] = {"kind": "sweep", "name": name}
        self.changes: dict[str, Any] = {}
        """By section, what the sweep changes in its job."""
        self.space: dict[str, Any] = {}
        self.fields: dict[str, Any] = {}
        """What follows the space."""

        # The store and the queue read these settings only at the top of a file.
        if job.storage:
            self.header["storage"] = job.storage
        if job.priority:
            self.header["priority"] = job.priority
        if not job.preemptible:
            self.header["preemptible"] = False

        if choose_rows(job).data.eval is None:  # trials are compared on a validation set
            self.changes["data"] = {"eval": 0.1}

    def plan_job(self) -> TrainJob:
        """The job with the changes so far, and with the values that it would get outside a sweep."""
        return choose_values(self._job.changed(self.changes))

    def plan(self) -> SweepJob:
        """The sweep as it is written so far, with the values that its plan chooses."""
        job = dump_written(self._job.changed(self.changes))
        tree = {**self.header, "job": job, "space": self.space, **self.fields}
        return choose_values(decode(SweepJob, Document("the generated sweep", tree)))

    def add_tasks(self, job: TrainJob, tasks: Sequence[object]) -> None:
        """Gives the job these `tasks` after the tasks of `job`."""
        if tasks:
            self.changes["evaluate"] = {"tasks": [*map(dump, job.evaluate.tasks), *tasks]}

    def set_budget(self, num_trials: int | None, seconds: float | None) -> None:
        if num_trials is not None:
            self.fields["search"] = {"num_trials": num_trials}
        if seconds is not None:
            self.fields["time_budget_s"] = seconds

    def render(self, findings: Sequence[str] = ()) -> Scaffold:
        job = {"extends": self._path, **self.changes}
        lines = _to_lines(self.header)
        if self.changes:
            lines += ["job:", *_to_lines(job, indent="  ")]
        else:
            lines += _to_lines({"job": job})
        lines += ["space:", *_to_lines(self.space, indent="  "), *_to_lines(self.fields)]
        return Scaffold("\n".join(lines) + "\n", tuple(findings))


def _to_lines(values: Mapping[str, Any], indent: str = "") -> list[str]:
    return [f"{indent}{key}: {to_inline_yaml(value)}" for key, value in values.items()]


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
    """Generates the file of a sweep over the training job `job`, which is as its file has it.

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
    num_trials, seconds = _parse_budget(budget)
    file = _SweepFile(job, path, name or f"{job.name[:57]}-{'sizes' if prune else 'sweep'}")
    planned = file.plan_job()
    if prune:
        _search_sizes(file, job, planned)
    else:
        file.space = choose_space(planned)

    findings = []
    step_fraction = STEP_FRACTION
    if seconds is not None:
        sweep = file.plan()
        if not sweep.stops_early:
            step_fraction = 1.0
        workers = _estimate_concurrency(job, nodes)
        per_trial = time(make_trial_job(sweep, {}, "timed"))
        pruning_s = estimate_pruning_seconds(sweep.num_sizes, workers, per_trial) if sweep.prune_after_tuning else 0.0
        num_trials = min(MAX_TRIALS, int((seconds - pruning_s) * workers / per_trial / step_fraction))
        if num_trials < 2:
            found = f"{budget} is too short for two trials of about {human_seconds(per_trial)} each"
            if sweep.prune_after_tuning:
                found += f", and {human_seconds(pruning_s)} of pruning and recovery"
            raise ConfigError("--budget", found, hint="raise it, or lower the job's `train.max_steps`")
        place = "on the cluster" if nodes else "here"
        trials = f"{num_trials} trials of about {human_seconds(per_trial)}"
        findings.append(f"budget     {trials} {place}, {workers} at a time")
    file.set_budget(num_trials, seconds)

    if not prune and not planned.method.prunes and choose_fraction(count_steps(planned)) == FRACTIONS[0]:
        findings += compare_costs(FRACTIONS[0], (num_trials or NUM_TRIALS) * step_fraction)
    return file.render(findings)


def _search_sizes(file: _SweepFile, job: TrainJob, planned: TrainJob) -> None:
    """Makes the sweep prune. `planned` is the training job `job` with its chosen values."""
    if not planned.method.prunes:
        if not _can_prune(planned):
            found = "needs `method: sft` with a mergeable adapter on an unquantized model, or a method that prunes"
            raise ConfigError("--prune", found, hint="leave it out, or change the job")
        file.changes["method"] = {"name": "prune"}
    if "tasks" in job.evaluate.model_fields_set and all(task.name != "retention" for task in job.evaluate.tasks):
        file.add_tasks(job, ["retention"])  # the plan adds to no written list

    # The plan may keep the attention heads, which rules out some sizes.
    own_size = getattr(planned.method, "remaining", DEFAULT_SIZE)
    file.space = {SIZE_KEY: sorted({*SIZES, own_size})}
    sweep = file.plan()
    pruning = get_train_job(sweep)
    sizes = select_feasible(pruning, SIZE_KEY, file.space[SIZE_KEY])
    if not planned.method.prunes and own_size not in sizes:
        nearest = min(sizes, key=lambda size: abs(size - own_size))
        file.changes["method"]["remaining"] = nearest
        pruning = pruning.changed({SIZE_KEY: nearest})

    file.space = choose_space(pruning) | {SIZE_KEY: sizes}
    if sweep.prune_after_tuning and (depth_sizes := _select_depth_sizes(pruning, sizes)):
        criteria = [value_of(pruning, CRITERION, {}), "depth"]
        file.space[CRITERION] = {"choice": criteria, "when": {SIZE_KEY: depth_sizes}}


def scaffold_sample_search(job: TrainJob, path: str, *, name: str | None) -> Scaffold:
    """Generates the file of a sweep that searches the learning rate of `job` on a sample of its rows.

    The arguments are those of `scaffold_sweep`.

    Raises:
        ConfigError: If the job prunes, or is too short for a sample.
    """
    hint = "leave it out, to search on all rows"
    if job.method.prunes:
        raise ConfigError("--sample", f"does not apply to `{job.method.name}`, which prunes", hint=hint)
    file = _SweepFile(job, path, name or f"{job.name[:57]}-sample")
    planned = file.plan_job()

    num_steps = count_steps(planned)
    fraction = choose_fraction(num_steps)
    if fraction is None:
        allowed = f"a job of at least {MIN_SAMPLE_STEPS / FRACTIONS[-1]:.0f} steps"
        raise ConfigError("--sample", f"the job has only {num_steps} steps", allowed=allowed, hint=hint)

    file.space[RATE_KEY] = _grid(list_sample_rates(planned, fraction))
    file.fields["search_fraction"] = fraction
    return file.render(compare_costs(fraction, NUM_TRIALS * STEP_FRACTION))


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
    num_trials, seconds = _parse_budget(budget)
    others = [base for base in dict.fromkeys(bases) if base != job.model.source]
    if not others:
        raise ConfigError("--base", "names only the job's own model", hint="name another model, or leave it out")

    file = _SweepFile(job, path, name or f"{job.name[:58]}-bases")
    own = file.plan_job()
    file.space[MODEL_KEY] = [job.model.source, *(_write_section(job, own, base) for base in others)]
    sweep = file.plan()
    planned = get_train_job(sweep)
    models = [{MODEL_KEY: section} for section in sweep.space[MODEL_KEY].choice or ()]

    objective = choose_base_objective(planned, models)
    if objective is None:
        found = "has no score to compare models by: losses depend on the tokenizer, and the rows have no answers"
        hint = "leave out `--base`, to tune the job's own model by its loss"
        raise ConfigError("--base", found, allowed="validation rows with a prompt and an answer", hint=hint)
    file.add_tasks(planned, objective.missing_tasks)

    ranges = [choose_rate_range(with_values(planned, model)) for model in models]
    file.space[RATE_KEY] = {"loguniform": [min(low for low, _ in ranges), max(high for _, high in ranges)]}

    if seconds is not None and (round_s := _time_round(file.plan(), models, time)) is not None:
        num_rounds = int(seconds * _estimate_concurrency(job, nodes) / round_s)
        num_trials = min(num_rounds, max(1, MAX_TRIALS // len(models))) * len(models)
    if num_trials is not None:
        num_trials -= num_trials % len(models)  # all models get equal shares
        if not num_trials:
            found = f"{budget} is too little for one trial of each of {len(models)} models"
            raise ConfigError("--budget", found, hint=f"use `--budget {len(models)}`, or more")
    file.set_budget(num_trials, seconds)
    return file.render()


def _write_section(job: TrainJob, planned: TrainJob, source: str) -> object:
    """The model `source` as a choice of the space. It names only what overrules the job's file, since the plan chooses
    what a model needs. `planned` is `job` with its chosen values."""
    left_to_plan = set(MODEL_NEEDS) - job.model.model_fields_set
    section = {name: value for name, value in choose_section(planned, source).items() if name not in left_to_plan}
    return section if len(section) > 1 else source


def _time_round(
    sweep: SweepJob, models: Sequence[Mapping[str, Any]], time: Callable[[TrainJob], float]
) -> float | None:
    """The seconds that one trial of each model takes together. None if a model does not fit these machines, since the
    file may be meant for larger ones."""
    seconds = 0.0
    for model in models:
        trial = make_trial_job(sweep, model, "timed")
        try:
            seconds += time(trial.changed({RATE_KEY: find_usual_rate(trial)}))
        except CapacityError:
            return None
    return seconds


def scaffold_compression(job: TrainJob, path: str, *, name: str | None, bases: Sequence[str]) -> Scaffold:
    """Generates the file of a grid search over quantization schemes, base models and pruning ratios.

    Args:
        path: The path by which the sweep's file refers to the file of `job`.
        bases: Smaller base models to try beside the job's own model.
    """
    file = _SweepFile(job, path, name or f"{job.name[:55]}-compress")
    own = file.plan_job()
    if own.fits_head:
        found = "does not apply to an embedder, which lmray neither quantizes nor prunes"
        raise ConfigError("--compress", found, hint="leave it out; `--base MODEL` compares a smaller embedder")

    prunes = own.method.prunes or _can_prune(own)
    if prunes and not own.method.prunes:
        file.changes["method"] = {"name": "prune", "remaining": 1.0}
    if job.output is None:
        file.changes["output"] = {"artifact": f"{job.name[:58]}-small"}

    models = [{}, *({SOURCE_KEY: base} for base in bases)]
    refused = _find_refused_schemes(file.plan_job(), models)
    schemes = [scheme for scheme in SCHEMES if scheme not in refused]
    findings = [f"{scheme:<10} left out: {reason}" for scheme, reason in refused.items()]
    if not prunes:
        findings.append("pruning    left out: it needs `method: sft`, unquantized")
    if schemes == [None] and not prunes and not bases:
        found = f"finds nothing to compare: the job cannot prune, and {refused[SCHEMES[1]]}"
        raise ConfigError("--compress", found, hint="name a smaller model with `--base`")

    file.space[QUANTIZE_KEY] = _grid(schemes)
    if bases:
        file.space[MODEL_KEY] = _grid([job.model.source, *(_write_section(job, own, base) for base in bases)])
    sizes = [1.0, 0.8, 0.6]
    if prunes:
        file.space[SIZE_KEY] = _grid(sizes)

    # The plan sets up each model, and may keep the attention heads, which rules out some sizes.
    sweep = file.plan()
    planned = get_train_job(sweep).changed({QUANTIZE_KEY: None})
    if bases:
        models = [{MODEL_KEY: section} for section in sweep.space[MODEL_KEY].choice or ()]
    if prunes:
        for model in models:
            sizes = select_feasible(with_values(planned, model), SIZE_KEY, sizes)
        file.space[SIZE_KEY] = _grid(sizes)

    objective = choose_compression_objective(planned, models)
    if objective is None:
        found = "has no metric that compares these models: their losses do not, and the data has no completions"
        raise ConfigError("--compress", found, hint="add a task such as `lm_eval` to the job, or leave out `--base`")
    file.add_tasks(planned, objective.missing_tasks)
    return file.render(findings)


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


def _select_depth_sizes(job: TrainJob, sizes: Sequence[float]) -> list[float]:
    """Selects the `sizes` that the model can also reach by dropping layers, unless the job drops layers already."""
    method = job.method
    if not isinstance(method, Prune) or method.criterion == "depth" or method.layers is not None:
        return []
    smaller = [size for size in sizes if size < 1]
    points = [{SIZE_KEY: size, CRITERION: "depth"} for size in smaller]
    refused = {point[SIZE_KEY] for point, _ in find_infeasible(job, points)}

    # In a shallow model, several sizes leave the same layers.
    config = load_config(find_job_model(job).folder, trust_remote_code=job.model.trust_remote_code)
    num_layers = config.get_text_config().num_hidden_layers
    size_by_layers = dict[int, float]()
    for size in smaller:
        if size not in refused:
            size_by_layers.setdefault(count_retained_layers(num_layers, size), size)
    return list(size_by_layers.values())


def _grid(values: Sequence[Any]) -> dict[str, Any]:
    return {"choice": list(values), "grid": True}


def _can_prune(job: TrainJob) -> bool:
    return job.method.name == "sft" and job.model.quantization is None and not job.adapter.virtual_tokens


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


def _parse_budget(budget: str | None) -> tuple[int | None, float | None]:
    """Returns the number of trials, or else the time in seconds, that `budget` names."""
    if budget is None:
        return None, None
    if budget.isdecimal() and int(budget) > 1:
        return int(budget), None
    if (seconds := parse_seconds(budget)) is None:
        raise ConfigError("--budget", f"is `{budget}`", allowed="2 or more trials, or a time such as 90m, 2h or 1d")
    return None, seconds

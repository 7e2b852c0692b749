"""The rule that chooses what a sweep leaves out, from its space and its job. Start at `apply_sweep_rule`.

The choices need the job's own values, and some of them change those values. So this rule reads a draft of the job, and
the job's rule has the last word.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

from lmray.components.methods._pruning import PruningMethod
from lmray.components.methods.atp import Atp
from lmray.config import dump
from lmray.config.writer import to_inline_yaml
from lmray.errors import ConfigError, LmrayError
from lmray.job import SweepJob, TrainJob
from lmray.job.choices import record_choices
from lmray.job.hyperparameters import MIN_ACCURACY_EXAMPLES
from lmray.job.space import MODEL_KEY, RATIO, with_values
from lmray.job.stored import has_key, list_written_keys
from lmray.job.sweep import (
    ALPHA_KEY,
    BEST_METRIC_KEY,
    MODEL_NEEDS,
    QUANTIZE_KEY,
    RANK_KEY,
    RATE_KEY,
    RETENTION_METRIC,
    SIZE_KEY,
    SOURCE_KEY,
    is_known_at_rungs,
)
from lmray.models.loading.load import load_config
from lmray.models.loading.source import find_job_model
from lmray.models.spec import ModelSpec
from lmray.store.metrics.names import get_metric
from lmray.train.planning.mask_search import choose_search_settings
from lmray.train.planning.prepare import prepare_training
from lmray.train.planning.pruning import find_reason_to_keep_heads
from lmray.train.rule import apply_rule
from lmray.train.sweep_planning.objective import (
    choose_base_objective,
    choose_compression_objective,
    choose_objective,
    count_scored_rows,
    find_rung_obstacle,
    find_score,
)
from lmray.train.sweep_planning.space import choose_space

NUM_PRUNING_TRIALS = 12
NUM_DENSE_TRIALS = 5
"""The number of trials before pruning. On published grids, `staged` is then within 0.5 % of the best loss, which is
less than any pruning costs."""
NUM_BASE_TRIALS = 3
"""The trials of each base model: its usual rate, and two steps of a factor of two."""
STAGED_KEYS = (RATE_KEY, RANK_KEY, ALPHA_KEY, RATIO, SIZE_KEY)
MODEL_NEEDS_KEYS = (*(f"{MODEL_KEY}.{name}" for name in MODEL_NEEDS), "model.vision.processor_kwargs")


def apply_sweep_rule(sweep: SweepJob, *, only: Collection[str] | None = None) -> SweepJob:
    """Returns `sweep` with a value for each field of its own, and of its job, that it leaves to the plan.

    The argument `only` and the errors are those of `apply_rule`.
    """
    if sweep.is_learning_curve or sweep.job.data.eval is None:  # the sweep's own check asks for a validation set
        return apply_rule(sweep, only=only)

    rule = _SweepRule(sweep, only)
    rule.set_up_models()
    rule.choose_space()
    rule.choose_pruning()
    rule.choose_limits()
    rule.choose_objectives()
    rule.choose_extra_metrics()
    rule.choose_search()
    rule.choose_scheduler()
    chosen = apply_rule(rule.sweep, only=only)
    return record_choices(chosen, chosen, _list_warnings(chosen) if only is None else [])


def set_up_model(job: TrainJob) -> TrainJob:
    """`job` with what its model needs for its rows, such as a chat template, and with no other choice."""
    return apply_rule(job, only=MODEL_NEEDS_KEYS)


def set_up_base_models(sweep: SweepJob, written: ModelSpec, *, skip: Sequence[object] = ()) -> SweepJob:
    """Returns `sweep` with each choice of `model` completed by what that model needs otherwise than the job's model.

    Args:
        written: The job's `model` as the user wrote it, which holds for all models.
        skip: The choices that are complete.
    """
    job = _get_job(sweep)
    sections = []
    lines = []
    for section in sweep.space[MODEL_KEY].choice or ():
        changes = {}
        if section not in skip:
            with suppress(LmrayError):  # the sweep's own check says why a model cannot be trained
                needed = set_up_model(with_values(job.model_copy(update={"model": written}), {MODEL_KEY: section}))
                inherited = dump(with_values(job, {MODEL_KEY: section}).model)
                changes = {name: value for name, value in dump(needed.model).items() if value != inherited[name]}
        sections.append({**section, **changes})
        if changes:
            lines.append(f"chosen     space.model: {to_inline_yaml(sections[-1])}; what this model needs")

    if not lines:
        return sweep
    return record_choices(sweep, sweep.changed({"space.model.choice": sections}), lines)


def _get_job(sweep: SweepJob) -> TrainJob:
    return sweep.job.model_copy(update={"storage": sweep.storage or sweep.job.storage})


def _list_models(sweep: SweepJob) -> list[dict[str, Any]]:
    """For each base model, the values that give the job that model."""
    key = sweep.base_model_key
    if key is None:
        return [{}]
    return [{key: value} for value in sweep.space[key].choice or ()]


class _SweepRule:
    """Each step reads the model and the data only if the sweep leaves it something to choose."""

    def __init__(self, sweep: SweepJob, only: Collection[str] | None):
        self.sweep = sweep
        """The sweep with the choices so far."""
        self.only = only
        self._decided = [*list_written_keys(sweep), *(f"job.{key}" for key in sweep.space)]

    @cached_property
    def _draft(self) -> TrainJob:
        """The job with the values that its own rule would choose."""
        return _get_job(apply_rule(self.sweep, only=self.only))

    @property
    def _compresses(self) -> bool:
        sweep = self.sweep
        return QUANTIZE_KEY in sweep.space or (sweep.base_model_key is not None and not sweep.compares_base_models)

    @property
    def _varies_size(self) -> bool:
        """Whether the sweep asks how far one model can be pruned."""
        return SIZE_KEY in self.sweep.space and not self._compresses

    def _is_open(self, key: str) -> bool:
        return not has_key(self._decided, key) and (self.only is None or has_key(self.only, key))

    def _take(self, key: str, value: object, reason: str) -> bool:
        """Sets `key` if it is open, unless the sweep's written values rule `value` out. Returns whether it has."""
        if not self._is_open(key):
            return False
        try:
            self._change({key: value}, f"{key}: {to_inline_yaml(value)}; {reason}")
        except ConfigError:
            return False
        return True

    def _change(self, values: dict[str, Any], line: str) -> None:
        self.sweep = record_choices(self.sweep, self.sweep.changed(values), [f"chosen     {line}"])

    def set_up_models(self) -> None:
        if self.only is not None:
            return
        if self.sweep.base_model_key == SOURCE_KEY and self._needs_differ():
            self.sweep = self.sweep.with_model_sections()
            self._decided += list_written_keys(self.sweep)
        if self.sweep.base_model_key != MODEL_KEY:
            return

        job = _get_job(self.sweep)
        own = dump(set_up_model(job).model)
        for name, value in dump(job.model).items():
            if own[name] != value:
                self._take(f"job.model.{name}", own[name], "what the job's own model needs")
        self.sweep = set_up_base_models(self.sweep, job.model)

    def _needs_differ(self) -> bool:
        """Whether some base models of the space need settings that others do not."""
        needs = []
        for values in _list_models(self.sweep):
            with suppress(LmrayError):  # the sweep's own check says why a model cannot be trained
                model = set_up_model(with_values(_get_job(self.sweep), values)).model
                needs.append(dump(model) | {"source": None})
        return any(one != needs[0] for one in needs)

    def choose_space(self) -> None:
        if self.sweep.space:
            return
        space = choose_space(self._draft)
        self._change({"space": space}, f"space: {to_inline_yaml(space)}; around the job's own values")

    def choose_pruning(self) -> None:
        method = self.sweep.job.method
        if not isinstance(method, PruningMethod):
            return

        is_open = self._is_open("job.method.search_fraction") or self._is_open("job.method.search_loss")
        if is_open and isinstance(method, Atp):
            for name, value in choose_search_settings(self._draft).items():
                self._take(f"job.method.{name}", value, "the mask search would have few tokens")

        may_keep_heads = SIZE_KEY in self.sweep.space and method.prunes_heads and self._is_open("job.method.keep_heads")
        if may_keep_heads and (reason := self._explain_keeping_heads()):
            self._take("job.method.keep_heads", True, reason)

        if self._varies_size and self._is_open("job.evaluate.tasks"):
            tasks = [*map(dump, self._draft.evaluate.tasks), "retention"]
            self._take("job.evaluate.tasks", tasks, "the job's own, and the loss on general text")

    def _explain_keeping_heads(self) -> str | None:
        for values in _list_models(self.sweep):
            with suppress(LmrayError):  # the sweep's own check says why a model cannot be trained
                job = with_values(_get_job(self.sweep), values)
                config = load_config(find_job_model(job).folder, trust_remote_code=job.model.trust_remote_code)
                if reason := find_reason_to_keep_heads(config.model_type):
                    return reason
        return None

    def choose_limits(self) -> None:
        """No base model's answers are cut short for its tokenizer's sake, and enough rows tell the models apart."""
        length_key = "job.evaluate.max_new_tokens"
        rows_key = "job.evaluate.max_examples"
        if self.sweep.base_model_key is None or not (self._is_open(length_key) or self._is_open(rows_key)):
            return
        draft = self._draft
        if all(task.needs != "answers" for task in draft.evaluate.tasks):
            return

        if self._is_open(length_key):
            tasks = [dump(task) for task in draft.evaluate.tasks]
            job = _get_job(self.sweep).changed({"evaluate.tasks": tasks, "data.max_length": draft.data.max_length})
            longest = 0
            for values in _list_models(self.sweep):
                with suppress(LmrayError):  # the sweep's own check says why a model cannot be trained
                    trial = apply_rule(with_values(job, values), only=["evaluate.max_new_tokens"])
                    longest = max(longest, trial.evaluate.max_new_tokens)
            if longest > draft.evaluate.max_new_tokens:
                self._take(length_key, longest, "room for the answers in each model's tokens")

        num_rows = len(prepare_training(draft).scored_examples)
        if self.sweep.compares_base_models and count_scored_rows(draft) < min(num_rows, MIN_ACCURACY_EXAMPLES):
            self._take(rows_key, MIN_ACCURACY_EXAMPLES, "fewer rows show only large differences between the models")

    def choose_objectives(self) -> None:
        if not self._is_open("objectives"):
            return
        sizes = {}
        if self._compresses:
            objective = choose_compression_objective(self._draft, _list_models(self.sweep))
            sizes["model.bytes"] = "min"
        elif self.sweep.compares_base_models:
            objective = choose_base_objective(self._draft, _list_models(self.sweep))
            sizes["model.parameters"] = "min"
        else:
            objective = choose_objective(self._draft)
            if self._varies_size:
                sizes["model.parameters"] = "min"

        if objective is None or objective.missing_tasks:  # the sweep's own check says if the default does not compare
            return
        score = {objective.metric: get_metric(objective.metric).better}
        if not self._take("objectives", score | sizes, objective.reason):  # `search.plateau` needs a single objective
            self._take("objectives", score, objective.reason)

    def choose_extra_metrics(self) -> None:
        sweep = self.sweep
        if not self._is_open("extra_metrics") or self._compresses or sweep.compares_base_models:
            return

        extras = dict[str, str]()
        if (score := find_score(self._draft)) is not None:
            extras[score] = "the task's score"
        if self._varies_size and any(task.name == "retention" for task in sweep.job.evaluate.tasks):
            extras[RETENTION_METRIC] = "what pruning forgets"
        extras = {name: what for name, what in extras.items() if name not in (*sweep.objectives, *sweep.constraints)}
        if extras:
            self._take("extra_metrics", list(extras), f"{' and '.join(extras.values())}, for each finished trial")

    def choose_search(self) -> None:
        sweep = self.sweep
        has_one_score = len(sweep.objectives) - len(sweep.size_metrics) == 1
        if has_one_score and sweep.search_fraction is None and not self._varies_size:
            self._take("pick", "tied", "the cheapest trial that is shown to be within `pick.margin` of the best")

        if self._varies_size:
            self._take("prune_after_tuning", True, "all sizes share one tuning, and those that may win recover")
        if any(key in STAGED_KEYS and not space.grid for key, space in sweep.space.items()):
            self._take("search.name", "staged", "the learning rate, then the rank")

        if all(space.grid for space in sweep.space.values()):
            return
        if self.sweep.prune_after_tuning:
            self._take("search.num_trials", NUM_DENSE_TRIALS, "on the dense model")
        elif self._varies_size:
            self._take("search.num_trials", NUM_PRUNING_TRIALS, "each trial prunes and tunes")
        elif sweep.compares_base_models:
            self._share_trials()

    def _share_trials(self) -> None:
        """Gives each base model an equal share of the trials."""
        key = self.sweep.base_model_key
        num_models = len(_list_models(self.sweep))
        self._take("search.num_trials", NUM_BASE_TRIALS * num_models, f"{NUM_BASE_TRIALS} for each model")

        has_room = self.sweep.search.num_trials >= num_models
        if has_room and self._is_open(f"space.{key}.grid"):
            line = f"space.{key}.grid: true; each model gets an equal share of the trials"
            self._change({"space": {key: {"grid": True}}}, line)

    def choose_scheduler(self) -> None:
        sweep = self.sweep
        reason = None
        if sweep.search_fraction is not None:
            reason = "a short run is judged at its end"
        elif QUANTIZE_KEY in sweep.space:
            reason = "quantization shows only at the end"
        elif sweep.base_model_key is not None:
            reason = "a model that starts slowly may still win"
        if reason is not None:
            self._take("scheduler", "none", reason)

        scores = [name for name in sweep.objectives if name not in sweep.size_metrics]
        may_stop = self.sweep.scheduler.name != "none" and sweep.search_fraction is None
        if not may_stop or len(scores) != 1 or is_known_at_rungs(sweep.job, scores[0]):
            return
        self._score_at_rungs(scores[0])

    def _score_at_rungs(self, metric: str) -> None:
        key = f"job.{BEST_METRIC_KEY}"
        if not self._is_open(key):
            return
        if is_known_at_rungs(self._draft, metric):  # the job's own rule names this metric's task
            return

        obstacle = find_rung_obstacle(self._draft, metric)
        if any(name.startswith(("sharding", "resources")) for name in self.sweep.space):
            obstacle = obstacle or "a trial that shards its weights may not measure it during training"
        if obstacle is None:
            self._take(key, metric, "scored at each rung, so that weak trials stop early")
        else:
            self._take("scheduler", "none", f"{metric} is known only at the end: {obstacle}")


def _list_warnings(sweep: SweepJob) -> list[str]:
    """The plan's lines on what the user's own values cost the sweep, and on facts that no setting changes."""
    job = _get_job(sweep)
    warnings = []
    if job.fits_head:  # a run of the job keeps the frozen embedder if that is better, but no trial scores it
        found = "the winner is a tuned embedder, even if the frozen one is better"
        warnings.append(f"{found}: compare it with the `base.*` scores of a run of the job itself")

    if sweep.compares_base_models:
        is_score = get_metric(sweep.quality_metric).better == "max"
        if is_score and (num_rows := count_scored_rows(job)) < MIN_ACCURACY_EXAMPLES:
            found = f"{sweep.quality_metric} on {num_rows} scored rows"
            warnings.append(f"{found} shows only large differences between the models")
        if job.data.over_long != "error":
            warnings += _describe_disadvantages(job, _list_models(sweep))
    return [f"warning    {warning}" for warning in warnings]


def _describe_disadvantages(job: TrainJob, models: Sequence[Mapping[str, Any]]) -> list[str]:
    """Names each model that loses more training rows for their length than another model."""
    cut_counts = dict[str, int]()
    for values in models:
        with suppress(LmrayError):  # the sweep's own check says why a model cannot be trained
            trial = with_values(job, values)
            rows = prepare_training(trial).train
            cut_counts[trial.model.source] = rows.num_dropped + rows.num_truncated

    limit = f"exceed {job.data.max_length} of its tokens; see `job.data.max_length`"
    if job.method.pooling:  # its own length may be far below the job's
        limit = "are too long for it"

    fewest = min(cut_counts.values(), default=0)
    return [
        f"{source} is at a disadvantage: {count - fewest} more training row(s) {limit}"
        for source, count in cut_counts.items()
        if count > fewest
    ]

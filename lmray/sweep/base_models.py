"""Gives each base model of a sweep a fair chance at a job that was written for one of them.

What belongs to a model, such as its revision and its chat template, is chosen anew for each model. What all trials
share, such as the limits in tokens, is set so that it suits every tokenizer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from lmray.components.methods.base import list_validation_metrics
from lmray.config import dump
from lmray.data.examples import DatasetSplits
from lmray.errors import ConfigError
from lmray.evaluate.completions import sample_evenly
from lmray.evaluate.task_choice import choose_tasks
from lmray.job import TrainJob
from lmray.job.hyperparameters import Workload, knows_rate
from lmray.job.space import MODEL_KEY, with_values
from lmray.job.task_scores import list_task_scores
from lmray.models.chat import ChatSettings
from lmray.models.loading.source import find_model
from lmray.models.pooling.spec import find_pooling_task
from lmray.models.rope import get_max_positions
from lmray.models.shape import read_shape
from lmray.models.spec import ModelSpec
from lmray.store.metrics.names import get_metric
from lmray.sweep.comparability import choose_metric, prepare_probes
from lmray.train.planning.data_facts import summarize_data
from lmray.train.planning.prepare import PreparedTraining, prepare_training
from lmray.train.planning.references import list_unscorable_tasks
from lmray.train.planning.schedule import describe_workload, recommend_rate
from lmray.train.planning.shape import make_config_options
from lmray.train.rule import apply_rule
from lmray.train.sample_settings import SAMPLE_SIZE, choose_limits, choose_model_section, measure_max_length

ModelSection = dict[str, object]
"""Changes to a job's `model` section, with the `source` first."""
SHARED_FIELDS = ("dtype", "quantization", "split_special_tokens")
"""The fields of `model` that say how the user wants to train, whichever model it is."""


def measure_workload(job: TrainJob) -> Workload:
    """What the rule for hyperparameters needs to know of `job`. Reads its data, and the config of its model."""
    prepared = prepare_training(job)
    data = summarize_data(prepared, max_length=job.data.max_length)
    data = replace(data, joined=job.method.concat_mode)
    return describe_workload(job, data, read_shape(prepared.model.folder, **make_config_options(job)).base)


def find_usual_rate(job: TrainJob) -> float:
    """The rule's learning rate for `job`, or the job's own rate if the rule does not know its method or its adapter."""
    if not knows_rate(job):
        return job.train.learning_rate
    return recommend_rate(job, measure_workload(job))


def choose_section(job: TrainJob, source: str) -> ModelSection:
    """The changes that replace the model of `job` with `source`, set up as `lmray new train` would set it up.

    Raises:
        ArtifactError: If the model cannot be found or read.
        ConfigError: If one of the two models would decide with a head, and the other with a token.
    """
    examples = prepare_training(job).examples
    model = find_model(source, storage=job.storage, weights=False)
    if job.data.question is not None and find_pooling_task(model.folder) != job.method.pooling:
        found = f"{source} is another kind of model than {job.model.source}, and all trials have one `method`"
        hint = f"train it with `lmray new train FILE --model {source}`, then compare the results with `lmray evaluate`"
        raise ConfigError("--base", found, allowed="only embedders, or only language models", hint=hint)

    chat = ChatSettings(tokens=_select_used_tokens(job.model.add_tokens, examples))
    with suppress(ConfigError):  # its template lacks the variables, such as Qwen3's `enable_thinking`
        with_variables = replace(chat, kwargs=job.model.chat_template_kwargs)
        model.with_chat(with_variables)
        chat = with_variables

    own = dump(job.model)
    fields = {name: own[name] for name in SHARED_FIELDS} | chat.to_record()
    if job.method.pooling:  # an embedder has no chat template
        fields["source"] = source
    else:
        chosen, _ = choose_model_section(examples, source, model.with_chat(chat), on_gpu=job.resources.num_gpus > 0)
        fields |= chosen
        if chosen.get("chat_template") is not None:  # the variables were those of the model's own template
            fields["chat_template_kwargs"] = chosen.get("chat_template_kwargs", {})
    if examples.has_images:
        processor_kwargs = fields.get("vision", {}).get("processor_kwargs", {})
        fields["vision"] = own["vision"] | {"processor_kwargs": processor_kwargs}

    # Every other field returns to its default: a revision, or the trust in a model's code, is for one model only.
    wanted = dump(ModelSpec.model_validate(fields))
    differences = {name: value for name, value in wanted.items() if value != own[name]}
    section = {"source": source, **differences}

    trial = apply_rule(with_values(job, {MODEL_KEY: section}), only=["model.chat_template_kwargs"])
    if trial.model.chat_template_kwargs != wanted["chat_template_kwargs"]:
        section["chat_template_kwargs"] = trial.model.chat_template_kwargs
    return section


def _select_used_tokens(tokens: Sequence[str], examples: DatasetSplits) -> tuple[str, ...]:
    """The `tokens` that the training rows contain. The job adds the other tokens for its own model's template."""
    texts = []
    for example in sample_evenly(examples.train, SAMPLE_SIZE):
        texts.append(example.text or "")
        texts += [turn["content"] or "" for turn in example.messages]
    return tuple(token for token in tokens if any(token in text for text in texts))


def choose_shared_data(job: TrainJob, sections: Sequence[ModelSection]) -> dict[str, int | bool]:
    """The changes to the `data` of `job` that the other models need, to train on the rows that its own model gets."""
    if job.method.pooling:  # each embedder has its own length, and none packs
        return {}

    own = prepare_training(job)
    others = [
        prepare_training(with_values(job, {MODEL_KEY: section}).changed({"data.packing": False}))
        for section in sections
    ]

    changes: dict[str, int | bool] = {}
    losing = [other for other in others if count_cut_rows(other) > count_cut_rows(own)]
    if losing:
        needed = max(measure_max_length(other.examples, other.model) for other in losing)
        contexts = [get_max_positions(one.load_config(job)) for one in (own, *others)]
        max_length = min([needed, *filter(None, contexts)])
        if max_length > job.data.max_length:
            changes["max_length"] = max_length
    if job.data.packing and not all(other.packing_support.is_isolated_with("auto") for other in others):
        changes["packing"] = False
    return changes


def count_cut_rows(prepared: PreparedTraining) -> int:
    """The training rows that are dropped or truncated for their length."""
    return prepared.train.num_dropped + prepared.train.num_truncated


def choose_score(job: TrainJob, sections: Sequence[ModelSection]) -> tuple[str, list[object]] | None:
    """Chooses a score that does not depend on the tokenizer, to rank the models of `sections` by.

    Returns:
        The metric, and the tasks that `job` must add to measure it. None if the job's rows allow no such score.
    """
    prepared = prepare_training(job)
    probes = prepare_probes(job, [{MODEL_KEY: section} for section in sections])
    is_supervised = "eval.loss" in list_validation_metrics(job.method) and job.method.rollout_config is None
    if job.validation_task is not None and get_metric(job.best_metric).better == "max":
        return job.best_metric, []
    if not is_supervised and not job.method.pooling:
        # A method with rewards or preferences has its own score, which similarity to a reference does not replace.
        without_tasks = job.changed({"train.metric_for_best_model": None, "evaluate.tasks": []})
        choice = choose_metric(without_tasks, probes)
        if choice is not None and choice[1] is None:
            return choice[0], []

    if (score := _find_task_score(job, prepared)) is not None:
        return score, []
    if job.method.pooling and not job.fits_head:
        tasks = ["retrieval"]
    elif job.data.question is not None:
        tasks = ["decision"]
    elif job.method.is_generative and all(probe.has_completions for probe in probes):
        tasks = choose_tasks(prepared.examples.train)
    else:
        return None

    with_tasks = job.changed({"evaluate.tasks": [*map(dump, job.evaluate.tasks), *tasks]})
    score = _find_task_score(with_tasks, prepared)
    return None if score is None else (score, list(tasks))


def _find_task_score(job: TrainJob, prepared: PreparedTraining) -> str | None:
    unscorable = list_unscorable_tasks(job, has_references=bool(prepared.references))
    for name, task in list_task_scores(job).items():
        if task not in unscorable and not task.is_deferred:  # a judge is paid for each trial
            return name
    return None


def choose_shared_limits(job: TrainJob, sections: Sequence[ModelSection], *, is_new: bool) -> Mapping[str, int]:
    """The changes to the `evaluate` of `job` with which no model's answers are cut short for its tokenizer's sake.

    Args:
        sections: All models, the job's own model first.
        is_new: Whether the job had no task that generates, so that nobody has chosen its limits.
    """
    if not any(task.needs == "answers" for task in job.evaluate.tasks):
        return {}
    limits = []
    for section in sections:
        trial = with_values(job, {MODEL_KEY: section})
        prepared = prepare_training(trial)
        limits.append(choose_limits(prepared.examples, prepared.model, job.data.max_length, trial.model.rope_scaling))

    longest = max(limits, key=lambda one: one["max_new_tokens"])
    if is_new:
        return longest
    # A limit below what the job's own model needs is the user's choice, unless another tokenizer needs still more.
    if longest["max_new_tokens"] > max(limits[0]["max_new_tokens"], job.evaluate.max_new_tokens):
        return {"max_new_tokens": longest["max_new_tokens"]}
    return {}

"""Makes the training job of a request. A value comes from the request, else from the template, else the plan's rule
chooses it."""

from __future__ import annotations

import json
import math
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lmray.components.methods.base import RolloutConfig
from lmray.config import dump, dump_written
from lmray.config.tree import get_value, merge
from lmray.data.examples import DatasetSplits
from lmray.data.prompt_completion import apply_plain_template
from lmray.errors import CapacityError
from lmray.job import TrainJob, load
from lmray.job.hyperparameters import BATCH_SIZE
from lmray.models.chat import set_eos_template
from lmray.models.loading.load import load_tokenizer, read_stop_token_ids
from lmray.models.loading.source import ResolvedModel, find_job_model
from lmray.models.templates.chatml_eos import NAME as EOS_TEMPLATE
from lmray.preflight import FindMachines, check_training
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.programs.sources import make_sources, pass_on_warnings
from lmray.train.choices import choose_values
from lmray.train.planning.prepare import read_job_examples
from lmray.train.planning.untrained_tokens import choose_chat, describe_remedy, teaches_answers

Tree = dict[str, Any]
MAX_EVAL_PROMPTS = 64
"""Default number of validation prompts of `reinforcement`, each of which costs sampled completions."""


@dataclass(frozen=True)
class JobDraft:
    """A training job for a request."""

    tree: Tree
    job: TrainJob
    hyperparameters: Tree
    """The request's, with a number for each `auto`."""
    notes: list[str]
    """What was chosen and why."""
    warnings: list[str]


def draft_job(
    record: FineTuningRecord, sources: Mapping[str, str], *, storage: str, cluster: FindMachines | None
) -> JobDraft:
    """`sources`: the locations of the request's files. Raises what `lmray check` raises."""
    requested = {name: value for name, value in record.request.requested.items() if value not in ("auto", "default")}
    warnings: list[str] = []
    notes: list[str] = []
    tree = _set_up_for_rows(_make_first_tree(record, sources, storage, warnings.append, notes.append))
    tree = _add_hyperparameters(tree, requested)
    given = _load(tree)
    job = choose_values(given)
    if multiplier := requested.get("learning_rate_multiplier"):
        job = job.changed({"train.learning_rate": multiplier * job.train.learning_rate})

    try:
        report = check_training(job, cluster=cluster, examples=0, trial=True).value
    except CapacityError:
        if "tasks" in given.evaluate.model_fields_set or all(task.needs != "answers" for task in job.evaluate.tasks):
            raise
        job = job.changed({"evaluate.tasks": ["loss"]})
        report = check_training(job, cluster=cluster, examples=0, trial=True).value
        warnings.append("only the validation loss is evaluated: generating completions does not fit in memory")

    pass_on_warnings(job.choices.lines, warnings.append)
    if job.method.name == "pretrain":
        warnings.append("the rows are plain text, not prompts with completions: the model learns to continue it")
    chosen = [line for line in job.choices.lines if line.startswith("chosen")]
    notes += [f"auto: {line.removeprefix('chosen').strip()}" for line in chosen]
    if tree["model"] != record.template["model"]:
        notes += [f"auto: {reason}" for reason in describe_remedy(tree["model"])]

    # The record has every chosen value, so that a job that waits or resumes trains what its client was told.
    hyperparameters = _resolve_hyperparameters(job, report, requested)
    return JobDraft(dump_written(job), job, hyperparameters, notes, list(dict.fromkeys(warnings)))


def _resolve_hyperparameters(job: TrainJob, report: Tree, requested: Tree) -> Tree:
    rollouts = job.method.rollout_config
    batch_size = job.global_batch_size if rollouts is None else rollouts.num_prompts
    epochs = (job.train.max_steps or 0) * batch_size / report["data"]["rows"] or job.train.num_train_epochs
    resolved: Tree = {"n_epochs": math.ceil(epochs), "batch_size": batch_size}
    resolved["learning_rate_multiplier"] = requested.get("learning_rate_multiplier", 1)
    if job.method.name == "dpo":
        resolved["beta"] = dump(job.method)["beta"]
    if rollouts is not None:
        resolved["compute_multiplier"] = requested.get("compute_multiplier", 1)
        resolved["eval_interval"] = job.train.eval_steps or "auto"
        resolved["eval_samples"] = min(job.evaluate.max_examples or math.inf, report["data"]["eval_examples"]) or "auto"
    return resolved


def _load(tree: Tree) -> TrainJob:
    """Loads the job as `lmray run` will. All component names in `tree` are the template's or this module's."""
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder) / "job.yaml").write_text(json.dumps(tree, ensure_ascii=False), encoding="utf-8")
        return load(path)


def _make_first_tree(
    record: FineTuningRecord,
    sources: Mapping[str, str],
    storage: str,
    warn: Callable[[str], None],
    note: Callable[[str], None],
) -> Tree:
    """The template with the names, the files and the method's settings."""
    request = record.request
    requested = record.request.requested
    files = [sources[name] for name in ("training_file", "validation_file") if name in sources]
    training, *validation = make_sources(files, request, warn, note)
    data: Tree = {"train": [training]}
    if validation:
        data["eval"] = {"sources": validation}
    data |= {"bad_rows": request.lmray.bad_rows} if request.lmray.bad_rows else {}
    method: Tree = {"beta": requested["beta"]} if requested.get("beta", "auto") != "auto" else {}
    if (settings := request.method.reinforcement) is not None:
        grader = {"name": settings.grader.type, **settings.grader.model_dump(exclude={"name", "type"})}
        method["rewards"] = [grader, *record.template["method"].get("rewards", ())]
    names = {"kind": "train", "name": record.run_name, "storage": storage}
    changes = {"data": data, "method": method, "train": {"seed": record.seed}}
    return names | merge(record.template, changes) | {"output": {"artifact": record.model_ref.artifact}}


def _set_up_for_rows(tree: Tree) -> Tree:
    """Changes the template's method and chat format where the rows need that. The rule keeps what a job has written."""
    job = _load(tree)
    model = find_job_model(job)
    examples = read_job_examples(job, takes_images=model.find_image_processor())
    if _needs_eos_template(job, apply_plain_template(model, examples), examples):
        tree = tree | {"model": set_eos_template(tree["model"])}
    if job.method.name == "sft" and not examples.has_chats:
        tree = tree | {"method": {"name": "pretrain"}}
    return tree


def _needs_eos_template(job: TrainJob, model: ResolvedModel, examples: DatasetSplits) -> bool:
    """Whether the base model never learned the end-of-turn token of the endpoint's template. Trained embeddings are no
    remedy here: the replicas could not load them beside other teams' models."""
    if getattr(job.adapter, "init_from", None) or not teaches_answers(job, examples):  # a parent fixes the template
        return False
    trust_remote_code = job.model.trust_remote_code
    if choose_chat(model, examples, trust_remote_code=trust_remote_code).template != EOS_TEMPLATE:
        return False

    # The replicas must stop at that EOS. With a template from a file, they do only if the generation config lists it.
    served = load_tokenizer(model.folder, chat=False, trust_remote_code=trust_remote_code)
    own = load_tokenizer(model.without_chat().folder, chat=False, trust_remote_code=trust_remote_code)
    return own.eos_token_id in (served.eos_token_id, *read_stop_token_ids(model.folder))


def _add_hyperparameters(tree: Tree, requested: Tree) -> Tree:
    """Adds those of the request, as the fields of a job. The multiplier of the learning rate waits for the rule."""
    job = _load(tree)
    changes: Tree = {"data": {}, "method": {}, "train": {}, "evaluate": {}}
    if "n_epochs" in requested:
        changes["train"] |= {"num_train_epochs": requested["n_epochs"], "max_steps": None}
    if "eval_interval" in requested:
        changes["train"]["eval_steps"] = requested["eval_interval"]

    num_sequences = requested.get("batch_size")
    if num_sequences is not None:  # it counts examples
        changes["data"]["packing"] = False
    if (rollouts := job.method.rollout_config) is not None:
        # Here a batch counts prompts, and a step trains on all their completions.
        num_prompts = requested.get("batch_size") or _count_prompts(job, rollouts)
        num_generations = max(2, round(rollouts.num_generations * requested.get("compute_multiplier", 1)))
        changes["method"] = {"num_prompts": num_prompts, "num_generations": num_generations}
        num_sequences = num_prompts * num_generations
        max_examples = get_value(tree, ("evaluate", "max_examples")) or MAX_EVAL_PROMPTS
        changes["evaluate"]["max_examples"] = requested.get("eval_samples", max_examples)
    if num_sequences is not None:
        changes["train"] |= {"global_batch_size": num_sequences, "gradient_accumulation_steps": 1}
    return merge(tree, {section: values for section, values in changes.items() if values})


def _count_prompts(job: TrainJob, rollouts: RolloutConfig) -> int:
    """The prompts of a step of `reinforcement`, by the template."""
    if job.train.global_batch_size is not None:
        return math.ceil(job.train.global_batch_size / rollouts.num_trained)
    return rollouts.num_prompts if "num_prompts" in job.method.model_fields_set else BATCH_SIZE

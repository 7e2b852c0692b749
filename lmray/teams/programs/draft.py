"""Makes the training job of a request. A value comes from the request, else from the template, else it is chosen from
the data as by `lmray new train`."""

from __future__ import annotations

import json
import math
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from lmray.config import dump
from lmray.config.tree import get_value, merge
from lmray.data.batching.preference_pairs import ChosenRejected
from lmray.data.examples import DatasetSplits
from lmray.data.prompt_completion import apply_plain_template
from lmray.errors import CapacityError
from lmray.job import TrainJob, load
from lmray.job.hyperparameters import BATCH_SIZE, Workload, choose_batch_size, choose_settings, keep_saving_by_steps
from lmray.models.chat import set_eos_template
from lmray.models.loading.load import load_config, load_tokenizer, read_stop_token_ids
from lmray.models.loading.source import ResolvedModel, find_job_model
from lmray.models.rope import get_max_positions
from lmray.models.templates.chatml_eos import NAME as EOS_TEMPLATE
from lmray.preflight import FindMachines, check_training
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.programs.sources import find_group_column, make_sources
from lmray.train.planning.facts import DataFacts, ModelFacts, parse_facts
from lmray.train.planning.prepare import read_job_examples
from lmray.train.planning.schedule import count_base_parameters, describe_workload
from lmray.train.planning.untrained_tokens import choose_chat, describe_remedy, teaches_answers
from lmray.train.sample_settings import choose_data_settings, choose_limits, choose_schedule

Tree = dict[str, Any]
MAX_EVAL_PROMPTS = 64
"""Default number of validation prompts of `reinforcement`, each of which costs sampled completions."""
EVALUATION_FIELDS = ("eval_steps", "early_stopping_patience", "load_best_model_at_end")
SAVING_FIELDS = ("save_interval_s", "save_steps")
EXPLAINED_FIELDS = ("learning_rate", "num_train_epochs", "eval_steps", "early_stopping_patience")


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
    tree, scoring = _add_data_settings(_make_first_tree(record, sources, storage, warnings.append), requested)

    def check(tree: Tree) -> tuple[Tree, TrainJob, Tree]:
        job = _load(merge({"train": {"per_device_train_batch_size": 1}}, tree))
        return tree, job, check_training(job, cluster=cluster, examples=0, trial=True).value

    try:
        tree, first, report = check(merge(tree, {"evaluate": scoring}))
    except CapacityError:
        if not scoring:
            raise
        tree, first, report = check(tree)
        warnings.append("only the validation loss is evaluated: generating completions does not fit in memory")
    num_parameters = count_base_parameters(first, parse_facts(ModelFacts, report["model"]))
    workload = describe_workload(first, parse_facts(DataFacts, report["data"]), num_parameters)
    if workload.is_online:  # here a batch counts prompts, and a step trains on all their completions
        workload = replace(workload, num_sequences=workload.num_examples)
    max_micro_batch = report["preflight"]["max_micro_batch"]
    tree, batch_size = _add_batch(tree, first, workload, requested.get("batch_size"), max_micro_batch)
    tree, notes = _add_schedule(tree, workload, batch_size, requested)
    if tree["model"] != record.template["model"]:
        notes += [f"auto: {reason}" for reason in describe_remedy(tree["model"])]
    job = _load(tree)
    epochs = (job.train.max_steps or 0) * batch_size / report["data"]["rows"] or job.train.num_train_epochs
    resolved: Tree = {"n_epochs": math.ceil(epochs), "batch_size": batch_size}
    resolved["learning_rate_multiplier"] = requested.get("learning_rate_multiplier", 1)
    if record.request.method.type == "dpo":
        resolved["beta"] = dump(job.method)["beta"]
    if record.request.method.type == "reinforcement":
        resolved["compute_multiplier"] = requested.get("compute_multiplier", 1)
        resolved["eval_interval"] = job.train.eval_steps or "auto"
        resolved["eval_samples"] = min(job.evaluate.max_examples or math.inf, report["data"]["eval_examples"]) or "auto"
    if batch_size != requested.get("batch_size", batch_size):
        warnings.append(f"batch_size is {batch_size}, so that the workers get equal shares")
    if job.method.name == "pretrain":
        warnings.append("the rows are plain text, not prompts with completions: the model learns to continue it")
    return JobDraft(tree, job, resolved, notes, list(dict.fromkeys(warnings)))


def _load(tree: Tree) -> TrainJob:
    """Loads the job as `lmray run` will. All component names in `tree` are the template's or this module's."""
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder) / "job.yaml").write_text(json.dumps(tree, ensure_ascii=False), encoding="utf-8")
        return load(path)


def _make_first_tree(
    record: FineTuningRecord, sources: Mapping[str, str], storage: str, warn: Callable[[str], None]
) -> Tree:
    """The template with the names, the files and the method's settings."""
    request = record.request
    requested = record.request.requested
    files = [sources[name] for name in ("training_file", "validation_file") if name in sources]
    (training, *validation), has_labels = make_sources(files, request, warn)
    data: Tree = {"train": [training], "eval": {"split": 0.5}}
    if validation:
        data["eval"] = {"sources": validation}
    else:
        if has_labels:
            data["eval"]["stratify"] = True
        if by := find_group_column(training, warn):
            data["eval"]["by"] = by
    data |= {"bad_rows": request.lmray.bad_rows} if request.lmray.bad_rows else {}
    method: Tree = {"beta": requested["beta"]} if requested.get("beta", "auto") != "auto" else {}
    if (settings := request.method.reinforcement) is not None:
        grader = {"name": settings.grader.type, **settings.grader.model_dump(exclude={"name", "type"})}
        method["rewards"] = [grader, *record.template["method"].get("rewards", ())]
    names = {"kind": "train", "name": record.run_name, "storage": storage}
    changes = {"data": data, "method": method, "train": {"seed": record.seed}}
    return names | merge(record.template, changes) | {"output": {"artifact": record.model_ref.artifact}}


def _add_data_settings(tree: Tree, requested: Tree) -> tuple[Tree, Tree]:
    """Adds the validation split, the sequence length, packing, and the validation loss. Also returns the fields of
    `evaluate` that would score completions, other than those that the template sets."""
    job = _load(tree)
    model = find_job_model(job)
    rollouts = job.method.rollout_config
    has_split = "split" in tree["data"]["eval"]
    whole = job.model_copy(update={"data": job.data.model_copy(update={"eval": None})}) if has_split else job
    examples = read_job_examples(whole, takes_images=model.find_image_processor())
    sides = ChosenRejected(examples.train) if job.method.data_kind == "pairs" else None
    model = apply_plain_template(model, examples)
    if _needs_eos_template(job, model, examples):
        tree = tree | {"model": set_eos_template(tree["model"])}
        model = find_job_model(_load(tree))
    settings = choose_data_settings(examples, model, measured=sides)
    data = dict(tree["data"])
    defaults: Tree = {"data": {"max_length": settings["max_length"]}}
    if has_split:
        split = data["eval"] | {"split": settings["split"], "by_content": True}
        data["eval"] = split if settings["split"] else None
    if "batch_size" in requested:  # it counts examples
        data["packing"] = False
    if job.method.name == "sft":
        defaults["data"]["packing"] = settings["packing"]
        tree = tree if examples.has_chats else tree | {"method": {"name": "pretrain"}}
    if rollouts is None:
        own = tree.get("evaluate", {})
        is_scored = job.method.name == "sft" and examples.has_chats and data["eval"] and "tasks" not in own
        if is_scored and has_split and "max_new_tokens" in settings["evaluate"]:  # the split is known only now
            splits = read_job_examples(_load(tree | {"data": data}), takes_images=model.find_image_processor())
            settings["evaluate"] |= choose_limits(splits, model, settings["max_length"])
        scoring = {name: value for name, value in settings["evaluate"].items() if is_scored and name not in own}
        defaults["evaluate"] = {"tasks": ["loss"] if data["eval"] else []}
        return merge(defaults, tree | {"data": data}), scoring
    length = settings["max_length"] + rollouts.max_tokens
    defaults["data"]["max_length"] = min(length, get_max_positions(load_config(model.folder)) or length)
    count = max(2, round(rollouts.num_generations * requested.get("compute_multiplier", 1)))
    changes: Tree = {"method": {"num_generations": count}}
    changes |= {"evaluate": {"max_examples": requested["eval_samples"]}} if "eval_samples" in requested else {}
    defaults["evaluate"] = {"max_examples": MAX_EVAL_PROMPTS}
    return merge(merge(defaults, tree | {"data": data}), changes), {}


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


def _add_batch(
    tree: Tree, job: TrainJob, workload: Workload, batch_size: int | None, max_micro_batch: int | None
) -> tuple[Tree, int]:
    """Adds the micro-batch size and the gradient accumulation; also returns the examples per step. A step of
    `reinforcement` trains on all completions of its prompts."""
    workers = job.resources.workers.max
    rollouts = job.method.rollout_config
    own = tree["train"]
    limit = own.get("per_device_train_batch_size")
    if batch_size is not None:
        size = batch_size
    elif job.train.global_batch_size is not None:
        size = math.ceil(job.train.global_batch_size / (rollouts.num_trained if rollouts else 1))
    elif rollouts is not None:
        size = rollouts.num_prompts if "num_prompts" in job.method.model_fields_set else BATCH_SIZE
    else:
        is_set = limit is not None or "gradient_accumulation_steps" in own
        size = workers * (limit or 1) * job.train.gradient_accumulation_steps if is_set else choose_batch_size(workload)
    share = math.ceil(size / workers)
    sequences = share * (rollouts.num_trained if rollouts else 1)
    limit = limit or choose_schedule(1, max_micro_batch, on_gpu=job.resources.num_gpus > 0)["rows"]
    micro_batch = max(count for count in range(1, limit + 1) if sequences % count == 0)
    train = {"per_device_train_batch_size": micro_batch, "gradient_accumulation_steps": sequences // micro_batch}
    if job.train.global_batch_size is not None:  # the template's gives way to the request's
        train["global_batch_size"] = sequences * workers
    method = {"num_prompts": share * workers} if rollouts else {}
    return merge(tree, {"train": train, "method": method}), share * workers


def _add_schedule(tree: Tree, workload: Workload, batch_size: int, requested: Tree) -> tuple[Tree, list[str]]:
    """Adds the learning rate, the epochs, validations and checkpoints; also returns the reasons for what was chosen."""
    own = dict(tree["train"])
    if "n_epochs" in requested:
        own |= {"num_train_epochs": requested["n_epochs"], "max_steps": None}
    if "eval_interval" in requested:
        own["eval_steps"] = requested["eval_interval"]

    epochs = own.get("num_train_epochs")
    chosen = choose_settings(workload, batch_size=batch_size, epochs=epochs, max_steps=own.get("max_steps"))
    if own.get("max_steps") or epochs is not None:  # a given length is trained in full
        chosen = replace(chosen, early_stopping_patience=None, load_best_model_at_end=False)
    if any(name in own for name in SAVING_FIELDS):
        chosen = keep_saving_by_steps(chosen)

    names = ["learning_rate", "num_train_epochs", *SAVING_FIELDS]
    if get_value(tree, ("data", "eval")):
        names += EVALUATION_FIELDS
    auto = {name: value for name in names if name not in own and (value := getattr(chosen, name))}
    if own.get("max_steps"):
        auto.pop("num_train_epochs", None)
    train = auto | own
    train["learning_rate"] *= requested.get("learning_rate_multiplier", 1)
    notes = [f"auto: {name} {auto[name]}: {chosen.reasons[name]}" for name in EXPLAINED_FIELDS if name in auto]
    return tree | {"train": train}, notes

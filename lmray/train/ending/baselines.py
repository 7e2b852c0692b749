"""Compares a run's result with the baselines, writes its suspect labels, and chooses what to try next."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from lmray.common.redaction import redact_urls
from lmray.config import dump
from lmray.config.writer import to_inline_yaml
from lmray.errors import ConfigError
from lmray.evaluate.baseline_report import LINEAR_CLASSIFIER, Baselines, NextRun, find_unbeaten, is_perfect
from lmray.evaluate.baseline_rows import has_usable_answer
from lmray.evaluate.baselines import compare_with_baselines, describe_failure
from lmray.evaluate.completions import sample_evenly
from lmray.evaluate.evaluator import TargetResult
from lmray.evaluate.suspect_labels import SUSPECTS_FILE, save_suspect_labels
from lmray.evaluate.task_choice import SAMPLE_SIZE, choose_embedder, choose_tasks
from lmray.inference.engines._native.slot_core import check_layer_types
from lmray.job import TrainJob
from lmray.models.default_models import (
    LARGER_EMBEDDER,
    MULTILINGUAL_EMBEDDER,
    SMALL_EMBEDDER,
    SMALL_MODEL,
    SMALL_TEACHER,
)
from lmray.store.storage.files import sha256_json
from lmray.train.ending.final_evaluation import check_stop
from lmray.train.ending.finished import TrainedRun
from lmray.train.planning.seen_rows import find_seen_rows, list_parents

MAX_STEM_CHARS = 52
"""A name of this length has room for a suffix."""


def score_baselines(run: TrainedRun, evaluations: Mapping[str, TargetResult]) -> Baselines | None:
    """The entry `baselines` of the result's details. None for a run without a report, such as a sweep's trial, and for
    rows that have no answers. Raises only EvaluationStoppedError."""
    if not run.ctx.has_report:
        return None
    try:
        return _compare_result(run, evaluations.get("tuned"))
    except Exception as error:
        check_stop(run.ctx)  # a request to stop is no failure of the baselines
        return Baselines(scores={}, failed={"baselines": describe_failure("the baselines", error)}, notes=[])


def _compare_result(run: TrainedRun, tuned: TargetResult | None) -> Baselines | None:
    job = run.job
    ctx = run.ctx
    prepared = run.prepared
    seen = run.plan.data.seen
    outcome = compare_with_baselines(
        prepared.examples.train,  # without the rows of `data.replay`
        sample_evenly(prepared.scored_examples, job.evaluate.max_examples),
        {"tuned": tuned.task_scores if tuned else ()},
        preferred_metric=job.train.metric_for_best_model,
        check_stop=partial(check_stop, ctx),
        find_seen=partial(find_seen_rows, job, prepared) if seen is None or seen["seen"] else None,
    )
    if outcome is None:
        return _explain_absence(run)

    baselines = outcome.details
    if baselines["scores"] and (parents := list_parents(job, prepared)):
        baselines["notes"].append(f"The baselines have this run's rows only, not those of {', '.join(parents)}.")
    unbeaten = find_unbeaten(baselines, "tuned")
    if unbeaten is not None and run.plan.steps and not is_perfect(baselines["scores"][unbeaten], "tuned"):
        has_peaked = run.monitor.best_step is not None and run.monitor.best_step < run.state.step
        embedder = choose_embedder(prepared.examples.train) if job.has_only_decisions else None
        baselines["next"] = choose_next_run(job, has_peaked=has_peaked, embedder=embedder)
        if embedder is not None and not job.method.pooling:
            baselines["embedder"] = make_embedder_run(job, embedder)

    if outcome.suspects is not None and LINEAR_CLASSIFIER in baselines["scores"]:
        save = partial(save_suspect_labels, ctx.folder, outcome.suspects)
        try:
            ctx.retry(f"writing to {ctx.folder}", save, hint="the run goes on without its suspect labels")
        except Exception as error:
            baselines["failed"][f"writing of {SUSPECTS_FILE}"] = describe_failure("the suspect labels", error)
        else:
            baselines["suspects"] = {
                "num_checked": baselines["scores"][LINEAR_CLASSIFIER]["num_fitted"],
                "num_contradicted": sum(bool(suspect.likelier_label) for suspect in outcome.suspects),
            }
    return baselines


def choose_next_run(job: TrainJob, *, has_peaked: bool, embedder: str | None = None) -> NextRun:
    """The change that is most likely to help a model that does not beat the baselines, and that fits the same machine.
    `has_peaked` says that a validation before the last one was the best. `embedder` is the small one that reads the
    language of the job's decisions."""
    if _can_take_larger_model(job):
        overrides = _rename(job, "larger") | {"model.source": SMALL_TEACHER.source}
        return NextRun(purpose="train a larger model", overrides=overrides)

    if embedder is not None and job.model.source == SMALL_EMBEDDER.source:
        if embedder == MULTILINGUAL_EMBEDDER:
            purpose = "train a multilingual embedder, since the inputs do not seem to be English"
            overrides = _rename(job, "multilang") | {"model.source": MULTILINGUAL_EMBEDDER}
        else:
            purpose = "train a larger embedder"
            overrides = _rename(job, "larger") | {"model.source": LARGER_EMBEDDER}
        if job.model.revision:
            overrides["model.revision"] = "null"
        return NextRun(purpose=purpose, overrides=overrides)

    stem = _shorten_name(job.name)
    if has_peaked:
        overrides = {"name": f"{stem}-slower", "train.learning_rate": to_inline_yaml(job.train.learning_rate / 2)}
        return NextRun(purpose="halve the learning rate, since the validation peaked early", overrides=overrides)

    overrides = {"name": f"{stem}-longer"}
    if job.train.max_steps is not None:
        overrides["train.max_steps"] = str(2 * job.train.max_steps)
    else:
        overrides["train.num_train_epochs"] = to_inline_yaml(2 * job.train.num_train_epochs)
    return NextRun(purpose="train twice as long", overrides=overrides)


def make_embedder_run(job: TrainJob, source: str) -> NextRun:
    """The changes that train the small embedder `source` and its head on the rows of a language model's `job`. Its
    plan chooses the hyperparameters."""
    # `null` empties a section, whose settings were for the language model. The overrides after it fill it again.
    overrides = _rename(job, "embedder") | {
        "model": "null",
        "model.source": source,
        "method": "embed",
        "adapter": "full",
        "evaluate.tasks": "[decision]",
    }
    for applies, key, value in (
        (job.data.packing, "data.packing", "false"),
        (job.data.replay, "data.replay", "null"),
        (job.evaluate.engine, "evaluate.engine", "null"),
        (job.sharding.name != "auto", "sharding", "auto"),
        (job.quantize, "output.quantize", "null"),
        (job.output and job.output.merge_base, "output.merge_base", "null"),
    ):
        if applies:
            overrides[key] = value

    overrides["train"] = "null"
    overrides["train.seed"] = str(job.train.seed)
    return NextRun(
        purpose="train an embedder with a linear head, which is cheaper and often better", overrides=overrides
    )


def _rename(job: TrainJob, suffix: str) -> dict[str, str]:
    """The overrides that name the run of another base model, and its artifact."""
    overrides = {"name": f"{_shorten_name(job.name)}-{suffix}"}
    if job.output is not None:  # an endpoint cannot serve versions of two base models under one name
        overrides["output.artifact"] = f"{job.output.artifact[:MAX_STEM_CHARS]}-{suffix}"
    return overrides


def _shorten_name(name: str) -> str:
    if len(name) <= MAX_STEM_CHARS:
        return name
    return f"{name[: MAX_STEM_CHARS - 7]}-{sha256_json(name)[:6]}"  # merely cut, it would be proposed again


def _can_take_larger_model(job: TrainJob) -> bool:
    """Whether the job has the default model of CPUs, and nothing that ties it to those weights. On a GPU, the default
    is already the largest model that fits."""
    if job.model.source != SMALL_MODEL.source or job.model.revision or job.method.prunes:
        return False
    return not getattr(job.adapter, "init_from", None) and not (job.output and job.output.merge_base)


def _explain_absence(run: TrainedRun) -> Baselines | None:
    """Says how to get baselines, if the validation rows have answers that no task of the job scores."""
    job = run.job
    prepared = run.prepared
    validation = sample_evenly(prepared.references, SAMPLE_SIZE)
    if not (job.method.is_generative or job.fits_head) or not validation:
        return None
    if not all(map(has_usable_answer, validation)):
        return None

    if job.data.question is not None:
        names = ["decision"]
    else:
        rows = [*filter(has_usable_answer, sample_evenly(prepared.examples.train, SAMPLE_SIZE)), *validation]
        names = [task if isinstance(task, str) else task["name"] for task in choose_tasks(rows)]
    own = [redact_urls(dump(task)) for task in job.evaluate.tasks]
    tasks = [task["name"] if len(task) == 1 else task for task in own]
    overrides = {"evaluate.tasks": to_inline_yaml([*tasks, *names])}

    if job.data.question is None and job.evaluate.engine is None:
        try:
            check_layer_types(prepared.load_config(job), "the model", "evaluate.engine")
        except ConfigError:
            overrides["evaluate.engine"] = "vllm"

    note = "There are none, because no task of this job compares an answer with the reference answer."
    next_run = NextRun(purpose="score this run's answers beside a baseline", overrides=overrides)
    return Baselines(scores={}, failed={}, notes=[note], next=next_run)

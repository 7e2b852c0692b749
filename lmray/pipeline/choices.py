"""The values of what a step leaves out: the data that it inherits, and its default gate."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lmray.config import Document, decode, dump, dump_written
from lmray.errors import ConfigError
from lmray.job import EvaluateJob, FederateJob, Job, PipelineJob, SweepJob, SynthesizeJob, TrainJob
from lmray.job.graph import artifact_of
from lmray.job.step_defaults import CHOSEN_SCORES, YIELD_GATE, find_training
from lmray.job.stored import keep_chosen_values, read_stored_job
from lmray.job.synthesize import RealData
from lmray.job.task_scores import list_task_scores
from lmray.pipeline.rescoring import can_score_again
from lmray.store.metrics.names import get_metric
from lmray.store.runs.storage import pull_run_folder

PREFERENCE_SCORE = "eval.preference_accuracy"
PRODUCTION_MARGIN = 0.02
"""How much worse than production a version may score."""


def with_run_values(job: Job) -> Job:
    """Returns the job of a finished step. It gets the values that its plan chose, such as its tasks."""
    if not isinstance(job, TrainJob | SweepJob | EvaluateJob):
        return job
    return keep_chosen_values(job, read_stored_job(pull_run_folder(job)))


def inherit_data(job: Job, finished: Job) -> Job:
    """Returns `job` with the rows and the split of the `finished` training or sweep.

    Raises:
        ConfigError: `job` is an evaluation, and that training had no validation rows.
    """
    finished = with_run_values(finished)
    training = finished.job if isinstance(finished, SweepJob) else finished
    assert isinstance(training, TrainJob)

    tree = dump_written(job)
    tree["data"] = dump(training.data) | {"score_seen_rows": False}
    if not isinstance(job, EvaluateJob):  # the lengths and the packing are for one model and one method
        tree["data"] = {name: tree["data"][name] for name in RealData.model_fields}
    elif training.data.eval is None:
        found = f"has no `data`, and `{finished.name}` has no validation rows to pass on"
        raise ConfigError(f"job `{job.name}`", found, hint="give it `data: FILE`, or give that training `data.eval`")
    elif not job.evaluate.is_pooling:
        tree.setdefault("data_kind", training.method.data_kind)
    return decode(type(job), Document(f"step `{job.name}`", tree))


def choose_gates(job: Job, metrics: Mapping[str, float], *, replaces_production: bool) -> list[str]:
    """The default gate of a step whose `job`, with its run's values, has ended with `metrics`. Empty without scores."""
    if isinstance(job, SynthesizeJob):
        return [YIELD_GATE]

    scored = job.job if isinstance(job, SweepJob | FederateJob) else job
    assert isinstance(scored, TrainJob | EvaluateJob)
    names = [*list_task_scores(scored), *CHOSEN_SCORES, PREFERENCE_SCORE]
    # A method's own loss has no value for the base model, and DPO often raises the loss of the chosen answers.
    has_preferences = isinstance(job, EvaluateJob) and job.reads_preferences
    if can_score_again(job, "eval.loss") and not has_preferences:
        names.append("eval.loss")
    score = next((name for name in names if name in metrics), None)
    if score is None:
        return []

    metric = get_metric(score)
    better = ">" if metric.better == "max" else "<"
    base = score.replace("eval.", "base.", 1)
    gates = []
    if base in metrics:
        # An embedder's run may keep its base model, and nothing beats a perfect score.
        is_embedder = scored.evaluate.is_pooling or (isinstance(scored, TrainJob) and scored.fits_head)
        may_tie = is_embedder or (better == ">" and metric.unit == "fraction" and metrics[base] >= 1)
        gates.append(f"{score} {better}{'=' if may_tie else ''} {base}")
    elif better == ">" and metric.unit == "fraction":
        gates.append(f"{score} > {0.5 if score == PREFERENCE_SCORE else 0}")

    if replaces_production and can_score_again(job, score):
        gates.append(f"{score} {better}= production.{score} {'-' if better == '>' else '+'} {PRODUCTION_MARGIN}")
    return gates


def promotes_to_production(pipeline: PipelineJob, tree: Mapping[str, Any], name: str) -> bool:
    """Whether `pipeline`, whose steps are `tree`, promotes the artifact of step `name` to production. False for a
    training that leaves the comparison with production to an evaluation, which names a task with a score."""
    if not isinstance(pipeline.steps[name].job, EvaluateJob):
        for other, step in pipeline.steps.items():
            compares = isinstance(step.job, EvaluateJob) and step.gate and list_task_scores(step.job)
            if compares and artifact_of(tree, other) == artifact_of(tree, name):
                return False

    for other, step in pipeline.steps.items():
        if step.promote is not None and step.promote.stage == "production":
            training = find_training(tree, other)
            if training is not None and artifact_of(tree, training) == artifact_of(tree, name):
                return True
    return False

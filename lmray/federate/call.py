"""How a federation's model is called, as far as the coordinator knows it without asking a site."""

from __future__ import annotations

from dataclasses import replace

from lmray.components.tasks._labels import LabelTask
from lmray.job import FederateJob, TrainJob
from lmray.models.call import ModelCall
from lmray.train.ending.call import describe_call, describe_job_call, for_plain_text
from lmray.train.planning.prepare import prepare_training


def describe_call_without_rows(job: FederateJob) -> ModelCall:
    """The call as far as the job tells it. The job's limits stand for the lengths of rows that are not known."""
    trained = job.job
    call = replace(describe_job_call(trained), max_row_tokens=trained.data.max_length)
    if trained.method.concat_mode is not None:
        return for_plain_text(call)

    labels = next((task.labels for task in trained.evaluate.tasks if isinstance(task, LabelTask)), ())
    return replace(call, labels=labels, max_answer_tokens=trained.evaluate.max_new_tokens)


def describe_federation_call(job: FederateJob) -> ModelCall:
    """The call of the federation's model, from the job and the rows that the coordinator reads anyway.

    Of the rows of single sites, only what all of them have in common enters the record, which every site's
    organization may get. So a label that one site has, or the length of its longest row, does not.
    """
    call = describe_call_without_rows(job)
    readable = _select_readable_rows(job)
    if readable is None:
        return call

    seen = describe_call(readable, prepare_training(readable))
    assert seen is not None  # sites train a generative model, and prune nothing
    if job.partitions_data:  # the rows are the coordinator's own
        return seen
    return replace(
        seen, labels=call.labels, max_row_tokens=call.max_row_tokens, max_answer_tokens=call.max_answer_tokens
    )


def _select_readable_rows(job: FederateJob) -> TrainJob | None:
    """The federation's training job on the rows that the coordinator can read. None if it has none."""
    pooled = job.pooled_job
    if job.superlink is None:
        return pooled

    validation = pooled.data.eval
    if validation is None or not validation.sources:
        return None
    changes = {"train": validation.sources, "eval": None, "replay": None, "train_fraction": 1.0}
    evaluate = pooled.evaluate.model_copy(update={"tasks": (), "temperature": pooled.evaluate.scored_temperature})
    return pooled.model_copy(update={"data": pooled.data.model_copy(update=changes), "evaluate": evaluate})

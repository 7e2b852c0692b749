"""Plans the task of `train.metric_for_best_model`: its sample, its checks, and what it adds to each validation."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean

from lmray.components.sharding.base import Sharding
from lmray.components.tasks.base import ScoredExample, Task
from lmray.components.tasks.retrieval import Retrieval
from lmray.config.plugins import get_plugin
from lmray.data.base import Example
from lmray.data.retrieval import get_query, list_searched_texts, read_corpus
from lmray.errors import ConfigError
from lmray.evaluate.completions import sample_evenly
from lmray.evaluate.lengths import measure_lengths
from lmray.inference.engines._native.slot_core import check_layer_types
from lmray.job import EvaluateArgs, TrainJob
from lmray.job.best_metric import FIELD, find_sharding_obstacle
from lmray.models.shape import ModelShape
from lmray.store.metrics.names import get_metric
from lmray.train.planning.data_facts import count_held_out
from lmray.train.planning.duration import count_forward_flops, count_validations
from lmray.train.planning.generation import GenerationWork, count_generation_work
from lmray.train.planning.pooling import VALIDATION_HEAD_ROWS
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.planning.references import list_unscorable_tasks

SAMPLE_SIZE = 256
"""The rows or queries that each validation scores, unless `evaluate.max_examples` says how many."""
MAX_CORPUS_ROWS = 2000
"""The corpus rows that an embedder searches at each validation, beside the documents of the sampled queries."""
HINT = f"`{FIELD}=null` selects by the method's own metric"


def get_sample_size(job: TrainJob) -> int:
    return job.evaluate.max_examples or SAMPLE_SIZE


def make_task_args(job: TrainJob, task: Task) -> EvaluateArgs:
    """The settings with which a validation runs `task`. An engine would need the weights in files."""
    return job.evaluate.model_copy(update={"tasks": (task,), "max_examples": get_sample_size(job), "engine": None})


def sample_rows(job: TrainJob, prepared: PreparedTraining) -> Sequence[Example]:
    """The rows that each validation scores. They depend on no seed, so that the scores of a sweep's trials compare."""
    examples = prepared.scored_examples
    if job.evaluate.is_pooling:  # a query may have several rows, so the task samples the queries itself
        return examples
    if job.evaluate.max_examples:  # the rows of the final evaluation
        return sample_evenly(examples, job.evaluate.max_examples)
    return _draw(examples, SAMPLE_SIZE)


def sample_corpus(job: TrainJob, task: Retrieval, prepared: PreparedTraining) -> list[Example]:
    """The rows among whose documents each validation searches. A reranker has none."""
    if job.method.pooling == "rerank":
        return []
    rows = prepared.examples.train if task.corpus is None else read_corpus(task.corpus)
    if task.max_corpus_rows <= MAX_CORPUS_ROWS:
        return sample_evenly(rows, task.max_corpus_rows)
    return _draw(rows, MAX_CORPUS_ROWS)


def _draw(rows: Sequence[Example], count: int) -> list[Example]:
    """Not evenly spaced: in a file whose labels take turns, every second row may have the same label."""
    indices = random.Random(0).sample(range(len(rows)), min(count, len(rows)))
    return [rows[index] for index in sorted(indices)]


def shares_loss_pass(job: TrainJob, prepared: PreparedTraining) -> bool:
    """Whether the pass of the validation loss gives the task its outputs. It does for decisions, unless their loss
    covers more than the token of the choice."""
    task = job.validation_task
    if task is None or task.needs != "decisions" or job.method.has_own_metrics or job.fits_head:
        return False
    return bool((prepared.eval.examples.supervised == 1).all())


def check_task_validation(job: TrainJob, prepared: PreparedTraining) -> None:
    """Raises ConfigError if the data or the model keeps the task from running during training."""
    task = job.validation_task
    if task is None:
        return
    if task in list_unscorable_tasks(job, has_references=bool(prepared.references)):
        raise make_refusal(job, f"no validation row has a reference answer for the task `{task.name}`")
    if not task.generates:
        return

    try:
        check_layer_types(prepared.load_config(job), f"`{job.model.source}`", FIELD)
    except ConfigError as error:
        raise make_refusal(job, f"during training only the native engine generates: {error.found}") from None

    # Which metrics a task reports may depend on the data. A plug-in's scoring may be costly, so it is not tried here.
    if not get_plugin(type(task)) and not prepared.examples.samples:
        task = task.for_examples(prepared.scored_examples)
        perfect = [_score_reference(task, row) for row in sample_rows(job, prepared)]
        if job.best_metric.removeprefix("eval.") not in task.aggregate(perfect):
            raise make_refusal(job, f"the task `{task.name}` does not report it for these validation rows")


def _score_reference(task: Task, row: Example) -> ScoredExample:
    answer = row.completion
    return ScoredExample(answer, answer, task.score(row, answer), task.statistics(row, answer))


def check_task_sharding(job: TrainJob, sharding: Sharding) -> None:
    """Raises ConfigError if the task cannot run with the strategy that `sharding: auto` became."""
    task = job.validation_task
    if task is not None and (obstacle := find_sharding_obstacle(task, sharding)):
        raise make_refusal(job, obstacle)


def make_refusal(job: TrainJob, reason: str) -> ConfigError:
    return ConfigError(FIELD, f"is `{job.best_metric}`, but {reason}", hint=HINT)


def describe_best_metric(job: TrainJob, prepared: PreparedTraining, steps: int) -> dict[str, str]:
    """The plan's reason `best_metric`, if the job names one."""
    if job.train.metric_for_best_model is None:
        return {}

    direction = "highest" if get_metric(job.best_metric).better == "max" else "lowest"
    reason = f"the {direction} `{job.best_metric}` of {count_validations(job, steps)} validation(s)"
    if (task := job.validation_task) is not None:
        num_scored, total = _count_scored(job, prepared)
        unit = "queries" if job.evaluate.is_pooling else "rows"
        reason += f", each with the task `{task.name}` on {num_scored} of {total} {unit}"
        if job.fits_head:
            reason += f" and a new head, of up to about {VALIDATION_HEAD_ROWS:,} training rows"
    if not job.train.load_best_model_at_end:
        reason += "; without `train.load_best_model_at_end`, the result is the last step"
    return {"best_metric": reason}


def _count_scored(job: TrainJob, prepared: PreparedTraining) -> tuple[int, int]:
    """The rows or queries of the sample, and those of the validation set."""
    examples = prepared.scored_examples
    total = len(set(map(get_query, examples))) if job.evaluate.is_pooling else len(examples)
    if prepared.examples.samples:  # only a part of the data was read
        total = round(total * count_held_out(prepared) / len(prepared.examples.eval))
    return min(total, get_sample_size(job)), total


def count_task_flops(job: TrainJob, prepared: PreparedTraining, shape: ModelShape) -> float:
    """The FLOPs that a task without generation adds to one validation, on all workers together."""
    task = job.validation_task
    if task is None or task.generates or shares_loss_pass(job, prepared):
        return 0.0

    lengths = prepared.eval.examples.lengths
    num_texts: float = _count_scored(job, prepared)[0]
    if task.needs == "choices":
        num_texts *= fmean(len(task.choices(row)) for row in sample_rows(job, prepared))
    elif isinstance(task, Retrieval):
        num_texts *= len(lengths) / len(set(map(get_query, prepared.scored_examples)))
        num_texts += len({text for row in sample_corpus(job, task, prepared) for text in list_searched_texts(row)})
        num_texts *= job.data_parallel_size  # each worker ranks all queries
    elif job.fits_head:
        num_texts += min(len(prepared.sequences), VALIDATION_HEAD_ROWS)
        num_texts *= job.data_parallel_size  # each worker fits the head, and scores all rows
    return count_forward_flops(shape, tokens=num_texts * float(lengths.mean()))


def plan_task_generation(
    job: TrainJob, prepared: PreparedTraining, shape: ModelShape, *, dtype: str, steps: int
) -> GenerationWork | None:
    """What one worker generates in all validations together, if the task generates."""
    task = job.validation_task
    if task is None:
        return None
    args = make_task_args(job, task)
    lengths = measure_lengths(prepared.tokenizer, prepared.scored_examples, args)
    if lengths is None:
        return None
    if job.method.rollout_config:  # an online method does not teach the references, and may reward long answers
        lengths = replace(lengths, may_reason=True)

    share = math.ceil(_count_scored(job, prepared)[0] / job.data_parallel_size)
    once = count_generation_work(shape, lengths, args, num_held_out=share, dtype=dtype, knows_format=True)
    count = count_validations(job, steps)
    return GenerationWork(
        completions=count * once["completions"],
        flops=count * once["flops"],
        read_bytes=count * once["read_bytes"],
        layer_passes=count * once["layer_passes"],
    )

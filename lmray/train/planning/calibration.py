"""How many training sequences a pruning run calibrates on: as many as hold the tokens that its model needs.

Reconstruction is a regression with one sample for each token and one unknown for each input of a projection. So the
need follows from the model's width, and a fixed number of sequences is too few if they are short, and wasteful if long.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

from lmray.components.methods._pruning import PruningMethod
from lmray.data.batching.sampler import ShuffleSampler
from lmray.job import TrainJob
from lmray.models.shape import ModelShape
from lmray.train.planning.data_facts import count_sequences
from lmray.train.planning.prepare import PreparedTraining

SEED_OFFSET = 2**32
"""Larger than any job's seed, so that search and calibration rows are shuffled independently of the training rows."""
TOKENS_PER_INPUT = 4
MIN_TOKENS = 4096
"""Importance scores need a sample of the data, however narrow the model is."""
MIN_ROWS = 8
"""Nor is one long document a sample."""


def choose_calibration_rows(job: TrainJob, prepared: PreparedTraining, shape: ModelShape) -> TrainJob:
    """`job` with the fewest `method.calibration_rows` that hold enough tokens, or all rows, unless it sets them."""
    method = _get_calibrated_method(job)
    if method is None or not method.counts_calibration_tokens:
        return job

    missing = _count_wanted_tokens(shape)
    num_rows = 0
    for length in _iterate_lengths(job, prepared):
        num_rows += 1
        missing -= length
        if missing <= 0 and num_rows >= MIN_ROWS:
            break
    return _with_rows(job, num_rows)


def resume_calibration(job: TrainJob, model_facts: Mapping[str, Any]) -> TrainJob:
    """`job` with the calibration rows of the plan whose `model` has these facts."""
    method = _get_calibrated_method(job)
    if method is None:
        return job
    return _with_rows(job, model_facts["calibration_rows"])


def record_calibration(job: TrainJob) -> dict[str, int]:
    """The facts from which `resume_calibration` restores the choice."""
    method = _get_calibrated_method(job)
    if method is None:
        return {}
    return {"calibration_rows": method.calibration_rows}


def describe_calibration(job: TrainJob, prepared: PreparedTraining) -> dict[str, str]:
    """The plan's reason `calibration`; empty if the job needs none."""
    method = _get_calibrated_method(job)
    if method is None:
        return {}
    lengths = list(islice(_iterate_lengths(job, prepared), method.calibration_rows))
    return {"calibration": f"{sum(lengths):,} tokens in {len(lengths):,} training sequences"}


def find_calibration_warnings(job: TrainJob, prepared: PreparedTraining, shape: ModelShape) -> Iterator[str]:
    """Warns if the reconstruction has fewer samples than unknowns: its penalty then keeps most weights as they are."""
    method = _get_calibrated_method(job)
    if method is None or not method.reconstructs:
        return
    num_tokens = sum(islice(_iterate_lengths(job, prepared), method.calibration_rows))
    num_inputs = round(method.remaining * _count_inputs(shape))
    if num_tokens >= num_inputs:
        return

    found = f"{num_tokens:,} calibration tokens are too few to reconstruct projections of about {num_inputs:,} inputs"
    wanted = f"{_count_wanted_tokens(shape):,} tokens"
    if method.calibration_rows < count_sequences(prepared):
        yield f"method.calibration_rows: {found}; leave it out, and a new run takes up to {wanted}"
    else:
        yield f"data.train: {found}, and the data has no more; add training data, up to {wanted}"


def _get_calibrated_method(job: TrainJob) -> PruningMethod | None:
    if isinstance(job.method, PruningMethod) and job.method.uses_calibration:
        return job.method
    return None


def _with_rows(job: TrainJob, num_rows: int) -> TrainJob:
    method = job.method.model_copy(update={"calibration_rows": num_rows})
    return job.model_copy(update={"method": method})


def _count_inputs(shape: ModelShape) -> int:
    """The inputs of the dense model's `down_proj` or `o_proj`, whichever has more."""
    return max(shape.intermediate, shape.query_width)


def _count_wanted_tokens(shape: ModelShape) -> int:
    """It does not depend on the pruning ratio, so that the trials of a sweep can share their calibration."""
    return max(MIN_TOKENS, TOKENS_PER_INPUT * _count_inputs(shape))


def _iterate_lengths(job: TrainJob, prepared: PreparedTraining) -> Iterator[int]:
    """The tokens of each training sequence, in the order in which calibration takes them. If only a sample of the data
    was read, it is repeated to the length of the whole."""
    lengths = prepared.sequences.lengths
    sampler = ShuffleSampler(len(lengths), job.train.seed + SEED_OFFSET)
    for position in range(count_sequences(prepared)):
        (index,) = sampler.get_indices(position, position + 1)
        yield int(lengths[index])

"""Counts the supervised tokens by which a mask search ranks the units of a model, and says whether they are too few.

A search has a free score for every MLP channel. With few tokens it finds masks that fit its own rows and no others,
while its loss falls as if all were well.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from lmray.components.methods.atp import Atp
from lmray.components.methods.sft import Sft
from lmray.job import TrainJob
from lmray.models.shape import ModelShape
from lmray.train.planning.data_facts import count_sequences
from lmray.train.planning.prepare import PreparedTraining, prepare_training
from lmray.train.planning.schedule import Schedule, compute_schedule
from lmray.train.planning.shape import compute_shape

CHANNELS_PER_TOKEN = 10
"""A search wants a token for every so many channels. This is a rule of thumb, and no measured optimum."""


@dataclass(frozen=True)
class SearchData:
    """What a mask search reads. A sequence that is read again counts once."""

    num_tokens: int
    num_sequences: int
    num_available_sequences: int
    num_channels: int
    """The MLP channels of all layers."""

    @property
    def num_wanted_tokens(self) -> int:
        return self.num_channels // CHANNELS_PER_TOKEN

    @property
    def has_few_tokens(self) -> bool:
        return self.num_tokens < self.num_wanted_tokens


def count_search_data(
    job: TrainJob, prepared: PreparedTraining, shape: ModelShape, schedule: Schedule
) -> SearchData | None:
    """None if the job searches no masks. If the search reads only some sequences, they count as average sequences."""
    method = job.method
    sequences = prepared.search_sequences
    if not isinstance(method, Atp) or not sequences:
        return None

    tokens = sequences.supervised
    if method.search_loss == "all_tokens":
        tokens = sequences.lengths - sequences.sizes  # nothing predicts the first token of an example

    sample_scale = count_sequences(prepared) / len(prepared.sequences)
    num_available = round(len(sequences) * sample_scale)
    num_read = min(num_available, method.num_search_steps(schedule.steps) * schedule.rows_per_step)
    return SearchData(
        num_tokens=round(num_read * float(tokens.mean())),
        num_sequences=num_read,
        num_available_sequences=num_available,
        num_channels=shape.layers * shape.intermediate,
    )


def describe_search_data(search: SearchData | None) -> dict[str, str]:
    """The plan's reason `search`; empty if the job searches no masks."""
    if search is None:
        return {}
    if search.num_sequences == search.num_available_sequences:
        return {"search": f"{search.num_tokens:,} supervised tokens in {search.num_sequences:,} sequences"}
    sequences = f"{search.num_sequences:,} of {search.num_available_sequences:,} sequences"
    return {"search": f"about {search.num_tokens:,} supervised tokens in {sequences}"}


def find_search_warnings(job: TrainJob, search: SearchData | None) -> Iterator[str]:
    if search is None or not search.has_few_tokens:
        return
    if isinstance(job.method, Atp) and job.method.remaining == 1:  # the dense trial of a sweep keeps every unit
        return

    remedies = []
    if settings := _list_search_settings(job):
        overrides = " ".join(f"method.{name}={value}" for name, value in settings.items())
        remedies.append(f"set `{overrides}`")
    if search.num_sequences < search.num_available_sequences:
        remedies.append("raise `method.freeze_after` or the number of steps")
    if not remedies:
        remedies.append("add training data, or use `method: prune`")

    found = f"{search.num_tokens:,} supervised tokens are few to rank {search.num_channels:,} MLP channels by"
    risk = f"below {search.num_wanted_tokens:,}, the masks may fit only the rows of the search"
    yield f"mask search: {found}; {risk}: {', or '.join(remedies)}"


def choose_search_settings(job: TrainJob) -> dict[str, int | str]:
    """The changes to `method` for a generated job: none, unless its search has few tokens. Reads the job's data."""
    settings = _list_search_settings(job)
    if not settings:
        return {}
    prepared = prepare_training(job)
    schedule = compute_schedule(job, count_sequences(prepared), previous=None)
    dense = job.model_copy(update={"method": Sft()})  # the job's own size may not suit the model
    shape = compute_shape(dense, prepared, schedule.steps, dtype="float32", attention=None)
    search = count_search_data(job, prepared, shape, schedule)
    return settings if search is not None and search.has_few_tokens else {}


def _list_search_settings(job: TrainJob) -> dict[str, int | str]:
    """The changes to `method` with which a search takes all training rows and, where it can, all their tokens."""
    method = job.method
    settings: dict[str, int | str] = {}
    if not isinstance(method, Atp):
        return settings
    if not method.searches_training_rows:
        settings["search_fraction"] = 1
    if method.search_loss != "all_tokens" and method.can_search_all_tokens:
        settings["search_loss"] = "all_tokens"
    return settings

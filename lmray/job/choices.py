"""The columns, the labels and the validation rows that a plan chooses for a job. Start at `choose_rows`.

Imports of readers and model code are local, because a job that resumes its run needs neither.
"""

from __future__ import annotations

import glob
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.config import Document, decode, dump, dump_written
from lmray.config.writer import to_inline_yaml
from lmray.data.mappings.decision import Decision
from lmray.data.spec import DataSource, DataSpec, EvalData
from lmray.errors import ArtifactError, ConfigError, DataError, RemoteError
from lmray.job.base import Choices, Job
from lmray.job.changes import SOURCES, list_changes
from lmray.job.evaluate import EvaluateJob
from lmray.job.federate import FederateJob
from lmray.job.stored import StoredJob, list_written_keys
from lmray.job.sweep import SweepJob
from lmray.job.synthesize import SynthesizeJob
from lmray.job.train import TrainJob

if TYPE_CHECKING:
    from lmray.data.base import Mapping
    from lmray.data.choose import RowKind, RowUse

AnyJob = TypeVar("AnyJob", bound=Job)
AnyFederation = TypeVar("AnyFederation", bound=FederateJob)
ROW_KINDS: dict[str, RowKind] = {"pairs": "preferences", "unpaired": "preferences", "prompts": "prompts"}
"""A method's `data_kind`, where its rows are no answers."""
logger = get_logger(__name__)


def has_stored_rows(job: Job, kept: Job, stored: StoredJob) -> bool:
    """Whether `kept`, which is `job` with the values of its `stored` run, reads that run's rows and can go on so."""
    return _reads_stored_rows(kept, stored) and _fits_kept_mappings(job, kept)


def _reads_stored_rows(job: Job, stored: StoredJob) -> bool:
    key, data = _find_data(job)
    if data is None:
        return True

    # A file may have moved, but a pattern or a folder may have been replaced by some of its files.
    has_several = any(glob.has_magic(one.source) or Path(one.source).expanduser().is_dir() for one in data.train)
    changed = list_changes(stored.values, job, ignore=() if has_several else SOURCES)
    return not any(name.startswith((f"{key}.train", f"{key}.eval", "sites")) for name in changed)


def _fits_kept_mappings(job: Job, kept: Job) -> bool:
    """Whether the columns and the labels that `kept` has from its run, and `job` leaves open, still suit the data."""
    given = _find_data(job)[1]
    data = _find_data(kept)[1]
    if given is None or data is None or [one.mapping for one in given.train] == [one.mapping for one in data.train]:
        return True
    from lmray.data.choose import fits_rows

    return fits_rows(data)


def _find_data(job: Job) -> tuple[str, DataSpec | None]:
    """The dotted key and the value of the section whose open fields a plan chooses."""
    if isinstance(job, SweepJob):
        return "job.data", job.job.data
    if isinstance(job, FederateJob):
        return "job.data", None if job.superlink else job.pooled_job.data
    if isinstance(job, SynthesizeJob) and job.data.train:
        return "data", decode(DataSpec, Document(job.name, dump_written(job.data)))
    return "data", job.data if isinstance(job, TrainJob) else None


def choose_rows(job: AnyJob, *, splits: bool = True) -> AnyJob:
    """Returns `job` with the columns, the labels and the validation rows that it leaves open, and with the method that
    an embedder or a reranker needs. Without `splits`, no fraction is held out, for which all rows would be counted.

    Raises:
        DataError: The columns or the labels of a source have several readings.
    """
    if isinstance(job, FederateJob) and not (job.choices.are_made or job.partitions_data):
        return record_choices(job, *_choose_site_rows(job, splits=splits))
    key, data = _find_data(job)
    if data is None or job.choices.are_made:
        return job
    from lmray.data.choose import RowUse, choose_data

    given = job
    job, lines = _choose_pooling(job)
    training = job.job if isinstance(job, SweepJob) else job
    if isinstance(training, TrainJob):
        use = _describe_training(training, job.storage)
    else:  # a federation trains answers as text, and so does the training on a synthesis
        use = RowUse("answers", trains=isinstance(job, FederateJob))
    chosen, data_lines = choose_data(data, replace(use, splits=splits), key)
    if use.needs_decisions:  # a mapping that is still open is now final, so that the job's own checks see it
        sources = tuple(source.model_copy(update={"mapping": source.mapping}) for source in chosen.train)
        chosen = chosen.model_copy(update={"train": sources})

    if dump_written(chosen) != dump_written(data):
        job = job.changed({key: dump_written(chosen)})
    return record_choices(given, job, [*lines, *data_lines])


def _choose_site_rows(job: AnyFederation, *, splits: bool) -> tuple[AnyFederation, list[str]]:
    """Returns `job` with the columns of each site's own data and with one split for all sites, and the plan's lines."""
    from lmray.data.choose import RowUse, choose_data

    data = job.job.data
    if data.eval is None:  # a site's rows stay with it, so those that are marked as held out cannot validate all sites
        data = data.model_copy(update={"eval": EvalData()})
    assert data.eval is not None
    changes: dict[str, Any] = {}
    lines = []

    site_splits = []
    use = RowUse(
        "answers", splits=splits, takes_images=partial(has_image_model, job.job, job.storage or job.job.storage)
    )
    for index, site in enumerate(job.sites):
        if not site.data:  # it is behind a `superlink`
            continue
        try:
            chosen, site_lines = choose_data(data.model_copy(update={"train": site.data}), use, "job.data")
        except DataError as error:
            error.hint = error.hint and error.hint.replace("job.data.train", f"sites.{index}.data")
            raise
        changes[f"sites.{index}.data"] = dump_written(chosen)["train"]
        site_splits.append(chosen.eval)
        site_lines = [line for line in site_lines if not line.startswith("chosen     job.data.eval")]
        lines += [line.replace("job.data.train", f"sites.{index}.data") for line in site_lines]
    if changes and job.job.data.train == job.sites[0].data:  # validation sources inherit its mapping
        changes["job.data.train"] = changes["sites.0.data"]

    fields: dict[str, Any] = {}
    if not data.eval.sources:
        fields["split"] = max((one.split for one in site_splits if one and one.split), default=data.eval.split)
        for name in ("by", "stratify"):
            values = {getattr(one, name, None) for one in site_splits}
            if name == "by" and len(values) > 1:
                columns = ", ".join(sorted(f"`{value}`" for value in values if value))
                hint = "give that column one name at every site; or `job.data.eval.by=null` lets a group's rows part"
                raise DataError("sites", f"only some of them have groups of rows in {columns}", hint=hint)
            if len(values) == 1 and (value := values.pop()):
                fields[name] = value
    if fields := {name: value for name, value in fields.items() if name not in data.eval.model_fields_set}:
        changes["job.data.eval"] = dump_written(data.eval) | fields
        lines.append(f"chosen     job.data.eval: {to_inline_yaml(fields)}; each site holds out some of its own rows")
    return job.changed(changes), lines


def record_choices(given: Job, chosen: AnyJob, lines: Sequence[str]) -> AnyJob:
    """Returns `chosen`, whose `choices` name what it has set beyond `given`, and have these `lines` of the plan too."""
    keys = frozenset(list_written_keys(chosen)).difference(list_written_keys(given))
    earlier = given.choices
    return chosen.with_choices(Choices(earlier.keys | keys, (*earlier.lines, *map(redact_urls, lines))))


def log_choices(lines: Sequence[str]) -> None:
    for line in lines:
        if line.startswith("warning"):
            logger.warning(line.removeprefix("warning").strip())
        else:
            logger.info(line)


def _choose_pooling(job: AnyJob) -> tuple[AnyJob, list[str]]:
    """Returns `job` with the method of its model, if that is an embedder or a reranker, and the plan's line."""
    from lmray.models.loading.source import find_model
    from lmray.models.pooling.spec import find_pooling_task

    training = job.job if isinstance(job, SweepJob) else job
    if not isinstance(training, TrainJob) or "method" in training.model_fields_set:
        return job, []

    spec = training.model
    try:
        folder = find_model(spec.source, spec.revision, storage=job.storage or training.storage, weights=False).folder
        task = find_pooling_task(folder)
    except (ArtifactError, RemoteError):  # whatever needs the model reports this
        return job, []
    if task is None:
        return job, []

    key = "job.method" if isinstance(job, SweepJob) else "method"
    kind = "an embedder" if task == "embed" else "a reranker"
    return job.changed({key: task}), [f"chosen     {key}: {task}; the model is {kind}"]


def _describe_training(job: TrainJob, storage: str | None) -> RowUse:
    from lmray.data.choose import RowUse, has_labels

    method = job.method
    kind = method.pooling or ROW_KINDS.get(method.data_kind) or ("text" if method.concat_mode else "answers")
    earlier = _read_mappings(job.output.artifact, storage) if job.output else []
    earlier = [one for one in earlier if one.name != "text" or kind == "text"]  # pre-training reads no answers
    has_tasks = "tasks" in job.evaluate.model_fields_set
    if job.awaits_decisions or (kind == "embed" and not has_tasks and has_labels(job.data)):
        earlier = [_without_labels(one) for one in earlier if one.name == "decision"]
        return RowUse("answers", decides=True, needs_decisions=True, earlier=earlier)

    # A job that scores written answers, or whose last version wrote them, goes on writing them.
    writes = any(task.generates for task in job.evaluate.tasks) or any(one.name != "decision" for one in earlier)
    decides = method.name == "sft" and not writes
    earlier = [_without_labels(one) for one in earlier if decides or one.name != "decision"]
    return RowUse(kind, decides=decides, takes_images=partial(has_image_model, job, storage), earlier=earlier)


def _read_mappings(target: str, storage: str | None) -> list[Mapping]:
    from lmray.job.origins import list_mappings

    recorded = []
    with suppress(OSError):  # the plan's own check says what is wrong with the store
        recorded = list_mappings(target, storage)

    mappings = []
    for fields in recorded:
        with suppress(ConfigError):  # a plug-in's
            mappings.append(decode(DataSource, Document(target, {"source": "rows", "mapping": fields})).mapping)
    return mappings


def _without_labels(mapping: Mapping) -> Mapping:
    """The next version reads the same columns and is asked the same question, but may have other labels."""
    if not isinstance(mapping, Decision):
        return mapping

    fields: dict[str, Any] = {"input": mapping.input, "label": mapping.label, "instructions": mapping.instructions}
    if mapping.rename:
        fields["rename"] = mapping.rename
    if not mapping.list_choices:  # else that depends on the number of labels
        fields["list_choices"] = False
    return Decision.model_validate(fields)


def has_image_model(job: TrainJob | EvaluateJob, storage: str | None) -> bool:
    from lmray.data.images.reader import has_image_processor
    from lmray.models.loading.source import find_model

    return has_image_processor(find_model(job.model.source, job.model.revision, storage=storage, weights=False).folder)


def spell_out(data: DataSpec) -> DataSpec:
    """`data` with every field written, so that an evaluation reads exactly the rows of a training that has it."""
    return decode(DataSpec, Document("data", dump(data)))

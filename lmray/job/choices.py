"""The values that a plan chooses for a job, before it reads the job's data. Start at `complete_job`.

Imports of readers and model code are local, because a job that resumes its run needs neither.
"""

from __future__ import annotations

import glob
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from lmray.common.redaction import redact_urls
from lmray.config import Document, decode, dump, dump_written
from lmray.data.mappings.decision import Decision
from lmray.data.spec import READER_FIELDS, DataSource, DataSpec
from lmray.errors import ArtifactError, ConfigError
from lmray.job.base import Choices, Job
from lmray.job.changes import SOURCES, list_changes
from lmray.job.evaluate import EvaluateJob
from lmray.job.stored import StoredJob, keep_chosen_values, list_written_keys, read_stored_job
from lmray.job.sweep import SweepJob
from lmray.job.synthesize import SynthesizeJob
from lmray.job.train import TrainJob
from lmray.store.runs.storage import pull_run_folder

if TYPE_CHECKING:
    from lmray.data.base import Mapping
    from lmray.data.choose import RowKind, RowUse

AnyJob = TypeVar("AnyJob", bound=Job)
ROW_KINDS: dict[str, RowKind] = {"pairs": "preferences", "unpaired": "preferences", "prompts": "prompts"}
"""A method's `data_kind`, where its rows are no answers."""


def complete_job(job: AnyJob, folder: Path | None = None) -> AnyJob:
    """Returns `job` with the values that it leaves to lmray: those of its stored run, or else chosen now.

    Args:
        folder: The run's folder, if the caller has pulled it.

    Raises:
        DataError: The columns or the labels of a source have several readings.
    """
    stored = None
    with suppress(ArtifactError):  # the run's own check names a corrupt file, if it needs that file
        stored = read_stored_job(folder or pull_run_folder(job))

    kept = keep_chosen_values(job, stored)
    if stored is not None and _reads_stored_rows(kept, stored) and _fits_kept_mappings(job, kept):
        return kept

    # A choice may have narrowed what the user wrote, as it does `*.csv`. Such a job has its run's sources only now.
    # If the data has new columns or labels instead, the run's own check then says that the data has changed.
    return keep_chosen_values(choose_values(job), stored)


def _reads_stored_rows(job: Job, stored: StoredJob) -> bool:
    key, data = _find_data(job)
    if data is None:
        return True

    # A file may have moved, but a pattern or a folder may have been replaced by some of its files.
    has_several = any(glob.has_magic(one.source) or Path(one.source).expanduser().is_dir() for one in data.train)
    changed = list_changes(stored.values, job, ignore=() if has_several else SOURCES)
    return not any(name.startswith((f"{key}.train", f"{key}.eval")) for name in changed)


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
    if isinstance(job, SynthesizeJob) and job.data.train:
        return "data", decode(DataSpec, Document(job.name, dump_written(job.data)))
    return "data", job.data if isinstance(job, TrainJob) else None


def choose_values(job: AnyJob) -> AnyJob:
    """Returns `job` with the values that a new run gets. Its `choices` name them. Raises like `complete_job`."""
    key, data = _find_data(job)
    if data is None or job.choices.are_made:
        return job
    from lmray.data.choose import RowUse, choose_data

    training = job.job if isinstance(job, SweepJob) else job
    use = _describe_training(training, job.storage) if isinstance(training, TrainJob) else RowUse("answers")
    chosen, lines = choose_data(data, use, key)
    if use.needs_decisions:  # a mapping that is still open is now final, so that the job's own checks see it
        sources = tuple(source.model_copy(update={"mapping": source.mapping}) for source in chosen.train)
        chosen = chosen.model_copy(update={"train": sources})
    return _with_data(job, key, data, chosen, lines)


def _with_data(job: AnyJob, key: str, given: DataSpec, chosen: DataSpec, lines: list[str]) -> AnyJob:
    changed = job if dump_written(chosen) == dump_written(given) else job.changed({key: dump_written(chosen)})
    keys = frozenset(list_written_keys(changed)).difference(list_written_keys(job))
    return changed.with_choices(Choices(keys, tuple(map(redact_urls, lines)), are_made=True))


def _describe_training(job: TrainJob, storage: str | None) -> RowUse:
    from lmray.data.choose import RowUse

    method = job.method
    kind = method.pooling or ROW_KINDS.get(method.data_kind) or ("text" if method.concat_mode else "answers")
    earlier = _read_mappings(job.output.artifact, storage) if job.output else []
    earlier = [one for one in earlier if one.name != "text" or kind == "text"]  # pre-training reads no answers
    if job.awaits_decisions:
        earlier = [_without_labels(one) for one in earlier if one.name == "decision"]
        return RowUse("answers", decides=True, needs_decisions=True, earlier=earlier)

    # A job that scores written answers, or whose last version wrote them, goes on writing them.
    writes = any(task.generates for task in job.evaluate.tasks) or any(one.name != "decision" for one in earlier)
    decides = method.name == "sft" and not writes
    earlier = [_without_labels(one) for one in earlier if decides or one.name != "decision"]
    return RowUse(kind, decides=decides, takes_images=partial(_takes_images, job, storage), earlier=earlier)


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


def _takes_images(job: TrainJob | EvaluateJob, storage: str | None) -> bool:
    from lmray.data.images.reader import has_image_processor
    from lmray.models.loading.source import find_model

    return has_image_processor(find_model(job.model.source, job.model.revision, storage=storage, weights=False).folder)


def choose_scored_rows(job: EvaluateJob) -> EvaluateJob:
    """Returns `job` with the columns and the split that it leaves open: those of the last target that lmray has
    trained, or else those that a training would get. Another split would hold some of that target's training rows.

    The choice is no part of an evaluation's settings, since it follows whichever version is in a stage.
    """
    if job.data is None or job.data.eval is None:
        return job
    from lmray.data.choose import RowUse, choose_data

    data = job.data
    names = [target.adapter or (target.model or job.model.source) for target in job.local_targets]
    trained = _find_last_trained([name.removeprefix("artifact:") for name in names], job.storage)
    follows_marks = not job.data.eval.sources
    if trained is not None:
        target, origin = trained
        data = _read_as_trained(data, target, origin, job.storage)
        follows_marks &= bool(origin.get("skips_marked_rows"))

    kind = "embed" if job.evaluate.is_pooling else ROW_KINDS.get(job.data_kind, "answers")
    decides = any(task.needs == "decisions" for task in job.evaluate.tasks)
    takes_images = partial(_takes_images, job, job.storage)
    use = RowUse(kind, decides=decides, takes_images=takes_images, follows_marks=follows_marks)
    chosen, _ = choose_data(data, use, "data")

    assert chosen.eval is not None
    if job.data.eval.sources == job.data.train:  # a test file is named as both parts, and must stay so
        chosen = chosen.model_copy(update={"eval": chosen.eval.model_copy(update={"sources": chosen.train})})
    return job.model_copy(update={"data": chosen})


def _find_last_trained(targets: list[str], storage: str | None) -> tuple[str, dict[str, Any]] | None:
    """The last of `targets` that records its training data, with that record."""
    from lmray.job.origins import list_origins

    for target in reversed(targets):
        folder = Path(target).expanduser()
        if folder.is_dir() and not folder.resolve().with_name("result.json").is_file():  # it lies in no run's folder
            continue
        with suppress(ConfigError):  # a model on the Hub has no artifact's name
            if origins := list_origins(target, storage):
                return target, {name: value for origin in reversed(origins) for name, value in origin.items()}
    return None


def _read_as_trained(data: DataSpec, target: str, origin: dict[str, Any], storage: str | None) -> DataSpec:
    from lmray.job.origins import find_trained_mapping

    assert data.eval is not None
    split = data.eval
    if split.split is not None:
        settings = {name: origin.get(name, False) for name in ("by_content", "stratify")}
        if not split.by_prompt:
            settings["by"] = origin.get("by")
        split = split.model_copy(update={name: settings[name] for name in settings.keys() - split.model_fields_set})

    sources = []
    for source in data.train:
        is_open = "mapping" not in source.model_fields_set
        options = source.model_dump(include=READER_FIELDS)
        mapping = find_trained_mapping(source.source, target, storage, **options) if is_open else None
        sources.append(source if mapping is None else source.model_copy(update={"mapping": mapping}))
    return data.model_copy(update={"train": tuple(sources), "eval": split})


def spell_out(data: DataSpec) -> DataSpec:
    """`data` with every field written, so that an evaluation reads exactly the rows of a training that has it."""
    return decode(DataSpec, Document("data", dump(data)))

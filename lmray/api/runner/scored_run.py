"""Finds the run that has scored a version, and reads exactly the rows that it scored.

A run keeps its answers, but only the last turn of each prompt. So the job's data is read again, and is held against the
digests of the scores.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import chdir, contextmanager
from dataclasses import dataclass
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.components.tasks.base import Task
from lmray.config import Document, decode
from lmray.config.plugins import allow_loaded_plugins
from lmray.data.base import Example
from lmray.data.readers.encodings import get_file_type
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.evaluate.completions import CompletionRecord, completions_path, sample_evenly
from lmray.evaluate.score_digests import ALL_SCORING_RULES, hash_answer_score
from lmray.evaluate.served_answers import ScoredRows
from lmray.job import TrainJob
from lmray.job.stored import parse_stored_job
from lmray.job_kinds import is_endpoint
from lmray.launcher.job_files import list_input_keys, restore_job_files
from lmray.launcher.records import list_record_keys, read_records
from lmray.result_details import ModelDetails, parse_details
from lmray.store.artifacts.artifact import Artifact
from lmray.store.metrics.names import CUT_OFF
from lmray.store.run_folder import RunFolder
from lmray.store.storage.store import Store
from lmray.store.upgrade.scoring import explain_other_rows
from lmray.train.planning.prepare import read_job_examples
from lmray.train.planning.references import select_references, select_scored
from lmray.train.planning.unseen_validation import leave_out_seen

ANSWERS = completions_path(Path(), "tuned").name
TASKS_ALLOWED = "a version with a task that scores its answers, such as `accuracy`, `decision`, `json_match` or `rouge`"
logger = get_logger(__name__)


@dataclass(frozen=True)
class ScoredRun:
    """A finished training run, or a sweep's trial."""

    place: str
    """Its folder in the store."""
    metrics: Mapping[str, float]
    digests: Mapping[str, str]
    """The digest of each score. Empty if the run has not recorded them."""
    parents: Sequence[str] = ()
    """The versions that the run continues. It has not scored the rows that they were trained on."""


class _ChangedDataError(DataError):
    """The job's data can be read, but has other validation rows than were scored."""


def find_scored_run(store: Store, version: Artifact) -> ScoredRun:
    """The run whose report has the scores of `version`. Raises ArtifactError if there is no such run."""
    if not version.run_key:
        raise ArtifactError(version.ref, "was imported, so no report has scored it", allowed=TASKS_ALLOWED)
    if not any("." in name and not name.startswith(("train.", "model.", "run.")) for name in version.metrics):
        raise ArtifactError(version.ref, "was registered without scores", allowed=TASKS_ALLOWED)

    unreadable = []
    for place in _list_run_folders(store):
        try:
            result = json.loads(store.get(f"{place}/{RunFolder.RESULT}") or b"{}")
        except (ValueError, PermissionError):  # a colleague's run must not stop the search
            unreadable.append(place)
            continue
        details = parse_details(result.get("details") or {})
        if not isinstance(details, ModelDetails) or details.run_key != version.run_key:
            continue

        # A trial names no version, and shares its run key with the trials that only quantize it otherwise.
        run = ScoredRun(place, result["metrics"], details.score_digests, details.parents)
        registered = (result.get("artifact") or "").partition("@")[2]  # a later ending may have used another name
        if version.ref.endswith(f"@{registered}") or (not registered and _has_same_scores(run, version)):
            return run

    found = f"the run that scored it is not in {store.location}/runs: it was removed, or has a newer result"
    if unreadable:
        found = f"the run that scored it was not found, and the results of {', '.join(unreadable)} cannot be read"
    raise ArtifactError(version.ref, found)


def _list_run_folders(store: Store) -> Iterator[str]:
    runs = [f"runs/{name}" for name in store.folders("runs")]
    yield from runs
    for run in runs:
        try:
            trials = store.folders(f"{run}/trials")
        except PermissionError as error:
            logger.warning(f"the trials of {run} cannot be read: {error}")
            continue
        yield from (f"{run}/trials/{trial}" for trial in trials)


def _has_same_scores(run: ScoredRun, version: Artifact) -> bool:
    names = [name for name in version.metrics if name.startswith(("eval.", "model.")) and name in run.metrics]
    has_same_values = all(run.metrics[name] == version.metrics[name] for name in names)
    return bool(names) and has_same_values and run.digests == version.origin.get("score_digests", {})


@contextmanager
def open_scored_rows(store: Store, run: ScoredRun, *, takes_images: bool) -> Iterator[ScoredRows]:
    """Yields the rows that `run` has scored. The block runs in the job's working directory, where their images are.

    Raises:
        ArtifactError: The run has scored no answers, or its files cannot be read.
        DataError: Its data is gone, or has changed.
    """
    records = _read_answers(store, run)
    job = _read_job(store, run).model_copy(update={"storage": store.location})  # the store may have moved
    tasks = [task for task in job.evaluate.tasks if _scores_text(task) and any(map(task.reports, run.metrics))]
    if not tasks:
        names = ", ".join(f"`{task.name}`" for task in job.evaluate.tasks)
        raise ArtifactError(run.place, f"has only tasks that need more than an answer: {names}", allowed=TASKS_ALLOWED)
    takes_images = takes_images or any(record.images for record in records)

    errors: list[DataError] = []
    with tempfile.TemporaryDirectory() as scratch:
        for folder in _list_working_directories(store, run, Path(scratch)):
            with chdir(folder):
                try:
                    rows = _read_rows(job, run, tasks, records, takes_images=takes_images)
                except DataError as error:
                    errors.append(error)
                    continue
                yield rows
                return

    if changed := [error for error in errors if isinstance(error, _ChangedDataError)]:
        raise changed[-1]
    found = f"the rows that it scored cannot be read: {errors[-1].where}: {errors[-1].found}"
    raise DataError(run.place, found, hint="restore the data; a relative path may also start in the current folder")


def _scores_text(task: Task) -> bool:
    return task.needs in ("answers", "decisions") and not task.is_deferred


def _read_answers(store: Store, run: ScoredRun) -> list[CompletionRecord]:
    content = store.get(f"{run.place}/{ANSWERS}")
    if not content:
        scores = ", ".join(name for name in run.metrics if name.startswith("eval.")) or "none"
        raise ArtifactError(run.place, f"has kept no answers; its scores are: {scores}", allowed=TASKS_ALLOWED)
    try:
        return [CompletionRecord(**json.loads(line)) for line in content.splitlines()]
    except (ValueError, TypeError):
        raise ArtifactError(f"{run.place}/{ANSWERS}", "is corrupt") from None


def _read_job(store: Store, run: ScoredRun) -> TrainJob:
    """Imports no plug-in, since a colleague may have written the file."""
    where = f"{run.place}/{RunFolder.JOB}"
    try:
        stored = parse_stored_job(store.get(where) or b"", where)
    except ArtifactError as error:
        raise ArtifactError(where, "is missing or corrupt, so the rows that were scored are unknown") from error
    tree = stored.with_whole_urls(store.location).values
    if tree.get("kind") != "train":
        raise ArtifactError(where, f"is a job of kind `{tree.get('kind')}`", allowed="a training run, or a trial")

    # These sections do not choose the rows, and may name plug-ins or libraries that only the workers had.
    tree = {name: section for name, section in tree.items() if name not in ("callbacks", "report_to")}
    try:
        with allow_loaded_plugins():
            return decode(TrainJob, Document(where, tree))
    except ConfigError as error:
        allowed = "a job without plug-ins, other than callbacks and trackers"
        raise ArtifactError(error.where, error.found, allowed=allowed) from None


def _list_working_directories(store: Store, run: ScoredRun, scratch: Path) -> Iterator[Path]:
    """The folders in which the job's relative paths may start. Uploaded data is restored into `scratch`."""
    yield Path.cwd()

    name = run.place.split("/")[1]
    if (store.root / "runs" / name / "uploads").is_dir():  # a sweep's copy outlives the record of its job
        yield store.root / "runs" / name

    seen = set[tuple[str, ...]]()
    for number, record in enumerate(reversed(read_records(store, list_record_keys(store)))):
        # An archived run is `NAME.1`, and the step of a pipeline is `NAME.STEP`.
        if not record.has_job_file or is_endpoint(record.kind) or not f"{name}.".startswith(f"{record.name}."):
            continue
        target = scratch / str(number)
        target.mkdir()
        try:
            files = restore_job_files(store, record, target)
        except ArtifactError as error:
            logger.warning(f"{error.where}: {error.found}")
            continue
        folder = target / files.folder
        inputs = (files.folder, *list_input_keys(store, record))
        if inputs not in seen and folder.is_dir():
            seen.add(inputs)
            yield folder


def _read_rows(
    job: TrainJob, run: ScoredRun, tasks: Sequence[Task], records: Sequence[CompletionRecord], *, takes_images: bool
) -> ScoredRows:
    splits = read_job_examples(job, takes_images=takes_images)
    validation = leave_out_seen(job, splits, run.parents).eval
    held_out = select_scored(job, validation, select_references(job, validation))
    examples = sample_evenly(held_out, job.evaluate.max_examples)

    change = _describe_change(examples, records)
    digests = (hash_answer_score(tasks[0], job.evaluate, held_out, rules) for rules in ALL_SCORING_RULES)
    if change is None and run.digests and set(run.digests.values()).isdisjoint(digests):
        change = "they differ in a system message, an earlier turn, a tool, a column or a row that was not scored"
    if change is not None:
        sources = job.data.eval.sources if job.data.eval and job.data.eval.sources else job.data.train
        found = f"the validation rows have changed since {run.place} scored them: {change}"
        hint = "restore the data of that run"
        file_types = [get_file_type(Path(one.source)) for one in sources]
        if cause := explain_other_rows(file_types, has_empty_prompts=bool(splits.dropped.get("empty prompt"))):
            found = f"the validation rows are not those that {run.place} scored: {change}; if the files are unchanged, "
            found += cause
            hint = f"run its job again with `--restart`, and check the new version; if the files have changed, {hint}"
        raise _ChangedDataError(", ".join(one.source for one in sources), found, hint=hint)

    fitted = [task.for_examples(held_out) for task in tasks]
    answers = [record.answer for record in records]
    return ScoredRows(examples, answers, fitted, job.evaluate.max_new_tokens, run.metrics.get(CUT_OFF))


def _describe_change(examples: Sequence[Example], records: Sequence[CompletionRecord]) -> str | None:
    if len(examples) != len(records):
        return f"there are {len(examples)}, and the report has {len(records)}"
    for example, record in zip(examples, records, strict=True):
        if CompletionRecord.from_example(example).example_key != record.example_key:
            return f"{example.where} is not the report's row"
    return None

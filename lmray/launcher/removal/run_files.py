"""Removes runs in three steps: it marks them, checks again that nothing needs them, and deletes what lmray wrote.

A job that is submitted meanwhile is either seen by the second check, or sees the mark. The mark goes last, so that the
same command, or `lmray gc`, can finish an interrupted removal.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager

from lmray.errors import ArtifactError, RunInUseError
from lmray.launcher.removal.reader import StoreReader, explain_read_errors
from lmray.launcher.removal.references import References
from lmray.launcher.removal.runs import check_runs_unneeded
from lmray.store.audit.log import record
from lmray.store.run_folder import RunFolder
from lmray.store.runs.layout import REMOVAL_MARK, TOMBSTONE, is_in_the_way
from lmray.store.runs.listing import LOCKS, RUNS_FOLDER, is_run_name
from lmray.store.runs.storage import make_run_storage
from lmray.store.runs.written import RunFiles, list_copies
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import explain_write_errors, is_disk_full
from lmray.store.storage.store import Store


def list_kept_files(store: Store, name: str) -> list[str]:
    """Returns the paths of the user's own and edited files in the run `name`, which a removal keeps.

    They may be in the store, or in this machine's mirror of a bucket.
    """
    return sorted({path for files in list_copies(store, f"{RUNS_FOLDER}/{name}") for path in files.kept})


def is_marked(store: Store, name: str) -> bool:
    """Whether the removal of the run `name` has begun."""
    return is_run_name(name) and store.stamp(_get_mark(name)) is not None


def check_none_marked(store: Store, name: str, job: object) -> None:
    """Raises RunInUseError if the run `name`, or a run that the parsed `job` reads from, is being removed."""
    for run in sorted({name, *References(StoreReader(store)).list_runs_named(job)}):
        try:
            if not is_marked(store, run):
                continue
        except (NotADirectoryError, PermissionError):  # the job reports that itself
            continue
        hint = f"if that was interrupted, finish it: lmray runs remove {shlex.quote(run)}"
        raise RunInUseError(f"run `{run}`", "is being removed", hint=hint)


def has_remains(store: Store, name: str) -> bool:
    """Whether a removal has left files of the user in the folder of the run `name`, which a new run would replace."""
    prefix = f"{RUNS_FOLDER}/{name}"
    entries = store.scan(prefix)
    if TOMBSTONE in entries.stamps:
        return True
    if RunFolder.JOB in entries.stamps or not (entries.stamps or entries.folders):
        return False

    files = RunFiles(store, prefix)
    return any(map(is_in_the_way, files.kept)) and all(path.startswith(".") for path in files.list_own())


def remove_runs(
    reader: StoreReader, names: Sequence[str], *, known_jobs: Collection[str] = (), ignored: Collection[str] = ()
) -> None:
    """Removes the files that lmray wrote in the runs `names`.

    Args:
        reader: Reads the store.
        names: The runs to remove.
        known_jobs: The ids of the jobs that existed when the user agreed. Another job with a run's name keeps that run.
        ignored: Further runs whose references do not count.

    Raises:
        ArtifactError: Something needs one of the runs. Nothing is removed then.
        RunInUseError: A process writes to one of the runs.
    """
    store = reader.store
    with ExitStack() as locks:
        for name in names:
            locks.enter_context(lock_run(store, name))

        unmarked = [name for name in names if not is_marked(store, name)]
        try:
            for name in unmarked:
                _mark(store, name)
            _check_no_new_jobs(reader, unmarked, known_jobs)
            check_runs_unneeded(reader, names, ignored=ignored)
            with explain_read_errors(store):
                copies = {name: list_copies(store, f"{RUNS_FOLDER}/{name}") for name in names}
        except BaseException:
            store.remove(*(_get_mark(name) for name in unmarked if not _is_link(store, name)))
            raise

        for name in names:
            for files in copies[name]:
                files.remove(spared=(*LOCKS, REMOVAL_MARK))
            record(store, "run.remove", name)
        for name in names:
            _remove_last_files(store, name)


def _get_mark(name: str) -> str:
    return f"{RUNS_FOLDER}/{name}/{REMOVAL_MARK}"


def _is_link(store: Store, name: str) -> bool:
    """Whether the run's folder is a link to another disk. Only the link is removed, and in one step."""
    return (store.root / RUNS_FOLDER / name).is_symlink()


@contextmanager
def lock_run(store: Store, name: str) -> Iterator[None]:
    """Holds all locks of the run `name`, also on a full disk. Raises RunInUseError if a process writes to the run."""
    storage = make_run_storage(store, f"{RUNS_FOLDER}/{name}")
    with ExitStack() as locks:
        for lock in LOCKS:
            try:
                with explain_write_errors(store.location):
                    locks.enter_context(storage.write_lock(lock_name=lock))
            except OSError as error:
                if not is_disk_full(error):  # nobody holds a lock whose file cannot be created
                    raise
        yield


def _mark(store: Store, name: str) -> None:
    if _is_link(store, name):
        return
    try:
        if isinstance(store, FileStore):
            with explain_write_errors(store.location):
                (store.root / _get_mark(name)).touch()
        else:
            store.put(_get_mark(name), b"")
    except OSError as error:
        if not is_disk_full(error):  # no job can be recorded on a disk that has no room for an empty file
            raise


def _check_no_new_jobs(reader: StoreReader, names: Collection[str], known_jobs: Collection[str]) -> None:
    for job in References(reader).jobs:
        if job.name in names and job.kind != "serve" and not job.has_ended and job.id not in known_jobs:
            found = f"cannot be removed: job `{job.id}` was submitted meanwhile, and would resume it"
            raise ArtifactError(f"run `{job.name}`", found, hint=f"lmray jobs stop {shlex.quote(job.id)}")


def _remove_last_files(store: Store, name: str) -> None:
    prefix = f"{RUNS_FOLDER}/{name}"
    if _is_link(store, name):
        store.remove(f"{prefix}/")
        return

    folder = FileStore(store.root)
    places = [store]
    if not isinstance(store, FileStore):  # a bucket's run has a mirror on this machine
        places.insert(0, folder)
    for place in places:
        place.remove(*(f"{prefix}/{lock}" for lock in LOCKS))
        place.remove(_get_mark(name))
    folder.remove_empty_folders(prefix)

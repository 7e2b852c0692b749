"""The owner of a run: who started it. It is in the run's folder, so it moves with an archived run."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import yaml

from lmray.common.logs import get_logger
from lmray.errors import ConfigError, LmrayError, RunConflictError, RunInUseError
from lmray.store.audit.log import get_default_actor, record
from lmray.store.audit.owners import format_owner, is_colleague
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.storage.files import write_json
from lmray.store.storage.store import NamedJob, Store, open_store, read_all
from lmray.store.upgrade.formats import with_format

OWNER_FILE = "owner.json"
logger = get_logger(__name__)


def write_owner(folder: Path) -> None:
    """Makes the user the owner of the run in `folder`."""
    write_json(folder / OWNER_FILE, with_format({"owner": get_default_actor()}))


def write_owner_if_new(folder: Path) -> None:
    """Call it before the run's job is written. A resumed run keeps its owner, even one that was never recorded."""
    if not (folder / RunFolder.JOB).is_file():
        write_owner(folder)


def check_not_colleagues_training(job: NamedJob, folder: Path) -> None:
    """Raises ConfigError if the evaluation `job` would take the place of a colleague's run of another kind."""
    if _find_colleague(folder) is not None and not _holds_evaluation(folder):
        hint = f"give `lmray evaluate` another `--name`. With a job file, {RESTART_HINT}"
        raise RunConflictError(f"run `{job.name}`", "already exists, and is not an evaluation", hint=hint)


def take_over_evaluation(job: NamedJob, folder: Path) -> None:
    """Makes the user the owner of the run in which the evaluation `job` takes the place of an earlier evaluation."""
    colleague = _find_colleague(folder)
    write_owner(folder)
    if colleague is not None:
        logger.warning(f"run `{job.name}` belonged to {format_owner(colleague)}; this evaluation takes its name")
        record(open_store(job.storage), "run.replace", job.name, owner=colleague)


def _find_colleague(folder: Path) -> str | None:
    """The owner of the run in `folder`, if that is another user."""
    path = folder / OWNER_FILE
    owner = decode_owner(path.read_bytes()) if path.is_file() else None
    is_inner_run = folder.parent.name != "runs"  # of a sweep or a federation, which anybody may resume
    return owner if is_colleague(owner) and not is_inner_run else None


def _holds_evaluation(folder: Path) -> bool:
    try:
        return yaml.safe_load((folder / RunFolder.JOB).read_bytes())["kind"] == "evaluate"
    except (FileNotFoundError, yaml.YAMLError, TypeError, KeyError):
        return False


def decode_owner(content: bytes) -> str | None:
    """The owner in the content of OWNER_FILE; None if that is empty or corrupt."""
    try:
        owner = json.loads(content)["owner"]
    except (ValueError, TypeError, KeyError):
        return None
    return owner if isinstance(owner, str) else None


def read_owners(store: Store, names: Iterable[str]) -> dict[str, str | None]:
    """The owner of each of the runs `names`; None for a run that has none, or that does not exist."""
    keys = {name: f"runs/{name}/{OWNER_FILE}" for name in names}
    contents = read_all(store, keys.values())
    return {name: decode_owner(contents.get(key, b"")) for name, key in keys.items()}


@contextmanager
def name_owner_in_refusals(job: NamedJob) -> Iterator[None]:
    """If the block refuses `job` because a colleague's run has its name, adds the colleague to the error."""
    try:
        yield
    except (RunConflictError, RunInUseError) as error:
        with suppress(OSError, LmrayError):  # an outage must not hide the refusal
            _add_owner(error, job)
        raise


def _add_owner(error: LmrayError, job: NamedJob) -> None:
    owner = read_owners(open_store(job.storage, retry=None), [job.name])[job.name]
    if not is_colleague(owner):
        return

    error.where += f", which belongs to {format_owner(owner)}"
    if isinstance(error, ConfigError):
        first, *others = error.problems
        error.problems = (replace(first, where=error.where), *others)

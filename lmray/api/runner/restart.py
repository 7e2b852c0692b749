"""What `--restart` does before a job starts: it archives the earlier runs, and says so in the audit log."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lmray.api.runner.kinds import JOB_KINDS
from lmray.common.logs import get_logger
from lmray.job import Job
from lmray.launcher.state import Archived
from lmray.launcher.tracker import Reporter
from lmray.store.audit.log import record
from lmray.store.audit.owners import format_owner, is_colleague
from lmray.store.runs.archive import archive_runs
from lmray.store.runs.owner import read_owners
from lmray.store.storage.store import open_store

logger = get_logger(__name__)


@contextmanager
def restart_runs(job: Job, report: Reporter) -> Iterator[None]:
    """Archives the runs that `job` would resume, and restores them if the block fails before it writes anything."""
    store = open_store(job.storage)
    outputs = JOB_KINDS[job.kind].list_outputs(job)
    run_folders = [output.folder for output in outputs if not isinstance(output, Path)]
    owners = read_owners(store, [folder.name for folder in run_folders])
    restarted: list[str] = []

    def report_undone() -> None:
        report(Archived(is_undone=True))
        for name in restarted:
            record(store, "run.restore", name, owner=owners[name])

    with archive_runs(outputs, on_undone=report_undone) as archived:
        report(Archived())
        for folder, archive in archived.items():
            logger.info(f"archived {folder} as {archive.name}")
            if folder not in run_folders:  # the output folder of batch inference
                continue

            owner = owners[folder.name]
            if is_colleague(owner):
                logger.warning(f"run `{folder.name}` belonged to {format_owner(owner)}, and is now `{archive.name}`")
            record(store, "run.restart", folder.name, owner=owner, archive=archive.name)
            restarted.append(folder.name)
        yield

"""Submits jobs again from their files in the store. Each job resumes from its last checkpoint.

Three things keep a job from being resumed twice. The job's record is claimed by a compare-and-swap before anything is
submitted. The new submission's id is derived from the old id, and Ray accepts each id only once. And the new job's
record names the old job from the moment it is written.

Only an endpoint may run twice, and only on request: a second cluster starts it alongside the first, to take over its
requests without downtime.
"""

from __future__ import annotations

import shlex
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import yaml

import lmray
from lmray.common.logs import get_logger
from lmray.errors import ConfigError, LmrayError, RemoteError
from lmray.job_kinds import is_endpoint
from lmray.launcher.job_files import JOB_FILE, restore_job_files
from lmray.launcher.listing import find_stored_job, is_control_job, is_same_job
from lmray.launcher.records import (
    HEARTBEAT_S,
    LOST_AFTER_S,
    PREEMPTED_KEY,
    RESUMES_KEY,
    get_record_key,
    get_record_name,
    is_on_this_machine,
    list_record_keys,
    mark_lost,
    read_records,
    replace_record,
)
from lmray.launcher.resumption import (
    explain_refusal,
    explain_skips,
    find_successor,
    get_work,
    give_up,
    keeps_its_turn,
    select_lost,
    split_id,
    was_stopped,
)
from lmray.launcher.state import JobFiles, JobRecord
from lmray.on_ray.connection.environment import make_package_environment
from lmray.on_ray.jobs.client import connect, convert_api_errors, query_dashboard, start_job
from lmray.on_ray.jobs.py_modules import WITHHELD_KEY, restore_modules
from lmray.on_ray.jobs.queue import RETRIES_KEY
from lmray.on_ray.jobs.releases import check_release
from lmray.on_ray.jobs.submission import ENTRYPOINT, RUN_VARIABLES, Run, index_by_number, list_jobs
from lmray.on_ray.runtime_env import (
    PACKAGE_KEYS,
    RuntimeEnv,
    apply_runtime_env,
    has_packages,
    make_image_error,
    resolve_runtime_env,
)
from lmray.scheduling.queue import HAD_TURN_KEY
from lmray.scheduling.releases import VERSION_KEY
from lmray.store.audit.log import ACTOR_VARIABLE
from lmray.store.storage.store import Store

if TYPE_CHECKING:
    from ray.job_submission import JobDetails, JobSubmissionClient


POLL_S = 5.0
MAX_CONFLICTS = 5
logger = get_logger(__name__)


class NotResumableError(ConfigError):
    """A job is not resumed, because the job does not need it or because this command may not resume the job."""


@dataclass(frozen=True)
class Resumption:
    """What became of a lost job: the submission that resumes it, or the error."""

    record: JobRecord
    run: Run | None = None
    error: LmrayError | None = None


def resume_job(
    id: str, store: Store, address: str | None = None, *, allows_stopped: bool = True, alongside: bool = False
) -> Run:
    """Submits the job with this id or name again, or returns the active submission that already resumes the job.

    Blocks for up to `LOST_AFTER_S` if the job may still run elsewhere. A job that was stopped on purpose is resumed
    only with `allows_stopped`. With `alongside`, an endpoint starts although it still runs on another cluster.

    Raises:
        ConfigError: If the job is not in the store, or cannot be resumed.
        RemoteError: If the cluster is unreachable, or runs another release.
        ArtifactError: If the job's files are damaged.
    """
    record = find_stored_job(store, id)
    if record is None:
        hint = "`lmray jobs list --all` shows its jobs; `--store` names another"
        raise ConfigError(f"job `{id}`", f"is not in the store {store.location}", hint=hint)

    view = _View(store, address, name=record.name)
    if not alongside:
        view.await_verdicts(only=get_record_key(record))
    return _resume(view, get_record_key(record), allows_stopped=allows_stopped, alongside=alongside)


def resume_lost_jobs(store: Store, address: str | None = None) -> Iterator[Resumption]:
    """Submits every lost job of `store` again, in the order of the queue.

    Blocks for up to `LOST_AFTER_S` if some jobs may still run elsewhere. One job's failure does not hold up the other
    jobs. Raises RemoteError if the cluster is unreachable.
    """
    view = _View(store, address)
    view.await_verdicts()
    records = view.list_records()
    for reason in explain_skips(records):
        logger.info(f"note: {reason}")

    for record in select_lost(records):
        try:
            run = _resume(view, get_record_key(record), allows_stopped=False)
        except NotResumableError as reason:
            logger.info(f"note: {str(reason).splitlines()[0]}")
        except LmrayError as error:
            yield Resumption(record, error=error)
        else:
            yield Resumption(record, run)


class _View:
    """A store's job records, corrected by what the cluster knows. A `name` selects only the jobs of that name."""

    def __init__(self, store: Store, address: str | None, *, name: str | None = None):
        self.store = store
        self.address = address
        self.infos: list[JobDetails] = []
        """The submissions that the cluster lists."""
        self.stored: dict[str, JobRecord] = {}
        """The records as they were read, by key."""
        self._name = name
        self._settled: set[str] = set()
        """The keys that need not be read again."""
        self._silent: dict[str, float] = {}
        """The `updated_at` of each record that this process has seen unchanged for LOST_AFTER_S, by key."""
        self.refresh()

    def refresh(self) -> None:
        # Ask the cluster first: a submission that it lists as ended has written its last record by then.
        self.infos = list_jobs(self.address)
        keys = [key for key in list_record_keys(self.store) if key not in self._settled]
        self._settled.update(keys)
        for record in read_records(self.store, keys):
            key = get_record_key(record)
            if self._name in (None, record.name):
                self.stored[key] = record
                # A job that has ended and is not lost is claimed, and so read again, only if it was asked for by name.
                if self._name is not None or record.state == "lost" or not record.has_ended:
                    self._settled.discard(key)

    def list_records(self) -> list[JobRecord]:
        return [self.get_record(key) for key in self.stored]

    def get_record(self, key: str) -> JobRecord:
        record = self.stored[key]
        if record.has_ended and record.state != "lost":
            return record

        info = self.find_info(record)
        if info is None:
            is_silent = self._silent.get(key) == record.updated_at
            return mark_lost(record) if is_silent else record

        status = info.status.value.lower()
        if status in ("stopped", "succeeded"):  # the job ended, but could not write its last record
            return replace(mark_lost(record), state=status)
        if status == "failed":
            return mark_lost(record)
        return replace(record, state="running") if record.has_ended else record

    def find_info(self, record: JobRecord) -> JobDetails | None:
        return next((info for info in self.infos if is_same_job(record, info)), None)

    def await_verdicts(self, *, only: str | None = None) -> None:
        """Blocks until each unfinished submission has shown a sign of life, or is lost.

        Right after a head's restart, its lost jobs look like jobs that run on another cluster. `only` limits the wait
        to the record with that key.
        """
        doubted = {key: record.updated_at for key, record in self.stored.items() if only in (None, key)}
        deadline = time.monotonic() + LOST_AFTER_S
        has_told = False
        while True:
            doubted = {key: seen_at for key, seen_at in doubted.items() if self._is_in_doubt(key, seen_at)}
            if not doubted:
                return
            if time.monotonic() >= deadline:  # the clock of the job's machine was ahead of this machine's clock
                self._silent |= doubted
                return

            if not has_told:
                limits = f"a running job does within {HEARTBEAT_S:.0f} s, and is lost after {LOST_AFTER_S:.0f} s"
                logger.info(f"waiting for {len(doubted)} job(s) to write their records: {limits}")
                has_told = True
            time.sleep(POLL_S)
            self.refresh()

    def _is_in_doubt(self, key: str, seen_at: float) -> bool:
        record = self.get_record(key)
        if record.has_ended or record.origin != "submission" or record.updated_at != seen_at:
            return False
        # The job needs both a live process and an entry in Ray. A process id is used again after a reboot, and with
        # Redis, Ray's entries survive a restart.
        is_seen_running = is_on_this_machine(record) and not self.stored[key].has_ended
        return not (is_seen_running and self.find_info(record) is not None)


def _resume(view: _View, key: str, *, allows_stopped: bool, alongside: bool = False) -> Run:
    client = connect(view.address)
    num_conflicts = 0
    while num_conflicts < MAX_CONFLICTS:
        record = view.get_record(key)
        own = [info for info in view.infos if (info.metadata or {}).get(RESUMES_KEY) == get_record_name(record)]
        for info in own:
            if not info.status.is_terminal():
                return Run(str(info.submission_id), client)
        if alongside and not record.has_ended and is_endpoint(record.kind) and view.find_info(record) is not None:
            hint = "give `--address` of the other cluster"
            raise NotResumableError(f"job `{record.id}`", "already runs on this cluster", hint=hint)
        _check_resumable(view, record, own, allows_stopped=allows_stopped, alongside=alongside)

        # Another command may have claimed the job, and may be submitting it right now: here, or to another cluster.
        has_failed_here = any(info.submission_id == record.resumed_as for info in own)
        is_claimed = abs(time.time() - record.resumed_at) < LOST_AFTER_S and not has_failed_here
        if is_claimed:
            logger.info(f"{record.id}: waiting for another command that is resuming it")
            time.sleep(POLL_S)
        elif (run := _claim_and_submit(view, record, client)) is not None:
            return run
        else:
            num_conflicts += 1
        view.refresh()

    record = view.get_record(key)
    hint = f"`lmray jobs status {record.id}` shows its state"
    raise NotResumableError(f"job `{record.id}`", "its record keeps changing, or has been removed", hint=hint)


def _check_resumable(
    view: _View, record: JobRecord, own: Sequence[JobDetails], *, allows_stopped: bool, alongside: bool
) -> None:
    """Raises NotResumableError if the job of `record` must not be resumed. `own` holds the cluster's ended submissions
    that have resumed this job before."""
    where = f"job `{record.id}`"
    if (refusal := explain_refusal(record, alongside=alongside)) is not None:
        raise NotResumableError(where, refusal[0], hint=refusal[1])
    if not record.has_ended:  # the endpoint goes on, so its earlier submissions to this cluster took nothing over
        own = []
    is_stopped = was_stopped(record)
    if not (is_stopped or allows_stopped) and any(info.status.value == "STOPPED" for info in own):
        # The successor was stopped before it wrote a record. Record the stop, or the next cluster would not know.
        is_stopped = True
        if record.state == "lost" and find_successor(record, view.list_records()) is None:
            give_up(view.store, record)
    if is_stopped and not allows_stopped:
        hint = f"`lmray jobs resume {record.id} --stopped` resumes it all the same"
        raise NotResumableError(where, "was stopped on purpose", hint=hint)

    # `--lost` does not get here with a job whose successor has failed.
    records = view.list_records()
    successor = find_successor(record, records, skip_failed=True)
    failed_names = {get_record_name(one) for one in records if one.state == "failed"}
    successor_ids = [] if successor is None else [successor.id]
    # A submission that succeeded may have been unable to write a record.
    successor_ids += [str(info.submission_id) for info in own if info.status.value == "SUCCEEDED"]
    for info in view.infos:
        metadata = info.metadata or {}
        work = get_work(metadata.get("lmray.kind", ""), metadata.get("lmray.name", ""))
        is_users = RESUMES_KEY not in metadata and not is_control_job(info)
        is_retry = metadata.get(RESUMES_KEY) in failed_names
        if (is_users or is_retry) and not info.status.is_terminal() and work == get_work(record.kind, record.name):
            successor_ids.append(str(info.submission_id))
    if successor_ids:
        hint = f"`lmray jobs status {record.name}` shows the latest job of its name"
        raise NotResumableError(where, f"was started again, as {successor_ids[0]}", hint=hint)


def _claim_and_submit(view: _View, record: JobRecord, client: JobSubmissionClient) -> Run | None:
    """Claims the job's record, and submits the job again. Returns None if another process wrote the record first."""
    stem, number = split_id(record)
    run_id = f"{stem}-{max(number, *index_by_number(view.infos, stem), 0) + 1}"
    metadata = {
        "lmray.kind": record.kind,
        "lmray.name": record.name,
        VERSION_KEY: lmray.__version__,
        RETRIES_KEY: str(record.retries),
        RESUMES_KEY: get_record_name(record),
        **record.resources,
    }
    if keeps_its_turn(record):
        if record.preempted_by:
            metadata[PREEMPTED_KEY] = record.preempted_by
        else:
            metadata[HAD_TURN_KEY] = "1"

    with tempfile.TemporaryDirectory() as folder:
        job_files = restore_job_files(view.store, record, Path(folder))
        entrypoint, environment = _make_submission(record, job_files, Path(folder), view.store, view.address)
        if "image_uri" not in environment:  # else the job runs the image's lmray, and checks when it starts
            check_release(partial(query_dashboard, client), where=client.get_address())

        claimed = replace(record, resumed_as=run_id, resumed_at=time.time())
        if not record.has_ended:  # its supervisor still writes the record, and would overwrite a claim
            _check_can_run_twice(record, job_files)
        elif not replace_record(view.store, view.stored[get_record_key(record)], claimed):
            return None
        try:
            with convert_api_errors(client.get_address()):
                start_job(
                    client, entrypoint=entrypoint, submission_id=run_id, runtime_env=environment, metadata=metadata
                )
        except RemoteError:
            if not _release_unless_submitted(view, record, claimed):
                raise
    return Run(run_id, client)


def _check_can_run_twice(record: JobRecord, job_files: JobFiles) -> None:
    if yaml.safe_load(job_files.text).get("fine_tuning") is not None:
        found = "has the fine-tuning API, and both clusters would run each of its jobs and batches"
        hint = f"stop it on its cluster, then run `lmray jobs resume {record.id} --stopped`"
        raise NotResumableError(f"job `{record.id}`", found, hint=hint)


def _release_unless_submitted(view: _View, record: JobRecord, claimed: JobRecord) -> bool:
    """After a submission has raised an error, releases the claim unless the cluster has the submission all the same.

    Returns whether the cluster has the submission. If the cluster does not answer, the claim is left to expire.
    """
    with suppress(RemoteError):
        for info in list_jobs(view.address):
            if info.submission_id == claimed.resumed_as:
                return True
        replace_record(view.store, claimed, replace(record, resumed_as="", resumed_at=0.0))
    return False


def _make_entrypoint(record: JobRecord, job_files: JobFiles) -> str:
    command = ENTRYPOINT
    if job_files.folder != ".":
        command = f'JOB="$PWD/{JOB_FILE}" && cd {shlex.quote(job_files.folder)} && '
        command += ENTRYPOINT.replace(JOB_FILE, '"$JOB"')
    if record.restart and not record.has_archived:  # it never left the queue
        command += " --restart"
    return command


def _make_submission(
    record: JobRecord, job_files: JobFiles, folder: Path, store: Store, address: str | None
) -> tuple[str, RuntimeEnv]:
    """The entrypoint and the runtime environment of a job whose files have been restored into `folder`."""
    _check_has_modules(record, job_files.runtime_env)
    given = _select_missing(record, resolve_runtime_env(address=address), job_files.runtime_env)
    _warn_of_withheld(record, job_files.runtime_env, given)
    if "image_uri" in given and job_files.files:
        raise make_image_error("the job's data and plug-ins")

    environment = _drop_withheld(job_files.runtime_env)
    if "image_uri" in environment:  # the stored plug-ins came from that image
        for name in job_files.files:
            (folder / name).unlink()

    variables = RUN_VARIABLES | _drop_withheld(environment.get("env_vars", {}))
    variables[ACTOR_VARIABLE] = record.owner
    variables["LMRAY_STORE"] = store.location  # its checkpoints are there, whatever this cluster's default is

    own_modules = environment.get("py_modules", [])
    environment |= make_package_environment()
    restore_modules(folder, environment)
    environment["py_modules"] += own_modules
    environment["working_dir"] = str(folder)
    environment["env_vars"] = variables
    return apply_runtime_env(given, _make_entrypoint(record, job_files), environment)


def _check_has_modules(record: JobRecord, stored: Mapping[str, Any]) -> None:
    """Without its own modules, the job would import whatever the nodes have under their names."""
    if any(key in stored and stored[key] is None for key in ("py_modules", WITHHELD_KEY)):
        found = "its `py_modules` are not in the store, since they were too large, or their URI has a secret"
        hint = "submit it again with them; it goes on from its checkpoint"
        raise ConfigError(f"job `{record.id}`", found, hint=hint)


def _select_missing(record: JobRecord, given: RuntimeEnv, stored: Mapping[str, Any]) -> RuntimeEnv:
    """The part of the command's `given` runtime environment that fills gaps in the job's `stored` environment.

    The job may be a colleague's, so it gets only variables that it had before, and packages only if it has no packages.
    """
    own_names = stored.get("env_vars", {})
    missing = {} if has_packages(stored) else dict(given)
    missing["env_vars"] = {name: value for name, value in given.get("env_vars", {}).items() if name in own_names}

    fields = missing | _drop_withheld(stored)
    variables = missing["env_vars"] | _drop_withheld(own_names)
    unused = [key for key in PACKAGE_KEYS if key in given and given[key] != fields.get(key)]
    unused += [name for name, value in given.get("env_vars", {}).items() if value != variables.get(name)]
    if unused:
        found = f"{record.id} keeps its own runtime environment, without the given {', '.join(unused)}"
        logger.info(f"note: {found}; to change that, submit the job again")
    return missing


def _drop_withheld(stored: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in stored.items() if value is not None}


def _warn_of_withheld(record: JobRecord, stored: Mapping[str, Any], given: RuntimeEnv) -> None:
    replaced = set(given.get("env_vars", {}))
    if has_packages(given):
        replaced.update(PACKAGE_KEYS)

    fields = {**stored, **stored.get("env_vars", {})}
    withheld = [name for name, value in fields.items() if value is None and name not in replaced]
    if withheld:
        names = ", ".join(withheld)
        hint = "if the nodes lack what it needs, stop it and submit it again; it goes on from its checkpoint"
        logger.warning(f"{record.id} resumes without its own {names}, which the store does not keep; hint: {hint}")

"""Submits jobs through the Ray Jobs API, and follows, awaits and stops them.

A job's id derives from its name and content: submitting a pending or running job returns the existing submission, and a
finished job is resubmitted under the next number and resumes from its last checkpoint.
"""

from __future__ import annotations

import re
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from ray.job_submission import JobDetails, JobSubmissionClient, JobType

import lmray
from lmray.common.logs import get_logger
from lmray.components.trackers.mlflow import warn_of_local_uri
from lmray.config.decode import dump
from lmray.context import Result
from lmray.errors import ConfigError, RemoteError, decode_remote_error, did_you_mean
from lmray.launcher.command_line import COMMAND_KEY, SUBMITTING
from lmray.launcher.job_files import JOB_FILE
from lmray.launcher.listing import MAX_NAMED, choose_by_name, is_control_job, make_ambiguity_error
from lmray.launcher.state import JobRecord
from lmray.launcher.stop_deadline import MAX_STOP_WAIT_S, MIN_STOP_WAIT_S, STOP_WAIT_VARIABLE
from lmray.on_ray.connection.compatibility import VERSIONS_PATH, check_versions
from lmray.on_ray.dashboard.cluster_state import (
    LMRAY_ENTRYPOINT,
    NODES_PATH,
    fetch_is_fixed,
    fetch_record,
    is_autoscaled,
    parse_nodes,
)
from lmray.on_ray.dashboard.serve_state import SERVE_PATH, check_address, list_drivers, make_running_error
from lmray.on_ray.jobs.client import connect, convert_api_errors, is_unknown_job, query_dashboard, query_jobs, start_job
from lmray.on_ray.jobs.queue import DEFAULT_RETRIES, RETRIES_KEY, check_fits
from lmray.on_ray.jobs.releases import check_release
from lmray.on_ray.runtime_env import RuntimeEnvSource, apply_runtime_env, make_image_error, resolve_runtime_env
from lmray.result_details import EvaluationDetails
from lmray.scheduling.queue import Cluster, ResourceRequest
from lmray.scheduling.releases import VERSION_KEY
from lmray.serve.tracing.environment import warn_of_local_variables
from lmray.store.audit.log import ACTOR_VARIABLE, get_default_actor
from lmray.store.runs.git_commit import COMMIT_VARIABLE, find_git_commit
from lmray.store.storage.files import sha256_json

if TYPE_CHECKING:
    from lmray.job import Job, ServeJob

ENTRYPOINT = "exec python -m lmray run job.yaml --json"
STOP_WAIT_S = MIN_STOP_WAIT_S
"""The least time for a stopped job to save and exit before it is killed; Ray's default is 3."""
JOB_VARIABLES = {STOP_WAIT_VARIABLE: str(STOP_WAIT_S), "PYTHONUTF8": "1"}
RUN_VARIABLES = JOB_VARIABLES | {STOP_WAIT_VARIABLE: str(MAX_STOP_WAIT_S)}
"""The variables of a submitted `lmray run`, whose supervisor itself limits the time to stop."""
MISSING_PACKAGE_HINT = "the cluster lacks a package; `--runtime-env FILE` brings packages along (docs/clusters.md)"
POLL_S = 1.0
ENDED = ("succeeded", "failed", "stopped")
MAX_MISSED_POLLS = 10
MAX_OUTAGE_S = 300.0
"""How long following a log waits for a cluster that does not answer."""
LOG_CHARS_PER_S = 250_000
MAX_LOG_PAUSE_S = 60.0
"""Ray sends a log only as a whole. So a long log is fetched less often, but at least this often."""
MAX_CONCURRENT_REQUESTS = 8
MAX_UNNAMED = 20
"""A plain `ray job submit` has no name in its metadata. A lookup by name fetches the records of this many of the latest
such submissions, and of all that are active."""
STATUS_PATH = "/api/cluster_status"
logger = get_logger(__name__)


@dataclass(frozen=True)
class Run:
    """One submission of a job. `id` identifies the submission on its cluster."""

    id: str
    client: JobSubmissionClient

    def info(self) -> JobDetails:
        """Returns Ray's details of the submission: status, message, metadata and times. Raises RemoteError."""
        with convert_api_errors(f"job `{self.id}`"):
            return self.client.get_job_info(self.id)

    def status(self) -> str:
        """Returns the job's status: `pending`, `running`, `succeeded`, `failed` or `stopped`."""
        return self.info().status.value.lower()

    def read_record(self) -> JobRecord | None:
        """Returns lmray's record of the job, or None if the cluster does not have the record."""
        return _fetch_record(self.client, self.info())

    def logs(self) -> str:
        """Returns what the job has written to stdout and stderr so far."""
        with convert_api_errors(f"job `{self.id}`"):
            return self.client.get_job_logs(self.id)

    def follow(self) -> Iterator[str]:
        """Streams the job's output from the beginning until the job exits, each line once. Raises RemoteError if the
        cluster does not know the job, or has not answered for five minutes."""
        shown = ""
        for log in self._poll_log():
            if shown.startswith(log):  # nothing is new, or the node that has the log is away
                continue
            yield log.removeprefix(shown)  # a log that has been rotated is new as a whole
            shown = log

    def _poll_log(self) -> Iterator[str]:
        """Yields the log again and again: its complete lines while the job runs, and all of it once the job has ended.

        Ray's WebSocket is not used. It is silent while a job waits, so load balancers close it, and Ray's client
        opens it without the user's proxy.
        """
        next_fetch = 0.0
        outage_start = None
        while True:
            log = None
            try:
                has_ended = self.status() in ENDED  # asked first, so that the log of an ended job is whole
                if has_ended or time.monotonic() >= next_fetch:
                    log = self.logs()
            except RemoteError as error:
                if is_unknown_job(error):
                    raise
                if outage_start is None:
                    outage_start = time.monotonic()
                    logger.warning(f"{error.where}: {error.found}; trying again for {MAX_OUTAGE_S / 60:g} minutes")
                if time.monotonic() - outage_start > MAX_OUTAGE_S:
                    follow = f"lmray jobs logs {self.id} --follow --address {self.client.get_address()}"
                    logger.info(f"note: the job may still run, and `{follow}` shows it again")
                    raise
                time.sleep(POLL_S)
                continue

            outage_start = None
            if log is not None:
                if has_ended:
                    yield log
                    return
                yield log[: log.rfind("\n") + 1]
                next_fetch = time.monotonic() + min(len(log) / LOG_CHARS_PER_S, MAX_LOG_PAUSE_S)
            time.sleep(POLL_S)

    def wait(self) -> str:
        """Blocks until the job ends, and returns its status. Tolerates short outages of the cluster."""
        missed = 0
        while True:
            try:
                status = self.status()
                missed = 0
                if status in ENDED:
                    return status
            except RemoteError:
                missed += 1
                if missed > MAX_MISSED_POLLS:
                    raise
            time.sleep(POLL_S)

    def result(self) -> Result:
        """Waits for the job to end, and returns its result. Raises RemoteError if the job failed; an error of lmray
        also keeps its own class, such as DataError."""
        status = self.wait()
        record = self.read_record()
        printed = (record and record.outcome) or {}
        if printed and printed["status"] != "failed":
            return Result(**printed)
        if status == "stopped":
            return Result("stopped", run="")
        details = EvaluationDetails.from_json(printed.get("details"))  # a pipeline has `failed`
        found = printed.get("error") or "; ".join(details.worse or details.failed)
        found = found or f"{status} without a result: {(self.info().message or 'no message').strip()[-2000:]}"
        hint = f"`lmray jobs logs {self.id}` shows its output"
        if "ModuleNotFoundError" in str(found):
            hint = f"{MISSING_PACKAGE_HINT}; {hint}"
        if "raised" not in printed:  # a crash, or a gate
            raise RemoteError(f"job `{self.id}`", str(found), hint=hint)

        error = decode_remote_error(printed["raised"], f"job `{self.id}`", hint=hint)
        error.exit_code = 1  # the job has failed; the input of the command that waits for it was valid
        raise error

    def stop(self) -> bool:
        """Sends SIGTERM, which asks the job to save and exit. The job is killed after `STOP_WAIT_S` plus 2.5 times
        the time that its checkpoint takes. Returns whether the job was running, without waiting for it to exit."""
        with convert_api_errors(f"job `{self.id}`"):
            return self.client.stop_job(self.id)


def submit(
    job: Job,
    *,
    address: str | None = None,
    restart: bool = False,
    retries: int = DEFAULT_RETRIES,
    upload: bool = False,
    runtime_env: RuntimeEnvSource | None = None,
    expected: Path | None = None,
) -> Run:
    """Queues `job` on the cluster at `address`. If the same job is pending or running, returns that submission.

    Uploads the resolved job, its plug-ins and lmray. Models and this shell's environment variables are never uploaded.

    Args:
        restart: Whether to archive an earlier run of this name and start from scratch.
        retries: How often to restart a driver that dies, as when it is killed.
        upload: Whether to send the job's local data files along, up to 90 MiB.
        runtime_env: A Ray runtime environment with the packages or the image to run in, or the path of its YAML file.
            The default is `$LMRAY_RUNTIME_ENV`, else the environment that `lmray connect` saved for `address`.
        expected: For the job of a version's recipe, the file with which the driver compares the job's inputs; see
            `lmray.launcher.remake`. The job's data in that file's folder is sent along.

    Raises:
        RemoteError: If the cluster is unreachable or outdated, or runs another release.
        CapacityError: If the job can never fit on the cluster.
        ConfigError: If a relative path in the job does not exist.
    """
    # The job classes are slow to import, and a command that only lists or follows jobs does without them.
    from lmray.job import ServeJob
    from lmray.launcher.input_files import format_job
    from lmray.launcher.unused_gpus import warn_of_unused_gpus
    from lmray.on_ray.connection.uploads import make_job_environment
    from lmray.on_ray.jobs.absolute_paths import make_paths_absolute
    from lmray.on_ray.jobs.data_upload import copy_uploads, plan_snapshot_upload, plan_upload

    runtime_env = resolve_runtime_env(runtime_env, address=address)
    uploads = {}
    if upload:
        job, uploads = plan_upload(job)
    elif "image_uri" in runtime_env:  # a container gets no files, so it must read snapshots where they are stored
        job = make_paths_absolute(job, folder=Path.cwd())
    else:
        job, uploads = plan_snapshot_upload(job, also=expected.parent if expected else None)
    if "image_uri" in runtime_env:
        _check_image_suffices(job, has_uploads=bool(uploads))

    client = connect(address)
    stem = submission_stem(job)
    earlier = index_by_number(_list_submissions(client), stem)
    last = max(earlier, default=0)
    if last and not earlier[last].status.is_terminal():
        return Run(str(earlier[last].submission_id), client)
    run_id = f"{stem}-{last + 1}" if last else stem
    if "image_uri" not in runtime_env:  # else the job runs the image's lmray, and checks when it starts
        check_release(partial(query_dashboard, client), where=client.get_address())
    check_cluster(client, job.request_resources())
    if not job.request_resources().gpus and (nodes := query_dashboard(client, NODES_PATH)) is not None:
        warn_of_unused_gpus(job, sum(node.gpus for node in parse_nodes(nodes)), place="the cluster")
    if isinstance(job, ServeJob):
        check_endpoint(client, job)
        warn_of_local_variables()
    warn_of_local_uri(dump(job))
    command = f"{ENTRYPOINT} --restart" if restart else ENTRYPOINT
    if expected is not None:
        uploads[expected.name] = expected
        command += f" --expected {expected.name}"
    metadata = _make_metadata(job, retries)
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / JOB_FILE).write_text(format_job(job), encoding="utf-8")
        copy_uploads(uploads, Path(folder))
        variables = RUN_VARIABLES | {ACTOR_VARIABLE: get_default_actor()}
        if commit := find_git_commit():
            variables[COMMIT_VARIABLE] = commit
        environment = {"working_dir": folder, "env_vars": variables}
        if "image_uri" not in runtime_env:
            environment |= make_job_environment(job, working_dir=Path(folder))
        command, environment = apply_runtime_env(runtime_env, command, environment)
        try:
            with convert_api_errors(client.get_address()):
                start_job(client, entrypoint=command, submission_id=run_id, runtime_env=environment, metadata=metadata)
        except RemoteError:
            if last + 1 not in index_by_number(_list_submissions(client), stem):
                raise  # else the same job was submitted concurrently, and that submission is returned
    return Run(run_id, client)


def _check_image_suffices(job: Job, *, has_uploads: bool) -> None:
    """Raises ConfigError if the job needs files of this machine, which no worker in a container would get."""
    if has_uploads:
        raise make_image_error("the job's data")
    for plugin in job.list_plugins():
        if plugin.is_local:
            raise make_image_error(f"the plug-in `{plugin.name}`")


def list_jobs(address: str | None = None) -> list[JobDetails]:
    """All submissions of the cluster, oldest first. For an unfinished job from a plain `ray job submit`, the kind and
    the name in its record are added to its metadata."""
    client = connect(address)
    jobs = _list_submissions(client)
    for job in jobs:
        is_unnamed = "lmray.name" not in (job.metadata or {}) and LMRAY_ENTRYPOINT.search(job.entrypoint)
        if is_unnamed and not job.status.is_terminal() and (record := _fetch_record(client, job)) and record.name:
            job.metadata = {**(job.metadata or {}), "lmray.kind": record.kind, "lmray.name": record.name}
    return jobs


def fetch_records(jobs: Iterable[JobDetails], address: str | None = None) -> dict[str, JobRecord]:
    """Fetches the records of `jobs` from the cluster, with one request for each job. Returns the records by id."""
    with ThreadPoolExecutor(MAX_CONCURRENT_REQUESTS) as pool:
        return {record.id: record for record in pool.map(partial(_fetch_record, connect(address)), jobs) if record}


def _fetch_record(client: JobSubmissionClient, job: JobDetails) -> JobRecord | None:
    return fetch_record(str(job.submission_id), job.driver_node_id, partial(query_dashboard, client))


def find(id: str, address: str | None = None) -> Run:
    """Finds a submission by its id, else by its job's name, else by a unique prefix of its id.

    A name stands for the active job of that name, or else the latest job. Raises ConfigError if `id` is ambiguous or
    unknown; the error lists the jobs to choose from.
    """
    client = connect(address)
    infos = {str(info.submission_id): info for info in _list_submissions(client)}
    if id in infos:
        return Run(id, client)

    names = _fetch_names(client, [info for info in infos.values() if not is_control_job(info)])
    named = {job_id: Run(job_id, client) for job_id, name in names.items() if name == id}
    if named:
        return choose_by_name(id, named, [job_id for job_id in named if not infos[job_id].status.is_terminal()])

    matches = [job_id for job_id in infos if job_id.startswith(id)]
    if len(matches) > 1:
        raise make_ambiguity_error(id, matches)
    if not matches:
        allowed = ", ".join(list(names)[-MAX_NAMED:]) or "none yet"
        hint = did_you_mean(id, [*names, *filter(None, names.values())])
        raise ConfigError(f"job `{id}`", f"is not known to {client.get_address()}", allowed=allowed, hint=hint)
    return Run(matches[0], client)


def _fetch_names(client: JobSubmissionClient, infos: Sequence[JobDetails]) -> dict[str, str]:
    """The name of each job by its id, in the order of `infos`. An unknown name is empty. A job from a plain
    `ray job submit` has its name only in its record, which is fetched."""
    names = {str(info.submission_id): (info.metadata or {}).get("lmray.name", "") for info in infos}
    unnamed = [
        info for info in infos if not names[str(info.submission_id)] and LMRAY_ENTRYPOINT.search(info.entrypoint)
    ]
    active = [info for info in unnamed[:-MAX_UNNAMED] if not info.status.is_terminal()]
    with ThreadPoolExecutor(MAX_CONCURRENT_REQUESTS) as pool:
        for record in pool.map(partial(_fetch_record, client), active + unnamed[-MAX_UNNAMED:]):
            if record is not None:
                names[record.id] = record.name
    return names


def submission_stem(job: Job) -> str:
    """The id of the job's first submission: ASCII, from its name and content."""
    slug = re.sub(r"[^A-Za-z0-9.\-]+", "-", job.name).strip("-.")[:40] or job.kind
    return f"{slug}-{sha256_json(dump(job))[:10]}"


def _make_metadata(job: Job, retries: int) -> dict[str, str]:
    """The metadata of a submission. Ray shows metadata in plain text, like `env_vars`, so it must hold no secret."""
    tags = {"lmray.kind": job.kind, "lmray.name": job.name, VERSION_KEY: lmray.__version__}
    if command := SUBMITTING.get():
        tags[COMMAND_KEY] = command.encode()
    return {**tags, RETRIES_KEY: str(retries), **job.request_resources().to_metadata()}


def _list_submissions(client: JobSubmissionClient) -> list[JobDetails]:
    with convert_api_errors(client.get_address()):
        submissions = [info for info in client.list_jobs() if info.type == JobType.SUBMISSION]
    return sorted(submissions, key=lambda info: (info.start_time or 0, str(info.submission_id)))


def index_by_number(infos: Iterable[JobDetails], stem: str) -> dict[int, JobDetails]:
    """The submissions `STEM`, `STEM-2` and so on, by their number."""
    pattern = re.compile(re.escape(stem) + r"(?:-(\d+))?")
    matches = ((pattern.fullmatch(str(info.submission_id)), info) for info in infos)
    return {int(match[1] or 1): info for match, info in matches if match}


def check_cluster(client: JobSubmissionClient, needs: ResourceRequest) -> None:
    """Checks the cluster before a submission. A check is skipped if the dashboard does not report what it needs.

    Raises:
        RemoteError: If the cluster is too old.
        CapacityError: If a job that requests `needs` can never fit.
    """
    where = client.get_address()
    if (response := query_dashboard(client, VERSIONS_PATH)) is not None:
        check_versions(where, response["data"])
    nodes = query_dashboard(client, NODES_PATH)
    status = query_dashboard(client, STATUS_PATH) or {}
    report = ((status.get("data") or {}).get("clusterStatus") or {}).get("autoscalerReport")
    if nodes is None:
        return

    is_fixed = not is_autoscaled(report) if report else fetch_is_fixed(nodes, partial(query_dashboard, client))
    if is_fixed:  # else the job's supervisor knows more
        check_fits(needs, Cluster(parse_nodes(nodes)))


def check_endpoint(client: JobSubmissionClient, job: ServeJob) -> None:
    """Raises CapacityError if another job serves under this name, and raises the errors of `check_address`.

    A check is skipped if the dashboard does not report what it needs. The driver checks again, but it may first wait in
    the queue for the resources that the other endpoint holds.
    """
    if job.name in list_drivers(query_jobs(client) or ()):
        raise make_running_error(job.name)
    check_address(job, query_dashboard(client, SERVE_PATH) or {})

"""Finds a cluster's installed version of lmray, which may differ from the version that a client uploads."""

from __future__ import annotations

import shlex
import time

from ray.job_submission import JobStatus, JobSubmissionClient

import lmray
from lmray.common.logs import get_logger
from lmray.errors import RemoteError
from lmray.on_ray.connection.compatibility import COMMAND_KIND
from lmray.on_ray.jobs.client import convert_api_errors
from lmray.on_ray.jobs.command import KEPT_S, await_reply, parse_log, start_command

NAME = "version"
PROGRAM = """\
import importlib.util, json, sys
package = importlib.util.find_spec("lmray") and importlib.import_module("lmray")
print(sys.argv[1])
print(sys.argv[1], json.dumps({"version": getattr(package, "__version__", None)}))
"""
"""Prints the version in the reply format of `lmray.cli.on_cluster`. The program needs no package, so it does not wait
for a runtime environment."""
TIMEOUT_S = 60.0
logger = get_logger(__name__)


def fetch_version(client: JobSubmissionClient, *, max_age_s: float = KEPT_S) -> str | None:
    """The version of lmray on the head node, or None if lmray is not installed there. Raises RemoteError.

    If any user has asked within `max_age_s`, that job's answer is reused, so a series of submissions asks only once.
    """
    with convert_api_errors(client.get_address()):
        for job in sorted(client.list_jobs(), key=lambda job: job.end_time or 0, reverse=True):
            metadata = job.metadata or {}
            is_answer = metadata.get("lmray.kind") == COMMAND_KIND and metadata.get("lmray.name") == NAME
            is_recent = abs(time.time() - (job.end_time or 0) / 1000) < max_age_s
            if is_answer and is_recent and job.status == JobStatus.SUCCEEDED:
                id = str(job.submission_id)
                _, reply = parse_log(client.get_job_logs(id), id)
                if reply is not None:
                    return reply["version"]

    # With -P, a clone in the head's working directory does not pass for the installed package.
    run = start_command(client, f"exec python -P -c {shlex.quote(PROGRAM)}", [NAME], {}, {})
    deadline = time.monotonic() + TIMEOUT_S

    def check_deadline() -> None:
        if time.monotonic() > deadline:
            raise RemoteError(client.get_address(), f"has not run a short job within {TIMEOUT_S:.0f} s")

    return await_reply(run, logger.debug, check_deadline)["version"]


def warn_of_other_version(client: JobSubmissionClient) -> None:
    """Warns if the cluster's lmray has another version, or an unknown version. Neither case fails a submission."""
    try:
        warn_of_version(fetch_version(client))
    except RemoteError as error:
        logger.warning(f"this machine has lmray {lmray.__version__}, and the cluster's is unknown: {error.found}")


def warn_of_version(version: str | None) -> None:
    if version not in (None, lmray.__version__):
        logger.warning(
            f"this machine has lmray {lmray.__version__}, and the cluster has {version}. Jobs and endpoints run "
            "the lmray that submits them, unless their runtime environment names an image"
        )

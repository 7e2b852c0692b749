"""Runs a command of the command line on a cluster, as a short job, for a client that has only the dashboard's address.

The reply comes back through the job's log. `lmray.cli.on_cluster` writes the submission's id on a line of its own, then
the command's messages, then the id again with the reply as JSON.

The command runs the client's own lmray, unless the runtime environment names an image.
"""

from __future__ import annotations

import json
import os
import secrets
import shlex
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from textwrap import indent
from typing import Any

from ray.job_submission import JobSubmissionClient

import lmray
from lmray.common.logs import get_logger
from lmray.errors import LmrayError, RemoteError, decode_remote_error
from lmray.launcher.command_line import RAISES_VARIABLE
from lmray.on_ray import private
from lmray.on_ray.connection.compatibility import COMMAND_KIND
from lmray.on_ray.connection.environment import make_package_environment
from lmray.on_ray.dashboard.autoscaler import read_autoscaler
from lmray.on_ray.dashboard.cluster_state import NODES_PATH, parse_nodes
from lmray.on_ray.dashboard.serve_state import SERVE_PATH, suggest_address
from lmray.on_ray.jobs.client import connect, convert_api_errors, query_dashboard, start_job
from lmray.on_ray.jobs.submission import ENDED, MISSING_PACKAGE_HINT, Run
from lmray.on_ray.runtime_env import PACKAGE_KEYS, RuntimeEnv, apply_runtime_env, resolve_runtime_env
from lmray.scheduling.queue import ResourceRequest
from lmray.scheduling.releases import VERSION_KEY
from lmray.store.audit.log import ACTOR_VARIABLE, get_default_actor

ENTRYPOINT = "exec python -m lmray.cli.on_cluster"
FIRST_POLL_S = 0.1
MAX_POLL_S = 2.0
"""Each poll downloads the whole log, so a long command is polled less often."""
QUIET_POLLS = 40
"""After this many polls, about twelve seconds, the user is told that the command's packages may be installing."""
BUSY_POLLS = 72
"""After this many polls, about a minute, the user is told that a command without such packages is still pending."""
MAX_QUOTED_CHARS = 2000
KEPT_S = 600
MAX_DELETED = 5
"""Each command deletes at most this many earlier commands, because each deletion takes a request."""
logger = get_logger(__name__)


def call_command(
    arguments: Sequence[str],
    address: str | None,
    *,
    show: Callable[[str], None],
    files: Mapping[str, Path | bytes] | None = None,
    variables: Mapping[str, str] | None = None,
    on_poll: Callable[[], None] = lambda: None,
) -> dict[str, Any]:
    """Like `send_command`, but raises the command's error, which is then not among its messages.

    Raises:
        RemoteError: The command has failed. An error of lmray is also an instance of the class that it had there.
    """
    messages = []

    def show_and_keep(line: str) -> None:
        messages.append(line)
        show(line)

    variables = {**(variables or {}), RAISES_VARIABLE: "1"}
    reply = send_command(arguments, address, show=show_and_keep, files=files, variables=variables, on_poll=on_poll)
    if not reply["exit_code"]:
        return reply
    if reply.get("error"):
        raise decode_remote_error(reply["error"], address)

    # The command has crashed. Only its last messages can tell why it failed.
    found = f"`lmray {arguments[0]}` ended with exit code {reply['exit_code']}"
    if messages:
        found += ":\n" + indent("\n".join(messages)[-MAX_QUOTED_CHARS:], "    ")
    raise RemoteError(address or "the cluster", found)


def send_command(
    arguments: Sequence[str],
    address: str | None,
    *,
    show: Callable[[str], None],
    files: Mapping[str, Path | bytes] | None = None,
    variables: Mapping[str, str] | None = None,
    on_poll: Callable[[], None] = lambda: None,
) -> dict[str, Any]:
    """Like `execute_command`, with a working directory that holds `files`: local files or contents, by their names."""
    variables = variables or {}
    if not files:
        return execute_command(arguments, address, show=show, variables=variables, on_poll=on_poll)

    from lmray.on_ray.jobs.data_upload import copy_uploads  # slow to import, and most commands send no file

    with tempfile.TemporaryDirectory(prefix="lmray-") as folder:
        working_dir = Path(folder)
        copy_uploads(files, working_dir)
        return execute_command(
            arguments, address, show=show, working_dir=working_dir, variables=variables, on_poll=on_poll
        )


def execute_command(
    arguments: Sequence[str],
    address: str | None,
    *,
    show: Callable[[str], None],
    working_dir: Path | None = None,
    variables: Mapping[str, str] | None = None,
    on_poll: Callable[[], None] = lambda: None,
) -> dict[str, Any]:
    """Runs `lmray ARGUMENTS` on the cluster's head, and returns the command's reply.

    The command reserves nothing and does not wait in the queue. An interrupt stops the command.

    Args:
        show: Called with each line of the command's messages.
        working_dir: A folder to upload as the command's working directory.
        variables: Environment variables for the command.
        on_poll: Called repeatedly while the command runs. If it raises an LmrayError, the command is stopped.

    Raises:
        RemoteError: If the cluster is unreachable, or the command ends without a reply.
    """
    client = connect(address)
    environment = make_package_environment()
    environment["env_vars"] = {ACTOR_VARIABLE: get_default_actor(), "PYTHONUTF8": "1", **(variables or {})}
    if working_dir is not None:
        environment["working_dir"] = str(working_dir)
    users = resolve_runtime_env(address=address)
    run = start_command(client, ENTRYPOINT, arguments, users, environment)
    reply = await_reply(run, show, on_poll, has_packages=any(users.get(key) for key in PACKAGE_KEYS))

    with suppress(RemoteError), convert_api_errors(client.get_address()):
        for id in select_old_commands(client.list_jobs()):
            client.delete_job(id)
    return reply


def start_command(
    client: JobSubmissionClient, program: str, arguments: Sequence[str], users: RuntimeEnv, own: RuntimeEnv
) -> Run:
    """Submits the shell command `PROGRAM ID ARGUMENTS`.

    Args:
        users: The runtime environment that the user has asked for.
        own: The runtime environment that lmray needs. The command runs in the combination of both.
    """
    run = Run(f"{COMMAND_KIND}-{secrets.token_hex(6)}", client)
    metadata = {"lmray.kind": COMMAND_KIND, "lmray.name": arguments[0], VERSION_KEY: lmray.__version__}
    metadata |= ResourceRequest().to_metadata()
    entrypoint, environment = apply_runtime_env(users, f"{program} {run.id} {shlex.join(arguments)}", own)
    with convert_api_errors(client.get_address()):
        start_job(client, entrypoint=entrypoint, submission_id=run.id, runtime_env=environment, metadata=metadata)
    return run


def await_reply(
    run: Run, show: Callable[[str], None], on_poll: Callable[[], None], *, has_packages: bool = False
) -> dict[str, Any]:
    """Blocks until the command has replied; see `execute_command`. `has_packages` says whether the command's runtime
    environment has packages or an image, which Ray may first have to install."""

    def poll_or_stop() -> None:
        try:
            on_poll()
        except LmrayError:
            run.stop()
            raise

    try:
        return _await_reply(run, show, poll_or_stop, has_packages=has_packages)
    except KeyboardInterrupt:
        run.stop()
        raise


def select_old_commands(jobs: Sequence[Any]) -> list[str]:
    """The ids of the commands among Ray's `jobs` that may be deleted. Ray would keep them forever.

    A command that has just ended is kept: its client may still read it, and Ray's monitor would list it again as
    failed.
    """
    commands = [job for job in jobs if (job.metadata or {}).get("lmray.kind") == COMMAND_KIND and job.end_time]
    now_ms = max((job.end_time for job in commands), default=0)  # by the cluster's clock
    old = [job.submission_id for job in commands if job.end_time < now_ms - KEPT_S * 1000]
    return old[:MAX_DELETED]


def has_gpus() -> bool:
    """Whether the cluster has a node with a GPU, or can add such a node. Call it inside a remote command, which runs on
    the head, where there is seldom a GPU."""
    autoscaler = read_autoscaler(private.connect_gcs(os.environ["RAY_ADDRESS"]))
    nodes = [node_type for node_type, _ in autoscaler.node_types]
    if (response := query_dashboard(connect(), NODES_PATH)) is not None:
        nodes += parse_nodes(response)
    return any(node.gpus for node in nodes)


def has_autoscaler() -> bool:
    """Whether nodes may be added to the cluster. Call it inside a remote command."""
    return read_autoscaler(private.connect_gcs(os.environ["RAY_ADDRESS"])).is_autoscaled


def count_gpus() -> float:
    """Counts the GPUs that the cluster has now. Call it inside a remote command. Raises RemoteError."""
    client = connect()
    response = query_dashboard(client, NODES_PATH)
    if response is None:
        raise RemoteError(client.get_address(), f"its dashboard does not answer {NODES_PATH}", hint="try again")
    return sum(node.gpus for node in parse_nodes(response))


def find_serve_address(name: str) -> tuple[str, int, str] | None:
    """The host, the port and a free route prefix for the endpoint `name`, or None if Ray Serve is not running. Call it
    inside a remote command."""
    return suggest_address(name, query_dashboard(connect(), SERVE_PATH) or {})


def _await_reply(
    run: Run, show: Callable[[str], None], on_poll: Callable[[], None], *, has_packages: bool
) -> dict[str, Any]:
    num_shown = 0
    pause_s = FIRST_POLL_S
    num_polls = 0
    while True:
        status = run.status()  # asked first, so that the log of an ended job is whole
        num_polls += 1
        if status == "pending" and has_packages and num_polls == QUIET_POLLS:
            logger.info("note: the command has not started yet; a new runtime environment takes minutes to install")
        if status == "pending" and not has_packages and num_polls == BUSY_POLLS:
            logger.info("note: the cluster has not started the command yet; its head may be busy")

        messages, reply = parse_log("" if status == "pending" else run.logs(), run.id)
        for line in messages[num_shown:]:
            show(line)
        num_shown = len(messages)
        # A command with files to download runs until its client has them.
        if status in ENDED or (reply is not None and "parcel" in reply):
            break
        on_poll()
        time.sleep(pause_s)
        pause_s = min(pause_s * 1.05, MAX_POLL_S)

    if reply is None:
        reason = (run.info().message or "no message").strip()[-MAX_QUOTED_CHARS:]
        hint = f"`lmray jobs logs {run.id} --address {run.client.get_address()}` shows its output"
        if "ModuleNotFoundError" in reason:
            hint = MISSING_PACKAGE_HINT
        raise RemoteError(run.client.get_address(), f"the command ended without a reply: {reason}", hint=hint)
    return reply


def parse_log(log: str, id: str) -> tuple[list[str], dict[str, Any] | None]:
    """Returns the complete lines of the command's messages so far, and the reply, or None if there is no reply yet."""
    lines = log.split("\n")[:-1]  # the last line is unfinished, or empty
    if id not in lines:  # Ray's own lines come first
        return [], None

    messages = []
    for line in lines[lines.index(id) + 1 :]:
        # The last message may lack its line end.
        message, is_reply, reply = line.partition(f"{id} {{")
        if message or not is_reply:
            messages.append(message)
        if is_reply:
            return messages, json.loads("{" + reply)
    return messages, None

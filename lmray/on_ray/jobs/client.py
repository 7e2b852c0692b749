"""A connection to a cluster's Jobs API: which address, with which token, and every failure as a RemoteError.

The token comes from `$RAY_AUTH_TOKEN`, the file `$RAY_AUTH_TOKEN_PATH` names or `~/.ray/auth_token`; Ray's own client
reads it once a process, before 2.61 only where RAY_AUTH_MODE=token is set, so a cluster that asks is answered here. It
is never put into a job.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import requests
from ray.exceptions import AuthenticationError
from ray.job_submission import JobSubmissionClient

from lmray.errors import ConfigError, RemoteError
from lmray.on_ray import private
from lmray.on_ray.environment import user_token

DEFAULT_URL = "http://127.0.0.1:8265"
CONNECT_TIMEOUT_S, ANSWER_TIMEOUT_S = 4.0, 30.0
STARTING_S, AGAIN_S = 60.0, 1.0
"""How long a cluster that is starting may have no job agent, and how often it is asked again."""
CHATTY = ("ray.dashboard.modules.dashboard_sdk", "ray.dashboard.modules.job.sdk", private.PACKAGING_LOGGER)
"""Loggers of Ray that tell every upload and every end of a stream."""
_TOKEN_HINT = (
    "put the cluster's token into a file only you can read, then set RAY_AUTH_MODE=token and RAY_AUTH_TOKEN_PATH=FILE"
    " (`ray get-auth-token` on the head prints it); for a cluster that asks for none, set RAY_AUTH_MODE=disabled"
)


def api_url(address: str | None = None) -> str:
    """`address`, else what RAY_API_SERVER_ADDRESS or RAY_ADDRESS names, else this machine's dashboard."""
    named = address or os.environ.get("RAY_API_SERVER_ADDRESS") or os.environ.get("RAY_ADDRESS")
    return DEFAULT_URL if named in (None, "", "local") else named.rstrip("/")


def connect(address: str | None = None) -> JobSubmissionClient:
    """A client for the cluster at `address`. Raises RemoteError where nothing answers or the token is refused."""
    url = api_url(address)
    if url.startswith("ray://"):
        hint = "give the address of its dashboard, like http://HOST:8265"
        raise ConfigError(
            f"address `{url}`", "is a Ray Client's", allowed="http(s)://HOST:8265, HOST:6379, auto", hint=hint
        )
    for name in CHATTY:
        logging.getLogger(name).setLevel(logging.WARNING)
    with speaking(url):
        _check_answers(url)
        try:
            return _client(url)
        except AuthenticationError:
            token = user_token()
            if token is None:
                raise
            return _client(url, {"Authorization": f"Bearer {token}"})


def ask(client: JobSubmissionClient, path: str) -> Any | None:
    """What the cluster's dashboard answers at `path`: JSON as it is, else text; None where it does not. Ray's own
    functions for that find the dashboard by a connection to the cluster, which a client outside has not."""
    try:
        answer = private.request_dashboard(client, path, timeout_s=ANSWER_TIMEOUT_S)
        if not answer.ok:
            return None
        is_json = "json" in answer.headers.get("Content-Type", "")
        return answer.json() if is_json else answer.content.decode("utf-8", "replace")
    except (requests.exceptions.RequestException, AuthenticationError, ValueError):
        return None


def _check_answers(url: str) -> None:
    """Raises RemoteError where nothing answers in time, for Ray's client waits as long as the network does; and
    ConnectionError where nobody listens."""
    host, _, port = url.rpartition(":")
    try:
        if "://" in url:
            requests.get(f"{url}/api/version", timeout=CONNECT_TIMEOUT_S, allow_redirects=False).close()
        elif port.isdecimal():
            socket.create_connection((host.strip("[]"), int(port)), timeout=CONNECT_TIMEOUT_S).close()
    except (requests.exceptions.Timeout, TimeoutError):
        found = f"no answer within {CONNECT_TIMEOUT_S:g} s"
        raise RemoteError(url, found, hint="check host and port, and whether a firewall is between") from None
    except socket.gaierror as error:
        raise ConnectionError(url) from error


def _client(url: str, headers: dict[str, str] | None = None) -> JobSubmissionClient:
    before = os.environ.get("RAY_API_SERVER_ADDRESS")
    os.environ["RAY_API_SERVER_ADDRESS"] = url  # Ray lets the environment win over an address that was given
    try:
        return JobSubmissionClient(url, headers=headers)
    finally:
        if before is None:
            del os.environ["RAY_API_SERVER_ADDRESS"]
        else:
            os.environ["RAY_API_SERVER_ADDRESS"] = before


@contextmanager
def speaking(where: str) -> Iterator[None]:
    """Every failure of a call to the Jobs API as a RemoteError that says what to set or start."""
    try:
        yield
    except AuthenticationError as error:
        found = "the token was refused (403)" if _was_refused(error) else "asks for a token, and none was sent (401)"
        raise RemoteError(where, found, hint=_TOKEN_HINT) from None
    except (ConnectionError, requests.exceptions.ConnectionError):
        hint = "start one with `ray start --head`, or name another with --address or RAY_API_SERVER_ADDRESS"
        raise RemoteError(where, "no cluster's Jobs API answers here", hint=hint) from None
    except (RuntimeError, ValueError, requests.exceptions.RequestException) as error:
        raise RemoteError(where, f"the Jobs API failed: {_first_line(error)}") from error


def start_job(client: JobSubmissionClient, **told: Any) -> None:
    """`client.submit_job`, tried again for a while by a cluster that has just started and has no agent for jobs yet."""
    deadline = time.monotonic() + STARTING_S
    while True:
        try:
            client.submit_job(**told)
            return
        except RuntimeError as error:
            if private.NO_JOB_AGENT_TEXT not in str(error) or time.monotonic() > deadline:
                raise
            time.sleep(AGAIN_S)


def _was_refused(error: AuthenticationError) -> bool:
    """Whether a token was sent: Ray says so in words only."""
    return str(error).startswith(private.TOKEN_REFUSED_TEXT)


def _first_line(error: Exception) -> str:
    return next((line for line in str(error).splitlines() if line.strip()), type(error).__name__)[:300]

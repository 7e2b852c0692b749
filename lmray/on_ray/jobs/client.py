"""Client for a cluster's Jobs API; every failure becomes a RemoteError.

Ray's client reads the user's token once per process, and before 2.61 only with RAY_AUTH_MODE=token, so this module
sends the token itself when a cluster requires it. The token is never put into a job. `transport.py` has what
an ingress in front of the cluster needs.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import requests
from ray.exceptions import AuthenticationError
from ray.job_submission import JobSubmissionClient

from lmray.errors import ConfigError, RemoteError
from lmray.on_ray import private
from lmray.on_ray.connection.compatibility import VERSIONS_PATH, check_versions
from lmray.on_ray.connection.environment import read_user_token, restore_variables
from lmray.on_ray.dashboard.cluster_state import JOBS_PATH, add_published_metadata
from lmray.on_ray.jobs.transport import (
    INGRESS_HINT,
    Transport,
    explain_failed_request,
    make_timeout_error,
    make_transport,
)
from lmray.store.storage.target import LOCAL_DASHBOARD, TOKEN_VARIABLES, find_saved_cluster, get_named_cluster

DEFAULT_URL = LOCAL_DASHBOARD
CONNECT_TIMEOUT_S = 4.0
RESPONSE_TIMEOUT_S = 30.0
AGENT_TIMEOUT_S = 60.0
"""How long to retry on a starting cluster that has no job agent yet."""
RETRY_INTERVAL_S = 1.0
VERBOSE_LOGGERS = ("ray.dashboard.modules.dashboard_sdk", "ray.dashboard.modules.job.sdk", private.PACKAGING_LOGGER)
"""Ray's loggers that report every upload and every end of a stream."""
_TOKEN_HINT = (
    "put the cluster's token (`ray get-auth-token` on the head prints it) into a file only you can read, then run"
    " `lmray connect URL --token-file FILE`, or set RAY_AUTH_MODE=token and RAY_AUTH_TOKEN_PATH=FILE; for a cluster"
    " that requires none, set RAY_AUTH_MODE=disabled"
)


def resolve_api_url(address: str | None = None) -> str:
    """The cluster's URL: `address`, else RAY_API_SERVER_ADDRESS, else RAY_ADDRESS, else this machine's dashboard."""
    configured = address or get_named_cluster(os.environ)
    return DEFAULT_URL if configured in (None, "", "local") else configured.rstrip("/")


def connect(address: str | None = None) -> JobSubmissionClient:
    """A client for the cluster at `address`. Raises RemoteError if it is unreachable or refuses the token."""
    url = resolve_api_url(address)
    if url.startswith("ray://"):
        allowed = "http(s)://HOST:8265, HOST:6379, auto"
        hint = "give the dashboard's address, like http://HOST:8265"
        raise ConfigError(f"address `{url}`", "is a Ray Client address", allowed=allowed, hint=hint)
    for name in VERBOSE_LOGGERS:
        logging.getLogger(name).setLevel(logging.WARNING)

    # The default address stands for this machine's Ray, even if a tunnel leads from there to the saved cluster.
    is_named = (address or get_named_cluster(os.environ)) not in (None, "local")
    saved = find_saved_cluster(url) if is_named else None
    transport = make_transport(url, saved, connect_timeout_s=CONNECT_TIMEOUT_S)

    with convert_api_errors(url):
        _check_reachable(url)
        # The saved token goes only into one client's headers. From the environment, Ray would send it to any cluster.
        has_token_variable = any(os.environ.get(name) for name in TOKEN_VARIABLES)
        if saved is not None and saved.token_file is not None and not has_token_variable:
            return _make_client(url, {"Authorization": f"Bearer {saved.read_token()}"}, transport)
        try:
            return _make_client(url, None, transport)
        except AuthenticationError:
            # From 2.61 on, Ray's client asks no cluster without this header. `requests` sends none that is None.
            token = read_user_token()
            return _make_client(url, {"Authorization": None if token is None else f"Bearer {token}"}, transport)


def query_dashboard(client: JobSubmissionClient, path: str) -> Any | None:
    """GETs `path` as JSON or text; None on failure. Ray's state API would need a connection to the cluster itself."""
    try:
        response = private.request_dashboard(client, path, timeout_s=RESPONSE_TIMEOUT_S)
        if not response.ok:
            return None
        is_json = "json" in response.headers.get("Content-Type", "")
        return response.json() if is_json else response.content.decode("utf-8", "replace")
    except (requests.exceptions.RequestException, AuthenticationError, RemoteError, ValueError):
        return None


def query_jobs(client: JobSubmissionClient) -> list[Mapping[str, Any]] | None:
    """The cluster's jobs as the queue sees them; None on failure."""
    fetch = partial(query_dashboard, client)
    return None if (jobs := fetch(JOBS_PATH)) is None else add_published_metadata(jobs, fetch)


def _check_reachable(url: str) -> None:
    """Tries to connect to an address of the form HOST:PORT with a timeout, which Ray's client lacks.

    Raises:
        RemoteError: If the connection times out.
        ConnectionError: If nothing listens at `url`.
    """
    host, _, port = url.rpartition(":")
    if "://" in url or not port.isdecimal():
        return
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=CONNECT_TIMEOUT_S).close()
    except TimeoutError:
        raise make_timeout_error(url, CONNECT_TIMEOUT_S) from None
    except socket.gaierror as error:
        raise ConnectionError(url) from error


def _make_client(url: str, headers: dict[str, Any] | None, transport: Transport) -> JobSubmissionClient:
    with restore_variables("RAY_API_SERVER_ADDRESS"):
        os.environ["RAY_API_SERVER_ADDRESS"] = url  # in Ray, the environment overrides the argument
        return private.make_job_client(url, headers=headers, verify=transport.ca_bundle or True, send=transport.send)


@contextmanager
def convert_api_errors(where: str) -> Iterator[None]:
    try:
        yield
    except AuthenticationError as error:
        raise _explain_refusal(where, str(error)) from None
    except (ConnectionError, requests.exceptions.ConnectionError) as error:
        hint = "start one with `ray start --head`, or name another with --address or `lmray connect URL`"
        unreachable = RemoteError(where, "no Jobs API responds at this address", hint=hint)
        raise explain_failed_request(where, error) or unreachable from None
    except (RuntimeError, ValueError, requests.exceptions.RequestException) as error:
        first_line = next((line for line in str(error).splitlines() if line.strip()), type(error).__name__)
        raise RemoteError(where, f"the Jobs API failed: {first_line[:300]}") from error


def _explain_refusal(where: str, message: str) -> RemoteError:
    """The error for a 401 or a 403. Only Ray's `message` tells which of the two it was, and who has sent it."""
    if message.startswith(private.TOKEN_MISMATCH_TEXT):  # it may be a proxy's reply as well as Ray's
        hint = f"{_TOKEN_HINT}. Behind an ingress, {INGRESS_HINT}"
        found = "the request was refused (401): a token is missing or not expected, or a proxy wants a login"
        return RemoteError(where, found, hint=hint)

    is_forbidden = message.startswith(private.TOKEN_REFUSED_TEXT)
    # With RAY_AUTH_MODE=token and no token, Ray's client refuses before it has sent a request.
    is_reply = is_forbidden or message.startswith(private.TOKEN_REQUIRED_TEXT)
    if not is_reply or any(text in message for text in private.TOKEN_REPLY_TEXTS):
        found = "the token was refused (403)" if is_forbidden else "requires a token, and none was sent (401)"
        return RemoteError(where, found, hint=_TOKEN_HINT)

    found = f"the request was refused ({403 if is_forbidden else 401}), probably by a proxy in front of Ray"
    hint = f"{INGRESS_HINT}. `--token-file FILE` adds Ray's own token, and NO_PROXY gets past this shell's proxy"
    return RemoteError(where, found, hint=hint)


def is_unknown_job(error: RemoteError) -> bool:
    """Whether an error of `convert_api_errors` is the cluster's reply that it has no such job."""
    return all(text in str(error.__cause__) for text in private.UNKNOWN_JOB_TEXTS)


def start_job(client: JobSubmissionClient, **options: Any) -> None:
    """Calls `client.submit_job`, and retries while a starting cluster has no job agent. Raises RemoteError if the
    cluster is too old for the kind of job that the metadata names."""
    from tenacity import Retrying, retry_if_exception, stop_after_delay, wait_fixed

    if (response := query_dashboard(client, VERSIONS_PATH)) is not None:
        kind = options.get("metadata", {}).get("lmray.kind")
        check_versions(client.get_address(), response["data"], kind)

    retrying = Retrying(
        retry=retry_if_exception(lambda error: private.NO_JOB_AGENT_TEXT in str(error)),
        wait=wait_fixed(RETRY_INTERVAL_S),
        stop=stop_after_delay(AGENT_TIMEOUT_S),
        reraise=True,
    )
    retrying(client.submit_job, **options)

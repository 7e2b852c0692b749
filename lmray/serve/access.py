"""Checks who may call an endpoint, and where it may listen, before it starts."""

from __future__ import annotations

import socket

from lmray.errors import CapacityError, ConfigError
from lmray.job import ServeJob
from lmray.serve.keys import ADMIN_FIELD, ApiKey, check_exposure, read_keys


def check_access(job: ServeJob, *, is_running: bool) -> tuple[tuple[ApiKey, ...], tuple[ApiKey, ...]]:
    """Checks that the endpoint may listen at its address, and returns its API keys and admin keys. Raises ConfigError
    and CapacityError."""
    keys = read_keys(job.http.api_keys_file)
    admin_keys = _read_admin_keys(job, keys)
    check_exposure(job.http.host, keys)
    if not is_running:
        check_port(job.http.host, job.http.port)
    return keys, admin_keys


def _read_admin_keys(job: ServeJob, keys: tuple[ApiKey, ...]) -> tuple[ApiKey, ...]:
    admin_keys = read_keys(job.http.admin_keys_file, field=ADMIN_FIELD)
    if {key.sha256 for key in admin_keys} & {key.sha256 for key in keys}:
        hint = "use separate keys for administrators"
        raise ConfigError(ADMIN_FIELD, "shares a key with `http.api_keys_file`", hint=hint)
    return admin_keys


def check_port(host: str, port: int) -> None:
    """Raises CapacityError if `host:port` cannot be bound on this machine."""
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(address)
    except OSError as error:
        hint = "set `http.port` to a free port, or stop the process that uses it"
        raise CapacityError(f"http {host}:{port}", f"cannot listen there: {error.strerror}", hint=hint) from None

"""Checks who may call an endpoint, and where it may listen, before it starts."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.config.uploaded import find_uploaded_root
from lmray.errors import ArtifactError, CapacityError, ConfigError, RemoteError
from lmray.job import ServeJob
from lmray.serve.key_store import KeyStore, list_key_stores
from lmray.serve.keys import (
    ADMIN_FIELD,
    API_FIELD,
    ApiKey,
    EndpointKeys,
    FileKeys,
    StoredKeysPlan,
    check_exposure,
    count_keys,
    format_create_command,
    format_team_hint,
    get_stored_keys_plan,
    parse_keys,
    read_keys,
    requires_key,
)
from lmray.store.storage.store import open_store

logger = get_logger(__name__)


def check_access(job: ServeJob, *, is_running: bool) -> tuple[tuple[ApiKey, ...], tuple[ApiKey, ...]]:
    """Checks that the endpoint may listen at its address, and returns the API keys and admin keys of its files. The
    former also name its stored keys. Raises ConfigError and CapacityError; RemoteError and ArtifactError if the stored
    keys cannot be read."""
    stored = _plan_stored_keys(job)
    _check_not_uploaded(job.http.api_keys_file, API_FIELD, stored)
    _check_not_uploaded(job.http.admin_keys_file, ADMIN_FIELD, stored)

    keys = read_keys(job.http.api_keys_file, allows_empty=stored.has_keys)
    if not isinstance(keys, EndpointKeys):
        keys = EndpointKeys()
    keys.stored = stored
    admin_keys = _read_admin_keys(job, keys, allows_empty=stored.has_keys)

    check_exposure(job.http.host, keys)
    if not requires_key(keys):
        _warn_of_unused_keys(stored)
        if job.fine_tuning is not None and stored.is_required is None and not admin_keys:
            logger.info("%s: its files and jobs need a key\n  hint: %s", job.name, format_team_hint(stored))
    elif not count_keys(keys):
        logger.warning("%s: admits no client until it has a key\n  hint: %s", job.name, format_create_command(stored))
    if not is_running:
        check_port(job.http.host, job.http.port)
    return keys, admin_keys


def refresh_keys(
    job: ServeJob, keys: tuple[ApiKey, ...], admin_keys: tuple[ApiKey, ...]
) -> tuple[tuple[ApiKey, ...], tuple[ApiKey, ...]]:
    """What `check_access` has returned for a running endpoint, brought up to date, so that new gateways do not start
    with keys that were revoked. No content of a file is an error. Raises as `check_access` if the store or a file
    cannot be read, since no gateway would start then."""
    stored = _plan_stored_keys(job)
    before = get_stored_keys_plan(keys)
    if before is not None and before.has_keys:  # a store that has lost them must not open the endpoint
        stored = replace(stored, has_keys=True)

    current = _reread_keys(keys)
    current.stored = stored
    return current, _reread_keys(admin_keys)


def _reread_keys(keys: tuple[ApiKey, ...]) -> EndpointKeys:
    """A new object. As in a gateway, an invalid file leaves the last good keys."""
    if not isinstance(keys, FileKeys):
        return EndpointKeys(keys)
    try:
        current = FileKeys(parse_keys(keys.path, field=keys.field))
    except ConfigError:
        if not os.access(keys.path, os.R_OK):
            raise
        logger.warning("%s: %s is invalid, so new gateways start with its last good keys", keys.field, keys.path)
        current = FileKeys(keys)
    current.path = keys.path
    current.field = keys.field
    return current


def _plan_stored_keys(job: ServeJob) -> StoredKeysPlan:
    key_store = KeyStore(open_store(job.storage, retry=None), job.name)
    try:
        keys = key_store.read()
    except OSError as error:
        hint = "try again once the store is readable: it says whether the endpoint needs a key"
        raise RemoteError(key_store.location, f"cannot be read: {error.strerror or error}", hint=hint) from None

    now = datetime.now(UTC)
    return StoredKeysPlan(
        key_store.store.location,
        job.name,
        is_required=job.http.require_api_key,
        has_keys=bool(keys),
        num_active=sum(key.get_status(now) == "active" and not key.admin for key in keys),
    )


def check_key_files(job: ServeJob) -> None:
    """Raises the errors of `check_access` that concern a file of keys itself. An empty file passes, because the store
    may have the keys."""
    for path, field in ((job.http.api_keys_file, API_FIELD), (job.http.admin_keys_file, ADMIN_FIELD)):
        if path is not None and find_uploaded_root(Path(path).expanduser()) is not None:
            _check_not_uploaded(path, field, _plan_stored_keys(job))
        read_keys(path, field=field, allows_empty=True)


def _check_not_uploaded(path: str | None, field: str, stored: StoredKeysPlan) -> None:
    """Raises ConfigError if the keys file is Ray's copy of the user's, which no edit reaches. That comes before any
    attempt to read it: the copy is missing if `.gitignore` lists the file."""
    if path is None or find_uploaded_root(Path(path).expanduser()) is None:
        return
    found = f"{path} is in the copy that Ray has uploaded, so a key that you remove from your file would keep working"
    command = format_create_command(stored, is_admin=field == ADMIN_FIELD)
    hint = (
        f"remove this field and run `{command}`, from another machine with --address; or move the file out of the "
        "uploaded folder, and give the absolute path at which the cluster reads it"
    )
    raise ConfigError(field, found, hint=hint)


def _read_admin_keys(job: ServeJob, keys: tuple[ApiKey, ...], *, allows_empty: bool) -> tuple[ApiKey, ...]:
    admin_keys = read_keys(job.http.admin_keys_file, field=ADMIN_FIELD, allows_empty=allows_empty)
    if {key.sha256 for key in admin_keys} & {key.sha256 for key in keys}:
        hint = "use separate keys for administrators"
        raise ConfigError(ADMIN_FIELD, "shares a key with `http.api_keys_file`", hint=hint)
    return admin_keys


def _warn_of_unused_keys(stored: StoredKeysPlan) -> None:
    """Warns an open endpoint's user of keys that no endpoint has used: they may have been meant for this one."""
    now = datetime.now(UTC)
    for other in list_key_stores(open_store(stored.store, retry=None)):
        with suppress(OSError, ArtifactError):  # another endpoint's trouble must not stop this one
            if not other.is_followed() and any(key.get_status(now) == "active" for key in other.read()):
                message = "%s: needs no API key; the store has keys for `%s`, which has never run\n  hint: %s"
                logger.warning(message, stored.endpoint, other.endpoint, format_create_command(stored))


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

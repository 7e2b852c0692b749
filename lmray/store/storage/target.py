"""Which store and cluster a command works on, and the cluster that `lmray connect` has saved.

The command line and the Python API ask `find_target` once, and pass its address on. No code below them takes the saved
address as a default, so a job never follows the saved cluster of the machine that it happens to run on.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Literal
from urllib.parse import urlsplit

from lmray.errors import ConfigError

Need = Literal["store", "cluster", "jobs"]
"""What a command works on: a store, a cluster, or the jobs of both."""

FILE_VARIABLE = "LMRAY_CLUSTER_FILE"
STORE_VARIABLE = "LMRAY_STORE"
ADDRESS_VARIABLES = ("RAY_API_SERVER_ADDRESS", "RAY_ADDRESS")
TOKEN_VARIABLES = ("RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH")
HEADERS_VARIABLE = "RAY_JOB_HEADERS"
"""Headers as a JSON object, which `ray job` also sends."""
CA_VARIABLES = ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "SSL_CERT_FILE")
JOB_VARIABLES = ("RAY_JOB_CONFIG_JSON_ENV_VAR", "RAY_RAYLET_PID")
"""Ray sets the first for a submission's entrypoint, and the second for every worker."""
LOCAL_DASHBOARD = "http://127.0.0.1:8265"
HEADER_NAME = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)


@dataclass(frozen=True)
class SavedCluster:
    """What `lmray connect` remembers. The files have absolute paths, and their content is never saved."""

    address: str
    token_file: str | None = None
    runtime_env: str | None = None
    ca_bundle: str | None = None
    headers_file: str | None = None

    def has_address(self, address: str) -> bool:
        return address.rstrip("/") == self.address

    def read_token(self) -> str | None:
        """Raises ConfigError if the token's file holds no token."""
        if self.token_file is None:
            return None

        where = f"token file `{self.token_file}`"
        hint = f"put the cluster's token there, or run `lmray connect {self.address} --token-file FILE`"
        try:
            token = Path(self.token_file).read_text(encoding="utf-8-sig", errors="replace").strip()
        except OSError as error:
            raise ConfigError(where, f"cannot be read: {error.strerror}", hint=hint) from None
        # An HTTP library would quote an invalid header, and with it the secret, in its error.
        if not (token and token.isascii() and token.isprintable()):
            raise ConfigError(where, "does not hold a token", allowed="one line of ASCII text", hint=hint)
        return token

    def read_headers(self) -> dict[str, str]:
        """Raises ConfigError if the file of headers is unreadable, empty or invalid."""
        if self.headers_file is None:
            return {}

        hint = "put a line `Name: value` there for each header, or save another file with `lmray connect`"
        return read_headers_file(self.headers_file, f"headers file `{self.headers_file}`", hint=hint)

    def check_ca_bundle(self) -> None:
        """Raises ConfigError unless the CA bundle, if there is one, is a file of certificates."""
        if self.ca_bundle is not None:
            hint = "put the certificate of your company's CA there, or save another file with `lmray connect`"
            check_ca_bundle(self.ca_bundle, f"CA bundle `{self.ca_bundle}`", hint=hint)


@dataclass(frozen=True)
class Target:
    """The values of `--address` and `--store` with which a command runs."""

    address: str | None = None
    """Without one, a store is opened on this machine, and a cluster is the one that Ray's variables name."""
    store: str | None = None
    """Without one, the default store of the machine that runs the command."""
    is_implied: bool = False
    """Whether the user has not typed the address, because it is saved or one of Ray's variables has it."""


_CANDIDATE = ContextVar[SavedCluster | None]("lmray_candidate_cluster", default=None)
_HIDDEN_VARIABLES = ContextVar[Mapping[str, str] | None]("lmray_hidden_variables", default=None)


def choose_target(
    need: Need,
    *,
    address: str | None = None,
    store: str | None = None,
    local: bool = False,
    variables: Mapping[str, str],
    saved: SavedCluster | None,
) -> Target:
    """Options come first, then the environment's `variables`, then the `saved` cluster. Raises ConfigError if the
    options contradict each other, or the `need`."""
    if address is not None:
        if local:
            raise ConfigError("--local", "contradicts --address", hint="leave one of them out")
        return Target(address, store)

    if local and need == "cluster":
        raise make_local_error()
    named_cluster = get_named_cluster(variables)
    if local or named_cluster == "local" or is_in_job(variables):
        return Target(None, store)

    named_store = store or variables.get(STORE_VARIABLE) or None
    if need == "store" and named_store is not None:
        return Target(None, store)
    # Naming a store does not name a cluster: `jobs` then reads that store here, beside the cluster.
    if saved is not None and (named_cluster is None or saved.has_address(named_cluster)):
        return Target(saved.address, named_store if need == "jobs" else store, is_implied=True)
    if named_cluster is None or need == "cluster" or named_store is not None:
        return Target(None, store)  # the Jobs client reads Ray's variables itself
    return Target(named_cluster, is_implied=True)


def make_local_error() -> ConfigError:
    hint = f"leave it out; for a Ray on this machine, give `--address {LOCAL_DASHBOARD}`"
    return ConfigError("--local", "contacts no cluster, and this command needs one", hint=hint)


def find_target(need: Need, *, address: str | None = None, store: str | None = None, local: bool = False) -> Target:
    """`choose_target` for this process. Also raises ConfigError if the saved cluster's file is damaged."""
    saved = None if local else read_saved_cluster()
    return choose_target(need, address=address, store=store, local=local, variables=os.environ, saved=saved)


@contextmanager
def work_locally(local: bool = True) -> Iterator[None]:
    """If `local`, Ray's variables name no cluster within the block, so that no job or plan turns to one."""
    if not local:
        yield
        return

    hidden = {}
    for name in ADDRESS_VARIABLES:
        if os.environ.get(name, "local") != "local" and not is_in_job(os.environ):
            hidden[name] = os.environ.pop(name)
    token = _HIDDEN_VARIABLES.set(hidden)
    try:
        yield
    finally:
        _HIDDEN_VARIABLES.reset(token)
        os.environ.update(hidden)


def works_locally() -> bool:
    """Whether the running command has `--local`."""
    return _HIDDEN_VARIABLES.get() is not None


def needs_local_option() -> bool:
    """Whether a command that is typed in this shell reaches this machine's store only with `--local`."""
    variables = {**os.environ, **(_HIDDEN_VARIABLES.get() or {})}
    try:
        return choose_target("store", variables=variables, saved=read_saved_cluster()).is_implied
    except ConfigError:  # only `--local` gets past a damaged file
        return True


def format_local_option() -> str:
    """The end of a suggested command that must work on this machine's store."""
    return " --local" if needs_local_option() else ""


def get_named_cluster(variables: Mapping[str, str]) -> str | None:
    """The address in Ray's own variables."""
    return next((variables[name] for name in ADDRESS_VARIABLES if variables.get(name)), None)


def is_in_job(variables: Mapping[str, str]) -> bool:
    return any(name in variables for name in JOB_VARIABLES)


def parse_dashboard_url(text: str) -> str:
    """The URL as it is saved. Raises ConfigError, which does not quote it, because it may hold a password."""
    allowed = "the URL of Ray's dashboard, like http://HOST:8265"
    try:
        parts = urlsplit(text)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        raise ConfigError("address", "has an invalid host or port", allowed=allowed) from None
    if not is_valid:
        raise ConfigError("address", "is not an HTTP URL", allowed=allowed)
    if "@" in parts.netloc or parts.query:
        raise ConfigError("address", "has a login or a query", allowed=allowed, hint="give a token with --token-file")
    return f"{parts.scheme}://{parts.netloc}{parts.path}".rstrip("/")  # a browser's address ends in `#/overview`


def check_ca_bundle(path: str, where: str, *, hint: str) -> None:
    """Raises ConfigError unless `path` is a file of certificates."""
    import ssl

    try:
        ssl.create_default_context(cafile=path)
    except ssl.SSLError:
        allowed = "PEM, which has a line `-----BEGIN CERTIFICATE-----`"
        raise ConfigError(where, "holds no valid certificate", allowed=allowed, hint=hint) from None
    except OSError as error:
        raise ConfigError(where, f"cannot be read: {error.strerror}", hint=hint) from None


def read_headers_file(path: str, where: str, *, hint: str) -> dict[str, str]:
    """Raises ConfigError if the file `path` is unreadable, empty or invalid."""
    try:
        text = Path(path).read_text(encoding="utf-8-sig", errors="replace")
    except OSError as error:
        raise ConfigError(where, f"cannot be read: {error.strerror}", hint=hint) from None
    headers = parse_headers(text, where)
    if not headers:
        raise ConfigError(where, "holds no header", hint=hint)
    return headers


def parse_headers(text: str, where: str) -> dict[str, str]:
    """Parses lines of `Name: value`, or a JSON object. Raises ConfigError, which quotes nothing of `text`, because
    any part of it may be a secret."""
    allowed = """lines like `X-Team: search`, or a JSON object like {"X-Team": "search"}"""
    entries: dict[str, tuple[str, object]] = {}
    if text.lstrip().startswith("{"):
        try:
            pairs = json.loads(text, object_pairs_hook=list)  # a dict would hide a repeated name
        except ValueError:
            raise ConfigError(where, "is not valid JSON", allowed=allowed) from None
        for number, (name, value) in enumerate(pairs, start=1):
            entries[f"entry {number}"] = (name, value)
    else:
        for number, line in enumerate(text.splitlines(), start=1):
            if line.strip() and not line.lstrip().startswith("#"):
                name, _, value = line.partition(":")
                entries[f"line {number}"] = (name.strip(), value)

    headers: dict[str, str] = {}
    for place, (name, value) in entries.items():
        if not (HEADER_NAME.fullmatch(name) and isinstance(value, str) and value.strip()):
            raise ConfigError(where, f"{place} is not a header's name with a value", allowed=allowed)
        value = value.strip()
        if not (value.isascii() and value.isprintable()):
            raise ConfigError(where, f"{place} has an invalid value", allowed="one line of ASCII text")
        if name.lower() in map(str.lower, headers):
            raise ConfigError(where, f"{place} repeats the name of an earlier header", hint="keep one of them")
        headers[name] = value
    return headers


def get_cluster_file() -> Path:
    # Unlike `Path.home`, this does not raise for a container's user who has no home.
    return Path(os.path.expanduser(os.environ.get(FILE_VARIABLE) or "~/.lmray/cluster.json")).absolute()


def read_saved_cluster() -> SavedCluster | None:
    """None if there is none, and inside a job. Raises ConfigError if the file is unreadable or damaged."""
    if (candidate := _CANDIDATE.get()) is not None:
        return candidate
    if is_in_job(os.environ):
        return None

    path = get_cluster_file()
    try:
        return _decode(json.loads(path.read_bytes()))
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        # A container's user may be locked out of HOME, and then has saved nothing there.
        if isinstance(error, PermissionError) and not (os.environ.get(FILE_VARIABLE) or os.path.lexists(path)):
            return None
        found = f"cannot be read: {error.strerror}"
    except ConfigError as error:
        found = f"is damaged: its {error.where} {error.found}"
    except ValueError:
        found = "is damaged: it is not JSON"
    hint = "`lmray connect URL` replaces it, and `lmray connect --forget` removes it"
    raise ConfigError(f"saved cluster {path}", found, hint=hint)


def _decode(tree: object) -> SavedCluster:
    if not isinstance(tree, dict) or not tree.get("address"):
        raise ConfigError("address", "is missing")
    for field in fields(SavedCluster):
        if not isinstance(tree.get(field.name), str | None):
            raise ConfigError(field.name, "is not text")
    return SavedCluster(
        parse_dashboard_url(tree["address"]),
        token_file=tree.get("token_file"),
        runtime_env=tree.get("runtime_env"),
        ca_bundle=tree.get("ca_bundle"),
        headers_file=tree.get("headers_file"),
    )


def find_saved_cluster(address: str) -> SavedCluster | None:
    """The saved cluster, if it has exactly this address. Its files are for no other address."""
    saved = read_saved_cluster()
    return saved if saved is not None and saved.has_address(address) else None


@contextmanager
def try_cluster(cluster: SavedCluster) -> Iterator[None]:
    """Treats `cluster` as the saved one within the block, so that it is checked as later commands will use it."""
    token = _CANDIDATE.set(cluster)
    try:
        yield
    finally:
        _CANDIDATE.reset(token)


def save_cluster(cluster: SavedCluster) -> None:
    from lmray.store.storage.files import write_json

    write_json(get_cluster_file(), asdict(cluster))


def forget_cluster() -> bool:
    """Removes the file, also a damaged one. Returns whether there was one."""
    try:
        get_cluster_file().unlink()
    except FileNotFoundError:
        return False
    return True

"""API keys, held only as hashes, and the files that list them. `lmray.serve.key_store` has those in the store.

A text file has one key per line, without limits and without training. A YAML file has hashes with permissions:

    keys:
      - {name: team-a, sha256: 9f86d0..., models: [function-calls], requests_per_minute: 60, tokens_per_day: 100000}
      - {name: ana, sha256: 60303a..., team: support, training: {max_active_jobs: 2}}
"""

from __future__ import annotations

import hashlib
import hmac
import re
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from pydantic import BeforeValidator, Field, ValidationInfo, field_validator, model_validator

from lmray.common.proxies import is_loopback
from lmray.config import Config, decode, read_document
from lmray.errors import ConfigError

API_FIELD = "http.api_keys_file"
ADMIN_FIELD = "http.admin_keys_file"
Limit = Annotated[int, Field(ge=1)] | None
LOCAL_TEAM = "local"
"""The team of all requests to an endpoint without keys."""
UI_KEY_NAME = "lmray-ui"
"""The admin key that `lmray ui` makes. Its requests are recorded as those of the user who runs the command."""

SHA256_PATTERN = r"^[0-9a-f]{64}$"


def _check_digest(value: object) -> object:
    """The error does not quote the value, which may be the key itself."""
    if not (isinstance(value, str) and re.fullmatch(SHA256_PATTERN, value)):
        raise ValueError("is not a SHA-256 digest of 64 hex digits; hint: write the key's digest, not the key")
    return value


class TrainingQuota(Config):
    """Limits on what a key's team may have when the key creates more."""

    max_active_jobs: Limit = None
    """Limit on the team's unfinished fine-tuning jobs, and separately on its batches. Empty: none."""
    max_stored_bytes: Limit = None
    """Limit on the size of the team's files. Empty: none."""


class ApiKey(Config):
    name: Annotated[str, Field(pattern=r"^[\w.-]{1,64}$")]
    """Name in logs and metrics, which never contain the key itself."""
    sha256: Annotated[str, Field(pattern=SHA256_PATTERN), BeforeValidator(_check_digest)]
    """SHA-256 of the key, in hexadecimal."""
    models: tuple[str, ...] = ()
    """Names of the models and adapters that the key may use. Empty: all."""
    requests_per_minute: Limit = None
    """Limit on requests in the last minute."""
    max_concurrent_requests: Limit = None
    """Limit on requests that run at the same time."""
    tokens_per_minute: Limit = None
    """Limit on prompt plus completion tokens. A prompt over the remainder is rejected; running requests finish."""
    tokens_per_day: Limit = None
    """Limit on prompt plus completion tokens in the last 24 hours."""
    metrics: bool = False
    """Whether the key may read `/metrics`, which covers all keys."""
    team: Annotated[str, Field(pattern=r"^[\w.-]{0,64}$", validate_default=True)] = ""
    """The owner of the files, jobs and fine-tuned models that the key creates and sees. Default: the key's name."""
    training: TrainingQuota | None = None
    """Permission to upload files and to create fine-tuning jobs and batches: `true`, or quotas. Empty: none."""

    @field_validator("team")
    @classmethod
    def _default_to_name(cls, value: str, info: ValidationInfo) -> str:
        return value or info.data.get("name", "")

    @field_validator("training", mode="before")
    @classmethod
    def _expand_flag(cls, value: object) -> object:
        if not isinstance(value, bool):
            return value
        return {} if value else None

    def can_access(self, name: str) -> bool:
        """Whether the key may use the model or adapter `name`, in any version (`NAME@VERSION`)."""
        return not self.models or name.partition("@")[0] in self.models


def get_team(key: ApiKey | None) -> str:
    """The team of a request with `key`; None stands for an endpoint without keys."""
    return LOCAL_TEAM if key is None else key.team


class KeyFile(Config):
    keys: Annotated[tuple[ApiKey, ...], Field(min_length=1)]

    @model_validator(mode="after")
    def _check_distinct(self):
        for field in ("name", "sha256"):
            values = [getattr(key, field) for key in self.keys]
            if duplicate := next((value for value in values if values.count(value) > 1), None):
                raise ValueError(f"two keys have the {field} `{duplicate}`")
        teams = {key.team for key in self.keys if "team" in key.model_fields_set}
        if name := next(
            (key.name for key in self.keys if "team" not in key.model_fields_set and key.name in teams), None
        ):
            hint = f"give it `team: {name}` if it belongs to that team, else another `team`"
            raise ValueError(f"the key `{name}` has no `team`, so it would join the team of its name; hint: {hint}")
        return self


@dataclass(frozen=True)
class StoredKeysPlan:
    """Where an endpoint's stored keys are, and what its preflight found there."""

    store: str
    endpoint: str
    is_required: bool | None = None
    """The job's `http.require_api_key`."""
    has_keys: bool = False
    """Whether the store had any, if only revoked ones."""
    num_active: int = 0
    """The number of keys that opened the API then."""


class EndpointKeys(tuple[ApiKey, ...]):
    """The keys of an endpoint's file, if it has one, and where its gateways find the others."""

    stored: StoredKeysPlan | None = None


class FileKeys(EndpointKeys):
    """Keys that remember their file, so that the gateway can reload it."""

    path: Path
    """Absolute, with symlinks unresolved: Kubernetes updates a mounted Secret by swapping one."""
    field: str
    """The job's field that names the file."""


def get_stored_keys_plan(keys: tuple[ApiKey, ...]) -> StoredKeysPlan | None:
    """None for keys that did not come from an endpoint's preflight."""
    return keys.stored if isinstance(keys, EndpointKeys) else None


def requires_key(keys: tuple[ApiKey, ...]) -> bool:
    """Whether an endpoint that starts with `keys` refuses requests without a key."""
    stored = get_stored_keys_plan(keys)
    return has_file_keys(keys) or (stored is not None and (stored.is_required or stored.has_keys))


def has_file_keys(keys: tuple[ApiKey, ...]) -> bool:
    """Whether there are `keys`, or a file for them: emptying that must not open an endpoint."""
    return bool(keys) or isinstance(keys, FileKeys)


def count_keys(keys: tuple[ApiKey, ...]) -> int:
    """The number of keys that open an endpoint which starts with `keys`, in its file and in the store."""
    stored = get_stored_keys_plan(keys)
    return len(keys) if stored is None else len(keys) + stored.num_active


def read_keys(path: str | None, *, field: str = API_FIELD, allows_empty: bool = False) -> tuple[ApiKey, ...]:
    """Reads a YAML file (`.yaml`, `.yml`, `.json`), or a text file with one key per line, skipping blank lines and `#`
    comments. Without a path, no key is required.

    Raises ConfigError, at the job's `field`, for a file that is unreadable, or has no keys unless `allows_empty`.
    """
    if path is None:
        return ()
    file = Path(path).expanduser().absolute()
    keys = FileKeys(parse_keys(file, field=field))
    if not keys and not allows_empty:
        hint = "list them under `keys`" if has_names(file) else "write one key per line"
        raise ConfigError(field, f"{path} contains no key", hint=hint)
    keys.path = file
    keys.field = field
    return keys


def parse_keys(file: Path, *, field: str) -> tuple[ApiKey, ...]:
    """The keys in `file`, possibly none. Raises ConfigError if it is unreadable or invalid."""
    keys = _parse_yaml(file) if has_names(file) else _parse_lines(file, field)
    if field == ADMIN_FIELD:
        for key in keys:
            if limits := sorted(key.model_fields_set - {"name", "sha256", "metrics"}):
                hint = "remove it: admin keys have no limits"
                problem = f"key `{key.name}` has {', '.join(limits)}, which `/admin` does not support"
                raise ConfigError(field, problem, hint=hint)
    return keys


def select_listed(keys: tuple[ApiKey, ...], content: bytes) -> tuple[ApiKey, ...]:
    """Those of `keys` that the `content` of an invalid file still has outside its comments, as a hash or in clear."""
    lines = [line.strip() for line in content.decode(errors="replace").splitlines()]
    lines = [line for line in lines if not line.startswith("#")]
    listed = {*map(hash_key, lines), *re.findall("[0-9a-f]{64}", re.sub(r"\s#.*", "", "\n".join(lines)))}
    return tuple(key for key in keys if key.sha256 in listed)


def has_names(file: Path) -> bool:
    """Whether `file` is YAML, which names its keys; those of a text file are numbered."""
    return file.suffix in (".yaml", ".yml", ".json")


def _parse_yaml(file: Path) -> tuple[ApiKey, ...]:
    document = read_document(file)
    return () if document.tree in ({}, {"keys": None}, {"keys": []}) else decode(KeyFile, document).keys


def _parse_lines(file: Path, field: str) -> tuple[ApiKey, ...]:
    try:
        lines = file.read_text(encoding="utf-8").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        problem = f"{file} cannot be read: {getattr(error, 'strerror', None) or 'not UTF-8'}"
        raise ConfigError(field, problem, hint="write one key per line") from None
    secrets = [line.strip() for line in lines if line.strip() and not line.lstrip().startswith("#")]
    hashes = map(hash_key, secrets)
    return tuple(ApiKey(name=f"key-{number}", sha256=sha256, metrics=True) for number, sha256 in enumerate(hashes, 1))


def find_key(given: str, keys: tuple[ApiKey, ...]) -> ApiKey | None:
    """The entry of `keys` that matches `given`; takes the same time for every wrong key."""
    hashed = hash_key(given)
    matches = [key for key in keys if hmac.compare_digest(hashed, key.sha256)]
    return matches[0] if matches else None


def check_exposure(host: str, keys: tuple[ApiKey, ...]) -> None:
    """Raises ConfigError if other machines can reach `host` and no API key is required."""
    if requires_key(keys) or is_loopback(host):
        return
    hint = "set `http.api_keys_file` to a file with one key per line"
    if (stored := get_stored_keys_plan(keys)) is not None:
        hint = f"run `{format_create_command(stored)}`, or {hint}"
    raise ConfigError("http.host", f"{host} is open to other machines and no API key is required", hint=hint)


def format_create_command(stored: StoredKeysPlan, *, is_admin: bool = False) -> str:
    """The command that gives the endpoint a key, for hints."""
    name = ["admin", "--admin"] if is_admin else ["app"]
    return shlex.join(["lmray", "keys", "create", *name, "--endpoint", stored.endpoint, "--store", stored.store])


def format_team_hint(stored: StoredKeysPlan) -> str:
    """How to get at the files and jobs of an endpoint without keys."""
    command = f"{format_create_command(stored)} --training --team {LOCAL_TEAM}"
    return f"run `{command}`; inference then needs a key too. `http.require_api_key: false` opens all routes"


def hash_key(key: str) -> str:
    """The SHA-256 of `key`, in hexadecimal."""
    return hashlib.sha256(key.encode()).hexdigest()

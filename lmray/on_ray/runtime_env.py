"""The user's runtime environment: the packages or the image in which every submission of lmray runs.

`resolve_runtime_env` finds it, and `apply_runtime_env` adds it to what lmray itself asks of Ray. Importing this module
imports no Ray.
"""

from __future__ import annotations

import base64
import io
import json
import os
import re
import tarfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import yaml

from lmray.common.redaction import has_secret, redact
from lmray.common.units import human_bytes
from lmray.errors import ConfigError, did_you_mean
from lmray.on_ray.private import JOB_CONFIG_VARIABLE
from lmray.store.storage.target import find_saved_cluster

RuntimeEnv = dict[str, Any]
"""In Ray's format."""
RuntimeEnvSource = str | os.PathLike[str] | Mapping[str, Any]
"""A runtime environment, or the path of a YAML or JSON file with one."""

FILE_VARIABLE = "LMRAY_RUNTIME_ENV"
INHERITED_VARIABLE = "LMRAY_INHERITED_VARIABLES"
"""In a job, the names of the user's `env_vars`. The job's other variables describe that one submission."""
PACKAGE_KEYS = ("pip", "uv", "conda", "py_executable", "image_uri")
"""The fields that say where a job's packages come from."""
ALLOWED_KEYS = ("pip", "uv", "conda", "image_uri", "env_vars", "config")
"""What a user may give. Ray would apply a `py_executable` to the workers, but not to the entrypoint."""
UPLOADED_SCHEME = "gcs://"
"""Starts the URI of what Ray has uploaded to the cluster."""
SETUP_TIMEOUT_KEY = "setup_timeout_seconds"
DEFAULT_SETUP_TIMEOUT_S = 600
"""Ray's own."""
UNLIMITED_SETUP_S = 3600
"""Stands in for a timeout of -1, so that a node which never answers is given up in the end."""
MAX_INLINE_BYTES = 64 * 2**10
"""Of compressed files in an entrypoint. Linux allows 128 KiB for an argument, and base64 adds a third."""
_NODE_VARIABLE = re.compile(r"\$\{\w+\}")
"""A reference that is expanded on the node."""
_RELATIVE_INCLUDE = re.compile(r'"((?:-[rce]|--requirement|--constraint|--editable)[ =]+[\w.][^":]*)"')
"""A line of a requirements file, as a JSON string, that names a relative path."""
_SELECTED = ContextVar[RuntimeEnv | None]("lmray_runtime_env", default=None)


@contextmanager
def use_runtime_env(source: RuntimeEnvSource) -> Iterator[None]:
    """Makes `source` the default of what is submitted within the block. Raises ConfigError if it is invalid."""
    token = _SELECTED.set(load_runtime_env(source))
    try:
        yield
    finally:
        _SELECTED.reset(token)


def resolve_runtime_env(source: RuntimeEnvSource | None = None, *, address: str | None = None) -> RuntimeEnv:
    """`source`, else that of `use_runtime_env`, else that of the job which this process belongs to, else the file
    `$LMRAY_RUNTIME_ENV`, else the one that is saved for the cluster at `address`; empty without any. Raises ConfigError
    if it is invalid."""
    if source is not None:
        return load_runtime_env(source)
    if (selected := _SELECTED.get()) is not None:
        return selected
    if inherited := select_inherited(read_own_runtime_env()):
        return inherited
    if path := os.environ.get(FILE_VARIABLE):
        return load_runtime_env(path)
    saved = find_saved_cluster(address) if address else None
    if saved is not None and saved.runtime_env:
        return load_runtime_env(saved.runtime_env)
    return {}


def read_own_runtime_env() -> RuntimeEnv:
    """The whole runtime environment of the submission whose entrypoint started this process; else empty."""
    return json.loads(os.environ.get(JOB_CONFIG_VARIABLE) or "{}").get("runtime_env") or {}


def select_inherited(own: Mapping[str, Any]) -> RuntimeEnv:
    """The part of a job's runtime environment that holds for the jobs which it submits."""
    inherited = {key: own[key] for key in PACKAGE_KEYS if own.get(key) and not needs_working_dir(key, own[key])}
    timeout_s = (own.get("config") or {}).get(SETUP_TIMEOUT_KEY)
    if inherited and timeout_s is not None:
        inherited["config"] = {SETUP_TIMEOUT_KEY: timeout_s}

    variables = own.get("env_vars") or {}
    if names := variables.get(INHERITED_VARIABLE):
        inherited["env_vars"] = {name: variables[name] for name in names.split(",") if name in variables}
    return inherited


def needs_working_dir(key: str, field: object) -> bool:
    """Whether a field of PACKAGE_KEYS refers to files of its own submission, as `uv run` does to its project."""
    if key == "py_executable":
        return not str(field).startswith("/") or " " in str(field)
    return "RAY_RUNTIME_ENV_CREATE_WORKING_DIR" in json.dumps(field)


def strip_node_variables(text: str) -> str:
    """`text` without its references to the nodes' variables, such as `${INDEX_LOGIN}`, which reveal no secret."""
    return _NODE_VARIABLE.sub("", text).replace("://:@", "://")


def has_packages(runtime_env: Mapping[str, Any]) -> bool:
    return any(runtime_env.get(key) for key in PACKAGE_KEYS)


def get_setup_timeout_s(runtime_env: Mapping[str, Any]) -> float:
    """How long a new node may take to install `runtime_env` before it starts a task."""
    if not has_packages(runtime_env):
        return 0.0
    timeout_s = (runtime_env.get("config") or {}).get(SETUP_TIMEOUT_KEY, DEFAULT_SETUP_TIMEOUT_S)
    return timeout_s if timeout_s > 0 else UNLIMITED_SETUP_S


def load_runtime_env(source: RuntimeEnvSource) -> RuntimeEnv:
    """Validates `source`, and reads the requirements file that it names. Raises ConfigError."""
    from ray.runtime_env import RuntimeEnv as RayRuntimeEnv  # a job's supervisor does without Ray

    if isinstance(source, Mapping):
        where = "runtime_env"
        fields = dict(source)
    else:
        where = f"runtime environment `{source}`"
        fields = _read_file(Path(source).expanduser(), where)
    fields.pop("_ray_commit", None)  # which an instance of Ray's own class has
    _check_fields(fields, where)

    try:
        parsed = RayRuntimeEnv(**fields).to_dict()
        runtime_env = json.loads(json.dumps({key: parsed[key] for key in fields if parsed.get(key)}))
    except (OSError, TypeError, ValueError) as error:
        raise ConfigError(where, f"Ray refuses it: {redact(str(error))}") from None
    _check_packages(runtime_env, where)
    _check_variables(runtime_env.get("env_vars", {}), where)
    return runtime_env


def _read_file(path: Path, where: str) -> RuntimeEnv:
    example = "a YAML file with a line such as `pip: requirements.txt`"
    try:
        with open(path, "rb") as file:  # of a stream, YAML's errors quote no line, which might hold a secret
            fields = yaml.safe_load(file)
    except OSError as error:
        hint = f"correct --runtime-env or {FILE_VARIABLE}, or run `lmray connect URL` again"
        raise ConfigError(where, f"cannot be read: {error.strerror}", allowed=example, hint=hint) from None
    except yaml.YAMLError as error:
        raise ConfigError(where, f"is not valid YAML: {error}", allowed=example) from None
    if not isinstance(fields, dict):
        raise ConfigError(where, "is not a mapping", allowed=example)

    # Ray looks for a requirements file in the working directory, but this file serves commands in any folder.
    for key in ("pip", "uv", "conda"):
        if isinstance(fields.get(key), str) and (path.parent / fields[key]).is_file():
            fields[key] = str(path.parent / fields[key])
    return fields


def _check_fields(fields: Mapping[str, Any], where: str) -> None:
    for key in fields:
        if key not in ALLOWED_KEYS:
            hint = did_you_mean(str(key), ALLOWED_KEYS) or "remove it; lmray uploads itself, the job and its plug-ins"
            raise ConfigError(where, f"has the field `{key}`", allowed=", ".join(ALLOWED_KEYS), hint=hint)

    sources = [key for key in PACKAGE_KEYS if fields.get(key)]
    if len(sources) > 1:
        raise ConfigError(where, f"has {' and '.join(sources)}", allowed="one of them")
    if not isinstance(fields.get("image_uri", ""), str):
        raise ConfigError(where, "its `image_uri` is not text", allowed="a name such as REGISTRY/lmray:TAG")


def _check_packages(runtime_env: RuntimeEnv, where: str) -> None:
    for key in runtime_env.keys() & PACKAGE_KEYS:
        if needs_working_dir(key, runtime_env[key]):
            allowed = "a list of packages, or the path of a requirements file on this machine"
            raise ConfigError(where, f"its `{key}` depends on a working directory", allowed=allowed)

        text = strip_node_variables(json.dumps(runtime_env[key]))
        if included := _RELATIVE_INCLUDE.search(json.dumps(runtime_env[key])):
            found = f"its `{key}` has the line `{redact(included[1])}`, whose files do not reach the nodes"
            raise ConfigError(where, found, hint="list all packages in one file, as `uv pip compile` does")
        if has_secret(text, {}):
            hint = "set it on the nodes, and refer to it as in https://${INDEX_LOGIN}@HOST/simple"
            raise ConfigError(where, f"its `{key}` holds a credential, which Ray shows to all its users", hint=hint)


def _check_variables(variables: Mapping[str, str], where: str) -> None:
    for name, value in variables.items():
        literal = strip_node_variables(value)
        names_key_file = name == "GOOGLE_APPLICATION_CREDENTIALS" and value.startswith("/")
        if not names_key_file and has_secret(literal, {name: literal}):
            hint = "set it on the nodes, by a Kubernetes Secret or an environment file (docs/clusters.md)"
            raise ConfigError(where, f"`env_vars.{name}` is a secret, which Ray shows to all its users", hint=hint)


def apply_runtime_env(users: Mapping[str, Any], entrypoint: str, own: Mapping[str, Any]) -> tuple[str, RuntimeEnv]:
    """The entrypoint and the runtime environment of a submission, from the user's environment and lmray's `own`, whose
    variables take precedence. Raises ConfigError if the submission has more files than can reach an image."""
    variables = dict(users.get("env_vars", {}))
    if variables:
        variables[INHERITED_VARIABLE] = ",".join(sorted(variables))
    combined = {**users, **own, "env_vars": variables | own.get("env_vars", {})}
    if not combined.get("image_uri"):
        return entrypoint, combined

    # Ray allows no upload beside an image. So lmray is the image's, and the entrypoint itself carries the files.
    if folder := combined.get("working_dir"):
        entrypoint = f'cd "$(mktemp -d)" && echo {_pack(Path(folder))} | base64 -d | tar -xzmof - && {entrypoint}'
    return entrypoint, {key: field for key, field in combined.items() if key in ALLOWED_KEYS}


def _pack(folder: Path) -> str:
    """The files of `folder` as a compressed tar archive in base64."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for path in sorted(folder.iterdir()):
            archive.add(path, arcname=path.name)
    if buffer.tell() > MAX_INLINE_BYTES:
        raise make_image_error(f"{human_bytes(buffer.tell())} of compressed files")
    return base64.b64encode(buffer.getvalue()).decode()


def make_image_error(what: str) -> ConfigError:
    """The error for files that cannot reach the containers of an image."""
    hint = "put data into a bucket and install plug-ins in the image, or use `pip` or `uv` instead of an image"
    return ConfigError("runtime_env.image_uri", f"Ray cannot upload {what} beside an image", hint=hint)

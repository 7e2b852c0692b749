"""Whether a Ray can do what lmray needs: by its version, and by the private names that it has.

Importing this module imports no Ray, so a version is checked before any import can fail on it.
"""

from __future__ import annotations

import dis
import inspect
import re
import sys
from collections.abc import Iterable, Mapping
from functools import cache
from importlib import metadata
from pkgutil import resolve_name
from typing import Any

from lmray.common.logs import get_logger
from lmray.errors import RemoteError

OLDEST_RAY = "2.60"
"""The oldest Ray that runs a job."""
OLDEST_RAY_FOR_COMMANDS = "2.58"
"""The oldest Ray on which jobs can be listed and stopped, and the store's commands run, as before a cluster's upgrade.
It is the lower bound in `pyproject.toml`, or pip would replace the Ray of a running cluster to install lmray there."""
NEWEST_RAY = "2.61"
"""The newest that is tested. A later one gets a warning."""
OLDEST_PYTHON = "3.14"
"""The oldest Python of a cluster that runs a job. It need not be this machine's."""
OLDEST_PYTHON_FOR_COMMANDS = "3.11"
"""The oldest Python for the other commands. Ruff keeps the package's syntax within it."""
COMMAND_KIND = "command"
"""The `lmray.kind` in the metadata of a remote command's submission."""
VERSIONS_PATH = "/api/v0/cluster_metadata"
INSTALL_HINT = f"run `pip install 'ray=={NEWEST_RAY}.*'`; on a cluster, do so on every node and restart Ray"
logger = get_logger(__name__)


def get_installed_version() -> str:
    """The version of the Ray that this process has imported, or would import."""
    return getattr(sys.modules.get("ray"), "__version__", None) or metadata.version("ray")


def check_installed_ray(*, is_command: bool = False, warn: bool = True) -> None:
    """Raises RemoteError if this machine's Ray is too old. A driver can join only a cluster of its own version, so this
    checks the cluster too.

    Args:
        is_command: Whether Ray is needed only for a command, and not for a job.
        warn: Whether to warn of an untested Ray.
    """
    version = get_installed_version()
    _refuse_old_ray("this machine", version, is_command=is_command, hint=INSTALL_HINT)
    if warn:
        _warn_of_new_ray("this machine", version)


def check_versions(where: str, versions: Mapping[str, Any], kind: str | None = None) -> None:
    """Raises RemoteError if the `versions` that a cluster reports at VERSIONS_PATH are too old for a job, or for a
    command if `kind` is COMMAND_KIND. Warns of an untested Ray."""
    is_command = kind == COMMAND_KIND
    oldest = OLDEST_PYTHON_FOR_COMMANDS if is_command else OLDEST_PYTHON
    python = versions.get("pythonVersion", oldest)
    if _parse_version(python) < _parse_version(oldest):
        hint = "the job runs there with the cluster's own Python: update it, or submit to another cluster"
        raise RemoteError(where, f"runs Python {python}", allowed=f"Python {oldest} or later", hint=hint)

    if ray := versions.get("rayVersion"):
        hint = f"run `pip install 'ray=={NEWEST_RAY}.*'` on every node and restart Ray, or use another cluster"
        _refuse_old_ray(where, ray, is_command=is_command, hint=hint)
        _warn_of_new_ray(where, ray)


def _refuse_old_ray(where: str, version: str, *, is_command: bool, hint: str) -> None:
    oldest = OLDEST_RAY_FOR_COMMANDS if is_command else OLDEST_RAY
    if _parse_version(version) < _parse_version(oldest):
        allowed = f"Ray {OLDEST_RAY} or later for jobs, and {OLDEST_RAY_FOR_COMMANDS} or later for other commands"
        raise RemoteError(where, f"runs Ray {version}", allowed=allowed, hint=hint)


def _warn_of_new_ray(where: str, version: str) -> None:
    if _parse_version(version) > _parse_version(NEWEST_RAY):
        warn_once(f"{where} runs Ray {version}; lmray is tested with {OLDEST_RAY} to {NEWEST_RAY}")


def _parse_version(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall(r"\d+", version)[:2])


@cache
def warn_once(text: str) -> None:
    logger.warning(text)


def require_names(names: Iterable[str], consequence: str, *, hint: str = INSTALL_HINT) -> None:
    """Raises RemoteError unless this Ray has all the private `names`.

    Args:
        names: In the form of `has_name`.
        consequence: Completes the sentence "Ray lacks NAME, so ...".
    """
    for name in names:
        if not has_name(name):
            found = f"lacks `{name}`, so {consequence}"
            allowed = f"Ray {OLDEST_RAY} to {NEWEST_RAY}"
            raise RemoteError(f"Ray {get_installed_version()}", found, allowed=allowed, hint=hint)


def has_name(name: str) -> bool:
    """Whether `module:attribute.attribute` exists. Imports the module.

    The last part may also be a function's parameter, a class's field, or an attribute that its `__init__` sets.
    """
    module, _, path = name.partition(":")
    owner_path, _, last = path.rpartition(".")
    try:
        owner = resolve_name(f"{module}:{owner_path}")
    except (ImportError, AttributeError):
        return False

    if inspect.isfunction(owner):
        return last in inspect.signature(owner).parameters
    if hasattr(owner, last):
        return True
    return inspect.isclass(owner) and last in _list_instance_attributes(owner)


def _list_instance_attributes(cls: type) -> set[str]:
    """The attributes that only an instance of `cls` has. They are read from the class, since Ray's objects cannot be
    made outside of the process that they belong to."""
    names = {*getattr(cls, "__dataclass_fields__", ()), *getattr(cls, "model_fields", ())}
    if inspect.isfunction(cls.__init__):
        instructions = dis.get_instructions(cls.__init__)
        names.update(one.argval for one in instructions if one.opname == "STORE_ATTR")
    return names

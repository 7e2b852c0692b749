"""Whether a Ray can do what a job needs: by its version, and by the private names that it has.

Importing this module imports no Ray, so a version is checked before any import can fail on it.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from importlib import metadata
from pkgutil import resolve_name
from typing import Any

from lmray.common.logs import get_logger
from lmray.errors import RemoteError

OLDEST_RAY = "2.58"
OLDEST_RAY_BY_KIND = {"serve": "2.60"}
"""The kinds of job that need a later one. Ray Serve's `max_surge_percent` came with 2.60."""
NEWEST_RAY = "2.61"
"""The newest that is tested. A later one gets a warning."""
VERSIONS_PATH = "/api/v0/cluster_metadata"
MIN_VERSIONS = {"Python": ("pythonVersion", "3.11"), "Ray": ("rayVersion", OLDEST_RAY)}
"""Minimum versions on the cluster, where the job runs; they need not match this machine's."""
INSTALL_HINT = f"run `pip install 'ray=={NEWEST_RAY}.*'`; on a cluster, do so on every node and restart Ray"
logger = get_logger(__name__)


def get_installed_version() -> str:
    """The version of the Ray that this process has imported, or would import."""
    return getattr(sys.modules.get("ray"), "__version__", None) or metadata.version("ray")


def check_installed_ray(kind: str | None = None, *, warn: bool = True) -> None:
    """Raises RemoteError if this machine's Ray is too old for a job of `kind`, or for any job. A driver can join only a
    cluster of its own version, so this checks the cluster too. `warn`: of an untested Ray."""
    version = get_installed_version()
    _refuse_old_ray("this machine", version, kind, hint=INSTALL_HINT)
    if warn:
        _warn_of_new_ray("this machine", version)


def check_versions(where: str, versions: Mapping[str, Any], kind: str | None = None) -> None:
    """Raises RemoteError if the `versions` that a cluster reports at VERSIONS_PATH are too old for a job of `kind`, or
    for any job. Warns of an untested Ray."""
    hint = "the job runs there with the cluster's own Python and Ray: update them, or submit to another cluster"
    key, oldest = MIN_VERSIONS["Python"]
    if _parse_version(versions.get(key, oldest)) < _parse_version(oldest):
        raise RemoteError(where, f"runs Python {versions[key]}", allowed=f"Python {oldest} or later", hint=hint)

    key, _ = MIN_VERSIONS["Ray"]
    if key in versions:
        _refuse_old_ray(where, versions[key], kind, hint=hint)
        _warn_of_new_ray(where, versions[key])


def _refuse_old_ray(where: str, version: str, kind: str | None, *, hint: str) -> None:
    oldest = OLDEST_RAY_BY_KIND.get(kind or "", OLDEST_RAY)
    if _parse_version(version) >= _parse_version(oldest):
        return
    allowed = f"Ray {oldest} or later"
    if kind in OLDEST_RAY_BY_KIND:
        allowed += f" for a job of kind `{kind}`"
    raise RemoteError(where, f"runs Ray {version}", allowed=allowed, hint=hint)


def _warn_of_new_ray(where: str, version: str) -> None:
    if _parse_version(version) > _parse_version(NEWEST_RAY):
        warn_once(f"{where} runs Ray {version}; lmray is tested with {OLDEST_RAY} to {NEWEST_RAY}")


def _parse_version(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall(r"\d+", version)[:2])


@cache
def warn_once(text: str) -> None:
    logger.warning(text)


@dataclass(frozen=True)
class Feature:
    """Something that lmray does through private names of Ray."""

    names: tuple[str, ...]
    """Each is `module:attribute.attribute`. The last part may also be a dataclass's field or a function's parameter."""
    loss: str
    """What happens without them. It completes the sentence "Ray lacks NAME, so ..."."""

    def is_available(self) -> bool:
        """Whether this Ray has all the names. If not, warns once in each process."""
        missing = self._find_missing()
        if missing is not None:
            warn_of_missing(missing, self.loss)
        return missing is None

    def require(self) -> None:
        """Raises RemoteError unless this Ray has all the names. For a feature without a safe fallback."""
        missing = self._find_missing()
        if missing is not None:
            allowed = f"Ray {OLDEST_RAY} to {NEWEST_RAY}"
            found = f"lacks `{missing}`, so {self.loss}"
            raise RemoteError(f"Ray {get_installed_version()}", found, allowed=allowed, hint=INSTALL_HINT)

    def _find_missing(self) -> str | None:
        return next((name for name in self.names if not has_name(name)), None)


def warn_of_missing(name: str, loss: str) -> None:
    warn_once(f"Ray {get_installed_version()} lacks `{name}`, so {loss}")


def has_name(name: str) -> bool:
    """Whether a name in the form of `Feature.names` exists. Imports its module."""
    module, _, path = name.partition(":")
    owner_path, _, last = path.rpartition(".")
    try:
        owner = resolve_name(f"{module}:{owner_path}")
    except (ImportError, AttributeError):
        return False

    if inspect.isfunction(owner):
        return last in inspect.signature(owner).parameters
    return hasattr(owner, last) or last in getattr(owner, "__dataclass_fields__", ())

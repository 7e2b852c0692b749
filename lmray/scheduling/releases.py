"""The rule that one cluster runs one release of lmray.

Every job decides for itself whose turn it is, and the jobs agree only if they decide by the same rules. A release is a
minor version, such as 0.6: its patch versions and development versions may share a cluster.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

VERSION_KEY = "lmray.version"
"""The key for the version of lmray in the metadata of a Ray job, and in the `user_config` of an endpoint's gateways."""
MAX_NAMED = 20


@dataclass(frozen=True)
class Workload:
    """An unfinished job or a deployed endpoint."""

    label: str
    """How a message names the workload, such as "job `router-1f2e`"."""
    version: str
    """The version of lmray that it runs. Empty if the workload does not say, which no workload of this release does."""


def is_same_release(version: str, other: str) -> bool:
    return version.split(".")[:2] == other.split(".")[:2]


def explain_other_releases(version: str, workloads: Iterable[Workload]) -> str | None:
    """Returns why a new job with lmray `version` may not join a cluster's `workloads`, or None if it may."""
    others = [workload for workload in workloads if not is_same_release(version, workload.version)]
    if not others:
        return None

    names = ", ".join(f"{other.label} ({other.version or 'unknown version'})" for other in others[:MAX_NAMED])
    if len(others) > MAX_NAMED:
        names += f" and {len(others) - MAX_NAMED} more"
    return f"starts no job of lmray {version} while it runs another release: {names}"

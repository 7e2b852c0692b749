"""The job of a run folder: what began there, and whether it is the same one."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, TypeVar

import yaml

from lmray.config import Document, decode, identity
from lmray.errors import ConfigError
from lmray.job.base import Job
from lmray.runs.archive import HINT

AnyJob = TypeVar("AnyJob", bound=Job)


def begun_job(kind: type[AnyJob], path: Path) -> AnyJob | None:
    """The job in file `path`, if there is one. Raises ConfigError where it is spoilt."""
    if not path.is_file():
        return None
    try:
        return decode(kind, Document(str(path), yaml.safe_load(path.read_text(encoding="utf-8"))))
    except (yaml.YAMLError, ConfigError):
        raise ConfigError(str(path), "is spoilt: it is no job", hint=HINT) from None


def check_same(what: str, before: Job | None, now: Job, *, but: Collection[str]) -> None:
    """Raises ConfigError, naming `what`, where `now` would compute something else than `before` did; `but`: dotted keys
    that may be others."""
    if before is not None and (changed := sorted(_differences(identity(before), identity(now), "", but))):
        raise ConfigError(what, f"is already there with another {', '.join(changed)}", hint=HINT)


def _differences(before: Any, now: Any, key: str, but: Collection[str]) -> Iterator[str]:
    if key in but:
        return
    if isinstance(before, dict) and isinstance(now, dict):
        for name in {*before, *now}:
            yield from _differences(before.get(name), now.get(name), f"{key}.{name}".lstrip("."), but)
    elif before != now:
        yield key

"""The job stored in a run folder, and the check that a job matches it."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, TypeVar

import yaml

from lmray.config import Document, decode, dump_for_run_key
from lmray.errors import ConfigError
from lmray.job.base import Job
from lmray.runs.archive import RESTART_HINT

AnyJob = TypeVar("AnyJob", bound=Job)


def load_stored_job(kind: type[AnyJob], path: Path) -> AnyJob | None:
    """The job in the file `path`, if it exists. Raises ConfigError if it is corrupt."""
    if not path.is_file():
        return None
    try:
        return decode(kind, Document(str(path), yaml.safe_load(path.read_text(encoding="utf-8"))))
    except (yaml.YAMLError, ConfigError):
        raise ConfigError(str(path), "is corrupt: not a valid job", hint=RESTART_HINT) from None


def check_same(what: str, stored: Job | None, job: Job, *, ignore: Collection[str]) -> None:
    """Raises ConfigError at `what` if `job` would compute something else than `stored`; the dotted keys in `ignore` may
    differ."""
    if stored is not None and (
        changed := sorted(_find_differences(dump_for_run_key(stored), dump_for_run_key(job), "", ignore))
    ):
        raise ConfigError(what, f"already exists with a different {', '.join(changed)}", hint=RESTART_HINT)


def _find_differences(before: Any, now: Any, key: str, but: Collection[str]) -> Iterator[str]:
    if key in but:
        return
    if isinstance(before, dict) and isinstance(now, dict):
        for name in {*before, *now}:
            yield from _find_differences(before.get(name), now.get(name), f"{key}.{name}".lstrip("."), but)
    elif before != now:
        yield key

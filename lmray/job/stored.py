"""The job that a run has stored, and the values that the run keeps.

A stored job has the value of every field, and says which fields the user wrote. lmray chose all others. A run keeps
those values when the same command is given again, even if a default has changed since.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeGuard, TypeVar

import yaml

from lmray.common.redaction import shorten_urls
from lmray.config import ComponentConfig, Config, Document, OmitFromRunKey, decode, dump, dump_written
from lmray.config.annotations import Place, join_place, walk_fields
from lmray.config.decode import open_sections
from lmray.config.plugins import DIGEST_KEY, find_plugins
from lmray.config.tree import get_value, remove_value
from lmray.config.writer import to_yaml
from lmray.errors import ArtifactError, ConfigError, RunConflictError
from lmray.job.base import Job
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.storage.files import write_atomic
from lmray.store.storage.urls import restore_urls, store_urls
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.jobs import WRITTEN_KEY, upgrade_job

AnyConfig = TypeVar("AnyConfig", bound=Config)
AnyJob = TypeVar("AnyJob", bound=Job)

NEVER_KEPT = ("storage", "resources", "max_concurrent_trials", "trust_remote_code")
"""A run resumes on other hardware, and only the user's own job can allow a model's code to run."""


@dataclass(frozen=True)
class StoredJob:
    """A job, or the config of a pipeline's step, as it is stored."""

    values: Mapping[str, Any]
    written: tuple[str, ...]
    """The dotted keys that the user wrote. The sections around such a key count as written too."""

    @classmethod
    def from_job(cls, job: Config, earlier: StoredJob | None = None) -> StoredJob:
        """Describes `job`. A value that it has kept from the `earlier` record of its run still counts as chosen."""
        values = dump(job)
        chosen = job.choices.keys if isinstance(job, Job) else ()
        written = []
        for place in _list_written_places(job):
            is_kept = earlier is not None and earlier.has_chosen(place, _get(values, place))
            if not is_kept and join_place(place) not in chosen:
                written.append(join_place(place))
        return cls(values, tuple(written))

    def is_written(self, place: Place) -> bool:
        return has_key(self.written, join_place(place))

    def has_chosen(self, place: Place, value: object) -> bool:
        """Whether lmray chose `value` for the field at `place`."""
        return (
            _holds(self.values, place)
            and not self.is_written(place)
            and shorten_urls(_get(self.values, place)) == shorten_urls(value)
        )

    def with_short_urls(self, storage: str | None) -> StoredJob:
        """This job as it is written to a file. Its whole URLs go to the store at `storage`."""
        return replace(self, values=store_urls(self.values, storage))

    def with_whole_urls(self, storage: str | None = None, near: Path | None = None) -> StoredJob:
        """This job with its whole URLs, from the store at `storage`, its own store, or that of the file `near`."""
        return replace(self, values=restore_urls(self.values, storage or self.values.get("storage"), near))

    def to_yaml(self) -> str:
        record = with_format({**self.values, WRITTEN_KEY: list(self.written)})
        return to_yaml(record)


def _list_written_places(job: Config) -> list[Place]:
    """The innermost fields that are set in `job`."""
    tree = dump_written(job)
    places = [place for place, _, _ in walk_fields(job) if _holds(tree, place)]
    parents = {place[:end] for place in places for end in range(len(place))}
    return [place for place in places if place not in parents]


def list_written_keys(job: Config) -> list[str]:
    return list(map(join_place, _list_written_places(job)))


def has_key(keys: Iterable[str], wanted: str) -> bool:
    """Whether `wanted`, or a field within it, is among the dotted `keys`."""
    return any(f"{key}.".startswith(f"{wanted}.") for key in keys)


def _get(tree: object, place: Place) -> Any:
    return get_value(tree, [str(key) for key in place])


def _holds(tree: object, place: Place) -> bool:
    section = _get(tree, place[:-1])
    return isinstance(section, dict) and place[-1] in section


def parse_stored_job(content: bytes | str, where: str) -> StoredJob:
    """Returns the job in the `content` of a stored job file. Raises ArtifactError at `where` if that is corrupt."""
    try:
        record = yaml.safe_load(content)
    except (yaml.YAMLError, ValueError):
        record = None
    if not isinstance(record, dict):
        raise ArtifactError(where, "is corrupt: not a valid job", hint=f"remove it; {RESTART_HINT}")
    values, written = upgrade_job(record, where)
    return StoredJob(values, tuple(written))


def read_stored_job(folder: Path) -> StoredJob | None:
    """Returns the job of the run in `folder`, if it has one. Raises like `parse_stored_job`."""
    path = folder / RunFolder.JOB
    return parse_stored_job(path.read_bytes(), str(path)).with_whole_urls(near=path) if path.is_file() else None


def write_stored_job(folder: Path, job: Job, *, resumes: bool = True) -> None:
    """Stores `job` in its run's folder. Unless it `resumes` the run there, it has kept none of that run's values."""
    earlier = None
    if resumes:
        with suppress(ArtifactError):  # the corrupt file is replaced
            earlier = read_stored_job(folder)
    write_atomic(folder / RunFolder.JOB, StoredJob.from_job(job, earlier).with_short_urls(job.storage).to_yaml())


def keep_chosen_values(job: AnyConfig, stored: StoredJob | None) -> AnyConfig:
    """Returns `job` with the values that lmray chose for the `stored` job, in the fields that neither of them has
    written. A written value that `job` no longer has is not kept: that field gets today's default."""
    if stored is None or stored.values.get("kind") != getattr(job, "kind", None):
        return job

    stored = stored.with_whole_urls(getattr(job, "storage", None))
    values = list(_list_kept(job, dump(job), stored, (), is_written=True, skips_placement=True))
    with suppress(ConfigError):
        return _with_values(job, values)

    # Some values do not suit what the job has written. So it is another job, which differs from the run in those.
    for value in values:
        with suppress(ConfigError):
            job = _with_values(job, [value])
    return job


def _list_kept(
    section: Config, now: Mapping[str, Any], stored: StoredJob, place: Place, *, is_written: bool, skips_placement: bool
) -> Iterator[tuple[Place, Any]]:
    """Yields the place and the stored value of each chosen field that differs from today's value.

    Args:
        section: The part of the job at `place`. `now` is its dump, and `is_written` says whether the job has it.
        skips_placement: Whether to leave out the fields that do not affect the result.
    """
    before = _get(stored.values, place)
    for name, field in type(section).model_fields.items():
        is_placement = name in NEVER_KEPT or OmitFromRunKey() in field.metadata
        if name not in before or (is_placement and skips_placement):
            continue

        value = getattr(section, name)
        field_place = (*place, name)
        is_set = is_written and name in section.model_fields_set
        is_chosen = not is_set and not stored.is_written(field_place)
        if is_chosen and not _is_same_class(value, before[name]):
            if name not in now or shorten_urls(now[name]) != shorten_urls(before[name]):
                yield field_place, before[name]
            continue

        for inner_place, inner in _list_sections(value, field_place):
            if _is_same_class(inner, _get(stored.values, inner_place)):
                inner_now = _get(now, inner_place[len(place) :])
                inner_now = inner_now if isinstance(inner_now, dict) else {}  # a fixed number of workers is no mapping
                yield from _list_kept(
                    inner, inner_now, stored, inner_place, is_written=is_set, skips_placement=skips_placement
                )


def _list_sections(value: object, place: Place) -> list[tuple[Place, object]]:
    """What the field at `place` holds: its value, or the items of a list or a mapping."""
    if isinstance(value, tuple):
        return [((*place, index), item) for index, item in enumerate(value)]
    if isinstance(value, dict):
        return [((*place, key), item) for key, item in value.items()]
    return [(place, value)]


def _is_same_class(value: object, tree: object) -> TypeGuard[Config]:
    """Whether `value` is a section, and `tree` the dump of a section of its class."""
    if not (isinstance(value, Config) and isinstance(tree, dict)):
        return False
    if isinstance(value, ComponentConfig):
        return tree.get("name") == value.name
    return not isinstance(value, Job) or tree.get("kind") == value.kind


def _with_values(job: AnyConfig, values: Iterable[tuple[Place, Any]]) -> AnyConfig:
    changes = list(values)
    if not changes:
        return job

    tree = dump_written(job)
    for place, value in changes:
        open_sections(tree, job, place[:-1])
        _get(tree, place[:-1])[place[-1]] = value
    kept = decode(type(job), Document("the stored job", tree))
    return kept.with_choices(job.choices) if isinstance(job, Job) and isinstance(kept, Job) else kept


def restore_job(kind: type[AnyJob], stored: StoredJob, document: Document) -> AnyJob:
    """Returns the job that has all `stored` values, and has set only those that were written or are no default today.

    Raises:
        ConfigError: The values are invalid. `document` gives the error the lines of their file.
    """
    whole = decode(kind, Document(document.source, dict(stored.values), document.lines))
    tree = deepcopy(dict(stored.values))
    for place, _, _ in walk_fields(whole):
        if not stored.is_written(place):
            remove_value(tree, place)

    # The values decide. If the file was edited, its list of written keys may no longer lead to them.
    with suppress(ConfigError):
        job = decode(kind, Document(document.source, tree))
        job = _with_values(job, _list_kept(job, dump(job), stored, (), is_written=True, skips_placement=False))
        if dump(job) == dump(whole):
            return job
    return whole


def load_stored_job(kind: type[AnyJob], path: Path, storage: str | None = None) -> AnyJob | None:
    """The job in the file `path`, if it exists. Imports no plug-in. Raises ConfigError if it is corrupt, or if it
    has a plug-in that this process has not loaded, or with other source. `storage` is the file's store, for a copy
    that was taken out of it."""
    if not path.is_file():
        return None
    try:
        stored = parse_stored_job(path.read_bytes(), str(path)).with_whole_urls(storage, path)
        values = _without_missing_trackers(stored.values)
        if (name := next(_find_missing_plugins(values), None)) is None:
            return restore_job(kind, StoredJob(values, stored.written), Document(str(path), {}))
        found = f"was started with the plug-in `{name}`, whose source has changed or which the job no longer has"
    except ArtifactError as error:
        found = error.found
    except ConfigError as error:  # a search space names plug-ins without their digest
        found = error.found if "plug-in" in error.found else "is corrupt: not a valid job"
    raise RunConflictError(str(path), found, hint=RESTART_HINT)


def _find_missing_plugins(tree: Any) -> Iterator[str]:
    digest = tree.get(DIGEST_KEY) if isinstance(tree, dict) else None
    if digest is not None and all(plugin.digest != digest for plugin in find_plugins(tree.get("name"))):
        yield str(tree.get("name"))
    if isinstance(tree, dict | list):
        parts = tree.values() if isinstance(tree, dict) else tree
        for part in parts:
            yield from _find_missing_plugins(part)


def _without_missing_trackers(tree: Any) -> Any:
    """Trackers do not affect the result, so a run resumes without them, or with their new source."""
    job = tree.get("job") if isinstance(tree, dict) else None
    if not isinstance(job, dict) or not isinstance(trackers := job.get("report_to"), list):
        return tree
    return tree | {"job": job | {"report_to": [one for one in trackers if not any(_find_missing_plugins(one))]}}

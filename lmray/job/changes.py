"""Whether a job is the job of a stored run. Runs, sweeps, federations and a pipeline's steps all ask `list_changes`.

The answer comes from comparing values, and never from a stored key. So a key is only an id, and a default can change.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from lmray.common.redaction import shorten_urls
from lmray.config import Config, OmitFromRunKey, dump
from lmray.config.annotations import find_annotated, join_place, walk_fields
from lmray.errors import RunChangedError, RunConflictError
from lmray.models.merge_rounding import ROUNDED
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.runs.changes import describe_edit, describe_fields, describe_rows, join_some
from lmray.store.upgrade.plans import read_source_rows

SOURCES = ("*.source",)
"""The fields that hold the location of content which is compared by its digest."""
DIGESTED_PARTS = ("model", "data")
DURATION_FIELDS = ("train.max_steps:", "train.num_train_epochs:")
"""Fields that users change to train for longer."""
_ARTIFACT = re.compile(r"artifact:(?P<name>[^@]+)(@(?P<version>[0-9a-f]{8,})|@[a-z]+)?")


def list_changes(
    stored: Mapping[str, Any], job: Config, *, now: Mapping[str, Any] | None = None, ignore: Collection[str] = ()
) -> list[str]:
    """Returns the dotted keys at which `job` differs from the `stored` values. A list counts as one value.

    Args:
        stored: The values of the stored job, as a tree or by dotted key.
        job: The job that is to continue the stored one, with the values that its run keeps.
        now: The values of `job` in the form of `stored`. The default is its dump.
        ignore: The dotted keys that may differ, as patterns with `*`. A field marked `OmitFromRunKey` always may.
    """
    marked = [join_place(place) for place, _, _ in find_annotated(job, OmitFromRunKey)]
    fields = walk_fields(job)
    unwritten = {join_place(place) for place, section, name in fields if name not in section.model_fields_set}
    comparison = _Comparison([*ignore, *marked], unwritten)
    now = dump(job) if now is None else now
    return sorted(comparison.find_differences(shorten_urls(stored), shorten_urls(now), ""))  # a record has either form


@dataclass(frozen=True)
class _Comparison:
    ignored: Collection[str]
    unwritten: Collection[str]

    def find_differences(self, before: object, now: object, key: str) -> Iterator[str]:
        if before == now or any(fnmatchcase(f"{key}.", f"{pattern}.*") for pattern in self.ignored):
            return

        if isinstance(before, Mapping) and isinstance(now, Mapping):
            for name in {*before, *now}:
                if not self._is_new_field(before, key, name):
                    yield from self.find_differences(before.get(name), now.get(name), _join(key, name))
        elif isinstance(before, list) and isinstance(now, list) and len(before) == len(now):
            for index, (old_item, new_item) in enumerate(zip(before, now, strict=True)):
                if any(self.find_differences(old_item, new_item, f"{key}.{index}")):
                    yield key
                    return
        elif not _is_pinned(before, now) and not _is_kept_merge(key, before, now):
            yield key

    def _is_new_field(self, before: Mapping[str, Any], key: str, name: str) -> bool:
        """Whether `name` belongs to a field that the stored section `before` at `key` does not know, and that the job
        leaves at its default. If `name` is dotted, the outermost unknown field counts."""
        if name in before:
            return False
        parts = name.split(".")
        for end in range(1, len(parts) + 1):
            outer = ".".join(parts[:end])
            if outer in before:
                return False
            if not any(known.startswith(f"{outer}.") for known in before):
                return _join(key, outer) in self.unwritten
        return False


def _join(key: str, name: str) -> str:
    return f"{key}.{name}" if key else name


def _is_pinned(before: object, now: object) -> bool:
    """A resumed job names the version that its stage was resolved to. Whether that is the stored run's version is a
    matter of content, which the digests of its inputs decide."""
    if not (isinstance(before, str) and isinstance(now, str)):
        return False
    old = _ARTIFACT.fullmatch(before)
    new = _ARTIFACT.fullmatch(now)
    return bool(old and new and old["name"] == new["name"] and bool(old["version"]) != bool(new["version"]))


def _is_kept_merge(key: str, before: object, now: object) -> bool:
    """A resumed job names the rounded merge that its run began on. The digest of the model decides here too."""
    return key.endswith(".revision") and before is None and now == ROUNDED


def differs_only_in_sources(stored: Config, job: Config, *, ignore: Collection[str]) -> bool:
    """Whether `job` names other places than `stored` for its data or models, and has the same settings otherwise."""
    values = dump(stored)
    return bool(list_changes(values, job, ignore=ignore)) and not list_changes(values, job, ignore=[*ignore, *SOURCES])


def check_same(what: str, stored: Config | None, job: Config, *, ignore: Collection[str]) -> None:
    """Raises RunChangedError at `what` if `job` has other settings than `stored`.

    Other sources alone are only a RunConflictError. They may have the same content, which the caller compares first.
    """
    if stored is None or not (changed := list_changes(dump(stored), job, ignore=ignore)):
        return

    found = f"already exists with a different {', '.join(changed)}"
    if differs_only_in_sources(stored, job, ignore=ignore):
        raise RunConflictError(what, found, hint=f"name the sources as before; {RESTART_HINT}")
    raise RunChangedError(what, found, hint=RESTART_HINT)


def check_same_plan(
    stored: Mapping[str, Any],
    current: Mapping[str, Any],
    job: Config,
    folder: Path,
    *,
    ignore: Collection[str] = (),
    extra_keys: Sequence[str] = (),
) -> None:
    """Raises RunChangedError, naming the differences, unless `job` can resume the run in `folder`.

    Args:
        stored: The run's plan, with the job's `fields` by dotted key, and `model` and `data` with a `digest` each. The
            same model and data read from another location count as unchanged.
        current: The same parts of the plan of `job`, and its `name`.
        ignore: The fields that may differ.
        extra_keys: Further keys of both plans that must be equal.
    """
    before = shorten_urls(stored["fields"])
    now = shorten_urls(current["fields"])
    others = [key for key in extra_keys if stored[key] != current[key]]
    has_same_inputs = all(stored[part]["digest"] == current[part]["digest"] for part in DIGESTED_PARTS)
    if has_same_inputs and not others and not list_changes(before, job, now=now, ignore=[*ignore, *SOURCES]):
        return

    settings = []
    for key in list_changes(before, job, now=now, ignore=ignore if has_same_inputs else ()):
        settings += describe_fields(before.get(key), now.get(key), key)
    data = _describe_data(stored["data"], current["data"], settings)
    changed = [*data, *settings]
    if stored["model"]["digest"] != current["model"]["digest"]:
        changed.append("model digest")
    changed += others

    only_longer = all(change.startswith(DURATION_FIELDS) for change in changed)
    hint = (only_longer and _suggest_further_training(current["name"], folder)) or RESTART_HINT
    problem = f"already exists with different {'data' if data else 'settings'}: {join_some(changed)}"
    raise RunChangedError(f"run `{current['name']}`", problem, hint=hint)


def _describe_data(stored: Mapping[str, Any], current: Mapping[str, Any], settings: Sequence[str]) -> list[str]:
    if stored["digest"] == current["digest"]:
        return []
    source_rows = current.get("source_rows", {})
    if changes := describe_rows(read_source_rows(stored), source_rows):
        return changes

    # The digest also covers how the rows are mapped, split and tokenized, so a setting may explain it.
    if any(change.startswith(DIGESTED_PARTS) for change in settings):
        return []
    return [describe_edit(source_rows)]


def _suggest_further_training(name: str, folder: Path) -> str | None:
    """A hint on training further from the run's artifact, or None if it registered none."""
    run = RunFolder(folder)
    artifact = run.read_result(hint=RESTART_HINT).get("artifact") if run.is_finished else None
    overrides = f"name={name}-2 model.source=artifact:{artifact}"
    return artifact and f"`{overrides}` continues training from its result; {RESTART_HINT}"

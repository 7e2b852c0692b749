"""Reads a store for a removal. A read error must never look like an empty folder or an empty record."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NoReturn

import yaml

from lmray.errors import ArtifactError
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.store import Store, read_all
from lmray.store.upgrade.formats import split_format

Stamp = tuple[int | str, ...]
MOVE_COMMANDS = {"": "mv", "s3": "aws s3 mv", "gs": "gcloud storage mv"}
"""The shell command that renames a file of a store, by the scheme of the store's URL."""
_YAML_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


class StoreReader:
    """Lists and reads a store, and caches the records.

    A removal reads the store twice, before and after its user has agreed. With the same reader, the second pass repeats
    the listings, but reads only the records that have changed.
    """

    def __init__(self, store: Store):
        self.store = store
        self._stamps: dict[str, Stamp] = {}
        self._contents: dict[str, bytes] = {}

    def list(self, prefix: str, *, skipped: Collection[str] = ()) -> Mapping[str, Stamp]:
        """Returns the stamp of each key below the top-level folder `prefix`, sorted by key.

        Hidden subfolders and the `skipped` subfolders are left out.
        """
        store = self.store

        def is_wanted(name: str) -> bool:
            return name not in skipped and not name.startswith(".")

        with explain_read_errors(store):
            listing = store.snapshot(prefix)
            if isinstance(store, FileStore):
                _check_links(store.root / prefix, is_wanted)

                # List each subfolder separately. A single listing would not follow the link to a run or an artifact
                # that was moved to another disk.
                entries = store.scan(prefix)
                keys = [f"{prefix}/{name}" for name in filter(is_wanted, entries.stamps)]
                for name in filter(is_wanted, entries.folders):
                    keys += store.list(f"{prefix}/{name}")
            else:
                keys = [key for key in listing.list(prefix) if is_wanted(key.split("/")[1])]
            stamps = {key: stamp for key in sorted(keys) if (stamp := listing.stamp(key)) is not None}

        for key, stamp in stamps.items():
            if self._stamps.get(key) != stamp:
                self._contents.pop(key, None)
        self._stamps |= stamps
        return stamps

    def read_listed(self, keys: Collection[str]) -> dict[str, bytes]:
        """Like `read`, for keys that `list` has just returned. A file that has not changed comes from the cache."""
        self._contents |= self.read(key for key in keys if key not in self._contents)
        return {key: self._contents[key] for key in keys if key in self._contents}

    def read(self, keys: Iterable[str]) -> dict[str, bytes]:
        """Returns the content of each of `keys`. A key that does not exist is left out."""
        with explain_read_errors(self.store):
            return read_all(self.store, keys)

    def parse(self, key: str, content: bytes) -> dict[str, Any]:
        """Parses a JSON or YAML file, and returns its fields without the format number.

        Raises ArtifactError unless the file holds a mapping of a known format. Another format may have references that
        this code would miss.
        """
        try:
            tree = yaml.load(content, _YAML_LOADER) if key.endswith(".yaml") else json.loads(content)
        except (yaml.YAMLError, ValueError):
            tree = None
        if not isinstance(tree, dict):
            raise self.make_damage_error(key)
        _, fields = split_format(tree, f"{self.store.location}/{key}")
        return fields

    def refuse(self, key: str, content: bytes) -> NoReturn:
        """Raises ArtifactError for a record that cannot be decoded. A record of an unknown format is not called
        corrupt, since its user would then set it aside."""
        self.parse(key, content)
        raise self.make_damage_error(key) from None

    def make_damage_error(self, key: str) -> ArtifactError:
        """Returns the error for the corrupt file at `key`.

        The hint hides the file from listings instead of deleting it, so that it can still be repaired.
        """
        location = self.store.location
        path = f"{location}/{key}"
        folder, _, name = path.rpartition("/")
        hidden = f"{folder}/.{name}.damaged"

        hint = "restore it from a backup; or set it aside, and what only it refers to can be removed: "
        if command := MOVE_COMMANDS.get(location.rpartition("://")[0]):
            hint += f"{command} {shlex.quote(path)} {shlex.quote(hidden)}"
        else:
            hint += f"rename it to {hidden}"
        return ArtifactError(path, "is corrupt, so what it refers to is unknown and the removal stops", hint=hint)


def _check_links(folder: Path, is_wanted: Callable[[str], bool]) -> None:
    """Raises ArtifactError if `folder` or one of its entries is a broken link, which a listing would silently skip."""
    for path in (folder, *folder.glob("*")):
        if is_wanted(path.name) and path.is_symlink() and not path.exists():
            found = f"links to {path.readlink()}, which is missing, so the removal stops"
            hint = f"mount that disk; or, if its files are gone for good: rm {shlex.quote(str(path))}"
            raise ArtifactError(str(path), found, hint=hint)


@contextmanager
def explain_read_errors(store: Store) -> Iterator[None]:
    """Turns a denied read into an ArtifactError that says what to do. An outage stays an OSError, for retries."""
    try:
        yield
    except PermissionError as error:
        path = str(error.filename or store.location)
        found = "cannot be read, so what it refers to is unknown and the removal stops"
        hint = f"have its owner run `chmod -R g+rX {shlex.quote(path)}`, or remove as a user who can read it"
        raise ArtifactError(path, found, hint=hint) from error

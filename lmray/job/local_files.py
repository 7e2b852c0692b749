"""The files of this machine that a job's paths name, and which of them may be copied."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path

from lmray.config import dump
from lmray.config.paths import ENTRY, SOURCE_PREFIXES, glob_files, list_paths
from lmray.config.plugin_source import find_source, follow_imports, list_files
from lmray.config.plugins import REFERENCE
from lmray.job import Job
from lmray.store.storage.files import raise_unless_missing

SECRET_FIELDS = ("api_key_file", "api_keys_file", "admin_keys_file", "headers_file", "private_key")
"""Fields that name a file with a secret, which is never copied."""
SKIPPED_NAMES = (
    *("*.key", "*.token", "*.pem", "keys.yaml"),  # the usual names of secrets
    ".*",  # such as `.env.local` and `.git`; and Ray would leave out what a `.gitignore` names
    "__pycache__",
)
"""Files and folders that are not copied with a folder."""
IMAGE_SUFFIXES = (".png", ".jpg", ".jpeg", ".webp", ".gif", ".bmp", ".tif", ".tiff", ".avif", ".jfif", ".ppm", ".pgm")


def is_secret_field(key: str) -> bool:
    """Whether the dotted `key` of a job names a file with a secret."""
    return key.rpartition(".")[2] in SECRET_FIELDS


def list_secret_files(job: Job) -> set[Path]:
    """The resolved paths of the files with secrets that `job` names."""
    return {Path(text).expanduser().resolve() for key, text, _ in list_paths(job) if is_secret_field(key)}


def select_inputs(key: str, files: Sequence[Path], secrets: Collection[Path]) -> list[Path]:
    """Returns the files that may be copied.

    Args:
        key: The dotted key of the job's field that names the files. An `image_folder` may be a whole project, so only
            its images are copied.
        files: The files that the field names.
        secrets: The resolved paths of files with secrets, which are never copied.
    """
    if key.rpartition(".")[2] == "image_folder":
        files = [file for file in files if file.suffix.lower() in IMAGE_SUFFIXES]
    return [file for file in files if file.resolve() not in secrets]


def is_local_path(text: str) -> bool:
    """Whether `text` can be a path of this machine, unlike a URL or a source such as `hf:OWNER/NAME`."""
    return not (text.startswith(SOURCE_PREFIXES) or "://" in text)


def list_source_files(text: str, folder: Path) -> list[Path]:
    """The files that `text` names: a file, a folder, a pattern or the entry of a `dataset_info.json`, absolute or
    relative to `folder`. Empty if there are none."""
    entry = ENTRY.fullmatch(text)
    if entry is not None:
        return _list_entry_files(folder / Path(entry["path"]).expanduser(), entry["name"])

    path = folder / Path(text).expanduser()
    if path.is_file():
        return [path]
    if path.is_dir():
        return _list_folder(path)
    return [file for file in glob_files(path) if not _is_skipped(file.name)]


def _list_entry_files(path: Path, name: str | None) -> list[Path]:
    """A `dataset_info.json` with the files of its entry `name`, or of all its entries."""
    if not path.is_file():
        return []

    files = [path]
    with suppress(ValueError, AttributeError, TypeError):  # the job itself says what is wrong with the file
        for key, entry in json.loads(path.read_bytes()).items():
            if name in (None, key) and "file_name" in entry:
                files += list_source_files(entry["file_name"], path.parent)
    return files


def _list_folder(folder: Path) -> list[Path]:
    files = []
    for parent, folders, names in os.walk(folder, onerror=raise_unless_missing):
        folders[:] = [name for name in folders if not _is_skipped(name)]
        files += [Path(parent, name) for name in names if not _is_skipped(name)]
    return sorted(file for file in files if file.is_file())


def _is_skipped(name: str) -> bool:
    return any(fnmatch(name, pattern) for pattern in SKIPPED_NAMES)


def list_uploaded_inputs(job: Job, root: Path) -> dict[str, Path]:
    """Returns the files that `job` reads in the uploaded working directory `root`, by their path below `root`.

    Files with secrets are left out.
    """
    files: list[Path] = []
    secrets = list_secret_files(job)
    for key, text, annotation in list_paths(job):
        if annotation.is_output or not is_local_path(text):
            continue
        if Path(text).expanduser().resolve().is_relative_to(root):
            files += select_inputs(key, list_source_files(text, Path.cwd()), secrets)

    if files:  # rows may name images, of which the job says nothing
        files += [file for file in _list_folder(root) if file.suffix.lower() in IMAGE_SUFFIXES]
    for text in _list_strings(dump(job)):
        files += _find_unmarked_files(text, root)

    resolved = {file.resolve() for file in files} - secrets
    return {file.relative_to(root).as_posix(): file for file in sorted(resolved) if file.is_relative_to(root)}


def _list_strings(tree: object) -> Iterator[str]:
    if isinstance(tree, str):
        yield tree
    elif isinstance(tree, dict):
        yield from _list_strings(list(tree.values()))
    elif isinstance(tree, list):
        for part in tree:
            yield from _list_strings(part)


def _find_unmarked_files(text: str, root: Path) -> list[Path]:
    """Returns the files that `text` names although its field is not marked as a path. Such a text is a file among a
    sweep's choices, or a `MODULE:FUNCTION` reference."""
    if re.fullmatch(REFERENCE, text):
        module = text.partition(":")[0]
        spec = find_source(module)
        if spec is None or not Path(str(spec.origin)).resolve().is_relative_to(root):
            return []
        specs = follow_imports(spec, [root, Path.cwd().resolve()])
        return [file for one in specs for file in list_files(one).values()]

    if os.path.isfile(text) and not _is_skipped(Path(text).name):
        return [Path(text)]
    return []

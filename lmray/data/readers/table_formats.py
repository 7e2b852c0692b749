"""Refuses the files of Delta Lake, Iceberg, Hudi and other tables whose log says which files and rows count.

Read as loose files, such a table has its deleted rows, and every version of the others.
"""

from __future__ import annotations

import json
import os
import re
import shlex
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from fsspec.implementations.local import LocalFileSystem

from lmray.config.paths import is_reserved, leave_partitions
from lmray.errors import CapacityError, DataError

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

DELTA_LOG = "_delta_log"
ICEBERG_LOG = "metadata"
HUDI_LOG = ".hoodie"
STREAM_LOG = "_spark_metadata"
LOGS = (DELTA_LOG, ICEBERG_LOG, HUDI_LOG, STREAM_LOG)
_ICEBERG_METADATA = re.compile(r"([0-9a-f-]{36}|v?(?P<version>\d+)(-[\w-]+)?)(\.gz)?\.metadata\.json(\.gz)?")
_TRANSACTION = re.compile(r"part-\d+-tid-(?P<id>\d+)-")
"""Starts the name of a file that Databricks wrote."""


def check_local_files(source: str, root: Path, files: Sequence[Path]) -> None:
    """`check_not_in_table` on this machine."""
    real_root = root.resolve()  # a link may lead into a table
    real_files = [real_root / file.relative_to(root) for file in files]
    check_not_in_table(source, LocalFileSystem(), real_root, real_files)


def check_before_upload(source: str, files: Sequence[Path]) -> None:
    """Checks the files that a job will read from a copy, in which a table's log may be missing."""
    if not files:
        return
    files = [Path(os.path.abspath(file)) for file in files]
    root = Path(os.path.commonpath([file.parent for file in files]))
    visible = [file for file in files if not any(map(is_reserved, file.relative_to(root).parts[:-1]))]
    check_local_files(source, root, visible)


def check_not_in_table(source: str, filesystem: AbstractFileSystem, root: Path, files: Sequence[Path]) -> None:
    """Raises DataError if one of `files`, which are below the folder `root` of an fsspec `filesystem`, belongs to a
    table. The table may begin above `root`."""
    files = [file for file in files if _may_be_in_table(file)]
    by_folder: dict[Path, list[Path]] = {}
    for file in files:
        by_folder.setdefault(file.parent, []).append(file)

    folders = {parent for folder in by_folder for parent in (folder, *folder.parents)} - {Path()}
    for folder in sorted(folders):
        is_inside = folder.is_relative_to(root)
        names = _list_names(filesystem, folder) if is_inside else _find_logs(filesystem, folder)
        if table := _identify_table(filesystem, folder, names, files[0]):
            kind, hint = table
            found = f"names files of the {kind} `{_locate(filesystem, folder)}`, whose log says which of them count"
            raise DataError(f"data source `{source}`", found, allowed="plain files", hint=hint)
        if stale := _find_uncommitted(filesystem, by_folder.get(folder, []), names):
            found = f"has files of a Databricks job that failed or was overwritten, such as `{stale[0].name}`"
            hint = _suggest_spark(filesystem, leave_partitions(folder), _guess_spark_format(stale[0]))
            raise DataError(f"data source `{source}`", found, allowed="committed files", hint=hint)


def _may_be_in_table(file: Path) -> bool:
    """False for a file that somebody only put there. It also spares a bucket's other files the requests."""
    is_data = file.suffix == ".parquet" or file.name.startswith("part-")
    is_log = DELTA_LOG in file.parts or HUDI_LOG in file.parts or _ICEBERG_METADATA.fullmatch(file.name) is not None
    return is_data or is_log


def _list_names(filesystem: AbstractFileSystem, folder: Path) -> set[str]:
    try:
        return {Path(path).name for path in filesystem.ls(str(folder), detail=False)}
    except (OSError, CapacityError):  # a user may be allowed to read a file, and not to list its folder
        return set()


def _find_logs(filesystem: AbstractFileSystem, folder: Path) -> set[str]:
    """Asks for each log, since a folder above the source may be too large to list."""
    names = set()
    for name in LOGS:
        with suppress(Exception):  # access may be denied, and every protocol has its own exception types
            if filesystem.isdir(str(folder / name)):
                names.add(name)
    return names


def _identify_table(
    filesystem: AbstractFileSystem, folder: Path, names: Collection[str], sample: Path
) -> tuple[str, str] | None:
    """The kind of table that begins at `folder`, which holds `names`, and a hint that exports its rows."""
    if DELTA_LOG in names:
        scan = f"scan_delta({_quote(filesystem, folder)})"
        return "Delta table", _suggest_polars("deltalake", scan, folder)
    if HUDI_LOG in names:
        return "Hudi table", _suggest_spark(filesystem, folder, "hudi")
    if STREAM_LOG in names:
        return "Spark streaming table", _suggest_spark(filesystem, folder, _guess_spark_format(sample))
    if ICEBERG_LOG in names:
        matches = filter(None, map(_ICEBERG_METADATA.fullmatch, sorted(_list_names(filesystem, folder / ICEBERG_LOG))))
        if newest := max(matches, key=lambda match: int(match["version"] or 0), default=None):
            scan = f"scan_iceberg({_quote(filesystem, folder / ICEBERG_LOG / newest[0])})"
            return (
                "Iceberg table",
                f"if {newest[0]} is its current version, {_suggest_polars('pyiceberg', scan, folder)}",
            )
    return None


def _find_uncommitted(filesystem: AbstractFileSystem, files: Sequence[Path], names: Collection[str]) -> list[Path]:
    """Those of one folder's `files` that Databricks does not read. It writes `_started_ID` when a transaction begins,
    and at its end `_committed_ID`, with the files that it added and removed."""
    transactions = {file: match["id"] for file in files if (match := _TRANSACTION.match(file.name))}
    if not transactions:
        return []

    added = set[str]()
    removed = set[str]()
    for name in names:
        if re.fullmatch(r"_committed_\d+", name):
            with suppress(ValueError, KeyError, TypeError):  # a commit that was cut off adds nothing
                commit = json.loads(filesystem.cat_file(str(files[0].parent / name)))
                added.update(commit["added"])
                removed.update(commit["removed"])

    stale = []
    for file, transaction in transactions.items():
        is_logged = f"_started_{transaction}" in names or f"_committed_{transaction}" in names
        if file.name in removed or (is_logged and file.name not in added):
            stale.append(file)
    return stale


def _locate(filesystem: AbstractFileSystem, path: Path) -> str:
    return str(path) if isinstance(filesystem, LocalFileSystem) else filesystem.unstrip_protocol(str(path))


def _quote(filesystem: AbstractFileSystem, path: Path) -> str:
    return json.dumps(_locate(filesystem, path), ensure_ascii=False)


def _suggest_polars(package: str, scan: str, folder: Path) -> str:
    output = f"{folder.name}-rows.parquet"
    code = f"import polars; polars.{scan}.sink_parquet({json.dumps(output, ensure_ascii=False)})"
    return f"export its rows with `pip install polars {package} && python -c {shlex.quote(code)}`, and name {output}"


def _suggest_spark(filesystem: AbstractFileSystem, folder: Path, spark_format: str) -> str:
    output = folder.parent / f"{folder.name}-rows"
    options = ", header=True" if spark_format == "csv" else ""
    read = f'spark.read.load({_quote(filesystem, folder)}, format="{spark_format}"{options})'
    code = f"{read}.write.parquet({_quote(filesystem, output)})"
    return f"export its rows with `{code}`, and name {_locate(filesystem, output)}"


def _guess_spark_format(file: Path) -> str:
    formats = {".json": "json", ".csv": "csv", ".txt": "text"}
    return next((formats[suffix] for suffix in file.suffixes if suffix in formats), "parquet")

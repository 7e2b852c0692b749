"""`result.json`, which marks a run of any kind as finished. It holds what `lmray run --json` prints."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lmray.store.storage.files import read_json, write_json
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import upgrade_record

RESULT = "result.json"


def write_result(folder: Path, fields: Mapping[str, Any]) -> None:
    """Writes the result of the run in `folder`."""
    write_json(folder / RESULT, with_format(fields))


def read_result(folder: Path, *, hint: str) -> dict[str, Any]:
    """Returns the fields of the result of the finished run in `folder`.

    Raises:
        ArtifactError: The file is corrupt, which the error answers with `hint`, or its format is unknown.
    """
    path = folder / RESULT
    return upgrade_record(read_json(path, hint=hint), str(path))

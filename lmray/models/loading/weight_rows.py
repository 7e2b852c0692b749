"""Reads some rows of one stored matrix. Of a shard that is still on the Hub or in a bucket, only those bytes travel."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from lmray.errors import ArtifactError
from lmray.models.loading.bucket_models import MAX_HEADER_BYTES, find_remote_file
from lmray.models.loading.hub_models import fetch_range
from lmray.store.storage.bucket_store import BucketStore
from lmray.store.storage.retry import StoreUnavailableError

_DTYPES = {"F64": "<f8", "F32": "<f4", "F16": "<f2", "BF16": "<u2"}


@dataclass(frozen=True)
class StoredMatrix:
    """A floating-point matrix in a safetensors file."""

    path: Path
    offset_bytes: int
    dtype: str
    num_rows: int
    num_columns: int

    def read_rows(self, rows: range) -> np.ndarray:
        """Consecutive `rows`, in float32. Raises ArtifactError or RemoteError."""
        dtype = np.dtype(_DTYPES[self.dtype])
        row_bytes = self.num_columns * dtype.itemsize
        start = self.offset_bytes + rows.start * row_bytes
        values = np.frombuffer(_read_bytes(self.path, start, start + len(rows) * row_bytes), dtype)
        if self.dtype == "BF16":  # NumPy lacks it, and it is the upper half of a float32
            values = (values.astype(np.uint32) << 16).view(np.float32)
        return values.astype(np.float32).reshape(len(rows), self.num_columns)


def list_matrices(path: Path) -> dict[str, StoredMatrix]:
    """The floating-point matrices in the weight file `path`, by name. Raises ArtifactError or RemoteError."""
    corrupt = ArtifactError(str(path), "is not a safetensors file")
    length = int.from_bytes(_read_bytes(path, 0, 8), "little")
    if not 0 < length <= MAX_HEADER_BYTES:
        raise corrupt
    content = _read_bytes(path, 8, 8 + length)
    try:
        return {
            name: StoredMatrix(path, 8 + length + tensor["data_offsets"][0], tensor["dtype"], *tensor["shape"])
            for name, tensor in json.loads(content).items()
            if name != "__metadata__" and tensor["dtype"] in _DTYPES and len(tensor["shape"]) == 2
        }
    except (ValueError, LookupError, TypeError, AttributeError):
        raise corrupt from None


def _read_bytes(path: Path, start: int, end: int) -> bytes:
    if path.is_file():
        with path.open("rb") as file:
            file.seek(start)
            content = file.read(end - start)
    elif (remote := find_remote_file(path)) is not None:
        try:
            content = BucketStore(remote.location, retry=None).get_range(remote.key, start, end)
        except (StoreUnavailableError, OSError) as error:
            raise ArtifactError(remote.url, f"cannot be read: {error}") from None
    else:
        content = fetch_range(path, start, end)

    if len(content) != end - start:
        raise ArtifactError(str(path), f"gave {len(content)} bytes instead of {end - start}")
    return content

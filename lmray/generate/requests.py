"""The input of a job with `requests`: a file in OpenAI's batch format, indexed by line."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from lmray.common.redaction import shorten_url
from lmray.errors import DataError
from lmray.generate.batch_lines import RawLine, RequestLine, find_model_name, parse_line, read_lines
from lmray.job.generate import BatchRequests
from lmray.store.storage.files import make_temporary_path, sha256_file
from lmray.store.storage.store import Store

WHERE = "requests.source"


class RequestFile:
    """The requests of a job, with the attributes that planning reads from a `PromptDataset`. Only the lines' places
    and errors stay in memory. Raises DataError for a file that is missing or starts with no valid request."""

    # Planning sees no images: one that the model cannot take fails its own request.
    first_image = None
    has_images = False
    features = frozenset[str]()

    def __init__(self, spec: BatchRequests, store: Store):
        self._spec = spec
        self._path = _localize(spec.source, store)
        self.model = find_model_name(self._path, spec.endpoint, spec.limits, where=f"{WHERE} `{spec.source}`")
        lines = read_lines(self._path, spec.endpoint, spec.limits, model=self.model)
        self._lines = [replace(line, body=None) for line in lines]
        self.digest = sha256_file(self._path)
        self.adapters = dict[str, str]()
        self.source_rows = {shorten_url(spec.source): len(self)}
        self.has_chats = spec.endpoint in ("/v1/chat/completions", "/v1/responses")
        num_bad = sum(line.error is not None for line in self._lines)
        self.formats = (
            f"{shorten_url(spec.source)}: {len(self)} requests to {spec.endpoint}, {num_bad} of them malformed",
        )

    def __len__(self) -> int:
        return len(self._lines)

    def __getitem__(self, index: int) -> RequestLine:
        if (line := self._lines[index]).error is not None:
            return line
        with open(self._path, "rb") as file:
            content = os.pread(file.fileno(), line.size, line.offset)
        return parse_line(RawLine(line.number, line.offset, content), self._spec.endpoint, self._spec.limits)


def _localize(source: str, store: Store) -> Path:
    """`source` as a local file. One in the job's bucket is downloaded to this node's mirror of it, once."""
    path = Path(source).expanduser()
    if "://" in source:
        key = source.removeprefix(f"{store.location}/")
        if key == source or ".." in key.split("/"):
            raise DataError(WHERE, f"`{source}` is a URL", allowed="a file, or an object below the job's `storage`")
        path = store.root / key
        stamp = store.stamp(key)
        is_stale = stamp is not None and (not path.is_file() or path.stat().st_mtime_ns < int(stamp[0]) + 10**9)
        if is_stale and store.fetch(key, temporary := make_temporary_path(path)):
            os.replace(temporary, path)
    if not path.is_file():
        raise DataError(WHERE, f"`{source}` is not a file", allowed="a JSON lines file that all workers can read")
    return path

"""Brings the files of a remote command to its client, through Ray's dashboard.

The dashboard serves the files in a node's log folder, and no others. So the command packs its files into a hidden
folder there, replies with their manifest, and waits. The client reads the parts and stops the command, which then
removes them. Large files do not travel in the job's log, because the log stays on the head, and Ray reads all of it
into memory for each request.
"""

from __future__ import annotations

import base64
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import requests

from lmray.common.units import human_bytes
from lmray.errors import CapacityError, RemoteError
from lmray.on_ray import private
from lmray.on_ray.dashboard.serve_state import LOGS_PATH
from lmray.on_ray.jobs.client import connect, convert_api_errors
from lmray.on_ray.jobs.queue import find_log_folder, get_current_submission
from lmray.on_ray.jobs.submission import Run
from lmray.store.metrics.display import display_progress
from lmray.store.metrics.progress_state import ProgressCallback
from lmray.store.storage.files import write_lock
from lmray.store.storage.parcel import Manifest, check_free_space, pack, unpack

MIB = 2**20
FOLDER = ".lmray-downloads"
MAX_INLINE_BYTES = MIB
"""A page up to this size travels in the reply, which saves requests."""
MIN_WAIT_S = 600.0
MIN_BYTES_PER_S = MIB / 2
"""The command cannot tell whether its client is alive, so it waits as long as a download at this speed would take."""
PART_TIMEOUT_S = 120
RETRY_PAUSES_S = (1.0, 3.0, 10.0, 20.0)


@dataclass(frozen=True)
class Outbox:
    """The head's temporary folder for one download."""

    root: Path
    job_id: str | None
    """The id of the command's submission. None if the dashboard does not serve `root`."""

    @property
    def files(self) -> Path:
        """The folder that the command fills."""
        return self.root / "files"

    def seal(self, *, may_inline: bool) -> dict[str, Any]:
        """Packs the files, and returns the parcel that `receive_files` takes. `may_inline` says whether small files may
        travel in the reply, which stays in the job's log."""
        manifest = pack(self.files, self._locate_part)
        if manifest.num_bytes <= MAX_INLINE_BYTES and (may_inline or self.job_id is None):
            numbers = range(len(manifest.list_part_sizes()))
            content = b"".join(self._locate_part(number).read_bytes() for number in numbers)
            return {"manifest": asdict(manifest), "content": base64.b64encode(content).decode()}

        if self.job_id is None:
            found = f"has {human_bytes(manifest.num_bytes)}, and the command cannot find Ray's log folder"
            hint = "run the command on a machine that sees the store, with `--store`"
            raise RemoteError("the download", found, allowed=f"{human_bytes(MAX_INLINE_BYTES)} without it", hint=hint)
        wait_s = MIN_WAIT_S + manifest.num_bytes / MIN_BYTES_PER_S
        return {"manifest": asdict(manifest), "job_id": self.job_id, "wait_s": wait_s}

    def _locate_part(self, number: int) -> Path:
        return self.root / _name_part(number)


@contextmanager
def open_outbox() -> Iterator[Outbox]:
    """Opens an outbox for the block, and removes the outboxes of killed commands. Call it inside a remote command."""
    current = get_current_submission()
    logs = find_log_folder(current) if current else None
    if current is None or logs is None:
        with tempfile.TemporaryDirectory() as folder:
            outbox = Outbox(Path(folder), None)
            outbox.files.mkdir()
            yield outbox
        return

    for files in (logs / FOLDER).glob("*/files"):  # an outbox has that folder only after it was locked
        with suppress(CapacityError, OSError), write_lock(files.parent):
            shutil.rmtree(files.parent)

    outbox = Outbox(logs / FOLDER / current.id, current.id)
    with write_lock(outbox.root):
        try:
            outbox.root.chmod(0o700)  # all users of the machine may read Ray's logs
            outbox.files.mkdir()
            yield outbox
        finally:
            shutil.rmtree(outbox.root, ignore_errors=True)


def receive_files(parcel: Mapping[str, Any], address: str | None, folder: Path) -> Manifest:
    """Writes the files of a reply's `parcel` into the empty `folder`, and verifies them.

    The head is told to remove its copy, whether or not the download succeeds.

    Raises:
        RemoteError: If the download breaks off.
        ArtifactError: If the files are damaged.
        CapacityError: If the disk has no room for the files.
    """
    manifest = Manifest(**parcel["manifest"])
    if "content" in parcel:
        unpack(manifest, iter([base64.b64decode(parcel["content"])]), folder)
        return manifest

    run = Run(parcel["job_id"], connect(address))
    try:
        check_free_space(folder, manifest.num_bytes, hint="free some space, or choose a folder on another disk")
        with display_progress() as progress:
            unpack(manifest, _read_parts(run, manifest, progress), folder)
    finally:
        with suppress(RemoteError):  # the command also ends by itself
            run.stop()
    return manifest


def _read_parts(run: Run, manifest: Manifest, progress: ProgressCallback) -> Iterator[bytes]:
    node_id = run.info().driver_node_id
    total_mib = -(-manifest.num_bytes // MIB)
    num_read = 0
    for number, num_bytes in enumerate(manifest.list_part_sizes()):
        name = f"{FOLDER}/{run.id}/{_name_part(number)}"
        query = urlencode({"node_id": node_id, "filename": name, "lines": -1, "timeout": PART_TIMEOUT_S})
        content = _read_part(run, f"{LOGS_PATH}?{query}", num_bytes)
        num_read += num_bytes
        progress("downloading MiB", -(-num_read // MIB), total_mib)
        yield content


def _read_part(run: Run, path: str, num_bytes: int) -> bytes:
    address = run.client.get_address()
    problem = ""
    for pause_s in (0.0, *RETRY_PAUSES_S):
        time.sleep(pause_s)
        with convert_api_errors(address):
            try:
                response = private.request_dashboard(run.client, path, timeout_s=PART_TIMEOUT_S)
            except requests.exceptions.RequestException as error:
                problem = f"the connection failed with {type(error).__name__}"
                continue

        if not response.ok:
            problem = f"{LOGS_PATH} answered {response.status_code}: {response.text[:200]}"
        elif len(response.content) != num_bytes:  # Ray ends a failed stream like a complete stream
            problem = f"a part had {len(response.content):,} bytes instead of {num_bytes:,}"
        else:
            return response.content

    hint = f"run the command again; a proxy must let {LOGS_PATH} pass, at {human_bytes(int(MIN_BYTES_PER_S))}/s or more"
    raise RemoteError(address, f"the download broke off, and nothing was written: {problem}", hint=hint)


def _name_part(number: int) -> str:
    return f"{number}.part"

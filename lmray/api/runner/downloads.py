"""Downloads from a cluster of which only the dashboard's address is known. The client's side imports no torch."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lmray.common.logs import get_logger
from lmray.common.units import human_bytes
from lmray.errors import CapacityError, RemoteError
from lmray.launcher.command_line import DESTINATION_VARIABLE
from lmray.store.storage.parcel import check_free_space, stage_files
from lmray.store.storage.scratch import check_new_folder

MAX_DOWNLOAD_BYTES = 8 * 2**30
"""A download passes through the head's disk and its dashboard, which all jobs of the cluster depend on."""
FETCH_RECIPE = "fetch-recipe"
"""The hidden command of `lmray runs` that `download_recipe` runs on the cluster."""
Reply = dict[str, Any]
logger = get_logger(__name__)


@dataclass(frozen=True)
class Download:
    """What a command on the cluster knows of the download that it prepares."""

    folder: Path
    """Where the command writes, instead of the folder that its user named."""
    destination: str

    def check_size(self, where: str, num_bytes: int, *, hint: str, num_copies: int = 2) -> None:
        """Raises CapacityError if `num_bytes` exceeds MAX_DOWNLOAD_BYTES, or the head has no room for `num_copies`.

        The default counts the files and their packed copy.
        """
        if num_bytes > MAX_DOWNLOAD_BYTES:
            allowed = f"at most {human_bytes(MAX_DOWNLOAD_BYTES)} through the cluster's dashboard"
            raise CapacityError(where, f"would be a download of {human_bytes(num_bytes)}", allowed=allowed, hint=hint)
        check_free_space(self.folder.parent, num_copies * num_bytes, hint=f"that is the head's disk; {hint}")


DOWNLOAD = ContextVar[Download | None]("lmray_download", default=None)


def suggest_direct_access(location: str) -> str:
    """Returns a hint on how to read the store at `location` directly, which avoids the download's size limit."""
    machine = "with the bucket's credentials" if "://" in location else "on a machine that mounts the store"
    return f"{machine}, `--store {shlex.quote(location)}` without `--address` has no limit"


def download_artifact(
    artifact: str,
    folder: Path,
    *,
    address: str,
    format: str | None = None,
    options: Sequence[str] = (),
    store: str | None = None,
) -> Path:
    """Exports `artifact` on the cluster, downloads the files into the new or empty `folder`, and returns the folder.

    `options` are further flags of `lmray artifacts export`. Raises an LmrayError if the export or the download fails.
    """
    check_new_folder(folder)
    command = ["artifacts", "export", *options]
    if format is not None:
        command.append(f"--format={format}")
    _download(command, [artifact, str(folder)], folder, address=address, store=store)
    return folder


def download_run_files(run: str, paths: Sequence[str], folder: Path, *, address: str, store: str | None = None) -> Path:
    """`lmray runs download`, into this machine's `folder`. Raises an LmrayError."""
    command = ["runs", "download", f"--out={folder}"]
    _download(command, [run, *paths], folder, address=address, store=store)
    return folder


def download_recipe(reference: str, folder: Path, *, address: str, store: str | None = None) -> Path:
    """Fetches a version's recipe from the cluster's store into this machine's `folder`. Raises an LmrayError."""
    _download(["runs", FETCH_RECIPE], [reference], folder, address=address, store=store)
    return folder


def _download(command: list[str], names: list[str], folder: Path, *, address: str, store: str | None) -> None:
    from lmray.on_ray.jobs.command import call_command

    if store is not None:
        command = [*command, f"--store={store}"]
    arguments = [*command, "--", *names]

    def execute(variables: Mapping[str, str]) -> Reply:
        return call_command(arguments, address, show=logger.info, variables=variables)

    run_download(execute, address, folder, overwrite=False)


class _CommandFailedError(Exception):
    """Leaves `stage_files` without creating its folder."""

    def __init__(self, reply: Reply):
        self.reply = reply


def run_download(
    execute: Callable[[Mapping[str, str]], Reply], address: str | None, folder: Path, *, overwrite: bool
) -> Reply:
    """Runs a remote command, downloads its files into `folder` if the command succeeds, and returns its reply.

    `execute` runs the command with the environment variables that it is given.
    """
    from lmray.on_ray.jobs.download import receive_files

    try:
        with stage_files(folder, overwrite=overwrite) as staged:  # a wrong folder fails before the cluster works
            reply = execute({DESTINATION_VARIABLE: str(folder.absolute())})
            if reply["exit_code"]:
                raise _CommandFailedError(reply)
            if "parcel" not in reply:
                hint = "the image of the runtime environment needs the lmray of this machine"
                raise RemoteError(address or "the cluster", "sent no files", hint=hint)
            manifest = receive_files(reply["parcel"], address, staged)
    except _CommandFailedError as failure:
        return failure.reply

    logger.info(f"downloaded {len(manifest.files)} file(s), {human_bytes(manifest.num_bytes)}; their SHA-256 match")
    return reply

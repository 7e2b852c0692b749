"""DeepSpeed's NVMe offload: a private folder for each rank, which is deleted when its process ends."""

from __future__ import annotations

import fcntl
import os
import shlex
import shutil
import subprocess
import tempfile
import weakref
from contextlib import ExitStack, suppress
from importlib.util import find_spec
from pathlib import Path

import torch.distributed as dist

from lmray.errors import ConfigError

OFFLOAD_FOLDER = ".lmray-offload"
"""Subfolder of `nvme_path` that belongs to lmray. Cleanup never touches anything outside it."""
PREFIX = "rank-"
FIELD = "sharding.nvme_path"
PROBE_SOURCE = "#include <libaio.h>\nint main() { return io_submit(0, 0, 0); }\n"
HINT = "install `libaio-dev`, `g++` and `ninja` on every worker, or offload to the `cpu`"
PROBE_TIMEOUT_S = 60.0


def check_absolute(path: str) -> None:
    """Raises ConfigError for a relative `path`, which would be a different folder on each worker."""
    if not Path(path).is_absolute():
        raise ConfigError(FIELD, f"`{path}` is relative", allowed="an absolute path on every worker")


def check_path(path: str) -> None:
    """Raises ConfigError unless `path` is a writable folder on this machine, or can be created as one."""
    folder = Path(path)
    existing = next(candidate for candidate in (folder, *folder.parents) if candidate.exists())
    if not existing.is_dir():
        raise ConfigError(FIELD, f"{existing} is not a folder")
    if not os.access(existing, os.W_OK | os.X_OK):
        raise ConfigError(FIELD, f"{existing} cannot be written to", hint="use a folder on the worker's local disk")


def check_async_io() -> None:
    """Raises ConfigError if DeepSpeed's `async_io` is not installed and cannot be compiled here."""
    spec = find_spec("deepspeed")
    locations = (spec and spec.submodule_search_locations) or []
    if any(list(Path(location, "ops", "aio").glob("async_io_op*.so")) for location in locations):
        return
    compiler = shlex.split(os.environ.get("CXX", "c++"))
    for tool in (compiler[0], "ninja"):
        if shutil.which(tool) is None:
            raise ConfigError("sharding", f"`nvme` needs `async_io` compiled, and `{tool}` is not in PATH", hint=HINT)
    with tempfile.TemporaryDirectory() as folder:
        command = [*compiler, "-x", "c++", "-", "-o", f"{folder}/tried", "-laio"]
        try:
            compiled = subprocess.run(
                command, input=PROBE_SOURCE, capture_output=True, text=True, timeout=PROBE_TIMEOUT_S, check=False
            )
        except subprocess.TimeoutExpired:
            reason = f"`{shlex.join(command)}` took more than {PROBE_TIMEOUT_S:.0f} s"
            raise ConfigError("sharding", f"`nvme` needs `async_io` compiled: {reason}", hint=HINT) from None
    if compiled.returncode:
        reason = compiled.stderr.strip().partition("\n")[0]
        raise ConfigError("sharding", f"`nvme` needs `async_io` compiled, and libaio is missing: {reason}", hint=HINT)


def load_async_io() -> None:
    """Loads the `async_io` op. Its first use on a machine compiles it, which takes minutes, while the machine's other
    processes wait. Raises ConfigError if that fails."""
    from deepspeed.ops.op_builder import AsyncIOBuilder  # type: ignore[attr-defined]

    try:
        AsyncIOBuilder().load(verbose=False)
    except (RuntimeError, OSError, ImportError) as error:
        reason = str(error).strip().partition("\n")[0]
        raise ConfigError("sharding", f"`nvme` needs `async_io` compiled, which failed: {reason}", hint=HINT) from error


def make_rank_folder(path: str) -> Path:
    """Creates a folder below `path` that is locked for the life of this process, and removes those of dead processes.
    Raises ConfigError if it cannot be created."""
    root = Path(path, OFFLOAD_FOLDER)
    try:
        root.mkdir(parents=True, exist_ok=True)
        with ExitStack() as stack:
            stack.callback(os.close, _lock(root))
            _remove_stale(root)
            folder = tempfile.mkdtemp(prefix=PREFIX, dir=root)
            _lock(folder)  # left open: the lock ends with the process
    except OSError as error:
        raise ConfigError(FIELD, f"{path} cannot be written to: {error.strerror or error}") from None
    return Path(folder)


def prepare_offload(path: str) -> Path:
    """Creates this rank's offload folder and loads `async_io`. Collective; one rank's ConfigError is raised on all."""
    folder: Path | None = None
    local_error: ConfigError | None = None
    try:
        check_path(path)
        check_async_io()
        folder = make_rank_folder(path)
        load_async_io()
    except ConfigError as error:
        local_error = error
    errors: list[ConfigError | None] = [local_error] * dist.get_world_size()
    dist.all_gather_object(errors, local_error)
    for error in errors:
        if error is not None:
            raise error
    assert folder is not None
    return folder


def remove_with(owner: object, folder: Path) -> None:
    """Removes `folder` when `owner` is garbage-collected or the process ends."""
    weakref.finalize(owner, shutil.rmtree, folder, ignore_errors=True)


def _remove_stale(path: Path) -> None:
    for folder in path.glob(f"{PREFIX}*"):
        with suppress(BlockingIOError, FileNotFoundError, NotADirectoryError):
            os.close(_lock(folder, wait=False))
            shutil.rmtree(folder, ignore_errors=True)


def _lock(folder: str | Path, *, wait: bool = True) -> int:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor

"""The run context for distributed training over `torch.distributed`. Rank 0 writes the run folder as `LocalContext`
does, and every rank adds its part of each checkpoint.

Control messages use separate gloo groups: these work alongside NCCL, and can wait out a storage outage without the
model's collectives timing out. Commits have their own group, because two threads cannot share one.
"""

from __future__ import annotations

import os
import platform
import secrets
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, TypeVar, cast

import torch
import torch.distributed as dist

from lmray.common.heartbeat import HEARTBEAT
from lmray.context import LocalContext
from lmray.errors import ConfigError, LmrayError
from lmray.store.metrics.events import EventLog
from lmray.store.runs import checkpoints
from lmray.store.runs.bucket_storage import BucketRunStorage
from lmray.store.runs.checkpoints import checkpoint_name, select_latest_valid
from lmray.store.runs.shards import assign_files
from lmray.store.storage.files import make_temporary_path, verify_manifest

T = TypeVar("T")

COLLECTIVE_TIMEOUT_S = 1860.0
"""Minimum timeout of the model's collectives: a minute more than the watchdog's default."""
CONTROL_TIMEOUT = timedelta(hours=2)
"""Timeout of control messages: longer than any storage retry. A dead rank is still noticed at once."""


class GroupContext(LocalContext):
    """The context of one process in an initialized `torch.distributed` group, which may have a single rank."""

    def __init__(self, folder: Path, *, rank: int, world_size: int, **settings: Any):
        super().__init__(folder, **settings)
        self.rank = rank
        self.world_size = world_size
        self._steps = ControlGroup(rank, world_size)
        self._commits = ControlGroup(rank, world_size)  # for the thread that commits checkpoints

    def report(self, step: int, metrics: Mapping[str, float]) -> None:
        if self.rank == 0:
            super().report(step, metrics)

    def commit(
        self,
        step: int,
        checkpoint: Path,
        *,
        finish: Callable[[], object] = lambda: None,
        before: Callable[[], object] = lambda: None,
        **facts: str | int,
    ) -> None:
        retry = partial(self._retry_storage, f"writing {self.folder / checkpoint_name(step)}")

        # No rank adds its part before all have completed theirs.
        with self._commits.sync_errors():
            finish()

        # Rank 0 names the unfinished checkpoint, and every rank adds its part under that name.
        name = self._commits.broadcast_from_rank0(lambda: retry(lambda: self.run_storage.begin_checkpoint(step)))
        with self._commits.sync_errors():
            self._seal(step, checkpoint, facts)
            retry(lambda: self.run_storage.add_part(checkpoint, name, self.rank))

        # All parts are there now, so rank 0 makes them a checkpoint that `resume_from` finds.
        self._commits.broadcast_from_rank0(lambda: self._commit(step, Path(name), before))
        self.run_storage.cache_part(checkpoint, name)
        self._last = self.folder / checkpoint_name(step)

    def _make_checkpoint(self, checkpoint: Path, step: int) -> None:
        self.run_storage.commit_parts(checkpoint.name, step, num_parts=self.world_size)

    def resume_from(self) -> Path | None:
        """The folder of the last checkpoint that is valid on all ranks, or None for a new run. Collective.

        The ranks work in parallel and together verify every file; corruption on one rank makes all fall back. From a
        bucket, each rank has only the files that `assign_files` gives it; `localize` fetches any other.
        """
        if isinstance(self.run_storage, BucketRunStorage):
            bucket = self.run_storage.checkpoints
            own_files = self._assign_files(with_shared=True)  # each rank needs its own copy of the shared files
            name = self._find_latest_valid(bucket.clean_up, lambda name: bucket.fetch(name, own_files), bucket.reject)
            self.broadcast_from_rank0(lambda: self._retry_reading(bucket.remove_old))
        else:
            name = self._find_latest_valid(self._clean_up, self._verify, partial(checkpoints.reject, self.folder))

        self._events = EventLog(self._events.path)  # drops lines that an earlier attempt could not write
        self._last = self.folder / name if name else None
        return self._last

    def _assign_files(self, *, with_shared: bool) -> Callable[[Iterable[str]], list[str]]:
        """A function that selects, from a checkpoint's files, those that this rank is responsible for."""
        return partial(assign_files, rank=self.rank, world_size=self.world_size, with_shared=with_shared)

    def _clean_up(self) -> list[str]:
        """Removes what earlier attempts left unfinished in the run folder, and returns the checkpoints' names."""
        checkpoints.clean_up(self.folder)
        return checkpoints.list_names(self.folder)

    def _verify(self, name: str) -> None:
        # All ranks see the same folder, so it is enough that rank 0 verifies the shared files.
        verify_manifest(self.folder / name, self._assign_files(with_shared=self.rank == 0))

    def _retry_reading(self, fn: Callable[[], T]) -> T:
        return self._retry_storage(f"reading {self.run_storage.location}", fn)

    def _find_latest_valid(
        self, clean_up: Callable[[], list[str]], verify: Callable[[str], object], reject: Callable[[str], None]
    ) -> str | None:
        """The name of the newest checkpoint that passes `verify` on every rank, if there is one. On rank 0 only,
        `clean_up` returns the checkpoints' names, and `reject` is called for each that fails. Collective."""

        def verify_on_all(name: str) -> None:
            with self.sync_errors():
                self._retry_reading(partial(verify, name))

        def reject_once(name: str) -> None:
            self.broadcast_from_rank0(lambda: self._retry_reading(partial(reject, name)))

        names = self.broadcast_from_rank0(lambda: self._retry_reading(clean_up))
        log = self.retry.log if self.rank == 0 else lambda _: None
        return select_latest_valid(names, verify_on_all, reject_once, log, run=self.run_storage.location)

    def start_syncing(self, stack: ExitStack) -> None:
        """Syncs what the ranks write into the run folder to the run's storage until `stack` closes. Collective. Raises
        ConfigError if the ranks do not share the folder."""
        self.check_shared()
        attempt = self.broadcast_from_rank0(lambda: secrets.token_hex(8))
        with self.sync_errors():
            stack.enter_context(self.run_storage.syncing_up(self.retry, attempt=attempt))

    def check_shared(self) -> None:
        """Raises ConfigError on every rank if one cannot see what rank 0 writes into the run folder: its checkpoint
        shards would end up on a local disk. Does not apply to a bucket."""
        if not self.run_storage.is_shared:
            return

        name = self.broadcast_from_rank0(lambda: self._retry_storage(f"writing {self.folder}", self._probe))
        try:
            with self.sync_errors():
                if not (self.folder / name).is_file():
                    problem = f"worker {self.rank} on {platform.node()} does not see {self.folder} of worker 0"
                    raise ConfigError("storage", problem, hint="put it on a path that all machines share")
        finally:
            self.broadcast_from_rank0(lambda: self._remove_probe(name))

    def _probe(self) -> str:
        """Creates an empty file in the run folder for the other ranks to look for, and returns its name."""
        probe = make_temporary_path(self.folder / "shared")
        probe.touch()
        return probe.name

    def _remove_probe(self, name: str) -> None:
        with suppress(OSError):  # a leftover is a temporary file, which the next start removes
            (self.folder / name).unlink()

    def broadcast_from_rank0(self, fn: Callable[[], T]) -> T:
        return self._steps.broadcast_from_rank0(fn)

    def broadcast_async(self, fn: Callable[[], int]) -> Callable[[], int]:
        return self._steps.broadcast_async(fn)

    def sync_errors(self) -> AbstractContextManager[None]:
        return self._steps.sync_errors()


class ControlGroup:
    """Collectives for control messages, over a separate gloo group. Creating one is itself collective."""

    def __init__(self, rank: int, world_size: int):
        self.rank = rank
        self.world_size = world_size
        self._group: Any = dist.new_group(backend="gloo", timeout=CONTROL_TIMEOUT) if world_size > 1 else None

    def broadcast_from_rank0(self, fn: Callable[[], T]) -> T:
        """Calls `fn` on rank 0 only, and returns its result or raises its LmrayError on every rank."""
        # One pair of value and error, in a list because `broadcast_object_list` fills it in place.
        outcome: list[Any] = [(None, None)]
        if self.rank == 0:
            try:
                outcome[0] = (fn(), None)
            except LmrayError as caught:
                outcome[0] = (None, caught)

        if self._group is not None:
            # Rank 0 may be waiting out a storage outage, which the watchdog must not take for a hang.
            with HEARTBEAT.suspend("waiting for rank 0"):
                dist.broadcast_object_list(outcome, src=0, group=self._group)

        value, error = outcome[0]
        if error is not None:
            raise error
        return cast(T, value)

    def broadcast_async(self, fn: Callable[[], int]) -> Callable[[], int]:
        """Calls `fn` on rank 0, and starts to broadcast its integer. The returned function waits for the value."""
        number = torch.tensor(fn() if self.rank == 0 else 0)
        if self._group is None:
            return lambda: int(number)
        work: Any = dist.broadcast(number, src=0, group=self._group, async_op=True)

        def wait() -> int:
            activity = HEARTBEAT.activity
            with HEARTBEAT.suspend("waiting for rank 0"):
                work.wait()
            HEARTBEAT.beat(activity)  # or a later hang would be reported as this wait
            return int(number)

        return wait

    @contextmanager
    def sync_errors(self) -> Iterator[None]:
        """Waits for all ranks at the end of the block, and raises on each the LmrayError of the lowest that had one."""
        local_error: LmrayError | None = None
        try:
            yield
        except LmrayError as error:
            local_error = error

        errors: list[LmrayError | None] = [local_error] * self.world_size
        if self._group is not None:
            with HEARTBEAT.suspend("waiting for all ranks"):
                dist.all_gather_object(errors, local_error, group=self._group)

        for error in errors:
            if error is not None:
                raise error


def join_process_group(device: str, step_timeout_s: float | None) -> None:
    """Joins the process group of RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT. All ranks must use one device type."""
    if device.startswith("cuda"):
        torch.cuda.set_device(device)

    rank = int(os.environ["RANK"])
    world_size = int(os.environ["WORLD_SIZE"])
    address = os.environ["MASTER_ADDR"]
    port = int(os.environ["MASTER_PORT"])
    timeout = collective_timeout(step_timeout_s)

    # The store asks for no token, and by itself would listen on all interfaces.
    listener = None
    if rank == 0:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with suppress(OSError):  # behind NAT, no interface has the node's address
            listener = socket.create_server((address, port), family=family, backlog=socket.SOMAXCONN).detach()

    store = dist.TCPStore(  # type: ignore[attr-defined]
        address, port, world_size, is_master=rank == 0, timeout=timeout, multi_tenant=True, master_listen_fd=listener
    )
    dist.init_process_group(choose_backend(device), store=store, rank=rank, world_size=world_size, timeout=timeout)


def choose_backend(device: str) -> str:
    """The `torch.distributed` backend. GPUs need gloo too, to reduce tensors that are offloaded to the CPU."""
    return "cpu:gloo,cuda:nccl" if device.startswith("cuda") else "gloo"


def collective_timeout(step_timeout_s: float | None) -> timedelta:
    """The timeout of the model's collectives: longer than the watchdog's, whose error is more informative."""
    return timedelta(seconds=max(COLLECTIVE_TIMEOUT_S, (step_timeout_s or 0.0) + 60.0))

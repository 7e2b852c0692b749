"""Runs several ranks on one machine without Ray, one process each, as `torchrun` would.

Training processes are reused for the next job, because their warm-up takes longer than a tiny run.
"""

from __future__ import annotations

import gc
import os
import signal
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing
from multiprocessing import get_context
from multiprocessing.connection import Connection, wait
from typing import Any

import torch

from lmray.context import Result
from lmray.job import TrainJob
from lmray.store.runs.storage import open_run_storage
from lmray.testing.listening import free_port
from lmray.train.guards import interrupts
from lmray.train.program import train
from tests.support.interrupts import NEVER_S
from tests.support.pictures import disable_plots
from tests.support.torchrun import torchrun_context

_PROCESSES = get_context("forkserver")
# DeepSpeed imports MLflow, which is most of the time that a new rank needs to import DeepSpeed.
_PROCESSES.set_forkserver_preload(["lmray.train.program", "lmray.train.group", "mlflow"])
TIMEOUT_S = 400.0
GRACE_S = 60.0
"""How long the other ranks may take once a rank has failed as its test expects."""


class RankDiedError(Exception):
    """A rank exited without returning a result."""


class _Rank:
    """A process that runs one function after another."""

    def __init__(self):
        self._pipe, child_pipe = _PROCESSES.Pipe()
        self._process = _PROCESSES.Process(target=_serve, args=(child_pipe,), daemon=True)
        self._process.start()
        child_pipe.close()

    def submit(self, placement: tuple[int, int, int], function: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self._pipe.send((placement, function, args))

    def fileno(self) -> int:
        """Readable once the function has ended."""
        return self._pipe.fileno()

    def receive_outcome(self) -> Any:
        try:
            return self._pipe.recv()
        except EOFError, ConnectionResetError:
            self._process.join()
            return RankDiedError(f"exit code {self._process.exitcode}")

    def kill(self) -> None:
        self._process.kill()
        self._process.join()
        self._pipe.close()


_IDLE: dict[str, list[_Rank]] = defaultdict(list)
"""Idle processes, by pool name."""


def run_ranks(count: int, function: Callable[..., Any], *args: Any, pool: str = "") -> list[Any]:
    """The result of `function(rank, *args)` in each of `count` processes, set up for a process group.

    `function` must be importable. As soon as a rank fails, kills all ranks and raises its exception. Calls with the
    same non-empty `pool` reuse the processes, so they must leave them in a compatible state.
    """
    results = [None] * count
    with closing(_stream_outcomes(count, function, args, pool=pool)) as outcomes:
        for rank, outcome in outcomes:
            if isinstance(outcome, Exception):
                raise outcome
            results[rank] = outcome
    return results


def collect_outcomes(count: int, function: Callable[..., Any], *args: Any, grace_s: float = GRACE_S) -> list[Any]:
    """Like `run_ranks`, for a test that expects failures: the result or the exception of each rank."""
    outcomes = dict(_stream_outcomes(count, function, args, grace_s=grace_s))
    return [outcomes[rank] for rank in range(count)]


def _stream_outcomes(
    count: int, function: Callable[..., Any], args: tuple[Any, ...], *, pool: str = "", grace_s: float = GRACE_S
) -> Iterator[tuple[int, Any]]:
    """Yields each rank with its result or exception, in the order in which they end. Raises TimeoutError on a hang."""
    port = free_port()
    idle = _IDLE[pool]
    processes = [idle.pop(0) if idle else _Rank() for _ in range(count)]
    running = {process: rank for rank, process in enumerate(processes)}
    failure = None
    is_reusable = False
    try:
        for process, rank in running.items():
            process.submit((rank, count, port), function, args)

        while running:
            timeout_s = TIMEOUT_S if failure is None else grace_s
            ended = wait(list(running), timeout_s)
            if not ended:
                raise TimeoutError(f"ranks {[*running.values()]} did not finish within {timeout_s:.0f} s") from failure
            outcome = ended[0].receive_outcome()
            if failure is None and isinstance(outcome, Exception):
                failure = outcome
            yield running.pop(ended[0]), outcome
        is_reusable = pool != "" and failure is None
    finally:
        if is_reusable:
            idle[:0] = processes
        else:
            for process in processes:
                process.kill()


def _serve(pipe: Connection) -> None:
    gc.freeze()  # spares each full collection from traversing the objects inherited by the fork
    torch.set_num_threads(1)
    disable_plots()
    os.fsync = lambda descriptor: None  # no test simulates a power loss
    interrupts.FIRST_POLL_S = NEVER_S  # stop requests are polled only between steps
    while True:
        try:
            (rank, count, port), function, args = pipe.recv()
        except EOFError:  # the parent has exited
            return
        os.environ |= {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": str(count)}
        os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
        os.environ.setdefault("CUDA_VISIBLE_DEVICES", "")  # CPU by default: a machine may have fewer GPUs than ranks
        torch.manual_seed(0)
        try:
            pipe.send(function(rank, *args))
        except Exception as error:
            traceback.print_exc()
            pipe.send(error)
            return  # exiting unblocks the ranks that wait for this one


def train_ranks(job: TrainJob, *, stop_at: int | None = None, workers: int | None = None) -> Result:
    """Trains `job` on `workers` processes (default: its maximum). `stop_at` requests a stop after that many steps."""
    pool = "" if job.sharding.name == "deepspeed" else "pytorch"  # DeepSpeed never releases its process groups
    return run_ranks(workers or job.resources.workers.max, _train, job, stop_at, pool=pool)[0]


def train_until_killed(job: TrainJob, *, step: int) -> list[Any]:
    """Trains `job` on two ranks and kills rank 1 as it reports `step`; returns the outcome of each rank."""
    return collect_outcomes(2, _train_and_die, job, step)


def _train_and_die(rank: int, job: TrainJob, last: int) -> None:
    storage = open_run_storage(job)
    with torchrun_context(storage.folder, run_storage=storage) as ctx:
        report = ctx.report

        def report_or_die(step: int, metrics: Any) -> None:
            if rank == 1 and step == last:
                os.kill(os.getpid(), signal.SIGKILL)
            report(step, metrics)

        ctx.report = report_or_die
        train(job, ctx)


def _train(rank: int, job: TrainJob, stop_at: int | None) -> Result:
    polls = iter(range(1, 10**9))
    storage = open_run_storage(job)
    stop = lambda: stop_at is not None and next(polls) >= stop_at  # noqa: E731
    with torchrun_context(storage.folder, stop=stop, run_storage=storage) as ctx:
        return train(job, ctx)

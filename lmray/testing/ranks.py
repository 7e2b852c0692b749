"""Several ranks on one machine without Ray: each a process, as `torchrun` would start it.

Ranks that only train stay for the next job: what a process does for the first time takes longer than a tiny run.
"""

from __future__ import annotations

import gc
import os
import signal
import traceback
from collections import defaultdict
from collections.abc import Callable
from multiprocessing import get_context
from multiprocessing.connection import Connection
from typing import Any

import torch

from lmray.context import Result
from lmray.job import TrainJob
from lmray.runs.storage import run_home
from lmray.testing.listening import free_port
from lmray.testing.pictures import draw_nothing
from lmray.train import interrupts
from lmray.train.group import torchrun_context
from lmray.train.program import train

_PROCESSES = get_context("forkserver")
_PROCESSES.set_forkserver_preload(["lmray.train.program", "lmray.train.group"])


class RankDiedError(Exception):
    """A rank that ended without a word."""


class _Rank:
    """A process that does one act after another."""

    def __init__(self):
        self._pipe, theirs = _PROCESSES.Pipe()
        self._process = _PROCESSES.Process(target=_be, args=(theirs,), daemon=True)
        self._process.start()
        theirs.close()

    def ask(self, place: tuple[int, int, int], act: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self._pipe.send((place, act, args))

    def outcome(self, timeout_s: float) -> Any:
        if not self._pipe.poll(timeout_s):
            raise TimeoutError(f"a rank was not done after {timeout_s:.0f} s")
        try:
            return self._pipe.recv()
        except EOFError:
            self._process.join()
            return RankDiedError(f"exit code {self._process.exitcode}")

    def end(self) -> None:
        self._process.kill()
        self._process.join()
        self._pipe.close()


_WAITING: dict[str, list[_Rank]] = defaultdict(list)
"""Ranks that stayed, by what they do."""


def outcomes(count: int, act: Callable[..., Any], *args: Any, timeout_s: float = 400.0, stay: str = "") -> list[Any]:
    """What `act(rank, *args)` gave in each of `count` processes with a process group's environment, or the exception
    that ended it. `act` must be importable. Raises TimeoutError, after ending all of them, where one hangs. `stay`: the
    processes are used again by acts of the same name, for `act` leaves them as these expect them."""
    port, whole, waiting = free_port(), False, _WAITING[stay]
    ranks = [waiting.pop(0) if waiting else _Rank() for _ in range(count)]
    try:
        for rank, one in enumerate(ranks):
            one.ask((rank, count, port), act, args)
        found = [one.outcome(timeout_s) for one in ranks]
        whole = stay != "" and not any(isinstance(one, Exception) for one in found)
    finally:
        if whole:
            waiting[:0] = ranks
        else:
            for one in ranks:
                one.end()
    return found


def _be(pipe: Connection) -> None:
    gc.freeze()  # what was there before the fork stays: each full collection would go through it
    torch.set_num_threads(1)
    draw_nothing()
    os.fsync = lambda descriptor: None  # no test has its machine lose power
    interrupts.FIRST_LOOK_S = interrupts.NEVER_S  # what is asked at a step is asked there, however long the step takes
    while True:
        try:
            (rank, count, port), act, args = pipe.recv()
        except EOFError:  # who asked is gone
            return
        os.environ |= {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": str(count)}
        os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
        os.environ.setdefault("CUDA_VISIBLE_DEVICES", "")  # on CPUs, unless GPUs are named: a machine may have fewer
        torch.manual_seed(0)
        try:
            pipe.send(act(rank, *args))
        except Exception as error:
            traceback.print_exc()
            pipe.send(error)
            return  # other ranks notice that a process has ended, where they wait for it


def run_ranks(count: int, act: Callable[..., Any], *args: Any, stay: str = "") -> list[Any]:
    """`outcomes`, of which none may be an exception: the first is raised."""
    found = outcomes(count, act, *args, stay=stay)
    for one in found:
        if isinstance(one, Exception):
            raise one
    return found


def train_ranks(job: TrainJob, *, stop_at: int | None = None, workers: int | None = None) -> Result:
    """Trains `job` on its workers, each a process here: as many as it allows, or `workers`. `stop_at`: asks it to
    stop after that many steps."""
    stay = "" if job.sharding.name == "deepspeed" else "pytorch"  # it keeps its groups for as long as its process lives
    return run_ranks(workers or job.resources.workers.max, _train, job, stop_at, stay=stay)[0]


def train_until_killed(job: TrainJob, *, step: int) -> list[Any]:
    """Trains `job` on two ranks, of which the second is killed as it reports `step`: what `outcomes` gives."""
    return outcomes(2, _train_and_die, job, step)


def _train_and_die(rank: int, job: TrainJob, last: int) -> None:
    home = run_home(job)
    with torchrun_context(home.folder, home=home) as ctx:
        report = ctx.report

        def dies(step: int, metrics: Any) -> None:
            if rank == 1 and step == last:
                os.kill(os.getpid(), signal.SIGKILL)
            report(step, metrics)

        ctx.report = dies
        train(job, ctx)


def _train(rank: int, job: TrainJob, stop_at: int | None) -> Result:
    asked, home = iter(range(1, 10**9)), run_home(job)
    stop = lambda: stop_at is not None and next(asked) >= stop_at  # noqa: E731
    with torchrun_context(home.folder, stop=stop, home=home) as ctx:
        return train(job, ctx)

"""Runs a job of any kind to its end: hands it to its kind's adapter, which plans first and then connects to Ray.

A job of one worker needs no Ray where no cluster is named, and then none is imported: `lmray/alone` runs it. A SIGTERM
(what `ray job stop`, Kubernetes and Slurm send) does what Ctrl-C does; a SIGUSR1 has an endpoint read its job anew.
"""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

from lmray.context import Result
from lmray.job import Job
from lmray.launcher.failures import unwrapped
from lmray.launcher.select import runs_alone
from lmray.launcher.supervised import Child
from lmray.runs.archive import set_aside
from lmray.runs.storage import Home, run_home
from lmray.storage.retry import say_on_stderr


def run(job: Job, *, progress: bool = True, again: Callable[[], Job] | None = None, anew: bool = False) -> Result:
    """Runs `job` on the cluster RAY_ADDRESS names, else on this machine: training, an evaluation or prompts to answer
    with one worker in a process of its own, anything else on a local Ray started and stopped here.

    `progress`: show it on stderr. `again` gives the job as it is now, which an endpoint serves from a SIGUSR1 on.
    `anew`: start over, whatever was run under this name before; it is set aside.
    Raises the LmrayError that stopped it, also when a worker raised it.
    """
    resources = getattr(getattr(job, "job", job), "resources", None)  # a sweep's are its job's
    shared = getattr(getattr(job, "engine", None), "shares_gpus", False)
    if resources is not None and (note := resources.idle_gpus(shared=shared)) is not None:
        say_on_stderr(f"warning: {note}")
    with unwrapped(), sigterm_as_interrupt():
        if job.kind == "serve":
            return import_module("lmray.on_ray.serve.driver").serve(job, again=again or (lambda: job))
        with set_aside(_places(job) if anew else ()) as earlier:
            for folder, aside in earlier.items():
                say_on_stderr(f"{folder} is set aside as {aside.name}")
            adapter = _adapter(job)
            if Child.own is not None:
                Child.own.imported()
            return adapter(job, progress=progress)


def _adapter(job: Job) -> Callable[..., Result]:
    """What places a job of this kind: the function of the kind's name in the module of that name, which is imported
    for it."""
    place = "launcher.local" if not _has_ray() and runs_alone(job) else "on_ray"
    module = {"train": "train.driver", "sweep": "tune.driver"}.get(job.kind) if place == "on_ray" else None
    return getattr(import_module(f"lmray.{place}.{module or job.kind}"), job.kind)


def _has_ray() -> bool:
    """Whether this process is connected to a Ray."""
    return "ray" in sys.modules and sys.modules["ray"].is_initialized()


def _places(job: Any) -> list[Path | Home]:
    """What `job` writes to and would go on with: its run folder, those of a pipeline's steps, and answers of its own
    that lie elsewhere."""
    home = run_home(job)
    if job.kind == "pipeline":
        names = [name for name, step in job.steps.items() if step.job is not None]
        steps = import_module("lmray.pipeline.resolve")
        return [home, *(one for name in names for one in _places(steps.step_job(job, name)))]
    if job.kind != "generate":
        return [home]
    plan = import_module("lmray.generate.plan")
    answers = plan.answers_folder(job)
    return [home, answers] if answers.parent != home.folder and plan.owner_of(answers) == job.name else [home]


@contextmanager
def sigterm_as_interrupt() -> Iterator[None]:
    """Within the block SIGTERM is handled as SIGINT is, whoever handles that."""
    with handling({signal.SIGTERM: _interrupt}):
        yield


def _interrupt(number: int, frame: Any) -> None:
    """Calls SIGINT's handler instead of raising it: drivers of submitted jobs may have it blocked or ignored."""
    handler = signal.getsignal(signal.SIGINT)
    if not callable(handler):
        raise KeyboardInterrupt
    handler(signal.SIGINT, frame)


@contextmanager
def handling(handlers: dict[int, Callable[..., Any]]) -> Iterator[None]:
    """Within the block these handle signals."""
    if threading.current_thread() is not threading.main_thread():  # only the main thread may set handlers
        yield
        return
    before = {number: signal.signal(number, handler) for number, handler in handlers.items()}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)

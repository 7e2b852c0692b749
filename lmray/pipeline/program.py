"""The pipeline program: runs each step once those before it are done, side by side where there is room, and goes on
from what is done. It runs jobs through the port `Runner` alone.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from typing import Any

import yaml

from lmray.config import Config, dump
from lmray.context import Result, RunContext
from lmray.job import Job, PipelineJob
from lmray.job.graph import levels, needs
from lmray.pipeline.gates import check_gates
from lmray.pipeline.record import FAILED, RUNNING, STOPPED, SUCCEEDED, StepRecord, read_steps, write_step
from lmray.pipeline.report import write_report
from lmray.pipeline.resolve import filled, key_of, step_job
from lmray.pipeline.step import Doing, described, do, passed_before
from lmray.programs import Runner
from lmray.storage.files import write_atomic, write_json
from lmray.storage.retry import say_on_stderr
from lmray.units import human_seconds

LOOK_S = 0.2
JOB, RESULT = "job.yaml", "result.json"


def call_here(name: str, function: Callable[..., Any], *arguments: Any) -> Any:
    """Does in this process what step `name` does besides jobs."""
    return function(*arguments)


@dataclass(frozen=True)
class Surroundings:
    """What a pipeline is given to run steps with."""

    run: Runner
    """Called from threads, several at a time."""
    call: Callable[..., Any] = call_here
    """Does what takes long besides jobs: given the step's name, a function and its arguments."""
    fits: Callable[[Job | None, Sequence[Job | None]], bool] = lambda job, running: True
    """Whether a step's job has room beside those that run; None for a step without one."""
    say: Callable[[str], None] = say_on_stderr


def pipeline(job: PipelineJob, ctx: RunContext, around: Surroundings) -> Result:
    """Runs the steps of `job` to their end, of an earlier attempt only those that were not done, or that changed, with
    what depends on them. A step that fails, or does not pass its gate, is the last: those beside it end first.

    Writes `job.yaml`, `steps/NAME.json`, `report.html` and, last, `result.json` into the run folder. `Result.details`
    tell of each step by name (`steps`) and why it failed (`failed`); artifact and metrics are those of the last step
    that has some. Raises ConfigError for a gate that cannot be judged, before anything starts."""
    return _Pipeline(job, ctx, around).run()


class _Pipeline:
    def __init__(self, job: PipelineJob, ctx: RunContext, around: Surroundings):
        self._job, self._ctx, self._around = job, ctx, around
        self._plain = dump(job)["steps"]
        self._needs = needs(self._plain)
        self._order = [name for level in levels(self._plain) for name in level]
        self._earlier = read_steps(ctx.folder)
        self._records: dict[str, StepRecord] = {}
        """Of the steps that this attempt has taken up, or found done."""
        self._running: dict[Future[StepRecord], str] = {}
        self._began, self._worked = time.time(), False

    def run(self) -> Result:
        undone = [name for name in self._order if (one := self._earlier.get(name)) is None or one.state != SUCCEEDED]
        check_gates(self._job, self._plain, undone)
        text = yaml.safe_dump(dump(self._job), sort_keys=False, allow_unicode=True)
        write_atomic(self._ctx.folder / JOB, text)
        with ThreadPoolExecutor(self._job.max_concurrent_steps, thread_name_prefix="lmray-step") as threads:
            while self._start(threads):
                write_report(self._ctx.folder, self._job, self._standing())
                while not (done := wait(self._running, timeout=LOOK_S, return_when=FIRST_COMPLETED).done):
                    pass  # a signal that another thread was given wakes nobody
                for future in done:
                    self._settle(self._running.pop(future), future.result())
        return self._result()

    def _standing(self) -> dict[str, StepRecord]:
        """Every step by name, in order."""
        return {name: self._records.get(name, StepRecord()) for name in self._order}

    def _start(self, threads: ThreadPoolExecutor) -> bool:
        """Takes up whatever can be; whether anything runs."""
        found = True
        while found:
            found = False
            for name in self._order:
                if name in self._records or not self._may_begin(name):
                    continue
                doing = self._doing(name)
                if (before := passed_before(doing)) is not None:
                    self._settle(name, before)
                    found = True
                elif self._has_room(doing):
                    begun = StepRecord(RUNNING, doing.key, time.time(), job=dump(doing.what))
                    self._records[name] = begun
                    self._keep(name, begun)
                    self._around.say(f"{name}: starts")
                    self._running[threads.submit(self._do, doing, begun)] = name
        return bool(self._running)

    def _may_begin(self, name: str) -> bool:
        records = self._records.values()
        if self._ctx.asked_to_stop() or any(one.shown_state in (FAILED, STOPPED) for one in records):
            return False
        return all(self._records.get(one, StepRecord()).state == SUCCEEDED for one in self._needs[name])

    def _has_room(self, doing: Doing) -> bool:
        if len(self._running) >= self._job.max_concurrent_steps:
            return False
        running = [step_job(self._job, name) if self._job.steps[name].job else None for name in self._running.values()]
        own = doing.what if isinstance(doing.what, Job) else None
        return not running or self._around.fits(own, running)

    def _doing(self, name: str) -> Doing:
        step = self._job.steps[name]
        what: Config | None = step_job(self._job, name) if step.job else step.promote or step.export
        assert what is not None
        what = filled(what, {one: record.gives for one, record in self._records.items()})
        key = key_of(what, {one: self._records[one].key for one in self._needs[name]})
        return Doing(name, self._job, self._plain, what, key, self._earlier.get(name))

    def _do(self, doing: Doing, begun: StepRecord) -> StepRecord:
        """In a thread; gives whatever becomes of it."""
        self._worked = True
        try:
            return do(doing, begun, self._around.run, self._around.call)
        except KeyboardInterrupt:
            return begun.ended(STOPPED)
        except Exception as error:
            return begun.ended(FAILED, error=f"{error}" or type(error).__name__)

    def _settle(self, name: str, record: StepRecord) -> None:
        """Keeps what became of a step, and says it."""
        before = self._earlier.get(name)
        self._records[name] = record
        if record != before:
            self._keep(name, record)
        self._around.say(f"{name}: {described(record, again=record == before)}")

    def _keep(self, name: str, record: StepRecord) -> None:
        """Returns once it lasts: what comes after a step must not outlive what is known of it."""
        folder = self._ctx.folder
        hint = f"once {folder} can be written, the same command goes on"
        self._ctx.patience(f"writing {folder}", lambda: write_step(folder, name, record), hint=hint)
        self._ctx.preserve()

    def _result(self) -> Result:
        steps = self._standing()
        states = {one.shown_state for one in steps.values()}
        status = next((one for one in (FAILED, STOPPED) if one in states), SUCCEEDED)
        if status == SUCCEEDED and states != {SUCCEEDED}:
            status = STOPPED
        last = [one for one in steps.values() if one.state == SUCCEEDED]
        artifact = next((one.gives["artifact"] for one in reversed(last) if "artifact" in one.gives), None)
        metrics: Mapping[str, float] = next((one.metrics for one in reversed(last) if one.metrics), {})
        seconds = time.time() - self._began
        details: dict[str, Any] = {"steps": {name: one.to_json() for name, one in steps.items()}}
        if why := [f"{name}: {text}" for name, one in steps.items() for text in one.faults]:
            details["failed"] = why
        if status == SUCCEEDED and not self._worked:
            status = "already-done"
        result = Result(status, str(self._ctx.folder), artifact, metrics, seconds, details)
        write_report(self._ctx.folder, self._job, steps)
        write_json(self._ctx.folder / RESULT, result.to_json())
        self._around.say(f"{status} in {human_seconds(seconds)}; {self._ctx.folder}/report.html shows every step")
        return result

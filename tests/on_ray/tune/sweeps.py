"""Sweeps without a cluster: Tune's real schedulers and lmray's hooks, run in this process with fake training."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

from ray.tune.search import Searcher

from lmray.context import Result
from lmray.on_ray.tune.searchers import make_proposer
from lmray.on_ray.tune.tuner import ReplayScheduler, SearchCallback, TrialSearcher
from lmray.store.metrics.events import EventLog, read_events
from lmray.store.storage.files import write_json
from lmray.sweep.jobs import is_timing_job
from lmray.sweep.program import run_sweep
from lmray.sweep.step import advance_trial

STEPS = 8


def loss_of(job, step: int) -> float:
    """The best learning rate is 0.03, and a higher rank is slightly better."""
    return abs(job.train.learning_rate - 0.03) * 10 + 0.1 / getattr(job.adapter, "r", 1) + 1 / step


def learn(job, folder: Path, until: int | None) -> range:
    """Writes the files that training would, and returns the steps taken."""
    first = max((event["step"] for event in read_events(folder / "events.jsonl")), default=0) + 1
    steps = range(first, min(until or STEPS, STEPS) + 1)
    for step in steps:
        EventLog(folder / "events.jsonl").append(step, {"train.loss": 1.0, "eval.loss": loss_of(job, step)})
    if steps.stop > STEPS:
        rank = getattr(job.adapter, "r", 1)
        write_json(folder / "adapter" / "adapter_config.json", {"r": rank})
        (folder / "adapter" / "adapter_model.safetensors").write_bytes(b"")
        metrics = {"eval.loss": loss_of(job, STEPS), "model.parameters": 1000 * rank, "model.bytes": 100}
        details = {"adapter": str(folder / "adapter"), "kind": "adapter", "base": {}, "parents": [], "run_key": "k"}
        write_json(folder / "result.json", Result("succeeded", str(folder), metrics=metrics, details=details).to_json())
    return steps


@dataclass(eq=False)
class TuneTrial:
    trial_id: str
    config: dict
    step: int = 0
    num_failures: int = 0
    max_failures: int = 0
    error_file = pickled_error_file = None


class InProcess:
    """Implements `lmray.sweep.program.SweepEngine`; running trials take turns, one rung each. `before(engine, trial,
    until)` is called before each training and may raise instead. `trained` holds every step taken, by trial."""

    def __init__(self, job, before=lambda engine, trial, until: None):
        self.job, self.before, self.trained, self.evaluated = job, before, {}, []

    def run(self, **options):
        return run_sweep(self.job, self, **{"progress": False, **options})

    def make_proposer(self, log):
        return make_proposer(self.job, log)

    def evaluate(self, job, place):
        if is_timing_job(job):
            self.evaluated.append(place)
        return Result("succeeded", place, metrics={"eval.decode_tokens_per_s": 100.0, "run.seconds": 1.0})

    def fit(self, search):
        self.recorder, self.scheduler = SearchCallback(search), ReplayScheduler(search)
        searcher, running = TrialSearcher(search.next_trial, lambda: search.is_idle), deque()
        self.controller = SimpleNamespace(get_live_trials=lambda: running)
        for number in range(10_000):
            self.recorder.on_step_begin(number, [])
            config = searcher.suggest(str(number)) if len(running) < self.job.concurrency_limit else None
            if config == Searcher.FINISHED:
                return
            if config is not None:
                running.append(TuneTrial(str(number), config))
                self.scheduler.on_trial_add(self.controller, running[-1])
            elif self._step(trial := running.popleft()):
                running.append(trial)
        raise AssertionError("the search does not end")

    def _step(self, trial) -> bool:
        try:
            report = advance_trial(self.job, trial.config["trial"], trial.step, self._train)
        except Exception:
            trial.step, trial.num_failures = 0, trial.num_failures + 1
            retries = trial.num_failures <= trial.max_failures
            (self.recorder.on_trial_recover if retries else self.recorder.on_trial_error)(0, [], trial)
            return retries
        trial.step = report["step"]
        report["done"] = report["done"] or self.scheduler.on_trial_result(self.controller, trial, report) == "STOP"
        self.recorder.on_trial_result(0, [], trial, report)
        if report["done"]:
            self.scheduler.on_trial_complete(self.controller, trial, report)
        return not report["done"]

    def _train(self, job, place, until):
        trial = Path(place).name
        self.before(self, trial, until)
        if steps := learn(job, Path(self.job.storage) / place, until):
            self.trained.setdefault(trial, []).extend(steps)

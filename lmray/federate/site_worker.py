"""What runs at a site: it trains the ordinary training program, a round at a time, and measures what all came to.

On Ray it is an actor, across organisations a Flower client; it keeps its runs in a place of its own.
"""

from __future__ import annotations

import shutil
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lmray.data.tokenization.cache import tokenizer_digest
from lmray.errors import RemoteError
from lmray.evaluate.program import prepare_evaluation
from lmray.federate.aggregation import Way
from lmray.federate.messages import Answer, Ask, Look
from lmray.job import EvaluateJob, Target, TrainJob
from lmray.metrics.events import read_events
from lmray.models.loading.load import load_tokenizer
from lmray.models.loading.source import FoundModel
from lmray.models.lora_delta import CONFIG, WEIGHTS
from lmray.programs import placed_here, run
from lmray.resources.hardware import Machine, settle
from lmray.runs.storage import run_home
from lmray.storage.files import read_json, sha256_json, write_atomic, write_json
from lmray.train.local_round import Part
from lmray.train.model import free_memory
from lmray.train.planning.identity import begun
from lmray.train.planning.plan import TrainPlan, make_plan
from lmray.train.planning.prepare import PreparedTraining, prepare_training

KEPT = 2
"""Adapters that a site keeps of its own, the last ones."""


@dataclass(frozen=True)
class _Ready:
    """What a process that stays need not read again."""

    job: TrainJob
    prepared: PreparedTraining
    plan: TrainPlan
    base: str
    """See `Answer`."""


class Seat:
    """A site's process. `place`: where its runs are, in the store of the jobs it is given. `memory_bytes`: what its
    steps are held to."""

    def __init__(self, place: str, way: Way, machine: Machine | None = None, *, memory_bytes: int | None = None):
        self._place, self._way, self._memory_bytes = place, way, memory_bytes
        self._machines = (machine,) if machine else ()
        self._ready: _Ready | None = None

    def train(self, job: TrainJob, ask: Ask) -> Answer:
        """What `job`, as the site's plan has it, learns in a round; asked again, it gives the same. Raises what the
        training raises."""
        left, numbers = self.left(job, ask)
        job = job.changed(dict(ask.changes))
        place = f"{self._place}/from-{ask.since:04d}"
        folder, store = run_home(job, place).folder, run_home(job, self._place).folder
        own = store / ask.own if ask.own else None
        if own is not None and not own.is_dir():
            return Answer()
        if not (left.is_dir() and numbers.is_file()):
            self._train(job, ask, place, own, left)
            ready = self._ready
            assert ready is not None
            found = _learned(folder, ask) | self._spent
            write_json(numbers, found | {"rows": len(ready.prepared.rows)})
            _forget(folder, but=own)
        base = self._made_ready(job, place).base
        return Answer(self._way.sent(left), base, read_json(numbers, hint=f"remove {left}"))

    def left(self, job: TrainJob, ask: Ask) -> tuple[Path, Path]:
        """Where the round's adapter lies once it is trained, and the numbers about it."""
        folder = run_home(job, f"{self._place}/from-{ask.since:04d}").folder / "left"
        return folder / f"{ask.ends:08d}", folder / f"{ask.ends:08d}.json"

    def _train(self, job: TrainJob, ask: Ask, place: str, own: Path | None, left: Path) -> None:
        began, cpu = time.monotonic(), time.process_time()
        ready = self._made_ready(job, place)
        with placed_here(job, place, has_report=False, waits=True) as context:
            given = self._way.given(ask, own, context.scratch / "given")
            before = own if ask.begins == 0 else None
            part = Part(ask.begins, ask.ends, left, before=before, max_memory_bytes=self._memory_bytes, **given)
            result = run(job, context, plan=ready.plan, prepared=ready.prepared, part=part)
        free_memory()  # a run that is left holds itself until then
        if not left.is_dir():
            raise RemoteError(f"site `{job.name}`", f"its training ended as `{result.status}` in round {ask.round}")
        self._spent = {"seconds": time.monotonic() - began, "cpu_seconds": time.process_time() - cpu}

    def _made_ready(self, job: TrainJob, place: str) -> _Ready:
        if self._ready is None or self._ready.job != job:
            prepared = prepare_training(job)
            before = begun(job, prepared, run_home(job, place).folder)
            plan = make_plan(job, prepared, machines=self._machines, before=before)
            base = base_digest(job, prepared.model)
            self._ready = _Ready(job, prepared, plan, base)
            settle()
        return self._ready

    def measure(self, job: EvaluateJob, look: Look, tasks: Any = ()) -> dict[str, float]:
        """Metrics of the adapter in `look` on what `job` holds out, and how many `rows` that are. `tasks`: what the
        last look is to measure, of the untouched model as well."""
        folder = Path(tempfile.mkdtemp(prefix="lmray-look-"))
        job = job.changed(dict(own)) if (own := look.weights.get(job.name)) else job
        try:
            tuned = Target(label="together", adapter=_written(folder, look) if look.adapter else None)
            if look.is_last:
                both = (Target(label="base"), tuned)
                job = job.model_copy(
                    update={"targets": both, "evaluate": job.evaluate.model_copy(update={"tasks": tasks})}
                )
            else:
                job = job.model_copy(update={"targets": (tuned,)})
            ready = prepare_evaluation(job)
            with placed_here(job, f"{self._place}/held-out", has_report=False, waits=True) as context:
                found = run(job, context, prepared=ready)
        finally:
            shutil.rmtree(folder, ignore_errors=True)
        free_memory()  # else the next round has two models
        base = found.details["targets"].get("base", {})
        metrics = {name.replace("eval.", "base.", 1): value for name, value in base.items()} | dict(found.metrics)
        return {"rows": len(ready.held_out.examples), **metrics}


def plain_tokenizer(job: TrainJob, found: FoundModel) -> Any:
    """As it lies beside the weights, whatever the data has the chat template hold."""
    return load_tokenizer(found.folder, chat=False, trust_remote_code=job.model.trust_remote_code)


def base_digest(job: TrainJob, found: FoundModel) -> str:
    """Of the weights and the tokenizer."""
    return sha256_json([found.digest, tokenizer_digest(plain_tokenizer(job, found))])


def _written(folder: Path, look: Look) -> str:
    write_json(folder / CONFIG, dict(look.config))
    write_atomic(folder / WEIGHTS, look.adapter)
    return str(folder)


def _learned(folder: Path, ask: Ask) -> dict[str, float]:
    """What the run reported of the round."""
    events = [one for one in read_events(folder / "events.jsonl") if ask.begins < one["step"] <= ask.ends]
    losses = [one["train.loss"] for one in events]
    stepping = sum(one["train.tokens"] / one["train.tokens_per_s"] for one in events)
    found = {"steps": len(events), "step_seconds": stepping, "train.loss": sum(losses) / max(1, len(losses))}
    found |= {name: events[-1][name] for name in ("eval.loss",) if name in events[-1]}
    before = next(
        (one["train.samples"] for one in read_events(folder / "events.jsonl") if one["step"] == ask.begins), 0
    )
    peak = "train.peak_gpu_memory_bytes" if "train.peak_gpu_memory_bytes" in events[-1] else "train.peak_memory_bytes"
    return found | {"samples": events[-1]["train.samples"] - before, "peak_bytes": events[-1][peak]}


def _forget(folder: Path, but: Path | None) -> None:
    """Removes what no round asks for any more."""
    there = sorted(one for one in (folder / "left").iterdir() if one.is_dir())
    for one in there[:-KEPT]:
        if one != but:
            shutil.rmtree(one, ignore_errors=True)
            one.with_suffix(".json").unlink(missing_ok=True)

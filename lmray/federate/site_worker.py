"""A site's worker: runs the ordinary training program one round at a time, and evaluates the global adapter.

It runs in a Ray actor, or in a Flower client across organizations, and saves its runs in its own folder.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from lmray.context import Result
from lmray.data.tokenization.cache import hash_tokenizer
from lmray.errors import RemoteError
from lmray.evaluate.prepare import PreparedEvaluation, prepare_evaluation
from lmray.federate.aggregation import AggregationMode
from lmray.federate.jobs import without_experts
from lmray.federate.messages import EvalRequest, SiteMetrics, TrainRequest, TrainResult
from lmray.job import EvaluateJob, Target, TrainJob
from lmray.models.loading.load import load_tokenizer
from lmray.models.loading.source import ResolvedModel
from lmray.models.lora_delta import CONFIG, WEIGHTS
from lmray.programs import open_local_context, run_program
from lmray.result_details import EvaluationDetails
from lmray.scheduling.resources.hardware import Machine, freeze_gc
from lmray.store.metrics.events import read_events
from lmray.store.run_folder import RunFolder
from lmray.store.runs.storage import open_run_storage
from lmray.store.runs.written import remove_written
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import read_json, sha256_json, write_atomic, write_json
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import upgrade_record
from lmray.train.local_round import LocalRound
from lmray.train.model import free_memory
from lmray.train.planning.identity import load_stored_plan
from lmray.train.planning.plan import TrainPlan, make_plan
from lmray.train.planning.prepare import PreparedTraining, prepare_training

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from lmray.components.tasks.base import Task

NUM_RETAINED_ADAPTERS = 2


@dataclass(frozen=True)
class _PreparedJob:
    """A prepared job, which a long-lived process caches between rounds."""

    job: TrainJob
    prepared: PreparedTraining
    plan: TrainPlan
    base: str
    """See `TrainResult`."""


class SiteWorker:
    """Trains and evaluates for one site. `place`: its folder in the store. `memory_bytes`: limit for its steps."""

    def __init__(
        self, place: str, mode: AggregationMode, machine: Machine | None = None, *, memory_bytes: int | None = None
    ):
        self._place = place
        self._mode = mode
        self._memory_bytes = memory_bytes
        self._machines = (machine,) if machine else ()
        self._cached: _PreparedJob | None = None

    def train(self, job: TrainJob, request: TrainRequest) -> TrainResult:
        """Trains one round of `job` with the request's overrides. A repeated request gets the same result."""
        output, metrics_file = self.get_output_paths(job, request)
        policy_seed = get_policy_seed(job, request)
        job = job.changed(dict(request.changes))
        place = f"{self._place}/from-{request.since:04d}"
        folder = open_run_storage(job, place).folder
        store = open_run_storage(job, self._place).folder
        own_adapter = store / request.own if request.own else None
        if own_adapter is not None and not own_adapter.is_dir():
            return TrainResult()
        if not (output.is_dir() and metrics_file.is_file()):
            self._train(job, request, place, own_adapter, output, policy_seed)
            cached = self._cached
            assert cached is not None
            metrics = _read_round_metrics(folder, request) | self._durations
            write_json(metrics_file, with_format(metrics | {"rows": len(cached.prepared.sequences)}))
            _remove_old_adapters(folder, keep=own_adapter)
        base = self._prepare(job, place).base
        metrics = upgrade_record(read_json(metrics_file, hint=f"remove {output}"), str(metrics_file))
        return TrainResult(self._mode.serialize(output), base, metrics)

    def get_output_paths(self, job: TrainJob, request: TrainRequest) -> tuple[Path, Path]:
        """Paths of the round's trained adapter and of its metrics."""
        folder = open_run_storage(job, f"{self._place}/from-{request.since:04d}").folder / "left"
        return folder / f"{request.ends:08d}", folder / f"{request.ends:08d}.json"

    def _train(
        self, job: TrainJob, request: TrainRequest, place: str, own_adapter: Path | None, output: Path, policy_seed: int
    ) -> None:
        started = time.monotonic()
        cpu = time.process_time()
        cached = self._prepare(job, place)
        with open_local_context(job, place, has_report=False, as_worker=True) as context:
            inputs = self._mode.make_round_inputs(request, own_adapter, context.scratch / "given")
            previous = own_adapter if request.begins == 0 else None
            inputs |= {"previous_output": previous, "max_memory_bytes": self._memory_bytes}
            local_round = LocalRound(request.begins, request.ends, output, policy_seed=policy_seed, **inputs)
            result = run_program(job, context, plan=cached.plan, prepared=cached.prepared, federated_round=local_round)
        free_memory()  # a paused run has reference cycles
        if not output.is_dir():
            raise RemoteError(f"site `{job.name}`", f"training ended as `{result.status}` in round {request.round}")
        self._durations = {"seconds": time.monotonic() - started, "cpu_seconds": time.process_time() - cpu}

    def _prepare(self, job: TrainJob, place: str) -> _PreparedJob:
        if self._cached is None or self._cached.job != job:
            prepared = prepare_training(job)
            stored = load_stored_plan(job, prepared, open_run_storage(job, place).folder)
            plan = make_plan(without_experts(job), prepared, machines=self._machines, previous=stored)
            base = compute_base_digest(job, prepared.model)
            self._cached = _PreparedJob(job, prepared, plan, base)
            freeze_gc()
        return self._cached

    def evaluate(self, job: EvaluateJob, request: EvalRequest, tasks: Sequence[Task] = ()) -> dict[str, float]:
        """Held-out metrics of the request's adapter, and the number of examples as `rows`. `tasks` and the job's engine
        run only in the final evaluation, on the base model too."""
        if job.engine is not None and not request.is_last:
            job = job.changed({"evaluate.engine": None})
        job = job.changed(dict(overrides)) if (overrides := request.weights.get(job.name)) else job
        with tempfile.TemporaryDirectory(prefix="lmray-eval-", ignore_cleanup_errors=True) as folder:
            tuned = Target(label="together", adapter=_write_adapter(Path(folder), request) if request.adapter else None)
            if request.is_last:
                both = (Target(label="base"), tuned)
                settings = job.evaluate.model_copy(update={"tasks": tasks})
                job = job.model_copy(update={"targets": both, "evaluate": settings})
            else:
                job = job.model_copy(update={"targets": (tuned,)})
            prepared = prepare_evaluation(job)
            result = self.run_evaluation(job, prepared)
        details = EvaluationDetails.from_json(result.details)
        base = details.targets.get("base", {})
        metrics = {name.replace("eval.", "base.", 1): value for name, value in base.items()} | dict(result.metrics)
        reply = SiteMetrics({"rows": len(prepared.held_out.examples), **metrics})
        digests = dict(details.score_digests[tuned.label])
        reply.digests = digests | {name.replace("eval.", "base.", 1): digest for name, digest in digests.items()}
        return reply

    def run_evaluation(self, job: EvaluateJob, prepared: PreparedEvaluation | None = None) -> Result:
        with open_local_context(job, f"{self._place}/held-out", has_report=False, as_worker=True) as context:
            result = run_program(job, context, prepared=prepared)
        free_memory()  # or the next round would hold two models
        return result


def get_policy_seed(job: TrainJob, request: TrainRequest) -> int:
    """The seed of a new adapter, which is the same at all sites. `job` is without the request's overrides."""
    return (job.train.seed + request.since - 1) % 2**32


def load_plain_tokenizer(job: TrainJob, model: ResolvedModel) -> PreTrainedTokenizerBase:
    """The tokenizer as saved with the weights, without the job's changes to the chat template."""
    return load_tokenizer(model.folder, chat=False, trust_remote_code=job.model.trust_remote_code)


def compute_base_digest(job: TrainJob, model: ResolvedModel) -> str:
    """Digest of the weights and the tokenizer."""
    return sha256_json([model.digest, hash_tokenizer(load_plain_tokenizer(job, model))])


def _write_adapter(folder: Path, request: EvalRequest) -> str:
    write_json(folder / CONFIG, dict(request.config))
    write_atomic(folder / WEIGHTS, request.adapter)
    return str(folder)


def _read_round_metrics(folder: Path, request: TrainRequest) -> dict[str, float]:
    history = read_events(folder / RunFolder.EVENTS)
    events = [event for event in history if request.begins < event["step"] <= request.ends]
    losses = [event["train.loss"] for event in events]
    step_s = sum(event["train.tokens"] / event["train.tokens_per_s"] for event in events)
    metrics = {"steps": len(events), "step_seconds": step_s, "train.loss": sum(losses) / max(1, len(losses))}
    metrics |= {name: events[-1][name] for name in ("eval.loss",) if name in events[-1]}
    samples_before = next((event["train.samples"] for event in history if event["step"] == request.begins), 0)
    peak = "train.peak_gpu_memory_bytes" if "train.peak_gpu_memory_bytes" in events[-1] else "train.peak_memory_bytes"
    return metrics | {"samples": events[-1]["train.samples"] - samples_before, "peak_bytes": events[-1][peak]}


def _remove_old_adapters(folder: Path, keep: Path | None) -> None:
    """Removes the adapters that no later round needs, except `keep`."""
    saved = sorted(path for path in (folder / "left").iterdir() if path.is_dir())
    for path in saved[:-NUM_RETAINED_ADAPTERS]:
        if path != keep:
            remove_written(FileStore(folder.parent), folder.name, f"left/{path.name}")
            path.with_suffix(".json").unlink(missing_ok=True)

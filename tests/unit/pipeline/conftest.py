"""Pipelines with fake jobs that register real artifacts."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from lmray.config import Document, decode
from lmray.context import LocalContext, Result
from lmray.evaluate.recheck import add_evaluation
from lmray.evaluate.versions import get_artifact_ref
from lmray.job import PipelineJob
from lmray.pipeline.program import StepExecutor, pipeline
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.evaluations import Scores
from lmray.store.storage.store import open_store, run_folder

MODEL = {"source": "smollm2-135m"}
DATA = {"train": [{"source": "pypi:x"}], "eval": {"split": 0.1}}
TRAIN = {
    "kind": "train",
    "model": MODEL,
    "data": DATA,
    "method": "sft",
    "adapter": "lora",
    "sharding": "single",
    "output": {"artifact": "colours"},
}
EVALUATE = {
    "kind": "evaluate",
    "model": MODEL,
    "data": DATA,
    "targets": [{"label": "tuned", "adapter": "${steps.train.artifact}"}],
    "evaluate": {"tasks": ["exact_match", "loss"]},
}
PROMOTE = {"promote": {"artifact": "${steps.train.artifact}", "stage": "production"}}
FORCE = {"promote": PROMOTE["promote"] | {"force": True}}
"""For a model that scores 0, as a tiny one does. Its pipeline's gates still hold."""


class Fake:
    """A fake runner: each learning rate gives a different adapter, and every evaluation returns `score` on
    `rows`; one that scores production again returns `production_score`."""

    def __init__(self, root: Path):
        self.root, self.ran, self.lock = root, list[str](), threading.Lock()
        self.score, self.meets = 0.5, dict[str, threading.Barrier]()
        self.before: dict[str, Callable[[], Any]] = {}
        self.rows = "first rows"
        self.production_score = 0.5
        self.shares = {"eval.cut_off": 0.0}
        self.messages: list[str] = []

    def run(self, job: Any, *, restart: bool = False) -> Result:
        step = job.name.rpartition(".")[2]
        with self.lock:
            self.ran.append(step)
        if step in self.meets:
            self.meets[step].wait(timeout=30)
        self.before.get(step, lambda: None)()
        if job.kind == "evaluate":
            score = self.production_score if step == "production" else self.score
            metrics = {"eval.exact_match": score, "eval.loss": 1.0 - score, **self.shares}
            digests = dict.fromkeys(metrics, self.rows)
            details = {"score_digests": {job.targets[-1].label: digests}}
            self._record(job, Scores(metrics, digests))
            return Result("succeeded", str(run_folder(job)), metrics=metrics, details=details)
        return Result("succeeded", str(run_folder(job)), self._register(job), {"train.loss": 1.0, "eval.loss": 0.6})

    def _record(self, job: Any, scores: Scores) -> None:
        """Records the scores of the last target, as an evaluation does."""
        last = job.targets[-1]
        if (ref := get_artifact_ref(last)) is not None:
            add_evaluation(job, last, Artifacts(open_store(job.storage)).find(ref).ref, scores, run=job.name)

    def _register(self, job: Any) -> str:
        folder = self.root / "adapter"
        folder.mkdir(exist_ok=True)
        (folder / "adapter_config.json").write_text(f'{{"rate": {job.train.learning_rate}}}', encoding="utf-8")
        return Artifacts(open_store(job.storage)).register(job.output.artifact, folder, base={"source": "x"}).ref

    def __call__(self, job: PipelineJob, **options: Any) -> Result:
        """Runs the pipeline in this process."""
        self.ran.clear()
        self.messages.clear()
        context = LocalContext(run_folder(job), scratch=self.root / "scratch", stop=options.pop("stop", lambda: False))
        return pipeline(job, context, StepExecutor(self.run, log=self.messages.append, **options))


@pytest.fixture
def fake(tmp_path):
    return Fake(tmp_path)


@pytest.fixture
def make(tmp_path):
    """Decodes a pipeline of `steps`."""

    def decoded(steps: dict[str, Any], **fields: Any) -> PipelineJob:
        tree = {"kind": "pipeline", "name": "release", "storage": str(tmp_path / "store"), "steps": steps, **fields}
        return decode(PipelineJob, Document("pipeline.yaml", tree))

    return decoded


@pytest.fixture
def stages(tmp_path):
    """Returns the version in each stage of the trained adapter."""
    return lambda: Artifacts(open_store(str(tmp_path / "store"))).stages("colours")

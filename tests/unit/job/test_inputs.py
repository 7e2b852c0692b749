"""Every kind of job notices a change in every kind of source, and takes a source that was only written again for
unchanged."""

from __future__ import annotations

import json
import os
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from lmray.config import Document, decode, dump
from lmray.context import LocalContext, Result
from lmray.errors import ConfigError, LmrayError
from lmray.federate.prepare import prepare_federation
from lmray.federate.program import read_finished_result, run_federation
from lmray.job import EvaluateJob, FederateJob, GenerateJob, Job, PipelineJob, SweepJob, SynthesizeJob, TrainJob, load
from lmray.job.inputs import identify_inputs, keep_resolved_versions, list_inputs
from lmray.pipeline.program import StepExecutor, pipeline
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.runs.archive import is_run_conflict
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import run_here, tiny_generate_job, tiny_job, tiny_rows
from lmray.testing.tiny import tiny_model_folder
from tests.support.in_process import run_in_process
from tests.support.sweeps import SerialEngine
from tests.unit.federate.conftest import MACHINE, LocalSites

CLASSES = {
    "train": TrainJob,
    "evaluate": EvaluateJob,
    "generate": GenerateJob,
    "synthesize": SynthesizeJob,
    "sweep": SweepJob,
    "federate": FederateJob,
    "pipeline": PipelineJob,
}
DATA_SOURCES = ("file", "folder", "glob", "entry", "url", "undated url", "bucket", "bucket folder", "hf")
MODEL_SOURCES = ("model folder", "stage", "bare name")
CODE_SOURCES = ("reward", "helper of a reward", "tool")
TIMES = count(1_600_000_000, 10)


@dataclass
class Source:
    write: Callable[[int], None]
    """Writes an edition of the content. All editions of data have the same size."""
    changes: dict[str, Any]
    """`data`, `model` or `method`."""


def format_rows(edition: int) -> str:
    rows = [{**row, "prompt": f"{row['prompt']}{edition}"} for row in tiny_rows()]
    return "".join(json.dumps(row) + "\n" for row in rows)


def write_file(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")
    os.utime(path, (time := next(TIMES), time))


@pytest.fixture
def make_source(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    write_file(tmp_path / "fixed.jsonl", format_rows(0))

    def write_rows(edition: int) -> None:
        write_file(tmp_path / "data" / "rows.jsonl", format_rows(edition))

    def serve(*, has_dates: bool) -> str:
        class Handler(SimpleHTTPRequestHandler):
            def log_message(self, format, *args):
                pass

            def send_header(self, keyword, value):
                if has_dates or keyword != "Last-Modified":
                    super().send_header(keyword, value)

        server = ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=str(tmp_path)))
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        request.addfinalizer(server.server_close)
        request.addfinalizer(server.shutdown)
        return f"http://127.0.0.1:{server.server_port}/data/rows.jsonl"

    def write_model(edition: int) -> None:
        tiny_model_folder(tmp_path / "model", seed=edition)

    def release_model(edition: int) -> None:
        artifacts = Artifacts(open_store(str(tmp_path / "store")))
        folder = tiny_model_folder(tmp_path / f"model-{edition}", seed=edition)
        artifacts.promote(artifacts.register("domain", folder, base={}, kind="model").ref, "production")

    def write_code(edition: int, edited: str) -> None:
        editions = dict.fromkeys(CODE_SOURCES, 0) | {edited: edition}
        reward = f"return [own_helper.SCALE * len(text) + {editions['reward']} for text in completions]"
        tool = f'def look() -> str:\n    """Looks around."""\n    return "{editions["tool"]}"\n'
        write_file(tmp_path / "own_helper.py", f"SCALE = 1 + {editions['helper of a reward']}\n")
        write_file(tmp_path / "own_rewards.py", f"import own_helper\ndef score(completions):\n    {reward}\n")
        write_file(tmp_path / "own_tools.py", tool)
        for module in ("own_helper", "own_rewards", "own_tools"):
            sys.modules.pop(module, None)

    def make(kind: str) -> Source:
        if kind in CODE_SOURCES:
            method = {"name": "grpo", "num_prompts": 2, "num_generations": 2, "max_completion_length": 4}
            method["rewards"] = [{"name": "python", "function": "own_rewards:score"}]
            if kind == "tool":
                method["tools"] = ["own_tools:look"]
            return Source(partial(write_code, edited=kind), {"method": method})
        if kind == "model folder":
            return Source(write_model, {"model": str(tmp_path / "model")})
        if kind in MODEL_SOURCES:
            return Source(release_model, {"model": "artifact:domain" + "@production" * (kind == "stage")})

        if kind.startswith("bucket"):
            bucket = request.getfixturevalue("bucket")
            url = f"{bucket}/data" if kind == "bucket folder" else f"{bucket}/data/rows.jsonl"
            put = partial(open_store(bucket).put, "data/rows.jsonl")
            return Source(lambda edition: put(format_rows(edition).encode()), {"data": url})
        if kind.endswith("url"):
            return Source(write_rows, {"data": serve(has_dates=kind == "url")})
        if kind == "hf":  # `datasets` takes a folder for a repository
            monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "datasets")
            monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", True)
        entry = {"file_name": "data/rows.jsonl", "columns": {"prompt": "prompt", "response": "completion"}}
        write_file(tmp_path / "dataset_info.json", json.dumps({"rows": entry}))
        places = {"file": "data/rows.jsonl", "folder": "data", "glob": "data/*.jsonl", "hf": "hf:data"}
        return Source(write_rows, {"data": places.get(kind, "dataset_info.json:rows")})

    yield make
    for module in ("own_helper", "own_rewards", "own_tools"):
        sys.modules.pop(module, None)


def make_job(
    kind: str, model: Path | str, data: str = "fixed.jsonl", method: dict[str, Any] | None = None, max_steps: int = 1
) -> Any:
    storage = Path("store").absolute()
    training = dump(tiny_job(Path(model), Path(), storage, train__max_steps=max_steps, method=method or "sft"))
    training["data"] |= {"train": [{"source": data}], "eval": {"split": 0.25}, "max_length": 1024}
    generation = dump(tiny_generate_job(Path(model), Path(), storage, sampling__max_tokens=2))
    generation["data"] = {"sources": [{"source": data}], "max_rows": 2}

    tree: dict[str, Any] = {"kind": kind, "name": "weekly", "storage": str(storage)}
    if kind == "train":
        tree = training
    elif kind == "generate":
        tree = generation
    elif kind == "evaluate":
        tree |= {"model": training["model"], "data": training["data"], "evaluate": {"tasks": ["loss"]}}
        tree["targets"] = [{"label": "base"}]
    elif kind == "synthesize":
        tree |= {"model": training["model"], "engine": generation["engine"]}
        tree["recipe"] = {"name": "label", "unlabeled": [{"source": data}]}
        tree["sampling"] = {"max_tokens": 16, "json_schema": {"enum": [1]}}  # a random model would never stop
        if method:
            tree["filters"] = {"rewards": method["rewards"], "min_reward": 0.0}
    elif kind == "sweep":
        tree |= {"job": training, "space": {"train.learning_rate": {"choice": [0.01]}}}
        tree["search"] = {"name": "random", "num_trials": 1}
    else:
        sites = [{"name": "site", "data": [{"source": data}]}]
        tree |= {"job": training, "sites": sites, "rounds": 1, "local_steps": 2, "plan": None}
        tree["protect"] = {"tolerance": None}
    return decode(CLASSES[kind], Document("job", tree))


def make_pipeline(job: Job) -> PipelineJob:
    tree = {"kind": "pipeline", "name": "release", "storage": job.storage, "steps": {"only": {"job": dump(job)}}}
    return decode(PipelineJob, Document("pipeline", tree))


def run(job: Any, *, restart: bool = False) -> Result:
    """Runs a job of any kind in this process."""
    folder = run_folder(job)
    if job.kind == "pipeline":
        return pipeline(job, LocalContext(folder, scratch=Path("scratch")), StepExecutor(run))
    if job.kind not in ("sweep", "federate"):
        return run_in_process(job, restart=restart)

    if restart:
        folder.rename(folder.with_name(f"archived-{next(TIMES)}"))
    job = keep_resolved_versions(job)
    if job.kind == "sweep":
        return SerialEngine(job).run()
    folder.mkdir(parents=True, exist_ok=True)
    return read_finished_result(job, folder) or run_federation(job, LocalSites(job), prepare_federation(job, [MACHINE]))


def notices_change(job: Job) -> bool:
    try:
        result = run(job)
    except ConfigError as error:
        assert is_run_conflict(error), error
        return True
    assert result.status in ("succeeded", "already-done"), result
    return result.status == "succeeded"


def list_cases(kinds: tuple[str, ...], *, fast: tuple[str, ...] = ()) -> list[Any]:
    cases = []
    for kind in kinds:
        sources = [*DATA_SOURCES, *MODEL_SOURCES]
        if kind in ("train", "sweep"):
            sources += CODE_SOURCES
        elif kind == "synthesize":
            sources.append("reward")
        for source in sources:
            marks = () if f"{kind} {source}" in fast else pytest.mark.slow
            cases.append(pytest.param(kind, source, marks=marks))
    return cases


RESUMABLE_KINDS = ("train", "generate", "synthesize", "sweep", "federate")


@pytest.mark.parametrize(("kind", "source_kind"), list_cases(RESUMABLE_KINDS, fast=("train reward", "federate url")))
def test_a_finished_job_notices_a_change(make_source, tiny_model, kind, source_kind):
    source = make_source(source_kind)
    source.write(1)
    job = make_job(kind, **{"model": tiny_model} | source.changes)
    assert run(job).status == "succeeded"

    source.write(1)
    assert not notices_change(job)
    source.write(2)
    assert notices_change(job)


@pytest.mark.parametrize(
    ("kind", "source_kind"), list_cases((*RESUMABLE_KINDS, "evaluate"), fast=("train url", "generate stage"))
)
def test_a_pipeline_repeats_a_step_after_a_change(make_source, tiny_model, kind, source_kind):
    source = make_source(source_kind)
    source.write(1)
    job = make_pipeline(make_job(kind, **{"model": tiny_model} | source.changes))
    assert run(job).status == "succeeded"
    result_file = run_folder(job).with_name("release.only") / "result.json"
    first = result_file.read_bytes()

    source.write(1)
    assert run(job).status == "already-done"
    source.write(2)
    assert run(job).status == "succeeded"
    assert result_file.read_bytes() != first
    assert run(job).status == "already-done"


def forget_inputs(job: Job) -> None:
    """Leaves the store as earlier releases wrote it."""
    for path in run_folder(job).parent.rglob("inputs.json"):
        path.unlink()
    for path in run_folder(job).glob("steps/*.json"):
        fields = json.loads(path.read_bytes())
        for name in ("format", "written", "needs", "inputs"):
            del fields[name]
        path.write_text(json.dumps(fields | {"key": "made of the times of files"}), encoding="utf-8")


@pytest.mark.slow
@pytest.mark.parametrize("source_kind", ["file", "url", "stage"])
@pytest.mark.parametrize("kind", [*RESUMABLE_KINDS, "evaluate"])
def test_a_step_of_an_earlier_release_is_compared_by_its_digests(make_source, tiny_model, kind, source_kind):
    source = make_source(source_kind)
    source.write(1)
    job = make_pipeline(make_job(kind, **{"model": tiny_model} | source.changes))
    run(job)

    forget_inputs(job)
    source.write(1)
    assert run(job).status == "already-done"

    forget_inputs(job)
    source.write(2)
    assert run(job).status == "succeeded"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["train", "sweep", "synthesize"])
def test_a_step_of_an_earlier_release_notices_the_next_edit_of_its_code(make_source, tiny_model, kind):
    source = make_source("reward")
    source.write(1)
    job = make_pipeline(make_job(kind, tiny_model, **source.changes))
    run(job)
    forget_inputs(job)
    assert run(job).status == "already-done"
    result_file = run_folder(job).with_name("release.only") / "result.json"
    first = result_file.read_bytes()

    source.write(2)
    assert run(job).status == "succeeded" and result_file.read_bytes() != first


@pytest.mark.parametrize("is_of_earlier_release", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_an_unfinished_run_keeps_the_version_that_it_resolved(make_source, tiny_model, tmp_path, is_of_earlier_release):
    source = make_source("stage")
    source.write(1)
    job = make_job("train", **source.changes, max_steps=3).changed({"output.artifact": "router"})
    artifacts = Artifacts(open_store(job.storage))
    began_with = artifacts.find("domain@production").ref
    assert run_here(job, tmp_path / "scratch", stop_at=1).status == "stopped"
    if is_of_earlier_release:
        forget_inputs(job)

    source.write(2)
    result = run_here(job, tmp_path / "scratch")
    assert artifacts.find(str(result.artifact)).parents == (began_with,)
    assert notices_change(job), "once it has finished, the run is not that of the stage's new version"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["generate", "sweep", "federate"])
def test_other_unfinished_jobs_keep_their_version_too(make_source, tiny_model, kind):
    source = make_source("stage")
    source.write(1)
    job = make_job(kind, **source.changes)
    run(job)
    (run_folder(job) / "result.json").unlink()

    source.write(2)
    assert run(job).status == "succeeded"
    assert notices_change(job)


@pytest.mark.slow
def test_a_running_sweep_and_its_best_job_keep_their_version(make_source):
    source = make_source("stage")
    source.write(1)
    space = {"train.learning_rate": {"choice": [0.01, 0.02]}}
    job = make_job("sweep", **source.changes).changed({"space": space, "search.num_trials": 2})
    began_with = Artifacts(open_store(job.storage)).find("domain@production").ref

    result = SerialEngine(job, after=lambda place: source.write(2)).run()
    best = load(run_folder(job) / "best.yaml")
    assert (result.details["trials"], best.model.source) == (2, f"artifact:{began_with}")
    assert run(best).metrics["eval.loss"] == result.metrics["eval.loss"]
    assert notices_change(job)

    source.write(1)
    assert not notices_change(job)


@pytest.mark.slow
def test_a_finished_sweep_does_not_take_unreadable_data_for_its_own(make_source, tiny_model, caplog):
    source = make_source("url")
    source.write(1)
    job = make_job("sweep", tiny_model, **source.changes)
    run(job)

    write_file(Path("data/rows.jsonl"), "not JSON")
    assert notices_change(job)
    Path("data/rows.jsonl").unlink()
    with pytest.raises(LmrayError, match="could not be downloaded"):
        run(job)


def identify(job: Job) -> dict[str, str]:
    return {field: one.digest for field, one in identify_inputs(list_inputs(job), job.storage).items()}


def test_an_image_that_a_row_names_is_an_input(make_source):
    write_file(Path("rows/all.jsonl"), json.dumps({"prompt": "What is it?", "completion": "A", "image": "a.png"}))
    write_file(Path("rows/a.png"), "first")
    job = make_job("train", "smollm2-135m", "rows/all.jsonl")
    first = identify(job)

    write_file(Path("rows/a.png"), "first")
    write_file(Path("rows/unnamed.png"), "other")
    assert identify(job) == first
    write_file(Path("rows/a.png"), "other")
    assert identify(job) != first


def test_the_choices_of_a_sweep_are_inputs_and_keys_are_not(make_source):
    sweep = make_job("sweep", "smollm2-135m")
    choices = {"data.train": {"choice": [[{"source": "fixed.jsonl"}], [{"source": "more.jsonl"}]]}}
    reward = {"name": "endpoint", "url": "http://127.0.0.1:9/score", "api_key_file": "key.txt"}
    sweep = sweep.changed({"space": choices, "job.method": {"name": "grpo", "rewards": [reward]}})
    assert {one.source for one in list_inputs(sweep)} == {"smollm2-135m", "fixed.jsonl", "more.jsonl"}


def test_a_function_of_the_running_script_is_refused_with_the_remedy(make_source, monkeypatch):
    monkeypatch.setattr(sys.modules["__main__"], "brevity", lambda completions: [0], raising=False)
    method = {"name": "grpo", "rewards": [{"name": "python", "function": "__main__:brevity"}]}
    (reward,) = make_job("train", "smollm2-135m", method=method).method.rewards
    with pytest.raises(ConfigError) as caught:
        reward.check(storage=None)
    assert "my_code:brevity" in str(caught.value.hint)

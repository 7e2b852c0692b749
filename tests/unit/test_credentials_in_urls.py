"""Jobs of every kind get URLs with a marker as their credential. Everything that they write is searched for it."""

from __future__ import annotations

import html
import os
import re
import shutil
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from fastapi import HTTPException, Request
from fastapi.responses import FileResponse

from lmray.common.redaction import redact_urls, shorten_url
from lmray.config import Document, dump
from lmray.config.places import cache_root
from lmray.context import Result
from lmray.data.readers.downloads import download
from lmray.errors import DataError, DivergenceError, RemoteError
from lmray.job import decode_job, load
from lmray.job.stored import write_stored_job
from lmray.launcher.input_files import format_job
from lmray.launcher.job_files import restore_job_files
from lmray.launcher.records import list_record_keys, read_records
from lmray.launcher.state import Returned
from lmray.launcher.tracker import report_job, track_unless_supervised
from lmray.models.exporting.publish import publish
from lmray.new.train import derive_name
from lmray.pipeline.program import StepExecutor, pipeline
from lmray.programs import open_local_context
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.teams.console.routes import API
from lmray.testing.jobs import run_here, tiny_generate_job, tiny_job, tiny_rows, write_jsonl
from lmray.testing.listening import listening
from lmray.train.reporting.report import write_report
from tests.support.in_process import run_in_process
from tests.support.sweeps import SerialEngine
from tests.unit.cli.conftest import cli  # noqa: F401  a fixture
from tests.unit.federate.conftest import run as federate  # noqa: F401  a fixture
from tests.unit.generate.teacher import Teacher, make_job, read_rows
from tests.unit.models.hub import standing_in
from tests.unit.teams import endpoints
from tests.unit.teams.batches.conftest import create_batch, queue  # noqa: F401  a fixture
from tests.unit.teams.console.views import connect_views

MARKER = "made0up0marker"
USERS_URL = "http://a/?key=own"
"""Is in every row, where it must stay."""


@dataclass
class Server:
    """Has the data, a reward and a model."""

    url: str
    model: Teacher

    def sign(self, path: str) -> str:
        url = f"{self.url}/{path}?X-Amz-Signature={MARKER}&X-Goog-Signature={MARKER}&sig=a/{MARKER}"
        if path.endswith(".jsonl"):  # a source may have its secret anywhere
            return url.replace(f"/{path}", f"/s/{MARKER}/{path}") + f"&share={MARKER}"
        return url

    def make_engine(self):
        return {"name": "openai", "url": self.url, "model": "big", "tokens": "text", "max_length": 1024}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    rows = [row | {"completion": USERS_URL} for row in tiny_rows(12)]
    folder = tmp_path_factory.mktemp("served")
    write_jsonl(folder / "rows.jsonl", rows)
    write_jsonl(folder / "validation.jsonl", tiny_rows(16)[12:])
    model = Teacher()
    app = model.app()

    def authenticate(request: Request) -> None:
        if request.query_params["sig"] != f"a/{MARKER}":
            raise HTTPException(403)

    @app.api_route(f"/s/{MARKER}/rows.jsonl", methods=["GET", "HEAD"])
    @app.api_route(f"/s/{MARKER}/validation.jsonl", methods=["GET", "HEAD"])
    async def send_rows(request: Request):
        authenticate(request)
        return FileResponse(folder / Path(request.url.path).name)

    @app.post("/score")
    async def score(request: Request):
        authenticate(request)
        return {"rewards": list(range(len((await request.json())["answers"])))}

    @app.post(f"/gate/{MARKER}/v1/chat/completions")
    async def chat():
        return {"choices": [{"message": {"role": "assistant", "content": "Score: 4"}, "finish_reason": "stop"}]}

    app.mount(f"/gate/{MARKER}", model.app())
    with listening(app) as url:
        yield Server(url.replace("://", f"://me:{MARKER}@"), model)


@pytest.fixture
def training(tiny_model, tmp_path, server):
    def make(path="rows.jsonl", **changes):
        data = {"train": [{"source": server.sign(path)}], "eval": {"split": 0.25, "by": "topic"}, "max_length": 256}
        job = tiny_job(tiny_model, Path("unused.jsonl"), tmp_path / "store", train__max_steps=2)
        return job.changed({"data": data} | {key.replace("__", "."): value for key, value in changes.items()})

    return make


@pytest.fixture
def find_leaks(tmp_path, capsys):
    """Lists the files, the console's routes and the output that have the marker."""

    def find():
        store = open_store()
        files = {*tmp_path.rglob("*"), *cache_root().rglob("*")}
        marked = {path for path in files if path.is_file() and MARKER.encode() in path.read_bytes()}
        needed = set(store.root.glob("urls/*"))
        assert marked & needed, "the job could not be resumed"
        leaks = sorted(str(os.path.relpath(path, tmp_path)) for path in marked - needed)

        console = connect_views(store)
        routes = ["/runs?sort=data.train", "/registry", "/history"]
        for run in console.get(f"{API}/runs").json()["data"]:
            name = run["name"]
            routes += [f"/runs/{name}", f"/runs/{name}/yaml", f"/runs/{name}/report", f"/curves?run={name}"]
        leaks += [route for route in routes if MARKER in console.get(API + route).raise_for_status().text]
        leaks += console.get(f"{API}/runs?search={MARKER}").json()["data"]
        return leaks + [line for line in "".join(capsys.readouterr()).splitlines() if MARKER in line]

    return find


@contextmanager
def tracking(job):
    """Keeps the job's record, files and log, as `lmray.run` does."""
    open_store().root.mkdir(exist_ok=True)
    with track_unless_supervised() as report:
        report_job(job, report)
        yield report


def run_tracked(job, launch=run_in_process):
    with tracking(job) as report:
        result = launch(job)
        report(Returned(result.to_json()))
    return result


def decode_kind(kind, **fields):
    return decode_job(Document("job", {"kind": kind, "name": kind, "storage": open_store().location, **fields}))


def test_training_that_is_resumed_tracked_and_published(training, server, find_leaks, tmp_path, monkeypatch):
    reward = {"name": "endpoint", "url": server.sign("score")}
    job = training(
        method={"name": "grpo", "rewards": [reward], "num_generations": 2, "max_completion_length": 2},
        evaluate={"tasks": ["exact_match"], "max_new_tokens": 2},
        report_to=[{"name": "tensorboard", "group": "all"}],
        output={"artifact": "tuned"},
    )
    assert run_here(job, tmp_path / "scratch", stop_at=1).status == "stopped"
    assert find_marked_checkpoints(job) == []
    assert run_tracked(job).status == "succeeded"
    artifacts = Artifacts(open_store())
    with standing_in(monkeypatch, tmp_path / "hub") as hub:
        publish(artifacts, artifacts.find("tuned"), "hf:someone/tuned")

    assert find_leaks() == []
    assert len(open_store().list("urls")) == 2, "one file for the data, and one for the reward"
    assert MARKER not in str(hub.repos)
    assert USERS_URL in (run_folder(job) / "report.html").read_text()

    # An earlier release has left a report with the whole job.
    page = html.escape(f"{server.sign('rows.jsonl')} {USERS_URL}")
    (run_folder(job) / "report.html").write_text(page)
    assert find_leaks() == ["store/runs/tiny/report.html"]


def test_a_stored_job_runs_again_with_its_url_until_gc_finds_no_job_that_has_it(training, server, cli, tmp_path):  # noqa: F811
    job = training()
    store = open_store()
    with tracking(job) as report:
        write_stored_job(run_folder(job), job)
        report(Returned(Result("succeeded", run="").to_json()))
    (record,) = read_records(store, list_record_keys(store))
    url = job.data.train[0].source

    restore_job_files(store, record, tmp_path / "resumed")
    assert url in (tmp_path / "resumed" / "job.yaml").read_text()
    shutil.copytree(store.root, tmp_path / "moved")
    downloaded = shutil.copy(run_folder(job) / "job.yaml", tmp_path)
    assert load(downloaded).data.train[0].source == url
    assert load(downloaded, f"data.replay={{source: {shorten_url(url)}}}").data.replay.source == url

    assert cli("gc", "--older-than", "0", "--yes").code == 0
    assert store.list("urls")
    assert cli("runs", "remove", job.name, "--yes").code == 0
    assert cli("gc", "--older-than", "0", "--yes").code == 0
    assert not store.list("urls")
    assert load(downloaded).data.train[0].source == shorten_url(url)
    assert load(tmp_path / "moved" / "runs" / job.name / "job.yaml").data.train[0].source == url


def test_what_shows_a_job_has_the_host_the_file_name_and_a_digest(training, cli, tmp_path):  # noqa: F811
    job = training()
    path = tmp_path / "own.yaml"
    path.write_text(format_job(job))
    shown = [repr(job), repr(job.data), str(job.data.train[0])]
    for words in (["check"], ["check", "--json"]):
        output = cli(*words, str(path))
        assert output.code == 0, output.err
        shown.append(output.out + output.err)

    assert derive_name(job.data.train[0].source) == "rows"
    for text in shown:
        assert MARKER not in text
        assert re.search(r"http://127.0.0.1:\d+/redacted-[0-9a-f]{16}/rows.jsonl", text)


def test_a_run_that_stored_whole_urls_is_still_its_jobs_run(training, tmp_path):
    job = training()
    url = job.data.train[0].source
    assert run_here(job, tmp_path / "scratch", stop_at=1).status == "stopped"
    for name in ("job.yaml", "plan.json"):
        path = run_folder(job) / name
        path.write_text(path.read_text().replace(shorten_url(url), url))
    open_store().remove("urls/")

    assert run_in_process(job).status == "succeeded"
    assert run_in_process(job).status == "already-done"
    assert MARKER not in (run_folder(job) / "job.yaml").read_text() + (run_folder(job) / "plan.json").read_text()


def find_marked_checkpoints(job):
    files = [path for path in run_folder(job).glob("checkpoint*/**/*") if path.is_file()]
    assert files
    return [path for path in files if MARKER.encode() in path.read_bytes()]


def test_training_without_its_data(training, find_leaks):
    with pytest.raises(DataError, match=r"missing\.jsonl"):
        run_tracked(training("missing.jsonl"))
    assert find_leaks() == []


def test_a_source_copied_from_a_report_asks_for_its_credentials(server):
    with pytest.raises(DataError, match="with the whole URL"):
        download(redact_urls(server.sign("rows.jsonl")))
    with pytest.raises(DataError, match="check the address"):
        download(server.sign("missing.jsonl"))


def test_endpoint_that_fails_in_a_library(tiny_model, server, find_leaks):
    job = decode_kind("serve", model={"source": str(tiny_model)}, engine=server.make_engine())
    with pytest.raises(OSError, match="refused"), tracking(job):
        raise OSError(f"{server.url} refused")
    assert find_leaks() == []


@pytest.mark.slow
def test_training_that_diverges_or_loses_its_reward(training, server, find_leaks):
    job = training(train__learning_rate=1e30, train__max_steps=12)
    with pytest.raises(DivergenceError):
        run_tracked(job)
    write_report(run_folder(job))

    reward = {"name": "endpoint", "url": server.sign("missing")}
    with pytest.raises(RemoteError):
        run_tracked(training(name="online", method={"name": "grpo", "rewards": [reward], "max_completion_length": 2}))
    assert find_leaks() == []


@pytest.mark.parametrize("kind", ["evaluate", pytest.param("train", marks=pytest.mark.slow)])
def test_evaluation_with_a_judge(training, tiny_model, server, find_leaks, kind):
    replies = iter(["no verdict"])
    server.model.reply = lambda prompt: next(replies, "Score: 4")
    judge = {"name": "judge", "model": str(tiny_model), "engine": server.make_engine(), "max_unparsed": 0.9}
    job = training(evaluate={"tasks": [judge], "max_new_tokens": 2})
    if kind == "evaluate":
        sections = {name: dump(job)[name] for name in ("model", "data", "evaluate")}
        job = decode_kind("evaluate", targets=[{"label": "base"}], **sections)

    assert run_tracked(job).status == "succeeded"
    assert find_leaks() == []


def test_synthesis(tiny_model, tmp_path, server, find_leaks):
    replies = iter(["a new question", "say red", "say green say green", "say blue say blue say blue"])
    server.model.reply = lambda prompt: next(replies, "another question")
    sections = {
        "data": {"train": [{"source": server.sign("rows.jsonl")}], "eval": {"split": 0.25, "by": "topic"}},
        "recipe": {"name": "paraphrase", "max_prompts": 6},
        "filters": {"rewards": [{"name": "endpoint", "url": server.sign("score")}], "min_reward": 0},
    }
    result = run_tracked(make_job(tiny_model, tmp_path / "store", server.url, sections))

    assert find_leaks() == []
    assert {row["messages"][-1]["content"] for row in read_rows(result)} == {USERS_URL}


@pytest.mark.slow
@pytest.mark.parametrize("section", ["engine", "server"])
def test_a_judge_with_a_secret_in_its_path(training, tiny_model, server, find_leaks, section):
    server.model.reply = lambda prompt: "Score: 4"
    url = f"http://{server.url.partition('@')[2]}/gate/{MARKER}/v1"
    judge = {"name": "judge", "model": "big", "server": {"url": url}}
    if section == "engine":
        judge = {"name": "judge", "model": str(tiny_model), "engine": server.make_engine() | {"url": url}}

    assert run_tracked(training(evaluate={"tasks": [judge], "max_new_tokens": 2})).status == "succeeded"
    assert find_leaks() == []


@pytest.mark.slow
def test_synthesis_with_a_secret_in_its_engines_path(tiny_model, tmp_path, server, find_leaks):
    replies = iter(["a new question", "say red"])
    server.model.reply = lambda prompt: next(replies, "another question")
    sections = {
        "data": {"train": [{"source": server.sign("rows.jsonl")}], "eval": {"split": 0.25, "by": "topic"}},
        "recipe": {"name": "paraphrase", "max_prompts": 2},
    }
    url = f"http://{server.url.partition('@')[2]}/gate/{MARKER}"
    assert run_tracked(make_job(tiny_model, tmp_path / "store", url, sections)).status == "succeeded"
    assert find_leaks() == []


def test_pipeline_with_batch_inference_and_a_failed_step(training, tiny_model, tmp_path, server, find_leaks):
    server.model.reply = lambda prompt: USERS_URL
    batch = dump(tiny_generate_job(tiny_model, Path("unused.jsonl"), tmp_path / "store", sampling__max_tokens=64))
    batch |= {"engine": server.make_engine(), "data": {"sources": [{"source": server.sign("rows.jsonl")}]}}
    steps = {"ask": {"job": batch}, "train": {"job": dump(training("missing.jsonl")), "after": ["ask"]}}

    def launch(job):
        with open_local_context(job) as context:
            return pipeline(job, context, StepExecutor(run_in_process))

    outcomes = run_tracked(decode_kind("pipeline", steps=steps), launch).details["steps"]

    assert [step["state"] for step in outcomes.values()] == ["succeeded", "failed"]
    assert find_leaks() == []
    assert USERS_URL in Path(outcomes["ask"]["answers"], "part-000000.jsonl").read_text()


@pytest.mark.slow
def test_sweep_over_urls(training, server, find_leaks):
    validation = {"split": None, "by": None, "sources": [{"source": server.sign("validation.jsonl")}]}
    job = training(data__eval=validation, output={"artifact": "best"})
    sources = [server.sign("rows.jsonl"), server.sign("rows.jsonl") + "&version=2"]
    space = {"data.train.0.source": {"choice": sources}}
    sweep = decode_kind("sweep", job=dump(job), space=space, objectives={"eval.loss": "min"})

    assert run_tracked(sweep, lambda job: SerialEngine(job).run()).artifact
    assert find_leaks() == []


@pytest.mark.slow
def test_federation(training, server, find_leaks, federate):  # noqa: F811
    sites = [{"name": name, "data": [{"source": server.sign("rows.jsonl")}]} for name in ("east", "west")]
    trained = dump(training(output={"artifact": "shared"}))
    job = decode_kind("federate", job=trained, sites=sites, rounds=1, local_steps=2, plan=None)

    assert run_tracked(job, lambda job: federate(job)[0]).artifact
    assert find_leaks() == []


@pytest.mark.slow
def test_the_jobs_and_batches_of_teams(tiny_model, tmp_path, server, find_leaks, queue, cli):  # noqa: F811
    store = open_store()
    method = {"max_completion_length": 2, "rewards": [{"name": "endpoint", "url": server.sign("score")}]}
    section = {"by_method": {"reinforcement": {"method": method}}}
    job = endpoints.make_job(tiny_model, tmp_path / "endpoint", storage=store.location, **section)
    grader = {"type": "string_check", "name": "a", "input": "{{ sample.output_text }}", "operation": "eq"}
    settings = {"grader": grader | {"reference": "a"}, "hyperparameters": {"n_epochs": 1, "batch_size": 8}}

    with endpoints.serve_here(job, queue) as endpoint:
        rows = [{"messages": row["messages"][:1]} for row in endpoints.chat_rows(10)]
        file = endpoint.upload(endpoints.to_jsonl(rows))
        created = endpoint.create(training_file=file, method={"type": "reinforcement", "reinforcement": settings})
        assert cli("gc", "--older-than", "0", "--yes").code == 0  # the waiting job still needs its URL
        endpoint.poll(), queue.run_pending(), endpoint.poll()
        finished = endpoint.client().fine_tuning.jobs.retrieve(created.json()["id"])
    assert finished.status == "succeeded", finished.error

    engine = server.make_engine() | {"url": f"http://{server.url.partition('@')[2]}/gate/{MARKER}", "max_adapters": 1}
    with endpoints.serve_here(job.changed({"engine": engine}), queue) as endpoint:
        batch = create_batch(endpoint)
        endpoint.poll(), queue.run_pending(), endpoint.poll()
        assert endpoint.client().batches.retrieve(batch.id).request_counts.completed == 1
    assert find_leaks() == []

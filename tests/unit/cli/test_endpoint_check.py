"""`lmray endpoints check` on tiny models that are really trained, and served by a gateway on loopback."""

from __future__ import annotations

import hashlib
import json
import shutil
from contextlib import chdir, contextmanager
from datetime import datetime
from pathlib import Path
from typing import cast

import httpx
import pandas as pd
import pytest
from PIL import Image

import lmray
from lmray.api.runner.scored_run import find_scored_run, open_scored_rows
from lmray.errors import DataError
from lmray.evaluate.hosted.session import ChatSession
from lmray.inference.engines._remote.server import Response, ServerClient
from lmray.launcher.job_files import save_job_files
from lmray.launcher.records import save_record
from lmray.launcher.state import JobFiles, JobRecord
from lmray.on_ray.jobs import command
from lmray.programs import run_on_one_rank
from lmray.serve.fleet.fleet import Replicas
from lmray.serve.replica.live import LiveEngine
from lmray.serve.replica.start import start_engine
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.families import tiny_family_folder
from lmray.testing.listening import listening
from lmray.testing.waiting import wait_until
from tests.drawn.options import PRUNE
from tests.support.serving import build_gateway_app, prepare_endpoint
from tests.support.sweeps import SerialEngine

SYSTEM = "Secret."
KEY = "sk-0123456789abcdef"
TICKETS = [(f"{thing} {room}", team) for room in range(2) for thing, team in (("wifi", "net"), ("pay", "hr"))]


def make_chat(text, answer, system=SYSTEM):
    turns = {"system": system, "user": text, "assistant": answer}
    return {"messages": [{"role": role, "content": content} for role, content in turns.items()]}


def write_job(model, rows=None, mapping=None):
    rows = rows or [make_chat(*ticket) for ticket in TICKETS]
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    sources = [{"source": "rows.jsonl", "mapping": mapping}]
    job = {
        "kind": "train",
        "name": "first",
        "model": {"source": str(model), "dtype": "float32"},
        "data": {"train": sources, "eval": {"sources": sources}, "max_length": 512, "score_seen_rows": True},
        "train": {"max_steps": 2, "learning_rate": 0.01},
        "evaluate": {"tasks": ["exact_match"], "max_new_tokens": 6, "base": False},
        "output": {"artifact": "app"},
    }
    Path("job.yaml").write_text(json.dumps(job))
    return job


def train(*overrides, stage="production"):
    version = run_on_one_rank(lmray.load("job.yaml", *overrides)).artifact
    assert version is not None
    Artifacts(open_store()).promote(version, stage)
    return version


@contextmanager
def serve(*overrides):
    Path("serve.yaml").write_text(
        "{kind: serve, name: desk, model: {source: 'artifact:app@production'},"
        " adapters: [{artifact: app, stage: production}], engine: {name: native, max_length: 64}}"
    )
    job = lmray.load("serve.yaml", *overrides)
    plan = prepare_endpoint(job, is_running=True)
    replica = LiveEngine(start_engine(plan, job.engine, dtype="float32", num_cpus=1, num_gpus=0), plan)
    assert plan.max_length is not None
    app = build_gateway_app(plan, cast(Replicas, replica), {}, max_length=plan.max_length, max_concurrent=4)
    app.router.on_startup.append(replica.start)
    app.router.on_shutdown.append(replica.engine.close)
    with listening(app) as url:
        yield url


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("LMRAY_API_KEY", raising=False)


@pytest.fixture
def check(cli):
    def run(url, *options, code=0):
        result = cli("endpoints", "check", url, "--json", *options)
        assert result.code == code, result.out + result.err
        assert SYSTEM not in result.out + result.err
        assert KEY not in result.out + result.err
        return json.loads(result.out)

    return run


@pytest.fixture
def version(tiny_model):
    write_job(tiny_model)
    return train()


def test_an_app_gets_the_reports_answers_unless_the_defaults_are_off(cli, check, version):
    with serve() as url:
        result = check(url)
    assert (result["verdict"], result["version"], result["num_rows"]) == ("same", version, 4)
    assert not open_store().list("chat-replies")

    with serve("http.defaults.from_version=false") as url:
        control = cli("endpoints", "check", f"{url}/v1")
    assert control.code == 1
    assert "rows.jsonl:1" in control.out
    assert "http.defaults" in control.out
    assert "prints the date" not in control.out


@pytest.mark.slow
def test_a_template_that_prints_the_date_is_named_if_answers_differ(cli, check, tiny_model, monkeypatch):
    class Clock(datetime):
        today_is = datetime(2026, 3, 4)

        @classmethod
        def now(cls, tz=None):
            return cls.today_is

    monkeypatch.setattr("transformers.utils.chat_template_utils.datetime", Clock)
    template = shutil.copytree(tiny_model, Path("dated").absolute()) / "chat_template.jinja"
    # The tiny model attends little to the start of a prompt, so the date opens its own turn.
    date = "{{ strftime_now('%d %b') }}"
    turn = f"{{% if message.role == 'assistant' %}}{date}{{% endif %}}{{{{ message.content }}}}<|im_end|>"
    template.write_text(
        f"{{% for message in messages %}}{turn}{{% endfor %}}{{% if add_generation_prompt %}}{date}{{% endif %}}"
    )
    write_job(template.parent)
    train()

    with serve() as url:
        assert not any("date" in note for note in check(url)["notes"])
        Clock.today_is = datetime(2026, 11, 29)
        assert "prints the date" in cli("endpoints", "check", url).out


def test_only_the_scored_rows_are_sent_wherever_they_are(check, version):
    rows = Path("rows.jsonl")
    original = rows.read_text()
    with serve() as url:
        for old, new, fact in ((SYSTEM, "Other.", "system message"), ("pay 0", "pay 9", "rows.jsonl:2")):
            rows.write_text(original.replace(old, new))
            assert fact in check(url, code=2)["error"]
        rows.unlink()
        assert "rows.jsonl" in check(url, code=2)["error"]

        # The store keeps what `--upload` has sent, and `--restart` archives a run.
        store = open_store()
        record = JobRecord("first-1", 1.0, kind="train", name="first", state="succeeded", has_job_file=True)
        save_record(record, store.location, creates_store=True)
        save_job_files(store, record, JobFiles("", {"rows.jsonl": original.encode()}))
        (store.root / "runs/first").rename(store.root / "runs/first.1")
        assert check(url)["run"] == "runs/first.1"

        shutil.rmtree(store.root / "runs/first.1")
        assert version in check(url, code=2)["error"]
        assert "--store" in check(url, "--store", "other", code=2)["error"]


@pytest.mark.slow
def test_a_canarys_answers_are_not_taken_for_productions(check, version, tiny_model):
    canary = train("name=second", "train.learning_rate=0.1", stage="staging")
    adapters = "adapters=[{artifact: app, stage: production, canary: {stage: staging, share: 0.99}}]"
    with serve(f"model.source={tiny_model}", adapters) as url:
        result = check(url)
        staged = check(url, "--model", "app@staging")

    assert (result["verdict"], result["version"]) == ("same", version)
    assert canary.partition("@")[2] in result["notes"][-1]
    assert (staged["verdict"], staged["version"]) == ("same", canary)


@pytest.mark.slow
def test_a_promotion_during_the_check_gives_no_score(check, version, monkeypatch):
    promoted = train("name=second", "train.learning_rate=0.1", stage="staging").partition("@")[2]
    ask = ChatSession.ask

    def promote_and_ask(session, *arguments):
        Artifacts(open_store()).promote(f"app@{promoted}", "production")
        wait_until(lambda: httpx.get(f"{url}/v1/models/app").json()["version"] == promoted, "the promotion")
        return ask(session, *arguments)

    monkeypatch.setattr(ChatSession, "ask", promote_and_ask)
    with serve() as url:
        assert promoted in check(url, code=1)["error"]


@pytest.mark.slow
def test_a_failed_request_gives_no_score(check, tiny_model):
    write_job(tiny_model, [make_chat("wifi", "net"), make_chat("pay " * 30, "hr")])
    train()
    with serve() as url:
        error = check(url, code=1)["error"]
    assert "1 of 2" in error
    assert "rows.jsonl:2" in error
    assert url in check(url, code=1)["error"]


@pytest.mark.slow
def test_a_retry_is_reported_and_a_timeout_is_not_retried(check, version, monkeypatch):
    statuses = [500]
    post = ServerClient.post

    async def fail_once(client, *arguments):
        if statuses:
            return Response(statuses.pop(), {}, b"broken")
        return await post(client, *arguments)

    monkeypatch.setattr(ServerClient, "post", fail_once)
    monkeypatch.setattr("lmray.components.tasks._judge.pool.BACKOFF_S", (0.0,))
    with serve() as url:
        assert "HTTP 500" in check(url)["notes"][-1]
        statuses.append(504)
        assert "HTTP 504" in check(url, code=1)["error"]


@pytest.mark.slow
def test_a_key_comes_from_a_file_or_the_environment(check, version, monkeypatch):
    Path("keys.yaml").write_text(
        json.dumps({"keys": [{"name": "a", "sha256": hashlib.sha256(KEY.encode()).hexdigest()}]})
    )
    Path("app.key").write_text(KEY + "\n")
    with serve("http.api_keys_file=keys.yaml") as url:
        assert "--api-key-file" in check(url, code=2)["error"]
        check(url, "--api-key-file", "app.key")
        monkeypatch.setenv("LMRAY_API_KEY", KEY)
        check(url)
        monkeypatch.setenv("LMRAY_API_KEY", f"{KEY}\nmore")
        check(url, code=2)


def test_a_name_is_checked_on_the_head_and_no_key_travels(check, monkeypatch):
    sent = []

    def execute(arguments, address, *, show, variables, on_poll):
        sent.append((arguments, address, variables))
        return {"exit_code": 1, "stdout": '{"verdict": "worse"}', "question": None}

    monkeypatch.setattr(command, "execute_command", execute)
    monkeypatch.setenv("LMRAY_API_KEY", KEY)
    assert check("desk", "--api-key-file", "/keys/app.key", "--tolerance", "0", code=1) == {"verdict": "worse"}
    check("http://127.0.0.1:1", "--address", "http://head:8265", code=1)
    check("desk", "--api-key-file", KEY, code=2)
    check(f"http://me:{KEY}@127.0.0.1:1", "--address", "http://head:8265", code=2)

    assert " ".join(sent[0][0]) == "endpoints check --tolerance=0.0 --api-key-file=/keys/app.key --json -- desk"
    assert [address for _, address, _ in sent] == [None, "http://head:8265"]
    assert KEY not in str(sent)


@pytest.mark.slow
def test_several_models_need_a_name_and_a_loss_cannot_be_checked(check, version, tiny_model):
    train("name=second", "output.artifact=other", "evaluate.tasks=[loss]", "train.max_steps=1")
    with serve(f"model.source={tiny_model}", "adapters=[{artifact: app}, {artifact: other}]") as url:
        assert "--model other" in check(url, code=2)["error"]
        assert "eval.loss" in check(url, "--model", "other", code=2)["error"]
        assert "other" in check(url, "--model", "othr", code=2)["error"]


TOOL = {"type": "function", "function": {"parameters": {"type": "object"}, "name": "route"}}
KINDS = {
    "own system messages": ([make_chat(text, team, system=text) for text, team in TICKETS], None, []),
    "tools": ([make_chat(*ticket) | {"tools": [TOOL]} for ticket in TICKETS], None, ["data.max_length=800"]),
    "decision": (
        [{"text": text, "team": team} for text, team in TICKETS],
        {"name": "decision", "input": "text", "label": "team", "choices": ["hr", "net"], "instructions": "Team?"},
        ["evaluate.tasks=[decision]"],
    ),
    "open-ended": (None, None, ["evaluate.tasks=[f1]", "evaluate.max_examples=3"]),
    "full": (None, None, ["adapter=full"]),
    "merged": (None, None, ["output.quantize=merged"]),
    "pruned": (
        [make_chat(f"wifi {room}", "net") for room in range(20)],
        None,
        ["data.eval=null", "data.eval={split: 0.2}", "method=prune", *PRUNE],
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_of_version_gives_its_reports_answers(check, tiny_model, kind):
    rows, mapping, overrides = KINDS[kind]
    write_job(tiny_model, rows, mapping)
    train(*overrides)
    max_length = 800 if kind == "tools" else 256
    with serve(f"engine.max_length={max_length}") as url:
        assert check(url)["verdict"] == "same"


@pytest.mark.slow
def test_images_are_read_where_the_job_ran(check, tmp_path):
    for color in ("red", "blue"):
        Image.new("RGB", (16, 16), color).save(f"{color}.png")
    rows = [{"prompt": "Color?", "completion": color, "image": f"{color}.png"} for color in ("red", "blue")]
    write_job(tiny_family_folder(tmp_path / "model", "llava"), rows)
    train()
    record = JobRecord("first-1", 1.0, kind="train", name="first", state="succeeded", has_job_file=True)
    save_record(record, open_store().location, creates_store=True)
    save_job_files(open_store(), record, JobFiles("", folder=str(tmp_path)))

    with serve("engine.max_length=128") as url, chdir(tmp_path / "model"):
        assert check(url)["verdict"] == "same"


@pytest.mark.slow
def test_a_sweeps_winner_is_compared_with_its_trial(check, tiny_model):
    sweep = {
        "kind": "sweep",
        "name": "search",
        "job": write_job(tiny_model),
        "space": {"train.learning_rate": {"choice": [0.001, 0.02]}},
        "search": {"num_trials": 2},
        "extra_metrics": ["eval.exact_match"],
    }
    Path("sweep.yaml").write_text(json.dumps(sweep))
    result = SerialEngine(lmray.load("sweep.yaml")).run()
    Artifacts(open_store()).promote("app", "production")

    with serve() as url:
        checked = check(url)
    assert (checked["verdict"], checked["run"]) == ("same", f"runs/search/trials/{result.details['best']}")


@pytest.mark.integration
def test_a_run_that_scored_dates_with_midnight_is_told_to_restart(tiny_model):
    write_job(tiny_model)
    frame = pd.DataFrame({"prompt": ["a", "b"], "completion": pd.date_range("2025", periods=2)})
    frame.assign(completion=frame["completion"].map(str)).to_parquet("rows.parquet")  # as an earlier release read it
    version = train("data.train.0.source=rows.parquet", "data.eval.sources.0.source=rows.parquet")
    frame.to_parquet("rows.parquet")

    store = open_store()
    run = find_scored_run(store, Artifacts(store).find(version))
    with (
        pytest.raises(DataError, match=r"(?s)earlier release.*dates.*--restart"),
        open_scored_rows(store, run, takes_images=False),
    ):
        pass

"""The console's routes: who may see what, promotion and rollback, the guard, and the content security policy."""

from __future__ import annotations

import io
import re
import zipfile
from pathlib import Path
from types import SimpleNamespace

import httpx
import openpyxl
import pytest
from peft import PeftModel
from transformers import AutoModelForCausalLM

from lmray.config.places import cache_root
from lmray.context import Result
from lmray.evaluate.baseline_report import render_training_baselines
from lmray.job import load
from lmray.on_ray.console import RayCluster
from lmray.serve.http.page import HELPERS
from lmray.store.audit.log import AuditLog
from lmray.teams.console.cluster_routes import ClusterRoutes
from lmray.teams.console.routes import FOLDER
from lmray.teams.console.team_routes import redact_report, summarize_validation
from lmray.teams.fine_tuned import FineTunedModel
from tests.unit.serve.stores import SmallStore
from tests.unit.teams.console.endpoints import (
    build_console_app,
    make_tickets,
    make_workbook,
    run_job,
    serving,
    write_keys,
)
from tests.unit.teams.queues import InlineQueue

API = "/console/api"
STORE_ROUTES = ("/runs", "/runs/search", "/runs/search/yaml", "/runs/search/report", "/registry")
STORE_ROUTES += ("/curves?run=search", "/history", "/endpoint")
SWEEP_RESULT = b'{"status": "succeeded", "metrics": {"eval.loss": NaN}}'
WORKBOOK = make_workbook(tickets=make_tickets())


def connect(url: str, key: str | None = None) -> httpx.Client:
    headers = {"Connection": "close"} | ({"Authorization": f"Bearer {key}"} if key else {})
    return httpx.Client(base_url=url, headers=headers, verify=False, trust_env=False, timeout=120)


@pytest.fixture(scope="module")
def keyed(tiny_model, tmp_path_factory):
    """An endpoint with keys, a sweep in its store, and a finished job of `ann`."""
    small, queue = SmallStore(root := tmp_path_factory.mktemp("console")), InlineQueue()
    small.store.put("runs/search/job.yaml", b"kind: sweep\n")
    small.store.put("runs/search/report.html", b"<script>alert(1)</script>")
    small.store.put("runs/search/result.json", SWEEP_RESULT)
    with serving(app := build_console_app(tiny_model, small.store.root, queue, *write_keys(root))) as url:
        ann, form = (
            connect(url, "ann"),
            {"data": {"purpose": "fine-tune"}, "files": {"file": ("tickets.xlsx", WORKBOOK)}},
        )
        file = ann.post("/v1/files", **form).json()["id"]
        body = {"model": "model", "training_file": file, "suffix": "tickets", "hyperparameters": {"n_epochs": 1}}
        id = ann.post("/v1/fine_tuning/jobs", json=body).json()["id"]
        run_job(queue)
        job = ann.get(f"/v1/fine_tuning/jobs/{id}").json()
        assert job["status"] == "succeeded", job["error"]
        yield SimpleNamespace(app=app, url=url, small=small, ann=ann, file=file, body=body, job=job, root=root)


@pytest.fixture(scope="module")
def open_url(tiny_model, tmp_path_factory):
    """An endpoint that needs no key, below a route prefix."""
    app = build_console_app(tiny_model, tmp_path_factory.mktemp("open"), InlineQueue(), "http.require_api_key=false")
    with serving(app, "/team-a") as url:
        yield url


def list_team_requests(keyed) -> list[tuple[str, str, dict | None]]:
    job = keyed.job
    return [
        ("GET", f"/files/{keyed.file}/preview", None),
        ("GET", f"/files/{keyed.file}/prompts?prompt=Ticket", None),
        ("POST", f"/files/{keyed.file}/answers", {"Answer": []}),
        ("GET", f"/models/export?model={job['fine_tuned_model']}", None),
        ("POST", "/preflight", keyed.body),
        *(("GET", f"/jobs/{job['id']}/{part}", None) for part in ("held-out", "yaml", "report", "summary")),
        ("POST", "/models/promote", {"model": job["fine_tuned_model"]}),
        ("POST", "/models/rollback", {"model": job["lmray"]["production_model"]}),
    ]


@pytest.mark.parametrize(("key", "status"), [("bob", 404), ("guest", 403), ("root", 401), (None, 401)])
def test_only_the_team_reaches_its_things(keyed, key, status):
    client = connect(keyed.url, key)
    found = {
        path: client.request(how, API + path, json=body).status_code for how, path, body in list_team_requests(keyed)
    }
    assert set(found.values()) == {status}, found
    listed = client.get(f"{API}/models")
    assert listed.json() == {"data": []} if key == "bob" else listed.status_code == status


def test_the_tests_of_access_cover_every_route(keyed):
    tested = [*(path for _, path, _ in list_team_requests(keyed)), *STORE_ROUTES, "/models", "/session"]
    routes = [route for route in keyed.app.routes if getattr(route, "path", "").startswith(API)]
    assert routes and all(
        any(route.path_regex.match(API + path.partition("?")[0]) for path in tested) for route in routes
    )


@pytest.mark.parametrize(("key", "status"), [("root", 200), ("ann", 403), ("wrong", 401), (None, 401)])
def test_the_whole_store_is_for_admins(keyed, key, status):
    assert {connect(keyed.url, key).get(API + path).status_code for path in STORE_ROUTES} == {status}


def test_every_route_of_the_cluster_is_for_admins(tiny_model, tmp_path):
    cluster = RayCluster(lambda: None)
    app = build_console_app(tiny_model, tmp_path / "store", InlineQueue(), *write_keys(tmp_path), cluster=cluster)
    routes = [route for route in app.routes if isinstance(getattr(route.endpoint, "__self__", None), ClusterRoutes)]
    assert routes
    requests = [(min(route.methods), re.sub(r"\{\w+\}", "x", route.path)) for route in routes]
    with serving(app) as url:
        for key, status in (("ann", 403), (None, 401)):
            assert {connect(url, key).request(*request).status_code for request in requests} == {status}
        assert connect(url, "root").get(f"{API}/cluster").json()["team_jobs"] == []


def test_session_tells_what_a_key_may_do(keyed, open_url):
    sessions = [connect(keyed.url, key).get(f"{API}/session").json() for key in ("ann", "guest", "root")]
    sessions.append(connect(open_url).get(f"{API}/session").json())
    found = [(session["key"], session["can_train"], session["can_browse"]) for session in sessions]
    assert found == [("ann", True, False), ("guest", False, False), ("root", False, True), (None, True, True)]
    assert sessions[0]["base_models"] == ["model"] and connect(keyed.url).get(f"{API}/session").status_code == 401


def test_runs_and_registry_lead_to_reports(keyed):
    root, id = connect(keyed.url, "root"), keyed.job["id"]
    assert {run["name"]: run["kind"] for run in root.get(f"{API}/runs").json()["data"]} == {
        "search": "sweep",
        id: "train",
    }
    report = root.get(f"{API}/runs/search/report")
    assert report.headers["content-type"] == "application/json" and "<script>" in report.json()["html"]
    entry = next(entry for entry in root.get(f"{API}/registry").json()["data"] if entry["label"] == "ann / tickets")
    assert entry["versions"][-1]["run"] == id
    for name in ("%2e%2e", "..%2fartifacts", "%2fetc", "none"):
        assert root.get(f"{API}/runs/{name}/yaml").status_code == 404, name


def test_a_teams_report_names_rows_by_the_teams_own_file_name(keyed):
    page = keyed.ann.get(f"{API}/jobs/{keyed.job['id']}/report").json()["html"]
    assert re.search(r">tickets\.xlsx:\d+", page) and keyed.file not in page


def test_a_team_and_an_admin_get_the_runs_summary_without_the_servers_paths(keyed):
    id = keyed.job["id"]
    own = keyed.ann.get(f"{API}/jobs/{id}/summary")
    table = own.json()["summary"]["table"]
    assert table["head"][1:3] == ["base", "tuned"] and "[" in table["rows"][0][2]
    assert "baselines" in [line["label"] for line in own.json()["summary"]["lines"]]
    assert str(keyed.root) not in own.text and "lmray run" not in own.text

    root = connect(keyed.url, "root")
    assert root.get(f"{API}/runs/{id}").json()["summary"]["table"] == table
    keyed.small.store.put("runs/search/result.json", b"{")
    try:
        assert "damaged" in root.get(f"{API}/runs/search").text
    finally:
        keyed.small.store.put("runs/search/result.json", SWEEP_RESULT)


def test_a_teams_report_has_no_command_with_the_operators_settings():
    next_run = {"purpose": "score it", "overrides": {"evaluate.tasks": "[{name: judge, prompt: secret}, f1]"}}
    details = {"baselines": {"scores": {}, "failed": {}, "notes": ["There are none."], "next": next_run}}
    page = "".join(render_training_baselines(Result("succeeded", "/store/runs/a", details=details), Path()))
    shown = redact_report(f"{page}<div>curves</div>", {"/store": "STORE"})
    assert "secret" in page and "lmray run" not in shown and "secret" not in shown
    assert shown.endswith("There are none.</p><div>curves</div>")


def test_preview_reads_the_uploaded_file(keyed):
    address = f"{API}/files/{keyed.file}/preview"
    assert keyed.ann.get(address).json()["guess"] == {"prompt": "Ticket", "completion": "Team"}
    assert keyed.ann.get(address, params={"sheet": "x" * 300}).json()["error"]["param"] == "sheet"
    assert keyed.ann.get(address, params={"encoding": "zip"}).json()["error"]["param"] == "encoding"
    assert keyed.ann.get(address, params={"header_row": "3"}).json()["columns"] == ["2", "Parcel 2 is late", "shipping"]


def test_a_file_comes_back_with_its_answers(keyed):
    address = f"{API}/files/{keyed.file}"
    prompts = keyed.ann.get(f"{address}/prompts", params={"prompt": "Ticket", "context": "id"}).json()["prompts"]
    assert len(prompts) == 24 and prompts[1] == {"messages": [{"role": "user", "content": "Parcel 2 is late\n2"}]}
    content = keyed.ann.post(f"{address}/answers", json={"Answer": ["=1+1"] * 24}).content
    assert [cell.value for cell in openpyxl.load_workbook(io.BytesIO(content)).active[3]][1:] == [
        "Parcel 2 is late",
        "shipping",
        "=1+1",
    ]
    assert "24 cells" in keyed.ann.post(f"{address}/answers", json={"Answer": ["one"]}).json()["error"]["message"]
    assert keyed.ann.post(f"{address}/answers", json={"Answer": [1] * 24}).status_code == 400
    assert not list(cache_root().glob(".download-*"))


@pytest.mark.slow
def test_with_keys_only_the_adapter_is_exported(keyed, tiny_model, tmp_path):
    def export(format: str):
        return keyed.ann.get(f"{API}/models/export", params={"model": keyed.job["fine_tuned_model"], "format": format})

    assert export("gguf").json()["error"]["param"] == "format"
    zipfile.ZipFile(io.BytesIO(export("peft").content)).extractall(folder := tmp_path / "adapter")
    assert not any(str(tiny_model).encode() in path.read_bytes() for path in folder.iterdir())
    model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(tiny_model), folder)
    assert any(weight.any() for name, weight in model.named_parameters() if "lora_B" in name)


def test_usage_has_the_tokens_of_training(keyed):
    (usage,) = connect(keyed.url, "root").get(f"{API}/history").json()["usage"]
    assert (usage["team"], usage["training_tokens"]) == ("ann", keyed.job["trained_tokens"])


def test_findings_account_for_every_row_and_mark_the_answer(keyed):
    found = summarize_validation(keyed.app.state.fine_tuning.read_validation("ann", keyed.job["id"]))
    rows = found["rows"]
    assert rows["read"] == 24 == rows["trained"] + rows["held_out"] + sum(rows["dropped"].values())
    assert found["bad_rows"] == ["tickets.xlsx:5: the answer is empty"] and found["unused_columns"] == ["id"]
    assert not any("empty" in warning for warning in found["warnings"])
    assert [span["text"] for span in found["examples"][-1] if span["supervised"]] == ["shipping<|im_end|>"]
    held_out = keyed.ann.get(f"{API}/jobs/{keyed.job['id']}/held-out").json()
    assert len(held_out["rows"]) == held_out["num_rows"] == rows["held_out"] > 0
    assert held_out["columns"] == {"prompt": "Ticket", "context": None, "system": None}


def test_a_teams_pages_have_no_path_of_the_store(keyed):
    for part in ("held-out", "yaml", "report"):
        text = keyed.ann.get(f"{API}/jobs/{keyed.job['id']}/{part}").text
        assert "tickets.xlsx" in text and str(keyed.root.parent) not in text, part


def test_the_yaml_is_the_same_job_beside_the_file(keyed, tmp_path):
    (tmp_path / "job.yaml").write_text(keyed.ann.get(f"{API}/jobs/{keyed.job['id']}/yaml").json()["yaml"])
    (tmp_path / "tickets.xlsx").write_bytes(WORKBOOK)
    job, ran = load(tmp_path / "job.yaml"), load(keyed.small.store.root / "runs" / keyed.job["id"] / "job.yaml")
    assert (job.name, job.output.artifact, job.storage, job.model.source) == ("tickets", "tickets", None, "model")
    assert job.data.train[0].source == str(tmp_path / "tickets.xlsx")
    assert (job.train, job.adapter, job.data.eval) == (ran.train, ran.adapter, ran.data.eval)
    assert job.data.train[0].mapping == ran.data.train[0].mapping


def test_promotion_and_rollback_move_the_production_name_and_are_audited(keyed):
    model, small = FineTunedModel("model", "ann", "other"), keyed.small
    model.save(small.store)
    base = small.artifacts.find(keyed.job["lmray"]["artifact"]).base
    first, second = (model.format_name(small.keep(model.artifact, content, base=base).id) for content in "12")
    production = model.format_name("production")

    def change(action: str, name: str):
        return keyed.ann.post(f"{API}/models/{action}", json={"model": name})

    assert keyed.ann.get(f"/v1/models/{production}").status_code == 404
    assert change("promote", first).json()["production"] == first
    assert keyed.ann.get(f"/v1/models/{production}").status_code == 200, "at once"
    assert change("rollback", production).status_code == 409
    assert [change("promote", second).json()[field] for field in ("production", "previous")] == [second, first]
    assert change("rollback", production).json()["production"] == first
    assert change("promote", production).status_code == change("rollback", second).status_code == 400
    entries = [entry for entry in AuditLog(small.store).read() if model.artifact in entry.target][2:]
    assert [(entry.action.split(".")[1], entry.actor) for entry in entries] == [
        (action, "key:ann") for action in ("promote", "promote", "rollback")
    ]

    stale = small.keep(model.artifact, "3", base={**base, "digest": "e" * 64})
    [warning] = change("promote", model.format_name(stale.id)).json()["warnings"]
    assert "e" * 12 in warning
    assert "warnings" not in change("rollback", production).json()


def test_only_a_models_name_can_be_promoted(keyed):
    name, artifact = keyed.job["fine_tuned_model"], keyed.job["lmray"]["artifact"]
    for body, status in (
        *(({"model": text}, 404) for text in (artifact, "../x", name[:-12] + "0" * 12, name[:-12] + "staging")),
        *((body, 400) for body in ({}, [], {"model": 1}, {"model": name, "stage": "staging"})),
    ):
        assert keyed.ann.post(f"{API}/models/promote", json=body).status_code == status, body


def test_without_keys_other_origins_and_hosts_are_refused(open_url):
    client = connect(open_url)
    foreign = [{"Origin": origin} for origin in ("http://evil.example", "http://127.0.0.1:9000", "null")]
    foreign += [{"Host": host} for host in ("evil.example", "127.0.0.1.evil.example", "10.0.0.1:8000", "localhost@x")]
    foreign.append({"Host": "evil.example", "Origin": "http://evil.example"})
    own = [
        {},
        {"Origin": open_url.removesuffix("/team-a")},
        {"Host": "localhost:9000", "Origin": "http://localhost:9000"},
        {"Host": "[::1]:80"},
    ]
    for path in ("/console/", f"{API}/runs", "/v1/files", "/v1/models"):
        for headers in foreign:
            for method in ("GET", "POST"):
                assert client.request(method, path, headers=headers).status_code == 403, (path, headers)
        assert all(client.get(path, headers=headers).status_code != 403 for headers in own), path


def test_with_keys_any_host_is_served(keyed):
    assert keyed.ann.get("/v1/files", headers={"Host": "llm.example", "Origin": "https://llm.example"}).is_success


def test_the_guard_stays_when_the_page_is_off(tiny_model, tmp_path):
    with serving(build_console_app(tiny_model, tmp_path, InlineQueue(), "http.page=false")) as url:
        assert connect(url).get("/console/").status_code == connect(url).get(f"{API}/runs").status_code == 404
        assert connect(url).get("/v1/files", headers={"Origin": "http://evil.example"}).status_code == 403


def test_pages_need_no_key_and_have_a_strict_policy(keyed):
    client = connect(keyed.url)
    assert client.get("/console").headers["location"] == "console/" and 'href="console/">' in client.get("/").text
    page, frame = (client.get(f"/console/{name}").headers["content-security-policy"] for name in ("", "frame.html"))
    assert "default-src 'none'" in page and "trusted-types 'none'" in page and "unsafe" not in page
    assert "sandbox allow-scripts; default-src 'none'; script-src 'sha256-" in frame and "connect-src" not in frame
    assert client.get("/console/main.js").headers["content-type"].startswith("text/javascript")
    assert client.get("/console/routes.py").status_code == client.get("/console/..%2froutes.py").status_code == 404


def test_static_files_are_small_relative_and_insert_no_html():
    for path in [*FOLDER.iterdir(), *HELPERS]:
        text = path.read_text(encoding="utf-8").replace("http://www.w3.org/2000/svg", "")
        assert len(text.splitlines()) <= 400 and max(map(len, text.splitlines())) <= 120, path.name
        found = re.findall(r"""https?://|["`]/(?:v1|console)|@import|(?:inner|outer)HTML|insertAdjacent""", text)
        assert found == [], path.name

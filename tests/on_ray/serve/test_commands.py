"""`lmray endpoints` against a fake dashboard: what it prints, and its errors."""

from __future__ import annotations

import json
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlencode

import pytest

from lmray.cli import main
from lmray.errors import ArtifactError
from lmray.on_ray.dashboard.cluster_state import JOBS_PATH
from lmray.on_ray.dashboard.serve_state import LOGS_PATH, SERVE_PATH, STAGES_KEY, VERSIONS_KEY, get_driver_file
from lmray.on_ray.serve import remote
from tests.on_ray.test_serve_state import application, deployment, details, endpoint, submission

CONFIGS = Path(__file__).parents[3] / "configs"


@pytest.fixture
def dashboard(monkeypatch) -> dict[str, Any]:
    """Responses by path."""
    engines = application(None, engine=deployment("RUNNING", autoscaling_config={"min_replicas": 0, "max_replicas": 4}))
    running = details(old=endpoint("/old", "a"), kube=endpoint("/", source="declarative"), **{"old:a": engines})
    responses = {SERVE_PATH: running, JOBS_PATH: [submission("old-1", "old", "RUNNING")]}
    monkeypatch.setattr(remote, "connect", lambda address: SimpleNamespace(get_address=lambda: "http://head:8265"))
    monkeypatch.setattr(remote, "query_dashboard", lambda client, path: responses.get(path))
    return responses


def run(capsys, *words: Any, exits: int = 0) -> list[str]:
    with pytest.raises(SystemExit) as exit_info:
        main(["endpoints", *map(str, words)])
    out, err = capsys.readouterr()
    assert exit_info.value.code == exits, err
    return [" ".join(line.split()) for line in (err if exits else out).splitlines()]


def ended(status: str, logs: str = "", **methods: Any) -> Any:
    return SimpleNamespace(id="job-1", status=lambda: status, logs=lambda: logs, **methods)


def test_list_and_status_are_tables(dashboard, capsys):
    dashboard[JOBS_PATH][0]["metadata"]["lmray.version"] = "0.2.0"
    assert run(capsys, "list")[1:] == [
        "kube running http://127.0.0.1:8000 - - -",
        "old running http://127.0.0.1:8000/old old-1 0.2.0 a",
    ]
    assert run(capsys, "status", "old")[-2:] == ["(gateways) - healthy 1 2 2 - -", "a - healthy 1 0 4 - -"]


def add_file(dashboard: dict[str, Any], content: Any, *, lines: int = -1, **query: str) -> None:
    text = content if isinstance(content, str) else json.dumps(content)
    dashboard[f"{LOGS_PATH}?{urlencode(query | {'lines': lines})}"] = text


def report(dashboard: dict[str, Any], **fields: Any) -> None:
    """As the driver of `old`."""
    [job] = dashboard[JOBS_PATH]
    job |= {"driver_node_id": "head", "start_time": time.time() * 1000}
    dashboard[JOBS_PATH + "old-1"] = job
    fields = {"time": time.time(), "phase": None, "model": None, "errors": {}} | fields
    add_file(dashboard, fields, node_id="head", filename=get_driver_file("old"))


def get_deployment(dashboard: dict[str, Any], application: str) -> dict[str, Any]:
    [found] = dashboard[SERVE_PATH]["applications"][application]["deployments"].values()
    return found


def test_status_has_versions_the_phase_and_whole_errors(dashboard, capsys):
    gateways = get_deployment(dashboard, "old")
    gateways["deployment_config"]["user_config"][VERSIONS_KEY] = {"a": "0123456789ab"}
    gateways["replicas"][0] |= {"node_id": "n", "replica_id": "g"}
    add_file(
        dashboard, {"faq": {"version": "ba98", "message": "too large"}}, node_id="n", filename="lmray-gateway-g.json"
    )
    get_deployment(dashboard, "old:a")["message"] = "\x1b[36mError:\x1b[39m\nno version `x`\n  allowed: production"
    report(dashboard, phase="downloading", model="a", errors={"a": "keeps a@01"})
    lines = run(capsys, "status", "old")
    assert {"status deploying", "phase a: downloading", "a 0123456789ab healthy 1 0 4 downloading -", "faq ba98"} < {
        *lines
    }
    assert lines[-8:] == [
        "a:",
        "Error:",
        "no version `x`",
        "allowed: production",
        "keeps a@01",
        "",
        "faq:",
        "too large",
    ]

    report(dashboard, phase="loading", time=time.time() - 3600)
    status = json.loads("".join(run(capsys, "status", "old", "--json")))
    assert (status["phase"], status["models"]["a"]["version"]) == (None, "0123456789ab"), "an earlier job's report"


def test_status_without_a_driver_has_the_phase_and_says_that_a_serve_config_follows_nothing(dashboard, capsys):
    dashboard[JOBS_PATH] = []
    dashboard[SERVE_PATH]["applications"]["old"]["source"] = "declarative"
    get_deployment(dashboard, "old")["deployment_config"]["user_config"][STAGES_KEY] = {"a": "a@production"}
    get_deployment(dashboard, "old:a")["replicas"].append({"state": "STARTING"})
    lines = run(capsys, "status", "old")
    assert "phase a: waiting for a node" in lines and "no promotion of a@production" in lines[-1]


def test_update_logs_each_phase_while_it_waits(dashboard, capsys, caplog, monkeypatch):
    def execute(arguments, address, *, on_poll, **options):
        for phase in ("downloading", "downloading", "loading"):
            report(dashboard, phase=phase, model="a")
            on_poll()
        return {"exit_code": 0}

    monkeypatch.setattr("lmray.on_ray.jobs.command.execute_command", execute)
    monkeypatch.setattr(remote, "PHASE_INTERVAL_S", 0.0)
    run(capsys, "update", CONFIGS / "serve" / "demo.yaml", "name=old")
    assert caplog.messages[-2:] == ["old: a: downloading", "old: a: loading"] and len(caplog.messages) == 3


def make_wait(model: str | None = "a", num_starved: int = 1) -> dict[str, Any]:
    return {"model": model, "message": "a replica waits for 1 GPU, held by job big-1", "num_starved": num_starved}


@pytest.mark.parametrize(
    ("states", "num_starved", "status"),
    [
        (["STARTING"], 1, "starved"),
        (["STARTING", "STOPPING"], 1, "starved"),
        (["STARTING"], 0, "running"),
        (["STARTING", "RUNNING"], 1, "running"),
        (["STARTING", "STARTING"], 1, "running"),
    ],
)
def test_status_names_who_holds_what_a_replica_waits_for(dashboard, capsys, states, num_starved, status):
    get_deployment(dashboard, "old:a")["replicas"] = [{"state": state} for state in states]
    report(dashboard, waits={"old:a": make_wait(num_starved=num_starved)})
    lines = run(capsys, "status", "old")
    assert lines[-2:] == ["a:", make_wait()["message"]]
    assert any(line.startswith("a - starved") for line in lines) == (status == "starved")
    assert run(capsys, "list")[-1].startswith(f"old {status} ")


def test_wait_is_not_shown_once_the_replica_has_a_node(dashboard, capsys):
    get_deployment(dashboard, "old:a")["replicas"] = [{"state": "STARTING", "node_id": "n", "actor_id": "e"}]
    report(dashboard, waits={"old:a": make_wait()})
    lines = run(capsys, "status", "old")
    assert "status running" in lines and make_wait()["message"] not in lines


def test_wait_of_a_new_endpoint_is_its_phase(dashboard, capsys):
    dashboard[SERVE_PATH] = details()
    report(dashboard, phase="preparing", waits={"": make_wait(None)})
    assert {"status starting", f"phase {make_wait()['message']}"} < {*run(capsys, "status", "old")}


def test_update_logs_why_a_replica_waits(dashboard, capsys, caplog, monkeypatch):
    def execute(arguments, address, *, on_poll, **options):
        for waits in ({}, {"old:a": make_wait()}, {"old:a": make_wait()}):
            report(dashboard, phase="waiting for a node", model="a", waits=waits)
            on_poll()
        return {"exit_code": 0}

    monkeypatch.setattr("lmray.on_ray.jobs.command.execute_command", execute)
    monkeypatch.setattr(remote, "PHASE_INTERVAL_S", 0.0)
    run(capsys, "update", CONFIGS / "serve" / "demo.yaml", "name=old")
    assert caplog.messages[1:] == ["old: a: waiting for a node", f"old: a: {make_wait()['message']}"]


def test_logs_are_those_of_the_driver_the_gateways_and_live_and_dead_engines(dashboard, capsys):
    def place(id: str, state: str = "RUNNING") -> dict[str, str]:
        return {"state": state, "node_id": "n", "replica_id": id, "actor_id": id, "log_file_path": f"/serve/{id}.log"}

    get_deployment(dashboard, "old")["replicas"] = [place("g")]
    get_deployment(dashboard, "kube")["replicas"] = [place("theirs")]
    engines = get_deployment(dashboard, "old:a")
    engines |= {"replicas": [place("e"), {"state": "STARTING"}], "recent_dead_replicas": [place("d", "STOPPED")]}
    report(dashboard)
    add_file(dashboard, "serving", lines=5, node_id="head", filename="job-driver-old-1.log")
    add_file(dashboard, ":job_id:01\nwarning", lines=5, actor_id="g", suffix="err")
    add_file(dashboard, "warning\nrequest=1", lines=5, node_id="n", filename="serve/g.log")
    add_file(dashboard, "vLLM says", lines=5, node_id="n", filename="lmray-engine-e.log")
    logs = json.loads("".join(run(capsys, "logs", "old", "--lines", 5, "--json")))["logs"]
    assert [(log["role"], log["state"], log["text"]) for log in logs] == [
        ("driver", "running", "serving"),
        ("gateway", "running", "warning\nrequest=1"),
        ("engine", "stopped", None),
        ("engine", "running", "vLLM says"),
    ]
    assert run(capsys, "logs", "old", "--lines", 5)[-2:] == ["==> engine (running): old:a engine e <==", "vLLM says"]


@pytest.mark.parametrize(
    ("words", "found"),
    [
        (("status", "olt"), "allowed: kube, old hint: did you mean `old`?"),
        (("logs", "olt"), "did you mean `old`?"),
        (("stop", "kube"), "is deployed by a Serve config"),
        (("update", CONFIGS / "serve" / "demo.yaml"), "`lmray submit CONFIG` starts an endpoint"),
        (("update", CONFIGS / "train" / "demo.yaml"), "is a job of kind `train`"),
    ],
)
def test_bad_input_submits_nothing(dashboard, capsys, words, found):
    assert found in " ".join(run(capsys, *words, exits=2))


def test_dashboard_without_ray_serve_is_reported(dashboard, capsys):
    del dashboard[SERVE_PATH]
    assert f"does not answer {SERVE_PATH}" in run(capsys, "list", exits=1)[0]


def test_control_job_that_crashes_is_reported_with_its_log(dashboard, capsys, monkeypatch):
    def crash(arguments, address, *, show, **options):
        show("error: unexpected KeyError")
        return {"exit_code": 1}

    monkeypatch.setattr("lmray.on_ray.jobs.command.execute_command", crash)
    assert "KeyError" in run(capsys, "stop", "old", exits=1)[-1]


def test_error_of_a_new_driver_is_the_error_of_the_update(dashboard, capsys, monkeypatch):
    def fail() -> None:
        raise ArtifactError("model", "is gone")

    dashboard[JOBS_PATH] = []
    monkeypatch.setattr(remote, "submit", lambda job, address: ended("failed", result=fail))
    monkeypatch.setattr("lmray.on_ray.jobs.command.execute_command", lambda *_, on_poll, **options: on_poll())
    assert run(capsys, "update", CONFIGS / "serve" / "demo.yaml", "name=old", exits=2)[-1] == "error: model: is gone"

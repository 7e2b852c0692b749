"""Two endpoints on one cluster, through `lmray submit` and `lmray endpoints`, with drivers that are killed."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest
import yaml

from lmray.cli import main
from lmray.config import dump
from lmray.job import ServeJob
from lmray.on_ray.dashboard.serve_state import SERVE_PATH
from lmray.on_ray.jobs.client import connect, query_dashboard
from lmray.on_ray.jobs.submission import find, list_jobs
from lmray.on_ray.serve.remote import list_endpoints
from lmray.store.audit.log import AuditLog
from lmray.store.storage.store import open_store
from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until
from tests.on_ray.endpoints import Load, ask
from tests.unit.serve.stored_jobs import make_job

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_token_of_other_tests", "token")]  # twin: test_updates

NAMES = ("tiny", "adapter-0")
SMALL_BODIES = "http.limits.max_body_bytes=2000"
FOREIGN_APPLICATION = """
import sys, ray
from ray import serve

ray.init(address=sys.argv[1], log_to_driver=False)
serve.run(serve.deployment(lambda request: "theirs", name="theirs", ray_actor_options={"num_cpus": 0}).bind(),
          name="theirs", route_prefix="/theirs")
"""


class Operator:
    """Runs commands against one cluster."""

    def __init__(self, url: str, capsys: Any):
        self.url, self._capsys = url, capsys

    def run(self, *words: Any, exits: int = 0) -> dict[str, Any]:
        with pytest.raises(SystemExit) as exit_info:
            main([*map(str, words), "--address", self.url, "--json"])
        out, err = self._capsys.readouterr()
        assert exit_info.value.code == exits, err
        return json.loads(out)

    def submit(self, *words: Any) -> str:
        run = find(self.run("submit", *words)["id"], self.url)
        self.await_log(run.id, "serving at")
        return run.id

    def await_log(self, id: str, text: str, *, times: int = 1) -> None:
        run = find(id, self.url)
        wait_until(lambda: run.logs().count(text) >= times or run.status() == "failed", text)
        assert run.status() == "running", run.logs()

    def list_replicas(self, endpoint: str, deployment: str = "") -> set[str]:
        applications = query_dashboard(connect(self.url), SERVE_PATH)["applications"]
        own = [one for name, one in applications.items() if name.partition(":")[0] == endpoint]
        deployments = [one for app in own for name, one in app["deployments"].items() if name.startswith(deployment)]
        return {replica["replica_id"] for one in deployments for replica in one["replicas"]}

    def find_driver(self, id: str) -> Any:
        """The driver is the child of the job's entrypoint."""
        driver = psutil.Process(int(find(id, self.url).info().driver_info.pid))
        assert id in driver.environ()["RAY_JOB_CONFIG_JSON_ENV_VAR"]
        return driver


def write_job(root: Path, name: str, port: int, route_prefix: str) -> tuple[ServeJob, Path]:
    job = make_job(root / name, NAMES[1:], **{"http.port": port, "autoscaling.max_replicas": 1})
    job = job.changed({"http.route_prefix": route_prefix})
    (root / f"{name}.yaml").write_text(yaml.safe_dump(dump(job)), encoding="utf-8")
    return job, root / f"{name}.yaml"


def refuses_large_bodies(url: str) -> bool:
    return httpx.post(f"{url}/v1/completions", content=b" " * 3000, timeout=60).status_code == 413


def check_bad_input(operator: Operator, file: Path, port: int) -> None:
    twins = "models=[{name: m, model: {source: x}}, {name: m, model: {source: y}}]"
    for words, found in (
        (("submit", file, "name=third"), "`/b` is taken: the endpoint `b`"),
        (("submit", file, "name=third", "http.route_prefix=/theirs"), "the Ray Serve application `theirs`"),
        (("submit", file, "name=theirs", "http.route_prefix=/c"), "name `theirs`: is taken"),
        (("submit", file, "name=third", f"http.port={port + 1}"), f"http.port={port} http.route_prefix=/third"),
        (("submit", file, SMALL_BODIES), "endpoint `b`: is already running"),
        (("endpoints", "update", file, "model=null", "adapters=[]", twins), "`m` is the name of both"),
        (("endpoints", "update", file, "http.route_prefix=/c"), "http.route_prefix: cannot change"),
        (("endpoints", "stop", "theirs"), "allowed: a, b"),
    ):
        assert found in operator.run(*words, exits=2)["error"]


def check_prefix(url: str) -> None:
    page = httpx.get(url, follow_redirects=True, timeout=60)
    assert page.status_code == 200 and page.url.join("v1/models") == f"{url}/v1/models", "where the page's script asks"
    assert httpx.get(f"{url}/openapi.json", timeout=60).json()["servers"] == [{"url": "/b"}]


def test_two_endpoints_are_updated_and_stopped_independently_and_outlive_their_drivers(head, tmp_path, capsys):
    operator, port = Operator(head.url, capsys), free_port()
    (_, file_a), (job_b, file_b) = write_job(tmp_path, "a", port, "/"), write_job(tmp_path, "b", port, "/b")
    url_a, url_b = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{port}/b"
    assert operator.run("endpoints", "list") == {"endpoints": []}
    runs = [operator.run("submit", file, "--retries", 1)["id"] for file in (file_a, file_b)]  # both start Ray Serve
    for id in runs:
        operator.await_log(id, "serving at")
    variables = os.environ | {"RAY_AUTH_MODE": "token"}
    subprocess.run([sys.executable, "-c", FOREIGN_APPLICATION, head.address], check=True, env=variables)
    listed = [
        (one["name"], one["status"], one["url"], one["driver"])
        for one in operator.run("endpoints", "list")["endpoints"]
    ]
    assert listed == [("a", "running", url_a, runs[0]), ("b", "running", url_b, runs[1])]
    assert operator.run("endpoints", "status", "b")["models"]["tiny"]["replicas"] == 1
    check_prefix(url_b)
    texts, replicas_a = ask(url_b, NAMES), operator.list_replicas("a")
    with Load(url_b, NAMES, at_once=1, max_tokens=8, rest_s=0.5) as load:
        check_bad_input(operator, file_b, port)
        engines = operator.list_replicas("b", "engine")
        assert operator.run("endpoints", "update", file_b, SMALL_BODIES)["status"] == "running"
        assert refuses_large_bodies(url_b) and not refuses_large_bodies(url_a)

        replicas = operator.list_replicas("b")
        operator.find_driver(runs[1]).kill()
        operator.await_log(runs[1], "serving at", times=2)
        assert operator.list_replicas("b") == replicas and refuses_large_bodies(url_b), "it keeps the update"
        with open(str(job_b.http.admin_keys_file), "a", encoding="utf-8") as keys:
            keys.write("\na second key\n")
        operator.await_log(runs[1], "gateway: http.admin_keys_file: reloaded")  # the first driver's gateway warns

        operator.find_driver(runs[1]).kill()
        assert find(runs[1], head.url).wait() == "failed"
        assert operator.run("endpoints", "status", "b")["driver"] is None
        adopted = operator.run("endpoints", "update", file_b, "http.page=false")
        assert adopted["driver"] not in (None, runs[1]) and not refuses_large_bodies(url_b)
        assert operator.list_replicas("b", "engine") == engines and operator.list_replicas("a") == replicas_a

        assert operator.run("endpoints", "stop", "a") == {"name": "a", "status": "stopped"}
        assert find(runs[0], head.url).status() in ("succeeded", "stopped")
        load.wait_for(3)
    assert [one for one in load.outcomes if one.error or one.text != texts[one.model]] == []
    assert httpx.get(f"{url_a}/ready", timeout=60).status_code == 404
    operator.find_driver(adopted["driver"]).parent().kill()  # its supervisor, with which it dies
    wait_until(lambda: [one.driver for one in list_endpoints(head.url)] == [None], "an endpoint without a driver")
    operator.run("endpoints", "stop", "b")
    assert list_endpoints(head.url) == [] and httpx.get(f"{url_a}/theirs", timeout=60).text == "theirs"
    assert all(job.status.is_terminal() for job in list_jobs(head.url))
    actions = [entry.action for entry in AuditLog(open_store(job_b.storage)).read() if entry.target == "b"]
    changes = [action for action in actions if action != "usage.close"]  # of each gateway that stopped
    assert changes == ["endpoint.start", "endpoint.update", "keys.reload", "endpoint.update", "endpoint.stop"]

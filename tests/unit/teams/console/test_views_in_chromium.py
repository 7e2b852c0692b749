"""The views for engineers and operators in headless Chromium: runs that train, a sweep between trials, an endpoint."""

from __future__ import annotations

import re
from dataclasses import asdict

import httpx
import pytest

from lmray.config import Document, decode, dump
from lmray.job import SweepJob
from lmray.launcher.job_files import save_log
from lmray.launcher.state import JobRecord, Waiting
from lmray.launcher.tracker import JobTracker, describe_job
from lmray.on_ray.console import RayCluster, make_views_app
from lmray.on_ray.dashboard.gpu_use import GpuUse
from lmray.on_ray.dashboard.serve_state import DeploymentStatus, EndpointStatus
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.files import write_lock
from lmray.store.storage.store import open_store, run_folder
from lmray.teams.console.job_rows import RecordFollower, make_rows
from lmray.testing.jobs import run_here, tiny_job
from lmray.testing.listening import listening
from tests.on_ray.tune.sweeps import InProcess
from tests.support.job_records import make_info, save
from tests.unit.serve.http.test_page_in_chromium import HOSTILE, browser, visiting  # noqa: F401
from tests.unit.teams.console.endpoints import build_console_app, serving
from tests.unit.teams.console.test_console_in_chromium import LAPTOP, check_view, expect, see
from tests.unit.teams.console.views import KEY, SECRET
from tests.unit.teams.queues import InlineQueue

pytestmark = [pytest.mark.slow, pytest.mark.draws]
PHONE = {"width": 390, "height": 800}


def check_both_widths(page, name: str) -> None:
    check_view(page, name)
    title = page.title()
    page.set_viewport_size(PHONE)
    page.reload()
    expect(page).to_have_title(title)
    check_view(page, f"{name}-phone")
    page.set_viewport_size(LAPTOP["viewport"])


def test_runs_are_searched_sorted_followed_and_compared(browser, tiny_model, tiny_data, tmp_path):  # noqa: F811
    store = open_store(str(tmp_path / "store"))
    common = {"train__max_steps": 40, "train__save_steps": 40}
    jobs = [
        tiny_job(
            tiny_model, tiny_data, store.root, name=f"rank-{rank}", adapter__r=rank, train__learning_rate=rate, **common
        )
        for rank, rate in ((2, 0.003), (16, 0.03), (4, 0.01))
    ]
    for job in jobs:
        run_here(job, tmp_path / "scratch", stop_at=20 if job is jobs[2] else None)
    store.put("runs/odd/job.yaml", f"format: 1\nkind: train\nnote: {HOSTILE!r}".encode())
    with (
        listening(make_views_app(store, KEY, None)) as url,
        visiting(browser, f"{url}/#key={SECRET}", **LAPTOP) as page,
        write_lock(run_folder(jobs[2])),
    ):
        names = page.locator("tbody a")
        page.get_by_label("Sort by").fill("adapter.r")
        page.keyboard.press("Enter")
        expect(names).to_have_text(["rank-2", "rank-4", "rank-16", "odd"])
        check_both_widths(page, "runs")
        page.get_by_label("Search").fill("running adapter.r=4")
        expect(names).to_have_text(["rank-4"])
        page.get_by_label("Search").fill("")
        for name in ("rank-2", "rank-4", "rank-16"):
            page.get_by_label(f"Compare {name}", exact=True).check()
        page.get_by_role("link", name="Compare 3").click()
        expect(page.locator("tbody code")).to_have_text(["adapter.r", "train.learning_rate"])
        curve = page.locator(".chart .series-1 polyline")
        assert 0 < len(curve.get_attribute("points").split()) <= 20
        check_view(page, "compare-runs")
        run_here(jobs[2], tmp_path / "scratch")
        expect(curve).to_have_attribute("points", re.compile(r"^(\S+ ){39}\S+$"))
        check_both_widths(page, "compare-runs-done")
        page.goto(f"{url}/console/#/runs/rank-4")
        expect(page.get_by_role("region", name="Summary")).to_contain_text("40 steps")
        check_both_widths(page, "run")
        page.goto(f"{url}/console/#/compare/odd/rank-2")
        see(page, "onerror")
        check_view(page, "hostile-setting")
        headers = {"Authorization": f"Bearer {SECRET}"}
        assert (
            httpx.get(f"{url}/console/api/curves?run=../runs/odd", headers=headers, trust_env=False).status_code == 404
        )
        assert httpx.get(f"{url}/console/api/runs", headers={"Host": "a.example"}, trust_env=False).status_code == 403


def test_sweep_is_followed_and_a_trial_promoted(browser, tiny_model, tiny_data, tmp_path):  # noqa: F811
    store = open_store(str(tmp_path / "store"))
    train = dump(tiny_job(tiny_model, tiny_data, store.root, train__max_steps=8, output={"artifact": "best"}))
    tree = {"name": "search", "storage": store.location, "job": train | {"storage": None}, "scheduler": "none"}
    tree |= {"space": {"adapter.r": {"choice": [1, 2, 4, 8]}}, "search": {"num_trials": 4}}
    tree |= {"objectives": {"eval.loss": "min", "model.parameters": "min"}}
    seen = []
    with (
        listening(make_views_app(store, KEY, None)) as url,
        visiting(browser, f"{url}/#key={SECRET}", **LAPTOP) as page,
    ):

        def look(engine, trial, until):
            if len(engine.trained) == 2 and not seen:
                page.goto(f"{url}/console/#/sweeps/search")
                see(page, "of 4 trials ended")
                seen.append(page.locator("tbody .badge").all_inner_texts())

        InProcess(decode(SweepJob, Document("sweep", tree)), look).run()
        assert "unfinished" in seen[0]
        see(page, "4 of 4 trials ended")
        expect(page.locator(".chart circle")).to_have_count(4)
        expect(page.locator(".chart g").last).to_have_class("validation")  # the winner covers its neighbors
        expect(page.get_by_role("cell", name="8,000", exact=True)).to_be_visible()
        check_both_widths(page, "sweep")
        page.on("dialog", lambda dialog: dialog.accept())
        page.get_by_role("row", name="002").get_by_role("button", name="Promote").click()
        see(page, "Trial 002 is in production")
        assert Artifacts(store).find("best@production").metrics["model.parameters"] in (1000, 2000, 4000, 8000)
        page.get_by_role("link", name="002", exact=True).click()
        expect(page.locator(".chart polyline")).to_have_count(1)
        points = [{"x": x, "y": y, "label": label} for label, x, y in (("a", 1, 0.003), ("b", 1, 0.004), ("c", 2, 1))]
        labels = """async (points) => {
            const { scatterChart } = await import("./chart.js");
            return [...scatterChart(points, "").querySelectorAll("g text")].map((text) => text.textContent);
        }"""
        assert page.evaluate(labels, points) == ["c", "a"]


def test_operator_sees_the_queue_and_the_endpoint(browser, tiny_model, tiny_data, tmp_path):  # noqa: F811
    app = build_console_app(tiny_model, tmp_path / "store", InlineQueue(), cluster=RayCluster(lambda: None))
    request = tiny_job(tiny_model, tiny_data, tmp_path).request_resources()
    with serving(app) as url, JobTracker("big-1") as tracker, httpx.Client(base_url=url, trust_env=False) as http:
        http.headers["Authorization"] = f"Bearer {app.state.secret}"
        tracker.apply(describe_job("train", "big", request, str(tmp_path / "store")))
        tracker.apply(Waiting("waits for 8 GPUs; 1 ahead in the queue"))
        model = http.get("/v1/models").json()["data"][0]["id"]
        http.post(
            "/v1/completions", json={"model": model, "prompt": "a", "max_tokens": 4}, timeout=120
        ).raise_for_status()
        file = http.post("/v1/files", files={"file": ("a.jsonl", b"{}")}, data={"purpose": "fine-tune"}).json()["id"]
        id = http.post("/v1/fine_tuning/jobs", json={"model": model, "training_file": file}).json()["id"]
        with visiting(browser, f"{url}/console/#key={app.state.secret}", **LAPTOP) as page:
            page.get_by_role("link", name="Cluster").click()
            assert app.state.secret not in page.url
            see(page, "The job waits for 8 GPUs; 1 ahead in the queue")
            page.get_by_role("button", name="Stop").click()
            expect(page.get_by_role("button", name="Resume")).to_be_visible()
            assert http.get(f"/v1/fine_tuning/jobs/{id}").json()["lmray"]["paused"]
            check_both_widths(page, "cluster")
            app.state.audit.close()
            page.get_by_role("link", name="Endpoints").click()
            for text in ("Time to first token", "fine_tuning.pause", "Completion tokens"):
                see(page, text)
            check_both_widths(page, "endpoints")


def test_operator_sees_causes_logs_and_what_can_be_resumed(browser, tmp_path):  # noqa: F811
    store = open_store(str(tmp_path))
    save(store, "chat-1", 0, kind="serve", name="chat", state="lost")
    save(store, "tickets-1", 100, name="tickets", state="stopped")
    failed = save(store, "tickets-2", 200, name="tickets", state="failed", outcome={"error": "no such file: a.csv"})
    save_log(store, failed, f"step 1 of 9\n{HOSTILE}\n")
    infos = [
        make_info("plain", 300, "FAILED", message="Job entrypoint command failed\nNo module named 'typo'"),
        make_info("embed-1", 400, "RUNNING", metadata={"lmray.kind": "serve", "lmray.name": "embed"}),
    ]
    cluster = {"team_jobs": [], "resources": [], "num_nodes": 1, "dashboard": "http://127.0.0.1:1"}
    cluster["gpu_use"] = asdict(GpuUse(serving=4, training=8, borrowed=3, idle=1))
    displaced = JobRecord("big-1", 500, state="waiting", wait_reason="waits for 8 GPUs", preempted_by="embed")
    infos.append(make_info("big-1", 500, "RUNNING", metadata={"lmray.kind": "train", "lmray.name": "big"}))
    cluster["jobs"] = make_rows(RecordFollower(store).read(), infos, {"big-1": displaced})
    model = DeploymentStatus("updating", 1, 1, 2, version="0123456789ab", phase="downloading")
    endpoints = [
        EndpointStatus("embed", "deploying", "http://127.0.0.1:1/embed", "embed-1", None, {"small": model}),
        EndpointStatus("new", "starting", None, "new-1", None, {}, phase="waits for 8 GPUs"),
    ]

    with (
        listening(make_views_app(store, KEY, None)) as url,
        visiting(browser, f"{url}/#key={SECRET}", **LAPTOP) as page,
    ):
        page.route("**/api/cluster", lambda route: route.fulfill(json=cluster))
        page.get_by_role("link", name="Cluster").click()
        buttons = page.get_by_role("button", name="Resume")
        expect(buttons).to_have_count(2)
        assert [button.get_attribute("data-key") for button in buttons.all()] == ["resume chat-1", "resume tickets-2"]
        for text in ("no such file: a.csv", "No module named 'typo'", "Take offline"):
            see(page, text)
        see(page, "16 GPUs by use")
        expect(page.locator(".figures").first.locator("b")).to_have_text(["4", "8", "3", "1"])
        expect(page.get_by_role("row", name="big-1")).to_contain_text("preempted by endpoint embed")
        check_both_widths(page, "jobs")

        page.get_by_role("link", name="Log of tickets-2").click()
        see(page, "step 1 of 9")
        check_view(page, "log")

        page.get_by_role("link", name="Endpoints").click()
        see(page, "No endpoints are running")
        page.route("**/api/endpoints", lambda route: route.fulfill(json={"data": [*map(asdict, endpoints)]}))
        page.reload()
        for text in ("0123456789ab", "downloading", "waits for 8 GPUs"):
            see(page, text)
        check_view(page, "served")

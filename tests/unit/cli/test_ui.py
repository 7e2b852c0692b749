"""`lmray ui`: the job that it runs, and the address that it prints."""

from __future__ import annotations

import json
import socket
import threading
from pathlib import Path

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from lmray.api.runner import select
from lmray.cli import main, ui
from lmray.cli.new import DEFAULT_MODEL
from lmray.store.storage.store import open_store
from lmray.testing.listening import free_port, listening


def test_it_runs_a_fine_tuning_endpoint_on_this_machine(monkeypatch, tmp_path):
    ran = []
    monkeypatch.setenv("RAY_ADDRESS", "ray://cluster:10001")
    monkeypatch.setattr(ui, "announce_when_ready", lambda *_: None)
    monkeypatch.setattr(ui, "run_to_completion", lambda job: ran.append((job, ui.os.environ["RAY_ADDRESS"])))
    with pytest.raises(SystemExit, match="0"):
        main(["ui", "--port", "8123", "--store", str(tmp_path), "engine.max_length=99"])
    [(job, address)] = ran
    assert (address, ui.get_url(job), job.storage) == ("local", "http://127.0.0.1:8123", str(tmp_path))
    assert (job.model.source, job.engine.max_length) == (DEFAULT_MODEL, 99) and job.fine_tuning is not None


def test_a_second_console_on_the_same_store_is_refused(monkeypatch, capsys):
    monkeypatch.setenv("RAY_ADDRESS", "")
    monkeypatch.setattr(ui, "announce_when_ready", lambda *_: None)
    monkeypatch.setattr(ui, "run_to_completion", lambda job: main(["ui"]))
    with pytest.raises(SystemExit) as raised:
        main(["ui"])
    assert raised.value.code and "is already running" in capsys.readouterr().err


def test_without_keys_it_refuses_other_machines(capsys, monkeypatch):
    monkeypatch.setenv("RAY_ADDRESS", "")
    monkeypatch.setattr(ui, "announce_when_ready", lambda *_: None)
    with pytest.raises(SystemExit, match="2"):
        main(["ui", "--port", str(free_port()), "http.host=0.0.0.0"])
    assert "http.api_keys_file" in capsys.readouterr().err


def test_several_models_keep_the_names_that_each_has_alone(tiny_model):
    job = ui.make_console_job([str(tiny_model), "owner/name", "owner/name"], port=8000, store=None)
    assert [entry.name for entry in job.models] == [tiny_model.name, "owner/name"]


@pytest.mark.parametrize(("visible", "models", "gpus"), [("0,1", "ab", 1), ("0", "ab", 0), ("", "a", 0), ("0", "a", 1)])
def test_models_use_gpus_if_there_is_one_for_each(monkeypatch, tmp_path, visible, models, gpus):
    for name in ("nvidia0", "nvidia1"):
        (tmp_path / name).touch()
    monkeypatch.setattr(select, "DEVICES", tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    job = ui.make_console_job([f"owner/{name}" for name in models], port=8000, store=None)
    assert job.resources.gpus_per_worker == gpus


@pytest.mark.parametrize(
    ("is_installed", "overrides", "engine", "reason"),
    [
        (True, ["engine.max_length=64"], "vllm", "is installed"),
        (False, [], "native", "`pip install vllm=="),
        (True, ["engine.name=native"], "native", ""),
        (True, ["engine.max_length=64", "model.quantization=int8"], "native", "model.quantization"),
        (True, ["engine.max_length=64", "resources.gpus_per_worker=0"], "native", "gpus_per_worker"),
        (True, ["engine.max_length=99999"], "native", "exceed the context length"),
    ],
)
def test_vllm_is_the_default_on_a_gpu(
    tiny_model, monkeypatch, tmp_path, capsys, is_installed, overrides, engine, reason
):
    (tmp_path / "vllm").touch(0o755 if is_installed else 0o644)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(ui, "_count_gpus", lambda: 1)
    job = ui.make_console_job([str(tiny_model)], port=8000, store=None, overrides=overrides)
    assert job.engine.name == engine and reason in capsys.readouterr().err


def test_a_port_in_use_is_skipped(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        monkeypatch.setattr(ui, "PORTS", (taken.getsockname()[1], port := free_port()))
        assert ui.make_console_job(["owner/name"], port=None, store=None).http.port == port


@pytest.mark.parametrize(("display", "opens_browser", "num_opened"), [(":0", True, 1), ("", True, 0), (":0", False, 0)])
def test_the_address_is_announced_once_ready(monkeypatch, capsys, tmp_path, display, opens_browser, num_opened):
    app = FastAPI()
    app.add_api_route("/ready", lambda: {})
    opened = []

    def open_page(address):
        page = Path.from_uri(address)
        assert "secret" not in address and page.stat().st_mode & 0o077 == 0
        opened.append(page.read_text())

    monkeypatch.setattr(ui, "POLL_S", 0.0)
    monkeypatch.setattr(ui, "BROWSER_START_S", 0.0)
    monkeypatch.setattr(ui.webbrowser, "open", open_page)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("DISPLAY", display)
    monkeypatch.delenv("WAYLAND_DISPLAY", raising=False)
    with listening(app) as url:
        ui.announce_when_ready(url, "secret", threading.Event(), opens_browser, "/ready")

    address = f"{url}/console/#key=secret"
    assert address in capsys.readouterr().err and [address in page for page in opened] == [True] * num_opened
    assert not list(tmp_path.glob("*.html"))


@pytest.mark.parametrize("is_mounted", [True, False])
def test_it_shows_the_clusters_store_or_says_how(cli, monkeypatch, tmp_path, is_mounted):
    store = open_store(str(tmp_path / "shared"))
    store.put("jobs/theirs.json" if is_mounted else "jobs/mine.json", b"{}")
    reply = {"exit_code": 0, "stdout": json.dumps({"store": store.location, "latest_record": "jobs/theirs.json"})}
    apps = []
    monkeypatch.delenv("LMRAY_STORE")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("lmray.on_ray.jobs.command.execute_command", lambda *_, **__: reply)
    monkeypatch.setattr("uvicorn.run", lambda app, **_: apps.append(app))
    secrets = []
    monkeypatch.setattr(ui, "announce_when_ready", lambda url, secret, *_: secrets.append(secret))

    shown = cli("ui", "--port", free_port(), "--address", "http://head:8265")

    client = TestClient(apps[0], base_url="http://127.0.0.1", headers={"Authorization": f"Bearer {secrets[0]}"})
    notice = client.get("/console/api/session").json()["notice"]
    assert (apps[0].state.store_routes.store.location == store.location) == is_mounted
    assert (notice is None) == is_mounted
    if not is_mounted:
        assert f"--store {store.location}" in notice and notice in shown.err.splitlines()

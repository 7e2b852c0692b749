"""Files that come back through the dashboard."""

from __future__ import annotations

import random
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import requests
import torch
import yaml
from peft import AutoPeftModelForCausalLM, get_peft_model_state_dict
from safetensors.torch import load_file

from lmray.config import dump
from lmray.errors import RemoteError
from lmray.on_ray.jobs import download
from lmray.store.storage.store import open_store
from lmray.testing.jobs import tiny_job
from lmray.testing.waiting import wait_until


@pytest.fixture
def logs(tmp_path, monkeypatch):
    """Ray's log folder, for the commands `first` and `second`."""
    ids = iter(["first", "second"])
    monkeypatch.setattr(download, "get_current_submission", lambda: SimpleNamespace(id=next(ids)))
    monkeypatch.setattr(download, "find_log_folder", lambda current: tmp_path)
    return tmp_path


def test_an_outbox_removes_that_of_a_killed_command_and_no_other(logs):
    folder = logs / download.FOLDER
    (folder / "killed" / "files").mkdir(parents=True)
    with download.open_outbox(), download.open_outbox():
        assert {path.name for path in folder.iterdir()} == {"first", "second"}
    assert list(folder.iterdir()) == []


@pytest.mark.parametrize("recovers", [True, False])
def test_a_part_is_read_again_and_the_command_is_stopped(logs, monkeypatch, recovers):
    with download.open_outbox() as outbox:
        (outbox.files / "a").write_bytes(b"whole")
        parcel = outbox.seal(may_inline=False)
    answers = iter([None, b"who", b"whole" if recovers else None])
    stopped = []

    def request(client, path, timeout_s):
        if (content := next(answers)) is None:
            raise requests.ConnectionError
        return SimpleNamespace(ok=True, content=content)

    info = SimpleNamespace(driver_node_id="node")
    client = SimpleNamespace(get_address=lambda: "head", get_job_info=lambda id: info, stop_job=stopped.append)
    monkeypatch.setattr(download, "connect", lambda address: client)
    monkeypatch.setattr(download.private, "request_dashboard", request)
    monkeypatch.setattr(download, "RETRY_PAUSES_S", (0, 0))

    if recovers:
        download.receive_files(parcel, "head", logs)
        assert (logs / "a").read_bytes() == b"whole"
    else:
        with pytest.raises(RemoteError, match="ConnectionError"):
            download.receive_files(parcel, "head", logs)
    assert stopped == ["first"]


def run_command(head, *words: str) -> str:
    command = [sys.executable, "-m", "lmray", *words, "--address", head.url]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


def find_outboxes(head) -> Path:
    port = f"--port={head.address.rpartition(':')[2]}"
    [words] = [child.cmdline() for child in psutil.Process().children() if port in child.cmdline()]
    return Path(words[words.index("--temp-dir") + 1], "session_latest", "logs", download.FOLDER)


@pytest.mark.slow
def test_a_file_of_several_parts_comes_from_a_bucket(head, token, bucket, tmp_path):
    content = random.Random(0).randbytes(20 * 2**20) + b"\x1b[31m\r\n"  # a log viewer would drop the color
    open_store(bucket).put("runs/x/weights", content)

    run_command(head, "runs", "download", "x", "weights", f"--out={tmp_path}", f"--store={bucket}")

    assert (tmp_path / "weights").read_bytes() == content
    wait_until(lambda: not any(find_outboxes(head).iterdir()), "the removal of the head's copy")


@pytest.mark.slow
def test_a_sweeps_winner_runs_again_and_loads_in_peft(head, token, tiny_model, tiny_data, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shared = tmp_path / "shared"
    job = tiny_job(tiny_model, tiny_data, shared, output={"artifact": "faq"}, resources__cpus_per_worker=1)
    sweep = {"kind": "sweep", "name": "ranks", "storage": str(shared), "job": dump(job), "scheduler": "none"}
    sweep |= {"space": {"adapter.r": {"choice": [4, 8], "grid": True}}, "max_concurrent_trials": 1}
    Path("sweep.yaml").write_text(yaml.safe_dump(sweep))
    store = f"--store={shared}"

    run_command(head, "submit", "sweep.yaml", "--upload", "--wait")
    assert "adapter.r" in run_command(head, "report", "ranks", "--out=ranks.html", store)
    assert Path("ranks.html").read_bytes() == (shared / "runs/ranks/report.html").read_bytes()
    assert any((shared / "runs/ranks/uploads").rglob(tiny_data.name))

    run_command(head, "runs", "download", "ranks", "best.yaml", "--out=winner", store)
    run_command(head, "submit", "winner/best.yaml", "output.artifact=again", "--upload", "--wait")
    run_command(head, "artifacts", "export", "again", "mine", "--format=peft", store)

    loaded = get_peft_model_state_dict(AutoPeftModelForCausalLM.from_pretrained("mine"))
    trained = load_file(shared / "runs/ranks-best/adapter/adapter_model.safetensors")
    assert all(torch.equal(loaded[name], weight) and weight.any() for name, weight in trained.items())

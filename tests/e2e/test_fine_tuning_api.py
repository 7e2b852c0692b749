"""The fine-tuning API of `lmray run serve.yaml`, on its local Ray, whose one replica holds all cores."""

from __future__ import annotations

import hashlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import httpx
import openai
import psutil
import pytest

from lmray.store.artifacts.artifact import Artifacts
from lmray.store.metrics.events import read_attempts, read_events
from lmray.store.storage.store import open_store
from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until
from tests.e2e.conftest import Shell, words
from tests.homes import make_home
from tests.on_ray.local import BESIDE_OTHER_TESTS
from tests.unit.teams.endpoints import chat_rows, to_jsonl, write_keys

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
CLIENTS = Path(__file__).with_name("fine_tuning_clients.py")
MB = 10**6
RESERVED = (
    "fine_tuning.placement=reserved",
    "resources.cpus_per_worker=1",
    "fine_tuning.job.resources.cpus_per_worker=1",
)


class Studio:
    """The endpoint's process, which tests kill and start again."""

    def __init__(self, folder: Path, model: Path):
        self.port, self.store, self.log, self.process = free_port(), folder / "store", folder / "serve.log", None
        self.url = f"http://127.0.0.1:{self.port}"
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "LMRAY_", "HF_"))}
        own = {"HOME": make_home(folder / "home"), "LMRAY_STORE": str(self.store), "LMRAY_CACHE": str(folder / "cache")}
        own |= {"OPENAI_BASE_URL": f"{self.url}/v1", "OPENAI_API_KEY": "ana", "NO_PROXY": "*", "OMP_NUM_THREADS": "1"}
        own |= {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "PYTHONPATH": str(Path(__file__).parents[2])}
        self.shell = Shell(folder, kept | own | BESIDE_OTHER_TESTS)
        job = {"kind": "serve", "name": "studio", "models": [{"name": "tiny", "model": {"source": str(model)}}]}
        job |= {"engine": {"name": "native", "max_length": 256}}
        job |= {"http": {"port": self.port, "api_keys_file": write_keys(folder / "keys.json")}}
        train = {"learning_rate": 0.01, "save_steps": 50}  # by default, a job saves by time
        job |= {"fine_tuning": {"job": {"resources": {"cpus_per_worker": None}, "train": train}}}
        (folder / "serve.yaml").write_text(json.dumps(job), encoding="utf-8")
        (folder / "train.jsonl").write_bytes(to_jsonl(chat_rows()))
        self.client = openai.OpenAI(base_url=f"{self.url}/v1", api_key="ana", max_retries=0)

    def start(self, *overrides: str) -> None:
        command = [sys.executable, "-m", "lmray", "run", "serve.yaml", *overrides]
        with open(self.log, "w", encoding="utf-8") as log:
            options = {"cwd": self.shell.folder, "env": self.shell.env, "stdout": log, "stderr": log}
            self.process = process = subprocess.Popen(command, **options, start_new_session=True)
        wait_until(
            lambda: "serving at" in self.log.read_text(encoding="utf-8") or process.poll() is not None, "its start"
        )
        assert process.poll() is None, self.log.read_text(encoding="utf-8")

    def list_processes(self) -> list[psutil.Process]:
        return [] if self.process is None else psutil.Process(self.process.pid).children(recursive=True)

    def kill(self) -> None:
        """SIGKILL for the endpoint and its Ray. The jobs have sessions of their own, and must end by themselves."""
        others, process, self.process = self.list_processes(), self.process, None
        if process is not None:
            for one in self.shell.alive(process):
                with suppress(psutil.NoSuchProcess):
                    one.send_signal(signal.SIGKILL)
            process.wait()
        alive = psutil.wait_procs(others, timeout=30)[1]
        left = {one: command for one in alive if (command := words(one))}
        for one in left:
            with suppress(psutil.NoSuchProcess):
                one.kill()
        assert not [command for command in left.values() if " -m lmray" in command]

    def list_jobs(self) -> dict[str, dict]:
        """By the command that the endpoint has logged."""
        found = re.search(r"RAY_AUTH_TOKEN_PATH=(\S+) lmray (jobs list --address [^`]+)", self.log.read_text("utf-8"))
        assert found is not None
        shell = Shell(self.shell.folder, self.shell.env | {"RAY_AUTH_TOKEN_PATH": found[1]})
        empty_store = str(self.shell.folder / "empty")  # so that only the cluster's submissions are listed
        listed = shell.lmray(*found[2].split(), "--store", empty_store, "--json")
        return {job["id"]: job for job in json.loads(listed.stdout)["jobs"]}

    def run_client(self, python: str, name: str) -> dict:
        command, options = [python, str(CLIENTS), name, "tiny", "train.jsonl"], {"cwd": self.shell.folder}
        ended = subprocess.run(command, **options, env=self.shell.env, capture_output=True, text=True, timeout=600)
        assert ended.returncode == 0, ended.stdout[-2000:] + ended.stderr[-3000:]
        return json.loads(ended.stdout.splitlines()[-1])

    def await_job(self, id: str, condition: Callable, what: str):
        def is_met() -> bool:
            job = self.client.fine_tuning.jobs.retrieve(id)
            assert job.status != "failed", job.error
            return condition(job) or threading.Event().wait(0.3)

        wait_until(is_met, what)
        return self.client.fine_tuning.jobs.retrieve(id)

    def begin_upload(self, length: int) -> socket.socket:
        connection = socket.create_connection(("127.0.0.1", self.port), timeout=60)
        head = f"Authorization: Bearer ana\r\nContent-Type: multipart/form-data; boundary=B\r\nContent-Length: {length}"
        connection.sendall(f"POST /v1/files HTTP/1.1\r\nHost: 127.0.0.1\r\n{head}\r\n\r\n".encode())
        return connection


@pytest.fixture(scope="module")
def stopped(tiny_model, tmp_path_factory) -> Iterator[Studio]:
    yield (studio := Studio(tmp_path_factory.mktemp("studio"), tiny_model))
    studio.kill()


@pytest.fixture
def studio(stopped) -> Studio:
    if stopped.process is None:
        stopped.start()
    return stopped


def test_script_for_openais_service_runs_unchanged(studio):
    result = studio.run_client(sys.executable, "openai")
    job, events = result["job"], result["events"]
    assert result["statuses"] == ["validating_files", "queued", "running", "succeeded"]
    assert result["model"] == job["fine_tuned_model"] and result["answer"]
    assert sum(event.startswith("Step ") for event in events) == job["lmray"]["total_steps"]
    wait_until(lambda: studio.list_jobs()[job["id"]]["status"] == "succeeded", "the submission's end")
    assert studio.list_jobs()[job["id"]]["kind"] == "train"


def test_job_is_queued_paused_killed_and_finishes_once(studio):
    jobs, file = (
        studio.client.fine_tuning.jobs,
        studio.client.files.create(file=to_jsonl(chat_rows(40)), purpose="fine-tune"),
    )
    chosen = {"model": "tiny", "training_file": file.id, "hyperparameters": {"n_epochs": 30, "batch_size": 1}}
    id, second = jobs.create(**chosen, suffix="long").id, jobs.create(**chosen, suffix="second").id
    studio.await_job(second, lambda job: "waits for" in jobs.list_events(second, limit=1).data[0].message, "its wait")
    assert jobs.cancel(second).status == "cancelled"
    studio.await_job(id, lambda job: job.lmray["step"], "the first step")
    jobs.pause(id)
    wait_until(lambda: {studio.list_jobs()[one]["status"] for one in (id, second)} == {"stopped"}, "both stops")
    paused_at = jobs.resume(id).lmray["step"]
    studio.await_job(id, lambda job: job.lmray["step"] > paused_at + 60, "a later checkpoint")
    files = studio.client.files.list().data
    with studio.begin_upload(100 * MB) as connection:
        connection.sendall(
            b'--B\r\nContent-Disposition: form-data; name="file"; filename="half"\r\n\r\n' + b"x" * 5 * MB
        )
        wait_until(lambda: any(path.stat().st_size for path in studio.store.rglob(".upload.*")), "half a file")
        assert jobs.retrieve(id).status == "running"
        studio.kill()
    studio.start(*RESERVED)
    assert studio.client.files.list().data == files
    job, run = studio.await_job(id, lambda job: job.status == "succeeded", "its end"), studio.store / "runs" / id
    assert [event["step"] for event in read_events(run / "events.jsonl")] == [*range(1, job.lmray["total_steps"] + 1)]
    first, resumed, restarted = (attempt.after_step for attempt in read_attempts(run))
    assert first == 0 and resumed == paused_at < restarted
    assert len(Artifacts(open_store(str(studio.store))).versions(job.lmray["artifact"])) == 1
    assert [*studio.list_jobs()] == [f"{id}-2"] and jobs.retrieve(second).status == "cancelled"
    assert not [*studio.store.rglob(".upload.*")]
    studio.client.chat.completions.create(
        model=job.fine_tuned_model, messages=chat_rows()[0]["messages"][:1], max_tokens=2
    )


def test_ctrl_c_saves_a_running_job_which_resumes_with_the_endpoint(studio):
    jobs, data = studio.client.fine_tuning.jobs, to_jsonl(chat_rows(40))
    file, settings = studio.client.files.create(file=data, purpose="fine-tune"), {"n_epochs": 50, "batch_size": 1}
    id = jobs.create(model="tiny", training_file=file.id, hyperparameters=settings).id
    studio.await_job(id, lambda job: job.lmray["step"], "the first step")
    os.killpg(studio.process.pid, signal.SIGINT)  # as a terminal does
    process, studio.process = studio.process, None
    process.wait(120)
    run = studio.store / "runs" / id
    stopped_at = [*read_events(run / "events.jsonl")][-1]["step"]
    assert "saving 1 unfinished job(s)" in studio.log.read_text(encoding="utf-8")
    studio.start(*RESERVED)
    studio.await_job(id, lambda job: job.lmray["step"] > stopped_at, "a later step")
    assert [attempt.after_step for attempt in read_attempts(run)] == [0, stopped_at]
    jobs.cancel(id)


@pytest.fixture
def dspy_python(tmp_path) -> str:
    """An interpreter with DSPy: LMRAY_DSPY_PYTHON, else that of a new environment."""
    if python := os.environ.get("LMRAY_DSPY_PYTHON"):
        return python
    subprocess.run([sys.executable, "-m", "venv", str(tmp_path / "dspy")], check=True, capture_output=True)
    python = str(tmp_path / "dspy" / "bin" / "python")
    if subprocess.run([python, "-m", "pip", "install", "--quiet", "dspy", "openai"], capture_output=True).returncode:
        pytest.skip("dspy cannot be installed")
    return python


def test_dspy_fine_tunes_on_a_reserved_worker(dspy_python, stopped):
    if stopped.process is None or stopped.process.args[-1] != RESERVED[-1]:
        stopped.kill(), stopped.start(*RESERVED)
    result = stopped.run_client(dspy_python, "dspy")
    job = stopped.client.fine_tuning.jobs.list().data[0]
    assert (result["model"], job.hyperparameters.n_epochs) == (job.fine_tuned_model, 2) and result["answer"]


def measure_growth(processes: dict[str, psutil.Process], work: Callable[[], object]) -> dict[str, int]:
    """By how many MB the peak resident memory of each process during `work` exceeds that before it."""

    def read(process: psutil.Process, field: str) -> int:
        return (
            int(re.findall(rf"{field}:\s+(\d+) kB", Path(f"/proc/{process.pid}/status").read_text("ascii"))[0]) * 1024
        )

    for process in processes.values():
        Path(f"/proc/{process.pid}/clear_refs").write_text("5", encoding="ascii")  # resets the peak
    before = {name: read(process, "VmRSS") for name, process in processes.items()}
    work()
    return {name: (read(process, "VmHWM") - before[name]) // MB for name, process in processes.items()}


def test_large_file_passes_through_without_filling_memory(studio, tmp_path):
    titles, path, digests = {"gateway": ":gateway", "proxy": "ProxyActor"}, tmp_path / "large.jsonl", []
    processes = {
        name: next(one for one in studio.list_processes() if text in words(one)) for name, text in titles.items()
    }
    with open(path, "wb") as file:
        for _ in range(500):
            file.write(os.urandom(MB))

    def download() -> None:
        url, digest = f"{studio.url}/v1/files/{studio.client.files.list().data[0].id}/content", hashlib.sha256()
        with httpx.stream(
            "GET", url, headers={"Authorization": "Bearer ana"}, trust_env=False, timeout=120
        ) as response:
            for chunk in response.iter_bytes():
                digest.update(chunk)
        digests.append(digest.digest())

    with open(path, "rb") as file:
        upload = measure_growth(processes, lambda: studio.client.files.create(file=file, purpose="fine-tune"))
        growth = {"upload": upload, "download": measure_growth(processes, download)}
        file.seek(0)
        assert digests == [hashlib.file_digest(file, "sha256").digest()]
    print("MB of growth:", growth)
    studio.client.files.delete(studio.client.files.list().data[0].id), path.unlink()
    assert all(size <= 100 for sizes in growth.values() for size in sizes.values()), growth
    assert "libtorch" not in Path(f"/proc/{processes['gateway'].pid}/maps").read_text("utf-8")
    with studio.begin_upload(600 * MB) as connection:
        assert connection.recv(12) == b"HTTP/1.1 413", "before any of the body is sent"

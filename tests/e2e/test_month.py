"""A month on a cluster: what a team does to one over weeks, under steady requests to its endpoint.

The cluster is a head without cores and a worker. The client is a laptop: a folder outside the clone, with its own home,
that knows only the dashboard's address and its token, and has `lmray-client` in an environment with nothing else. The
test itself also looks into the store, to know what is right.
"""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import httpx
import psutil
import pytest
import torch
import yaml
from peft import PeftModel
from transformers import AutoModelForCausalLM

from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.jobs import tiny_rows, write_jsonl
from lmray.testing.listening import free_port
from lmray.testing.tiny import tiny_model_folder
from lmray.testing.waiting import wait_until
from tests.client import install_client
from tests.cluster.nodes import choose_ports, make_environment, start_node

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3000)]

WORKER_CPUS = 3
PROMPT = [5, 6, 7, 8]
VERSION_HEADER = "x-lmray-version"
HOLD = '''
import os
import time

from lmray.plugins import Callback


class Hold(Callback):
    """Holds the run in its third step while a file exists, and notes every step that begins."""

    folder: str
    """Has the files `hold` and `steps`."""

    def on_step_end(self, state, metrics, control):
        with open(f"{self.folder}/steps", "a") as file:
            file.write(f"{state.step}\\n")
        while state.step == 3 and os.path.exists(f"{self.folder}/hold"):
            time.sleep(0.2)
'''


class Cluster:
    """Two nodes that can be killed and started again, with one store."""

    def __init__(self, root: Path):
        self.environment = make_environment(root) | {"HF_HUB_OFFLINE": "1", "RAY_prestart_worker_first_driver": "0"}
        self.environment |= {"RAY_health_check_period_ms": "1000", "RAY_health_check_failure_threshold": "10"}
        self.store = open_store(self.environment["LMRAY_STORE"])
        self.head = ExitStack()
        self.worker = ExitStack()
        self._root = root
        self._ports = choose_ports()
        self._nodes: list[psutil.Process] = []
        self.url = f"http://127.0.0.1:{self._ports['dashboard-port']}"

    def start_head(self) -> None:
        ports = [f"--{name}={port}" for name, port in self._ports.items()]
        self._start(self.head, ["--head", "--num-cpus=0", *ports])

    def start_worker(self) -> None:
        options = [f"--{name}={port}" for name, port in choose_ports().items() if "agent" in name or "metrics" in name]
        options += [f"--address=127.0.0.1:{self._ports['port']}", f"--num-cpus={WORKER_CPUS}"]
        # In the head's folder, it would unpack each job's working directory again, under the feet of its driver.
        folder = self.worker.enter_context(tempfile.TemporaryDirectory(prefix="lmray-", ignore_cleanup_errors=True))
        self._start(self.worker, [*options, f"--temp-dir={folder}"])

    def kill_gateways(self) -> None:
        gateways = []
        for node in self._nodes:
            for process in node.children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    if "ServeReplica:helpdesk:gateway" in " ".join(process.cmdline()):
                        process.kill()
                        gateways.append(process)
        assert gateways

    def count_updates(self) -> int:
        """The promotions that the endpoint has finished."""
        return sum(self.store.get(key).count(b'"endpoint.update"') for key in self.store.list("audit/log"))

    def _start(self, stack: ExitStack, options: list[str]) -> None:
        log = self._root / f"node-{len(self._nodes) + 1}.log"
        node = stack.enter_context(start_node(options, self.environment, log))
        self._nodes.append(node)
        wait_until(lambda: "Ray runtime started" in log.read_text() or node.poll() is not None, "a node")
        assert node.poll() is None, log.read_text()


class Laptop:
    def __init__(self, root: Path, url: str):
        self._scripts = install_client(root / "venv")
        self.environment = make_environment(root) | {"PATH": f"{self._scripts}{os.pathsep}{os.defpath}"}
        self.environment.pop("PYTHONPATH", None)
        self.folder = root / "project"
        self.folder.mkdir()
        self._url = url

    def call(self, *words: str) -> subprocess.CompletedProcess[str]:
        started = time.monotonic()
        command = [str(self._scripts / "lmray"), *words, "--address", self._url]
        done = subprocess.run(
            command, cwd=self.folder, env=self.environment, capture_output=True, text=True, timeout=900, check=False
        )
        print(
            f"$ lmray {' '.join(words)}  # {time.monotonic() - started:.0f} s\n{done.stderr}{done.stdout}", flush=True
        )
        return done

    def lmray(self, *words: str) -> str:
        done = self.call(*words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def json(self, *words: str):
        return json.loads(self.lmray(*words, "--json"))

    def generate(self, kind: str, *words: str) -> str:
        (self.folder / f"{kind}.yaml").write_text(self.lmray("new", kind, *words), encoding="utf-8")
        return f"{kind}.yaml"

    def write(self, name: str, tree: dict) -> str:
        (self.folder / name).write_text(yaml.safe_dump(tree, sort_keys=False), encoding="utf-8")
        return name

    def wait_for(self, name: str, state: str) -> dict:
        wait_until(lambda: self.json("jobs", "status", name)["state"] == state, f"{name} to be {state}")
        return self.json("jobs", "status", name)


@dataclass(frozen=True)
class Answer:
    status: int | str
    version: str | None = None
    logprob: float | None = None
    is_excused: bool = False


class App:
    """Calls the endpoint twice a second, and keeps every answer."""

    def __init__(self, url: str):
        self.answers: list[Answer] = []
        self._url = url
        self._is_excused = False

    def ask(self, key: str) -> Answer:
        body = {"model": "router", "prompt": PROMPT, "max_tokens": 1, "temperature": 0, "logprobs": 1}
        headers = {"Authorization": f"Bearer {key}"}
        was_excused = self._is_excused
        try:
            response = httpx.post(self._url, json=body, headers=headers, timeout=60, trust_env=False)
        except httpx.TransportError as error:
            return Answer(repr(error), is_excused=was_excused or self._is_excused)
        if not response.is_success:
            return Answer(response.status_code, is_excused=was_excused or self._is_excused)
        (logprob,) = response.json()["choices"][0]["logprobs"]["token_logprobs"]
        return Answer(200, f"router@{response.headers[VERSION_HEADER]}", logprob)

    @contextmanager
    def run(self, key: str) -> Iterator[None]:
        stop = threading.Event()

        def call() -> None:
            while not stop.wait(0.5):
                self.answers.append(self.ask(key))

        thread = threading.Thread(target=call, daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    @contextmanager
    def outage(self, version: str) -> Iterator[None]:
        """Requests may fail from the start of the block until `version` answers again after it."""
        self._is_excused = True
        yield
        self.wait_for(version)
        self._is_excused = False

    def wait_for(self, version: str) -> None:
        """Until it has given the last four answers, all of them new."""
        first = len(self.answers)
        wait_until(lambda: [one.version for one in self.answers[first:][-4:]] == [version] * 4, f"answers of {version}")


@pytest.fixture
def cluster(tmp_path) -> Iterator[Cluster]:
    started = Cluster(tmp_path / "cluster")
    with started.head, started.worker:
        started.start_head()
        started.start_worker()
        yield started


def make_training(name: str, **sections) -> dict:
    """A colleague's job."""
    job = {
        "kind": "train",
        "name": name,
        "model": {"source": "artifact:base", "dtype": "float32"},
        "data": {"train": [{"source": "rows.jsonl"}], "eval": {"split": 0.25}, "max_length": 64},
        "method": "sft",
        "adapter": {"name": "lora", "r": 4, "lora_alpha": 8},
        "sharding": "auto",
        "train": {"per_device_train_batch_size": 4, "learning_rate": 0.01, "max_steps": 6, "save_steps": 2},
    }
    return job | sections


def change_stage(cluster: Cluster, laptop: Laptop, app: App, *words: str) -> str:
    """Changes production without a failed request, and returns its version. A new gateway then serves the same."""
    num_updates = cluster.count_updates()
    changed = laptop.json("artifacts", *words, "production")
    version = changed["artifact"]
    assert all("is overruled" in warning for warning in changed.get("warnings", ()))
    app.wait_for(version)
    wait_until(lambda: cluster.count_updates() > num_updates, "the end of the update")

    with app.outage(version):
        cluster.kill_gateways()
    assert version.partition("@")[2] in laptop.lmray("endpoints", "status", "helpdesk")
    return version


def load_version(cluster: Cluster, version: str):
    registry = Artifacts(cluster.store)
    artifact = registry.find(version)
    if artifact.kind == "adapter":
        return PeftModel.from_pretrained(load_version(cluster, "base"), registry.checkout(artifact)).merge_and_unload()
    return AutoModelForCausalLM.from_pretrained(registry.checkout(artifact), dtype=torch.float32)


def compute_logprob(model) -> float:
    with torch.no_grad():
        return model(torch.tensor([PROMPT])).logits[0, -1].log_softmax(-1).max().item()


def test_a_month_on_a_cluster(cluster, tmp_path):
    laptop = Laptop(tmp_path / "laptop", cluster.url)
    write_jsonl(laptop.folder / "rows.jsonl", tiny_rows())
    model = str(tiny_model_folder(tmp_path / "cluster" / "model", intermediate_size=512))  # wide enough to prune

    # An adapter and its endpoint, with keys. The tiny model gets no answer right, so its promotions are forced.
    laptop.lmray("artifacts", "add", model, "--name", "base")
    training = laptop.generate("train", "rows.jsonl", "--model", "artifact:base", "--name", "router", "--generate")
    first = laptop.json("submit", training, "--upload", "--wait")["artifact"]
    laptop.lmray("artifacts", "promote", first, "production", "--force")
    key = laptop.json("keys", "create", "app", "--endpoint", "helpdesk")["key"]
    old_key = laptop.json("keys", "create", "intern", "--endpoint", "helpdesk")["key"]
    port = free_port()
    # The reference below is in float32, and `auto` is bfloat16 on some processors, or quantized with llama.cpp.
    settings = [f"http.port={port}", "model.dtype=float32", "engine.gguf_type=null"]
    laptop.lmray("submit", laptop.generate("serve", "router", "--name", "helpdesk"), *settings)
    app = App(f"http://127.0.0.1:{port}/v1/completions")
    wait_until(lambda: app.ask(old_key).status == 200, "the endpoint")

    with app.run(key):
        # A pruning sweep, in the cores that the endpoint leaves. Its winner is not served until it is promoted.
        sweep = laptop.generate("sweep", training, "--prune", "--budget", "2", "--name", "search")
        winner = laptop.json("submit", sweep, "--upload", "--wait")["artifact"]
        assert [Artifacts(cluster.store).find(version).kind for version in (first, winner)] == ["adapter", "model"]
        app.wait_for(first)

        assert change_stage(cluster, laptop, app, "promote", "--force", winner) == winner
        assert change_stage(cluster, laptop, app, "rollback", "router") == first

        laptop.lmray("keys", "revoke", "intern")
        wait_until(lambda: app.ask(old_key).status == 401, "the revocation", timeout_s=30)

        # Two jobs that cannot fit beside the endpoint, of which one is stopped, and one behind them that can.
        for name in ("large", "unwanted"):
            job = make_training(name, resources={"cpus_per_worker": WORKER_CPUS})
            laptop.lmray("submit", laptop.write(f"{name}.yaml", job), "--upload")
        hold = tmp_path / "cluster" / "hold"
        hold.touch()
        steps = hold.with_name("steps")
        steps.touch()
        (laptop.folder / "holding.py").write_text(HOLD, encoding="utf-8")
        callback = {"name": "holding:Hold", "folder": str(hold.parent)}
        job = make_training("long", callbacks=[callback], resources={"cpus_per_worker": 1})
        laptop.lmray("submit", laptop.write("long.yaml", job), "--upload")
        wait_until(lambda: steps.read_text().split() == ["1", "2", "3"], "the third step")
        assert "helpdesk" in laptop.wait_for("large", "waiting")["waits"]
        laptop.lmray("jobs", "stop", "unwanted")

        with app.outage(first):
            cluster.worker.close()
            cluster.start_worker()
        wait_until(lambda: steps.read_text().split().count("3") == 2, "the third step on the new node")

        with app.outage(first):
            cluster.head.close()
            cluster.worker.close()
            for name in ("rows.jsonl", "holding.py", "long.yaml", "large.yaml"):  # the store must do without them
                (laptop.folder / name).unlink()
            hold.unlink()
            cluster.start_head()
            cluster.start_worker()
            assert first in laptop.lmray("jobs", "logs", "router")
            laptop.lmray("jobs", "resume", "--lost")
            laptop.lmray("jobs", "resume", "--lost")
        laptop.wait_for("long", "succeeded")
        assert steps.read_text().split() == ["1", "2", "3", "3", "3", "4", "5", "6"]
        assert app.ask(old_key).status == 401

        # The results, from the laptop.
        laptop.lmray("report", "long", "--out", "long.html")
        assert "<html" in (laptop.folder / "long.html").read_text(encoding="utf-8")
        write_jsonl(laptop.folder / "new.jsonl", [row | {"prompt": f"now {row['prompt']}"} for row in tiny_rows(4)])
        scored = laptop.json("evaluate", first, "--data", "new.jsonl", "--tasks", "loss", "--name", "evaluate-router")
        assert scored["metrics"]["eval.loss"] > 0
        actions = Counter(entry["action"] for entry in laptop.json("audit")["entries"])
        assert (actions["keys.create"], actions["keys.revoke"], actions["artifact.rollback"]) == (2, 1, 1)

        before = laptop.json("jobs", "list")["jobs"]
        laptop.lmray("gc", "--older-than", "0", "--yes")
        # Two jobs made the version in production and the one that a rollback would restore, so they keep their data.
        kept = {job["name"] for job in laptop.json("jobs", "list")["jobs"]}
        assert kept == {"helpdesk", "large", "router", "search"}
        app.wait_for(first)

    # The large job's turn comes when the endpoint ends, and it still has its data.
    laptop.lmray("endpoints", "stop", "helpdesk")
    laptop.wait_for("large", "succeeded")

    ended = Counter((job["name"], job["state"]) for job in before if job["state"] in ("succeeded", "stopped", "failed"))
    expected = [(name, "succeeded") for name in ("router", "search", "long", "evaluate-router")]
    assert ended == Counter([*expected, ("unwanted", "stopped")])
    active = Counter(job["name"] for job in before if job["state"] in ("running", "waiting"))
    assert active == {"helpdesk": 1, "large": 1}

    assert [answer for answer in app.answers if answer.status != 200 and not answer.is_excused] == []
    models = {version: load_version(cluster, version) for version in (first, winner)}
    assert models[winner].num_parameters() < models[first].num_parameters()
    logprobs = {version: compute_logprob(model) for version, model in models.items()}
    assert abs(logprobs[first] - logprobs[winner]) > 1e-3, "else an answer would not tell its version"
    answered = [answer for answer in app.answers if answer.status == 200]
    assert [answer for answer in answered if abs(answer.logprob - logprobs[answer.version]) > 1e-4] == []
    assert not Path(laptop.environment["LMRAY_STORE"]).exists()
    print(f"{len(answered)} of {len(app.answers)} requests were answered: {Counter(one.version for one in answered)}")

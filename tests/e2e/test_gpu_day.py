"""A day on GPUs: the README's cluster commands, also with eight workers, and the files that `lmray new` writes.

The cluster is a real Ray: a head without cores or GPUs, and two nodes that each declare 8 H100s and 96 cores. The
client has a folder, a home and a store of its own, and neither GPUs nor vLLM. Placement, queue and plans are real.
Computing falls to the CPU, with a tiny model under the name of the README's and the stand-in for vLLM.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import psutil
import pytest
import yaml
from huggingface_hub.constants import HF_HUB_CACHE

from lmray.job import load
from lmray.on_ray.dashboard.cluster_state import NODES_PATH, parse_nodes
from lmray.on_ray.dashboard.queue_state import SERVE_PATH
from lmray.store.metrics.events import read_events
from lmray.testing import paced_vllm
from lmray.testing.waiting import wait_until
from tests.architecture.source import ROOT
from tests.cluster.nodes import choose_ports, make_environment, start_node
from tests.e2e.test_tutorials import BASH, FENCE, publish_stand_in
from tests.on_ray.local import TOKEN

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2400)]

DECLARED_GPUS = Path(__file__).with_name("declared_gpus")
README = (ROOT / "README.md").read_text(encoding="utf-8")
TIMEOUT_S = 900


class Day:
    def __init__(self, root, hub):
        self.ports = choose_ports()
        self.url = f"http://127.0.0.1:{self.ports['dashboard-port']}"
        self.folder = root / "project"
        self.workers = root / "workers"
        self.runs = root / "cluster" / "store" / "runs"
        self.local_runs = root / "laptop" / "store" / "runs"
        self.folder.mkdir()
        self.workers.mkdir()

        shared = hub | {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}  # Ray on loopback
        self.laptop = make_environment(root / "laptop") | shared | {"RAY_API_SERVER_ADDRESS": self.url}
        self.nodes = make_environment(root / "cluster") | shared
        self.nodes["PYTHONPATH"] = os.pathsep.join(filter(None, [str(DECLARED_GPUS), os.environ.get("PYTHONPATH")]))
        self.nodes |= {"TEST_WORKERS": str(self.workers), "GLOO_SOCKET_IFNAME": "lo"}
        self.nodes |= {"RAY_enable_worker_prestart": "0", "RAY_prestart_worker_first_driver": "0"}

    def run(self, command):
        """Types `command` on the laptop, and returns what it prints."""
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        done = subprocess.run([*BASH, command], cwd=self.folder, env=self.laptop, timeout=TIMEOUT_S, **streams)
        output = done.stdout.decode()
        print(f"$ {command}\n{output}", flush=True)
        assert done.returncode == 0, command
        return output

    def submit(self, command):
        return self.run(command).split()[-1]

    def ask_ray(self, path):
        headers = {"Authorization": f"Bearer {TOKEN}"}
        return httpx.get(self.url + path, headers=headers, trust_env=False, timeout=60).json()

    def count_nodes(self):
        with suppress(httpx.HTTPError, KeyError, ValueError):
            return len(parse_nodes(self.ask_ray(NODES_PATH)))

    def await_job(self, id, *, until=None):
        """Waits until the job has succeeded, or until `until` accepts its log. Returns the log."""

        def is_there():
            status = self.ask_ray(f"/api/jobs/{id}")["status"]
            log = self.ask_ray(f"/api/jobs/{id}/logs")["logs"]
            assert status not in ("FAILED", "STOPPED"), log
            assert not re.search(r"waits for \d+ CPUs", log), f"no job lacks cores beside idle GPUs: {log}"
            return until(log) if until else status == "SUCCEEDED"

        wait_until(is_there, id, timeout_s=TIMEOUT_S)
        log = self.ask_ray(f"/api/jobs/{id}/logs")["logs"]
        print(log, flush=True)
        return log

    def list_workers(self, prefix):
        """In the order of their starts."""
        paths = sorted(self.workers.glob(f"{prefix}*.json"), key=lambda path: path.stat().st_mtime_ns)
        return [json.loads(path.read_text()) for path in paths]

    def read_file(self, name):
        return yaml.safe_load((self.folder / name).read_text(encoding="utf-8"))

    def chat(self):
        url = f"http://127.0.0.1:{load(self.folder / 'serve.yaml').http.port}"
        return self.run(f'lmray chat {url} "The wifi drops every few minutes." --model router')


def kill_tree(process):
    for one in [*process.children(recursive=True), process]:
        with suppress(psutil.NoSuchProcess):
            one.kill()
    process.wait()


@contextmanager
def start_day(root, hub, *, has_vllm):
    """The cluster, and a laptop that has followed the README up to its cluster commands."""
    day = Day(root, hub)
    (job,) = [block for language, block in FENCE.findall(README) if language == "yaml"]
    (day.folder / "job.yaml").write_text(job, encoding="utf-8")
    day.run(f"python {ROOT}/docs/tutorials/tickets.py > tickets.csv")
    day.run("lmray run job.yaml model.dtype=float32")  # as on the nodes, even if this CPU has bfloat16
    day.run("lmray artifacts promote router production --force --local")  # production may refuse the tiny model
    for command in ("lmray new serve > serve.yaml", "lmray new sweep job.yaml > sweep.yaml"):
        assert command in README
        day.run(command)

    if has_vllm:
        python = paced_vllm.install(root / "vllm")
        day.nodes["PATH"] += f"{os.pathsep}{python.parent / 'bin'}"

    options = ["--head", "--num-cpus=0", "--num-gpus=0", f"--memory={32 * 2**30}"]
    options += [f"--{name}={port}" for name, port in day.ports.items()]
    with start_node(options, day.nodes, root / "head.log"), ExitStack() as stack:
        wait_until(day.count_nodes, "the head")
        for count, name in enumerate("ab", start=2):  # one after the other, or both would choose the same sockets
            command = [sys.executable, "-m", "start_gpu_node", f"127.0.0.1:{day.ports['port']}", name]
            stack.callback(kill_tree, psutil.Popen(command, env=day.nodes, cwd=root, start_new_session=True))
            wait_until(lambda count=count: day.count_nodes() == count, f"node {name}")
        day.run(f"echo {TOKEN} > ~/ray.token")
        day.run(read_cluster_blocks()[0][0].replace("http://HOST:8265", day.url))
        yield day


def read_cluster_commands():
    """The commands that train, sweep and serve, which follow the one that connects."""
    return read_cluster_blocks()[0][1:]


def read_cluster_blocks():
    """The lines for lmray's commands, and those for plain Ray."""
    return [block.splitlines() for _, block in FENCE.findall(README.partition("\n## On a GPU cluster\n")[2])]


def read_curve(run):
    return [event["train.loss"] for event in read_events(run / "events.jsonl") if "train.loss" in event]


def count_gpus(workers):
    return len({(worker["node"], gpu) for worker in workers for gpu in worker["gpus"]})


def check_plan(day, command):
    words = command.partition("#")[0].replace("lmray submit", "lmray check").split()
    check = " ".join(word for word in words if not word.startswith("--"))
    assert "warning" not in day.run(f"{check} --address {day.url}")


def check_training(day, command):
    plain_ray = "\n".join(read_cluster_blocks()[1]).replace("http://HOST:8265", day.url)
    output = day.run(f"{plain_ray} resources.workers=8")
    workers = day.list_workers("big")
    assert count_gpus(workers[:8]) == 8 and {worker["cpus"] for worker in workers} == {12}
    assert len(workers) == 9 and "its ending keeps 1 worker" in output
    assert "on cuda" in output and "too few" not in output

    alone = read_curve(day.local_runs / "router")
    assert len(alone) == 24 and alone[-1] < alone[0] - 0.05
    assert read_curve(day.runs / "big") == pytest.approx(alone, abs=1e-4)

    assert "router@" in day.run(command)
    assert len(day.list_workers("big")) == len(workers), "`lmray submit` means the same run, which has finished"


def check_sweep(day, command):
    log = day.await_job(day.submit(command))
    trials = day.list_workers("trial")
    assert all(len(trial["gpus"]) == 1 and trial["cpus"] == 12 for trial in trials)
    assert count_gpus(trials) >= 2 and '"artifact": "router@' in log


def check_endpoint(day, command):
    day.await_job(day.submit(command), until=lambda log: "serving at" in log)
    assert "abcabc" in day.chat(), "only the stand-in for vLLM says that"

    applications = day.ask_ray(SERVE_PATH)["applications"].values()
    sizes = [one["required_resources"] for application in applications for one in application["deployments"].values()]
    assert [(size["GPU"], size["CPU"]) for size in sizes if size.get("GPU")] == [(1, 12)]


def check_colleagues(day):
    """Two people train the file of `lmray new train` on one node, at the same time."""
    day.run("lmray new train tickets.csv > own.yaml")
    (day.workers / "hold").touch()
    submit = "lmray submit own.yaml --upload train.max_steps=2 resources.label_selector.name=a"
    ids = [day.submit(f"{submit} name=own-{number}") for number in (1, 2)]
    for id in reversed(ids):
        day.await_job(id, until=lambda log: len(day.list_workers("own")) == 2)

    workers = day.list_workers("own")
    assert count_gpus(workers) == 2 and len({worker["node"] for worker in workers}) == 1
    assert all(11 <= worker["cpus"] <= 12 for worker in workers), "a gateway may hold a core"
    (day.workers / "hold").unlink()
    for id in ids:
        day.await_job(id)


def check_planning(day):
    plan = day.run(f"lmray check job.yaml name=other resources.workers=16 --address {day.url}")
    assert "on cuda" in plan and "24 of 8 rows" in plan and "8 of 16 workers get none" in plan

    day.run(f"lmray new train tickets.csv --address {day.url} > planned.yaml")
    day.run(f"lmray new sweep planned.yaml --address {day.url} > wide.yaml")
    sweep = day.read_file("wide.yaml")
    assert sweep["job"]["extends"] == "planned.yaml" and "adapter.r" in sweep["space"]

    on_cpus = "name=slow train.max_steps=1 resources.gpus_per_worker=0"
    assert "runs on CPUs, although" in day.run(f"ray job submit --working-dir . -- lmray run planned.yaml {on_cpus}")


def test_a_day_on_gpus(tmp_path):
    publish_stand_in(tmp_path / "hub")
    train, sweep, serve = read_cluster_commands()
    with start_day(tmp_path, {"HF_HUB_CACHE": str(tmp_path / "hub"), "HF_HUB_OFFLINE": "1"}, has_vllm=True) as day:
        check_plan(day, train)
        check_training(day, train)
        check_plan(day, sweep)
        check_sweep(day, sweep)
        day.run(f"lmray artifacts promote router production --force --address {day.url}")
        check_plan(day, serve)
        check_endpoint(day, serve)
        check_colleagues(day)
        check_planning(day)


def test_the_real_model_is_as_good_on_two_workers_and_is_served(tmp_path, pytestconfig):
    if not pytestconfig.getoption("--full-size"):
        pytest.skip("needs --full-size")

    train, _, serve = read_cluster_commands()
    with start_day(tmp_path, {"HF_HUB_CACHE": HF_HUB_CACHE}, has_vllm=False) as day:
        day.run(f"{train} resources.workers=2")
        results = [
            json.loads((run / "result.json").read_text()) for run in (day.local_runs / "router", day.runs / "big")
        ]
        alone, both = (round(14 * result["metrics"]["eval.accuracy"]) for result in results)
        assert alone >= 13 and abs(both - alone) <= 1, "of 14 validation rows"

        day.await_job(day.submit(serve), until=lambda log: "serving at" in log)
        assert day.chat().split()[-1] == "network"

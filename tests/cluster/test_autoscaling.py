"""Jobs under Ray's autoscaler, whose fake provider starts nodes as processes: from zero nodes, and back to zero."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import httpx
import pytest
from ray.autoscaler._private.fake_multi_node.node_provider import FAKE_HEAD_NODE_ID

from lmray.job import ServeJob, SweepJob
from lmray.on_ray.dashboard.cluster_state import NODES_PATH, parse_nodes
from lmray.store.storage.store import run_folder
from lmray.testing import paced_vllm
from lmray.testing.jobs import tiny_generate_job, tiny_job
from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until
from tests.cluster.nodes import choose_ports, make_environment, start_command, start_node, write_job
from tests.homes import BOOTSTRAP
from tests.on_ray.local import OBJECT_STORE_BYTES, TOKEN

pytestmark = pytest.mark.slow

IDLE_S = 9
FAKE_GPUS = Path(__file__).with_name("fake_gpus")
PYTHON_API = "import lmray, sys; sys.exit(lmray.run(lmray.load(sys.argv[1])).status != 'succeeded')"


def make_config(gcs_address):
    def node_type(cpus, accelerator=None, max_workers=2, **labels):
        resources = {"CPU": cpus, "memory": 4 * 2**30, "object_store_memory": OBJECT_STORE_BYTES}
        resources |= {"GPU": 1, f"accelerator_type:{accelerator}": 1} if accelerator else {}
        return {
            "resources": resources,
            "labels": labels,
            "node_config": {},
            "min_workers": 0,
            "max_workers": max_workers,
        }

    types = {"cpu": node_type(2, pool="batch"), "l4": node_type(2, "L4"), "h100": node_type(3, "H100")}
    # As type `fake_multinode` it would read defaults from a file that Ray's wheel lacks.
    provider = {
        "type": "external",
        "module": "fake_provider.Provider",
        "gcs_address": gcs_address,
        "head_node_id": FAKE_HEAD_NODE_ID,
    }
    provider |= dict.fromkeys(("use_node_id_as_ip", "disable_node_updaters", "disable_launch_config_check"), True)
    config = {"cluster_name": "test", "max_workers": 6, "provider": provider | {"launch_multiple": True}, "auth": {}}
    config |= {"available_node_types": types | {"ray.head.default": node_type(0, max_workers=0)}, "docker": {}}
    config |= {"head_node_type": "ray.head.default", "idle_timeout_minutes": IDLE_S / 60, "upscaling_speed": 10.0}
    commands = ("initialization", "setup", "head_setup", "worker_setup", "head_start_ray", "worker_start_ray")
    return config | {f"{name}_commands": [] for name in commands} | {"file_mounts": {}, "cluster_synced_files": []}


class Cluster:
    def __init__(self, root):
        self.root, self.ports, self.environment = root, choose_ports(), make_environment(root)
        self.url, self.address = f"http://127.0.0.1:{self.ports['dashboard-port']}", f"127.0.0.1:{self.ports['port']}"
        self.gates = root / "gates"
        self.gates.mkdir()
        path = os.pathsep.join(filter(None, [str(FAKE_GPUS), self.environment.get("PYTHONPATH")]))
        self.environment |= {"PYTHONPATH": path, "TEST_GATES": str(self.gates)}
        self.environment["TEST_NODE_PROGRAMS"] = str(root / "vllm" / "bin")
        self._client = httpx.Client(headers={"Authorization": f"Bearer {TOKEN}"}, trust_env=False, timeout=60)

    def get_workers(self):
        """The nodes besides the head; None while it does not answer."""
        with suppress(httpx.HTTPError, KeyError):
            nodes = parse_nodes(self._client.get(self.url + NODES_PATH).json())
            return [one for one in nodes if one.cpus] if nodes else None

    def await_zero(self):
        wait_until(lambda: self.get_workers() == [], "the last node to go", timeout_s=120)

    def start(self, *words, log, joins=False):
        environment = self.environment | ({"RAY_ADDRESS": self.address} if joins else {})
        return start_command([sys.executable, *words], environment, log)

    def run(self, *words, joins=False):
        environment = self.environment | ({"RAY_ADDRESS": self.address} if joins else {})
        command = [sys.executable, "-m", "lmray", *words, *([] if joins else ["--address", self.url])]
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=400)

    def set_gates(self, *names):
        for gate in self.gates.iterdir():
            gate.unlink()
        for name in names:
            (self.gates / name).touch()

    def watch_beyond_idle_timeout(self):
        """Every count of nodes that is seen meanwhile."""
        seen, end = set(), time.monotonic() + IDLE_S + 4
        wait_until(lambda: seen.add(len(self.get_workers())) or time.monotonic() > end, "the idle timeout")
        return seen


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Its config lies where `ray up` puts it, so lmray knows the node types."""
    made = Cluster(tmp_path_factory.mktemp("autoscaled"))
    config = Path(made.environment["HOME"], BOOTSTRAP)
    config.write_text(json.dumps(make_config(made.address)), encoding="utf-8")
    environment = made.environment | {"RAY_FAKE_CLUSTER": "1", "AUTOSCALER_UPDATE_INTERVAL_S": "1"}
    environment |= dict.fromkeys(("RAY_CLOUD_INSTANCE_ID", "RAY_OVERRIDE_NODE_ID_FOR_TESTING"), FAKE_HEAD_NODE_ID)
    options = ["--head", "--num-cpus=0", f"--autoscaling-config={config}"]
    options += [f"--{name}={port}" for name, port in made.ports.items()]
    with start_node(options, environment | {"RAY_enable_autoscaler_v2": "1"}, made.root / "head.log") as made.head:
        made.await_zero()
        yield made


@pytest.fixture
def make_job(cluster, tiny_model, tiny_data):
    def make(name, **resources):
        return tiny_job(tiny_model, tiny_data, cluster.root / "store", name=name, resources=resources)

    cluster.set_gates("prepare", "plan")
    return make


@pytest.mark.parametrize(("way", "accelerator", "cores"), [("submit", "H100", 3), ("run", "L4", 2), ("api", "H100", 3)])
def test_every_way_of_starting_scales_from_zero_and_back(cluster, make_job, tmp_path, way, accelerator, cores):
    job, log = make_job(way, gpus_per_worker=1, accelerator_type=accelerator), tmp_path / "log"
    path = write_job(job, tmp_path)
    words = {"submit": ["-m", "lmray", "submit", path, "--follow", "--address", cluster.url]}
    words |= {"run": ["-m", "lmray", "run", path], "api": ["-c", PYTHON_API, path]}
    cluster.set_gates()
    with cluster.start(*words[way], log=log, joins=way != "submit") as process:
        for phase, nodes in (("prepare", 0), ("plan", 1)):
            wait_until(lambda phase=phase: (cluster.gates / f"{phase}-began").exists() or process.poll(), phase)
            assert process.poll() is None, log.read_text()
            assert cluster.watch_beyond_idle_timeout() == {nodes}, f"nodes in a long `{phase}`"
            (cluster.gates / phase).touch()
        assert [one.accelerator_type for one in cluster.get_workers()] == [accelerator]
        assert process.wait(300) == 0, log.read_text()
    (machine,) = json.loads((run_folder(job) / "plan.json").read_text())["machines"]
    assert f"({cores} cores" in machine, "planned for the node that came"
    cluster.await_zero()


def test_a_job_that_is_stopped_while_it_waits_takes_its_request_back(cluster, make_job, tmp_path):
    (autoscaler,) = [
        one
        for one in cluster.head.children()
        if any("monitor.py" in word and "autoscaler" in word for word in one.cmdline())
    ]
    autoscaler.suspend()  # as a cloud that has no GPU at the moment
    try:
        path = write_job(make_job("stopped", gpus_per_worker=1, accelerator_type="H100"), tmp_path)
        id = cluster.run("submit", path).stdout.strip()
        wait_until(
            lambda: "1 H100 GPU each: the autoscaler is asked" in cluster.run("jobs", "list", "--json").stdout, "why"
        )
        assert cluster.run("jobs", "stop", id).returncode == 0
        wait_until(lambda: "stopped" in cluster.run("jobs", "status", id).stdout.replace(id, ""), "its end")
    finally:
        autoscaler.resume()
    cluster.await_zero()
    assert cluster.watch_beyond_idle_timeout() == {0}


def test_hardware_that_no_node_type_has_is_refused(cluster, make_job, tmp_path):
    done = cluster.run(
        "run", write_job(make_job("b200", gpus_per_worker=1, accelerator_type="B200"), tmp_path), joins=True
    )
    assert done.returncode == 2 and "1 B200 GPU each can never run" in done.stderr and "1 H100 GPU" in done.stderr


def test_trials_and_batch_inference_get_the_nodes_they_select(cluster, make_job, tiny_model, tiny_data, tmp_path):
    store, batch = str(cluster.root / "store"), {"label_selector": {"pool": "batch"}, "memory_per_worker_gib": 1}
    sweep = {"name": "swept", "job": make_job("trial", gpus_per_worker=1, accelerator_type="L4"), "storage": store}
    sweep |= {"space": {"adapter.r": {"choice": [2, 4]}}, "objectives": {"eval.loss": "min"}}
    sweep |= {"search": {"name": "random", "num_trials": 2}, "max_concurrent_trials": 1}
    jobs = {
        "L4": SweepJob.model_validate(sweep),
        None: tiny_generate_job(tiny_model, tiny_data, store, resources=batch),
    }
    for accelerator, job in jobs.items():
        seen, log = set(), tmp_path / f"{job.name}.log"
        with cluster.start("-m", "lmray", "run", write_job(job, tmp_path), log=log, joins=True) as process:
            wait_until(lambda seen=seen: seen.update(cluster.get_workers()) or process.poll() is not None, "its end")
        assert process.returncode == 0, log.read_text()
        assert {one.accelerator_type for one in seen} == {accelerator}
        cluster.await_zero()


def test_an_endpoint_takes_the_vllm_of_a_node_that_has_yet_to_start(cluster, tiny_model, tmp_path):
    paced_vllm.install(cluster.root / "vllm", paced_vllm.Pace(tokens=((5, "a"),)))
    port = free_port()
    fields = {"name": "portable", "model": {"source": str(tiny_model)}, "http": {"port": port}}
    fields |= {"engine": "best_available", "resources": {"gpus_per_worker": "auto"}}
    path = write_job(ServeJob.model_validate(fields | {"storage": str(cluster.root / "store")}), tmp_path)
    request = {"model": tiny_model.name, "prompt": "a", "max_tokens": 2}

    def run(*words, joins=False):
        done = cluster.run(*words, joins=joins)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def read_engine():
        assert httpx.post(f"http://127.0.0.1:{port}/v1/completions", json=request, timeout=60).status_code == 200
        return json.loads(run("endpoints", "status", "portable", "--json"))["models"][tiny_model.name]["engine"]

    def is_ready():
        with suppress(httpx.HTTPError):
            return httpx.get(f"http://127.0.0.1:{port}/ready").is_success

    run("submit", path)
    wait_until(is_ready, "the endpoint", timeout_s=240)
    assert read_engine() == "vllm"
    assert json.loads(run("check", path, "--json", joins=True))["engine"] == "vllm"

    (cluster.root / "vllm" / "bin" / "vllm").unlink()
    run("endpoints", "update", path, "autoscaling.max_replicas=2")
    assert read_engine() == "native"
    assert "vLLM is not installed on node" in run("endpoints", "logs", "portable")

    run("endpoints", "stop", "portable")
    cluster.await_zero()


def test_an_endpoint_gets_its_node_and_a_surge_replica(cluster, tiny_model, tmp_path):
    port, log = free_port(), tmp_path / "log"
    fields = {"name": "endpoint", "model": {"source": str(tiny_model), "dtype": "float32"}, "http": {"port": port}}
    fields |= {"engine": {"name": "native", "max_length": 64}, "storage": str(cluster.root / "store")}
    job = ServeJob.model_validate(fields | {"resources": {"gpus_per_worker": 1, "accelerator_type": "H100"}})
    request = {"model": tiny_model.name, "prompt": "a", "max_tokens": 2}
    with cluster.start("-m", "lmray", "run", write_job(job, tmp_path), log=log, joins=True) as process:
        wait_until(lambda: "serving at" in log.read_text() or process.poll(), "the endpoint")
        assert [one.accelerator_type for one in cluster.get_workers()] == ["H100"], log.read_text()
        write_job(job.changed({"engine.max_length": 96}), tmp_path)
        process.send_signal(signal.SIGUSR1)
        counts, statuses = set(), set()

        def is_updated():
            counts.add(len(cluster.get_workers()))
            statuses.add(httpx.post(f"http://127.0.0.1:{port}/v1/completions", json=request, timeout=20).status_code)
            return "updated" in log.read_text()

        wait_until(is_updated, "the update")
        assert "endpoint: updated" in log.read_text() and max(counts) == 2 and statuses == {200}
        process.send_signal(signal.SIGINT)
        process.wait(120)
    cluster.await_zero()

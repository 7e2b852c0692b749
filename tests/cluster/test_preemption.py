"""Jobs give way to endpoints, on a real Ray whose three GPUs are declared. `pytest -s` prints how long that takes."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
import ray

from lmray.job import EvaluateJob, FederateJob, PipelineJob, ServeJob, SweepJob
from lmray.launcher.preemption import Notice
from lmray.launcher.records import list_record_keys, read_records
from lmray.on_ray import private
from lmray.on_ray.jobs.submission import submit
from lmray.on_ray.leasing import lease_board
from lmray.store.metrics.events import read_attempts, read_events
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import curve, tiny_generate_job, tiny_job
from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until
from tests.cluster.nodes import choose_ports, make_environment, start_node, write_job
from tests.on_ray.heads import no_token_of_other_tests  # noqa: F401  a fixture
from tests.on_ray.local import TOKEN
from tests.support.forks import ADDRESS_VARIABLE, start_fork_server

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1500), pytest.mark.usefixtures("no_token_of_other_tests")]

NUM_STEPS = 120
ONE_GPU = {"gpus_per_worker": 1, "cpus_per_worker": 1}


class Cluster:
    def __init__(self, head, root, model, data):
        self.root = root
        self.store = str(root / "store")
        self.model = model
        self.data = data
        self.runs = []
        self.url = head.url
        self.environment = head.environment
        self.brake = Path(head.environment["TEST_BRAKE"])
        """While this file exists, a training step takes three seconds."""
        self.brake.touch()
        self._began = time.monotonic()

    def make_training(self, name, **changes):
        fields = {"resources": ONE_GPU, "train__max_steps": NUM_STEPS, "train__save_steps": NUM_STEPS}
        return tiny_job(self.model, self.data, self.store, name=name, adapter__lora_dropout=0.1, **fields | changes)

    def make_sweep(self, name):
        fields = {"name": name, "job": self.make_training(f"{name}-trial"), "storage": self.store}
        fields |= {"space": {"adapter.r": {"choice": [2, 4]}}, "objectives": {"eval.loss": "min"}}
        fields |= {"search": {"name": "random", "num_trials": 2}, "max_concurrent_trials": "auto"}
        fields["scheduler"] = {"name": "none"}  # early stopping depends on which trial reaches a rung first
        return SweepJob.model_validate(fields | {"preemptible": False})

    def make_endpoint(self, *, gpus, min_replicas):
        fields = {"name": "chat", "model": {"source": str(self.model), "dtype": "float32"}, "storage": self.store}
        fields |= {"engine": {"name": "native", "max_length": 64}, "http": {"port": free_port()}}
        fields |= {"resources": ONE_GPU | {"gpus_per_worker": gpus}, "autoscaling": {"min_replicas": min_replicas}}
        return ServeJob.model_validate(fields)

    def run(self, *words):
        command = [sys.executable, "-m", "lmray", *words, "--address", self.url]
        done = subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False, timeout=400)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def submit(self, job):
        self.runs.append(submit(job, address=self.url, retries=0))

    def read_records(self):
        store = open_store(self.store)
        records = sorted(read_records(store, list_record_keys(store)), key=lambda record: record.created_at)
        return {record.name: record for record in records}

    def wait(self, condition, what):
        def check():
            assert not [record.outcome for record in self.read_records().values() if record.state == "failed"]
            return condition()

        wait_until(check, what)
        print(f"{time.monotonic() - self._began:4.0f} s: {what}", flush=True)

    def await_success(self, *names):
        def list_succeeded():
            return {name for name, record in self.read_records().items() if record.state == "succeeded"}

        self.wait(lambda: set(names) <= list_succeeded(), f"the end of {names}")

    def await_serving(self):
        def is_serving():
            record = self.read_records().get("chat")
            return record and record.progress and record.progress.what == "serving"

        self.wait(is_serving, "the endpoint")

    def await_leases(self, *kinds):
        """Waits until these leases are at work."""

        def list_kinds():
            return sorted(lease.kind for lease in lease_board.read_leases() if lease.start_cost_s is not None)

        self.wait(lambda: list_kinds() == sorted(kinds), f"the leases {kinds}")

    def ask(self, endpoint):
        request = {"model": self.model.name, "prompt": "a", "max_tokens": 2}
        url = f"http://127.0.0.1:{endpoint.http.port}/v1/completions"
        return httpx.post(url, json=request, timeout=300, trust_env=False).status_code


@contextmanager
def start_head(root, **variables):
    ports = choose_ports()
    url = f"http://127.0.0.1:{ports['dashboard-port']}"
    options = ["--head", "--num-cpus=4", "--num-gpus=3", f"--memory={16 * 2**30}"]
    options += [f"--{name}={port}" for name, port in ports.items()]
    paths = [str(Path(__file__).with_name("fake_gpus")), os.environ.get("PYTHONPATH")]
    patches = {"PYTHONPATH": os.pathsep.join(filter(None, paths)), "TEST_HURRY": "1"}
    patches["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # Ray on loopback
    environment = make_environment(root) | patches | {"TEST_BRAKE": str(root / "brake"), "RAY_worker_niceness": "0"}
    environment |= variables

    def responds():
        with suppress(httpx.HTTPError):
            headers = {"Authorization": f"Bearer {TOKEN}"}
            return httpx.get(f"{url}/api/version", headers=headers, trust_env=False).is_success

    with (
        start_fork_server(root / "forks", **patches) as forks,
        start_node(options, environment | {ADDRESS_VARIABLE: str(forks)}, root / "head.log"),
    ):
        wait_until(responds, "the dashboard")
        yield SimpleNamespace(url=url, address=f"127.0.0.1:{ports['port']}", environment=environment)


@pytest.fixture(scope="module")
def head(tmp_path_factory):
    with start_head(tmp_path_factory.mktemp("head")) as started:
        yield started


def connect(head, monkeypatch):
    monkeypatch.setattr("lmray.testing.waiting.POLL_S", 0.25)  # the cluster needs the cores
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    for name in ("HOME", "RAY_AUTH_MODE", "RAY_AUTH_TOKEN"):
        monkeypatch.setenv(name, head.environment[name])
    private._switch_to_token_mode()
    monkeypatch.setattr("ray._private.ray_constants.ENABLE_RAY_CLUSTER", False)  # this driver too stays on loopback
    return ray.init(address=head.address, log_to_driver=False)


@pytest.fixture
def cluster(head, tmp_path, tiny_model, tiny_data, monkeypatch):
    made = Cluster(head, tmp_path, tiny_model, tiny_data)
    with connect(head, monkeypatch):
        yield made
    for run in made.runs:
        if not run.info().status.is_terminal():
            run.stop()
            run.wait()


def count_free_gpus():
    return ray.available_resources().get("GPU", 0)


def does_replica_wait():
    shapes, _ = private.read_unmet_demand()
    return any(count and resources.get("GPU") == 2 for resources, count in shapes)


def list_trials(sweep):
    return sorted(path.parent for path in run_folder(sweep).glob("trials/*/events.jsonl"))


def read_curves(sweep):
    logs = [read_events(trial / "events.jsonl") for trial in list_trials(sweep)]
    return [[event["train.loss"] for event in events if "train.loss" in event] for events in logs]


def read_weights(job):
    return (run_folder(job) / "adapter" / "adapter_model.safetensors").read_bytes()


def test_a_head_that_dies_during_a_preemption_loses_no_job(
    tmp_path_factory, tmp_path, tiny_model, tiny_data, monkeypatch
):
    with start_head(tmp_path_factory.mktemp("first")) as first, connect(first, monkeypatch):
        cluster = Cluster(first, tmp_path, tiny_model, tiny_data)
        job = cluster.make_training("job", preemptible=True, train__max_steps=30)
        cluster.submit(job)
        cluster.await_leases("job")
        (lease,) = lease_board.read_leases()
        lease_board.write_notice(lease.id, Notice("chat", time.time() + 120))
        cluster.wait(lambda: cluster.read_records()["job"].preempted_by, "the notice")

    with start_head(tmp_path_factory.mktemp("second"), LMRAY_STORE=cluster.store) as second:
        cluster = Cluster(second, tmp_path, tiny_model, tiny_data)
        cluster.brake.unlink()
        calm_job = job.changed({"name": "calm-job"})
        cluster.run("jobs", "resume", "--lost")
        cluster.submit(calm_job)
        cluster.await_success("job", "calm-job")

    assert cluster.read_records()["job"].resumes
    assert read_weights(job) == read_weights(calm_job)


def test_an_endpoint_wakes_on_a_full_cluster_and_the_work_returns_unchanged(cluster):
    endpoint = cluster.make_endpoint(gpus=2, min_replicas=0)
    job = cluster.make_training("job", preemptible=True, resources=ONE_GPU | {"max_failures": 0})
    sweep = cluster.make_sweep("sweep")
    cluster.submit(endpoint)
    cluster.submit(job)
    cluster.await_serving()
    cluster.submit(sweep)
    cluster.await_leases("job", "trial")
    assert count_free_gpus() == 0

    with ThreadPoolExecutor(4) as pool:
        began = time.monotonic()
        replies = [pool.submit(cluster.ask, endpoint) for _ in range(4)]
        cluster.wait(does_replica_wait, "a waiting replica")
        cluster.wait(lambda: not does_replica_wait(), "the replica's GPUs")
        print(f"from the first request to free resources: {time.monotonic() - began:.1f} s, with steps of 3 s")

        cluster.wait(lambda: cluster.read_records()["job"].state == "waiting", "the job in the queue")
        status = cluster.run("jobs", "status", "job")
        print(status)
        assert "was preempted by endpoint `chat`" in status
        assert [reply.result() for reply in replies] == [200] * 4

    cluster.await_leases("job", "trial")
    cluster.brake.unlink()
    calm_job = job.changed({"name": "calm-job"})
    calm_sweep = cluster.make_sweep("calm-sweep")
    cluster.submit(calm_job)
    cluster.submit(calm_sweep)
    cluster.await_success("job", "sweep", "calm-job", "calm-sweep")

    assert [attempt.preempted_by for attempt in cluster.read_records()["job"].attempts] == ["chat", ""]
    resumed = [attempt for run in (run_folder(job), *list_trials(sweep)) for attempt in read_attempts(run)[1:]]
    assert len(resumed) >= 2 and all(0 < one.after_step == one.reported for one in resumed), "no step is repeated"
    assert read_weights(job) == read_weights(calm_job) and curve(job) == curve(calm_job)
    assert read_curves(sweep) == read_curves(calm_sweep)
    assert [len(losses) for losses in read_curves(sweep)] == [NUM_STEPS] * 2


def test_a_new_endpoint_takes_an_extra_worker_and_its_update_a_pipeline(cluster):
    resources = ONE_GPU | {"workers": {"min": 1, "max": 2}, "max_failures": 0}
    elastic = cluster.make_training("elastic", sharding="ddp", resources=resources)
    step = cluster.make_training("step").model_dump(mode="json", exclude={"name", "storage"})
    fields = {"name": "steps", "storage": cluster.store, "preemptible": True, "steps": {"tune": {"job": step}}}
    endpoint = cluster.make_endpoint(gpus=1, min_replicas=1)
    cluster.submit(PipelineJob.model_validate(fields))
    cluster.submit(elastic)
    cluster.await_leases("extra_workers", "job")

    cluster.submit(endpoint)
    cluster.await_serving()
    cluster.wait(lambda: len(read_attempts(run_folder(elastic))) == 2, "the smaller group")
    before, after = read_attempts(run_folder(elastic))
    assert (before.world_size, after.world_size) == (2, 1) and 0 < after.after_step == after.reported
    assert not cluster.read_records()["steps"].attempts[0].preempted_by

    statuses = set()
    with ThreadPoolExecutor(1) as pool:
        path = write_job(endpoint.changed({"engine.max_length": 96}), cluster.root)
        update = pool.submit(cluster.run, "endpoints", "update", path)
        cluster.wait(lambda: statuses.add(cluster.ask(endpoint)) or update.done(), "the update")
        update.result()
    assert statuses == {200}

    cluster.brake.unlink()
    cluster.await_success("elastic", "steps")
    records = cluster.read_records()
    assert [attempt.preempted_by for attempt in records["steps"].attempts] == ["chat", ""]
    assert len(records["elastic"].attempts) == 1


def test_the_other_kinds_give_way_and_so_does_a_job_that_misses_its_deadline(cluster):
    training = cluster.make_training("late", resources={"cpus_per_worker": 1})
    evaluation = {"name": "evaluation", "model": training.model, "data": training.data, "resources": ONE_GPU}
    evaluation |= {"targets": [{"label": "base"}], "evaluate": {"tasks": ["loss", "f1"], "batch_size": 1}}
    federation = {"name": "federation", "job": tiny_job(cluster.model, cluster.data, cluster.store), "rounds": 4}
    federation |= {"sites": [{"name": name, "cpus": 0.5} for name in "ab"], "local_steps": 2}
    jobs = [
        FederateJob.model_validate(federation | {"protect": {"patience": None}}),
        EvaluateJob.model_validate(evaluation),
        tiny_generate_job(cluster.model, cluster.data, cluster.store, resources=ONE_GPU, output__shard_size=1),
        training,
    ]
    for job in jobs:
        cluster.submit(job.changed({"preemptible": True, "storage": cluster.store}))
    held = {}

    def give_notices():
        names = {record.id: name for name, record in cluster.read_records().items()}
        for lease in lease_board.read_leases():
            name = names[lease.job_id]
            if name not in held and lease.start_cost_s is not None:
                held[name] = lease.cpus, lease.gpus
                lease_board.write_notice(lease.id, Notice("chat", 0 if name == "late" else time.time() + 120))
        return sum(any(one.preempted_by for one in record.attempts) for record in cluster.read_records().values())

    cluster.wait(lambda: give_notices() == len(jobs), "the notices")
    assert held == {"evaluation": (1, 1), "batch": (1, 1), "federation": (1, 0), "late": (1, 0)}
    cluster.brake.unlink()
    cluster.await_success(*held)
    for name, record in cluster.read_records().items():
        first, _ = record.attempts
        assert first.cause.endswith("SIGKILL" if name == "late" else "endpoint `chat`")

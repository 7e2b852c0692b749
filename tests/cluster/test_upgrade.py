"""The steps of `docs/upgrading.md`, on a busy cluster that runs the code of the last release.

Each test prints the endpoint's downtime, which `pytest -rP` shows.
"""

from __future__ import annotations

import io
import json
import shlex
import subprocess
import sys
import tarfile
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path

import pytest
import yaml

import lmray
from lmray.launcher.records import list_record_keys, read_records
from lmray.store.metrics.events import read_events
from lmray.store.storage.file_store import FileStore
from lmray.testing.waiting import wait_until
from tests.architecture.source import ROOT
from tests.cluster.hosts import ADDRESSES, hosts  # noqa: F401  fixture
from tests.cluster.nodes import make_environment, start_command, start_node

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2400)]

RELEASE_COMMIT = "ab6a93fd"
RELEASE_VERSION = "0.5.0"
DASHBOARD = "http://127.0.0.1:8265"
ENDPOINT = "http://127.0.0.1:8000/support"
"""Each host has its own loopback, so both clusters have these addresses."""
WAIT_S = 400
STEPS = 8
JOBS = ("nightly", "router", "search")
"""The waiting job, the running job and the sweep."""
HOLD_PLUGIN = '''
import time
from pathlib import Path

from lmray.plugins import Callback


class Hold(Callback):
    """Holds a run after its third step, until it is asked to stop. A sweep's first two trials pass."""

    folder: str

    def setup(self, model, ctx):
        self._ctx = ctx

    def on_log(self, state, metrics):
        if state.step != 3 or self._ctx.folder.name in ("001", "002"):
            return
        Path(self.folder, f"held-{self._ctx.folder.name}").touch()
        while not (self._ctx.is_stop_requested() or Path(self.folder, "upgraded").exists()):
            time.sleep(0.2)
'''


@dataclass
class Host:
    """A machine with one version of lmray, and a shell on it."""

    prefix: list[str]
    address: str
    environment: dict[str, str]
    folder: Path

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        options = {"env": self.environment, "cwd": self.folder, "capture_output": True, "text": True}
        return subprocess.run([*self.prefix, *words], check=False, timeout=WAIT_S, **options)

    def lmray(self, *words: str) -> str:
        done = self.run(sys.executable, "-m", "lmray", *words)
        assert done.returncode == 0, f"lmray {shlex.join(words)}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def follow_manual(self, command: str) -> str:
        """Runs a command of the page, which must address this host."""
        assert f"lmray {command}" in (ROOT / "docs/upgrading.md").read_text(encoding="utf-8")
        return self.lmray(*shlex.split(command.replace("$OLD", DASHBOARD).replace("$NEW", DASHBOARD)))

    def list_jobs(self) -> list[dict]:
        return json.loads(self.lmray("jobs", "list", "--address", DASHBOARD, "--json"))["jobs"]

    @contextmanager
    def start_ray(self, log: Path):
        options = ["--head", "--num-cpus=3", f"--node-ip-address={self.address}"]
        with start_node(options, self.environment, log, ["env", "-C", str(self.folder), *self.prefix]) as node:
            wait_until(lambda: "will now block" in log.read_text() or node.poll(), "the head", timeout_s=WAIT_S)
            assert node.poll() is None, log.read_text()
            yield

    @contextmanager
    def start_app(self, log: Path, key_file: Path):
        script = str(Path(__file__).with_name("steady_client.py"))
        words = [*self.prefix, sys.executable, script, ENDPOINT, "faq", str(key_file)]
        with start_command(words, self.environment, log):
            yield


def read_requests(log: Path) -> list[dict]:
    return [json.loads(line) for line in log.read_text().rpartition("\n")[0].splitlines()]


def await_answers(log: Path, version: str) -> None:
    """Waits until the app has got five more answers from `version`."""
    num_before = len(read_requests(log))

    def count_answers() -> int:
        return sum(row["status"] == 200 and row["version"] == version for row in read_requests(log)[num_before:])

    wait_until(lambda: count_answers() >= 5, f"answers of {version} in {log.name}", timeout_s=WAIT_S)


def measure_longest_gap_s(requests: list[dict]) -> float:
    answered = sorted(row["ended_at"] for row in requests if row["status"] == 200)
    return max(later - earlier for earlier, later in pairwise(answered))


@pytest.fixture
def release(tmp_path) -> Path:
    """A folder with the package of the last release."""
    archive = subprocess.run(["git", "archive", RELEASE_COMMIT, "lmray"], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"needs a clone with the commit {RELEASE_COMMIT}: run `git fetch --unshallow`")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extractall(tmp_path / "release", filter="data")
    return tmp_path / "release"


def write_job_files(folder: Path, model: Path, data: Path, gate: Path) -> None:
    (folder / "hold.py").write_text(HOLD_PLUGIN)
    (folder / "rows.jsonl").write_bytes(data.read_bytes())
    training = {
        "kind": "train",
        "name": "faq",
        "model": {"source": str(model), "dtype": "float32"},
        "data": {"train": [{"source": "rows.jsonl"}], "eval": {"split": 0.25, "by": "topic"}, "max_length": 256},
        "adapter": {"name": "lora", "r": 4},
        "train": {"global_batch_size": 4, "learning_rate": 0.01, "max_steps": STEPS},
        "resources": {"cpus_per_worker": 1},
    }
    held = training | {"name": "router", "callbacks": [{"name": "hold:Hold", "folder": str(gate)}]}
    sweep = {"kind": "sweep", "name": "search", "job": held, "objectives": {"eval.loss": "min"}}
    sweep |= {"space": {"train.learning_rate": {"loguniform": [1e-3, 1e-1]}}, "search": {"num_trials": 4}}
    sweep |= {"scheduler": "none", "max_concurrent_trials": 1}
    endpoint = {"kind": "serve", "name": "support", "model": {"source": str(model), "dtype": "float32"}}
    endpoint |= {"adapters": [{"artifact": "faq", "stage": "production"}], "resources": {"cpus_per_worker": 1}}
    endpoint |= {"engine": {"name": "native", "max_length": 128}, "autoscaling": {"max_replicas": 1}}
    endpoint |= {"http": {"require_api_key": True}}
    for name, tree in {"faq": training, "router": held, "search": sweep, "serve": endpoint}.items():
        (folder / f"{name}.yaml").write_text(yaml.safe_dump(tree))


@dataclass
class Upgrade:
    """A busy cluster of the last release, whose owner has upgraded their own machine."""

    root: Path
    old: Host
    """The old cluster's machine, with the new client."""
    new: Host
    old_ray: ExitStack
    old_app: ExitStack
    versions: list[str]
    """The two versions of the served adapter. The first is in production."""

    @property
    def key_file(self) -> Path:
        return self.root / "app.key"

    def await_jobs(self, state: str) -> None:
        """Waits until the latest record of each of `JOBS` has `state`."""
        store = FileStore(self.root / "store")

        def is_reached() -> bool:
            latest = {record.name: record for record in read_records(store, list_record_keys(store))}
            assert all(record.state != "failed" for name, record in latest.items() if name != "refused"), latest
            return all(latest[name].state == state for name in JOBS)

        wait_until(is_reached, f"jobs that have {state}", timeout_s=2 * WAIT_S)


@pytest.fixture
def upgrade(hosts, release, tiny_model, tiny_data, tmp_path):  # noqa: F811
    environment = make_environment(tmp_path)
    for name in ("files", "empty", "gate"):
        (tmp_path / name).mkdir()
    write_job_files(tmp_path / "files", tiny_model, tiny_data, tmp_path / "gate")
    released = Host(hosts[0], ADDRESSES[0], environment | {"PYTHONPATH": str(release)}, tmp_path / "files")
    assert RELEASE_VERSION in released.lmray("--version")

    versions = []
    for seed in (1, 2):
        changes = (f"name=faq-{seed}", f"train.seed={seed}", "output.artifact=faq")
        result = json.loads(released.lmray("run", "faq.yaml", *changes, "--json"))
        versions.append(result["artifact"].partition("@")[2][:12])
    released.lmray("artifacts", "promote", f"faq@{versions[0]}", "production")
    (tmp_path / "app.key").write_text(released.lmray("keys", "create", "app", "--endpoint", "support"))

    with ExitStack() as old_ray, ExitStack() as old_app:
        old_ray.enter_context(released.start_ray(tmp_path / "old-head.log"))
        # One override comes from the submission, and one from an update.
        released.lmray("submit", "serve.yaml", "http.route_prefix=/support", "--address", DASHBOARD)
        old_app.enter_context(released.start_app(tmp_path / "old-app.log", tmp_path / "app.key"))
        await_answers(tmp_path / "old-app.log", versions[0])
        changes = ("http.route_prefix=/support", "http.limits.answer_timeout_s=123")
        released.lmray("endpoints", "update", "serve.yaml", *changes, "--address", DASHBOARD)

        released.lmray("submit", "router.yaml", "--upload", "--address", DASHBOARD)
        released.lmray("submit", "search.yaml", "--upload", "--address", DASHBOARD)
        for run in ("router", "003"):
            wait_until((tmp_path / "gate" / f"held-{run}").exists, f"the third step of {run}", timeout_s=WAIT_S)
        released.lmray("submit", "faq.yaml", "name=nightly", "--upload", "--address", DASHBOARD)
        job_files = tmp_path / "store" / "job-files"
        wait_until(lambda: list(job_files.glob("*nightly*/files.json")), "the waiting job", timeout_s=WAIT_S)

        # From here on, no command sees a job file, a plug-in or the data.
        old = Host(hosts[0], ADDRESSES[0], environment, tmp_path / "empty")
        new = Host(hosts[1], ADDRESSES[1], environment, tmp_path / "empty")
        yield Upgrade(tmp_path, old, new, old_ray, old_app, versions)


def take_stock_and_stop_the_jobs(upgrade: Upgrade) -> None:
    old = upgrade.old
    assert RELEASE_VERSION in old.follow_manual("jobs list --address $OLD")
    states = {job["name"]: job["state"] for job in old.list_jobs() if job["state"] != "succeeded"}
    assert states == {"support": "running", "router": "running", "search": "running", "nightly": "waiting"}
    assert RELEASE_VERSION in old.follow_manual("endpoints list --address $OLD")

    old.lmray("artifacts", "promote", f"faq@{upgrade.versions[1]}", "production", "--force", "--address", DASHBOARD)
    await_answers(upgrade.root / "old-app.log", upgrade.versions[1])

    check_new_jobs_are_refused(upgrade)
    for name in JOBS:
        old.follow_manual(f"jobs stop {name} --address $OLD")
    upgrade.await_jobs("stopped")
    assert not (upgrade.root / "store" / "runs" / "nightly" / "events.jsonl").exists(), "it must not have started"

    refused = old.run(sys.executable, "-m", "lmray", "jobs", "resume", "router", "--stopped", "--address", DASHBOARD)
    assert refused.returncode and "endpoint `support`" in refused.stderr, refused.stderr


def check_new_jobs_are_refused(upgrade: Upgrade) -> None:
    """Every way in names the old release's jobs, and the page on upgrading."""
    host = replace(upgrade.old, folder=upgrade.root / "files")
    run = [sys.executable, "-m", "lmray", "run", str(host.folder / "faq.yaml"), "name=refused"]
    # The head has the old release in its own PYTHONPATH.
    plain = [str(Path(sys.executable).with_name("ray")), "job", "submit", "--address", DASHBOARD, "--", "env"]
    commands = (
        [sys.executable, "-m", "lmray", "submit", "faq.yaml", "name=refused", "--upload", "--address", DASHBOARD],
        ["env", f"RAY_ADDRESS={host.address}:6379", *run],
        [*plain, f"PYTHONPATH={ROOT}", *run],
    )
    for command in commands:
        done = host.run(*command)
        output = done.stdout + done.stderr
        assert done.returncode, output
        assert all(word in output for word in (*JOBS, "support", RELEASE_VERSION, "docs/upgrading.md")), output


def check_the_endpoint(upgrade: Upgrade, host: Host) -> None:
    """It runs this release, needs its key, and has the overrides of its last update."""
    status = host.follow_manual("endpoints list --address $NEW")
    assert lmray.__version__ in status and RELEASE_VERSION not in status and ENDPOINT in status

    request = f"import httpx; print(httpx.get('{ENDPOINT}/v1/models', trust_env=False).status_code)"
    assert host.run(sys.executable, "-c", request).stdout == "401\n"
    latest = sorted((upgrade.root / "store" / "job-files").glob("*support*/job.yaml"))[-1]
    assert latest.parent.name.endswith("-2"), "the resumed job stores what it runs"
    assert yaml.safe_load(latest.read_text())["http"]["limits"]["answer_timeout_s"] == 123


def resume_the_jobs(upgrade: Upgrade, host: Host) -> None:
    runs = upgrade.root / "store" / "runs"
    finished = {path: path.stat().st_mtime_ns for path in runs.glob("search/trials/*/result.json")}
    assert len(finished) == 2
    (upgrade.root / "gate" / "upgraded").touch()
    for marker in (upgrade.root / "gate").glob("held-*"):
        marker.unlink()

    for name in ("router", "search", "nightly"):
        host.follow_manual(f"jobs resume {name} --stopped --address $NEW")
    assert "no job was resumed" in host.follow_manual("jobs resume --lost --address $NEW")
    upgrade.await_jobs("succeeded")

    # The two jobs are the same, except that each release trained a part of one of them.
    resumed, undisturbed = (
        [event["train.loss"] for event in read_events(runs / name / "events.jsonl") if "train.loss" in event]
        for name in ("router", "nightly")
    )
    assert len(resumed) == STEPS and resumed == pytest.approx(undisturbed, abs=1e-5)
    assert [marker.name for marker in (upgrade.root / "gate").glob("held-*")] == ["held-004"], "no step is repeated"

    trials = json.loads((runs / "search" / "sweep.json").read_text())["trials"]
    assert [trial["state"] for trial in trials] == ["finished"] * 4
    assert finished == {path: path.stat().st_mtime_ns for path in finished}


def test_a_second_cluster_takes_over_without_a_failed_request(upgrade):
    old_log = upgrade.root / "old-app.log"
    new_log = upgrade.root / "new-app.log"
    num_before = len(read_requests(old_log))
    take_stock_and_stop_the_jobs(upgrade)

    new = upgrade.new
    with new.start_ray(upgrade.root / "new-head.log"):
        new.follow_manual("jobs resume support --alongside --address $NEW")
        wait_until(lambda: "running" in new.lmray("endpoints", "list", "--address", DASHBOARD), "it", timeout_s=WAIT_S)
        check_the_endpoint(upgrade, new)

        # A load balancer adds the new cluster, and then drops the old one.
        with new.start_app(new_log, upgrade.key_file):
            await_answers(new_log, upgrade.versions[1])
            await_answers(old_log, upgrade.versions[1])
            upgrade.old_app.close()
            upgrade.old.follow_manual("endpoints stop support --address $OLD")
            upgrade.old_ray.close()

            resume_the_jobs(upgrade, new)
            new.lmray("artifacts", "rollback", "faq", "production", "--address", DASHBOARD)
            await_answers(new_log, upgrade.versions[0])

    requests = read_requests(old_log)[num_before:] + read_requests(new_log)
    assert {row["status"] for row in requests} == {200}
    print(f"none of {len(requests)} requests failed; at most {measure_longest_gap_s(requests):.1f} s between answers")


def test_the_same_cluster_brings_everything_back_from_the_store(upgrade):
    log = upgrade.root / "old-app.log"
    num_before = len(read_requests(log))
    take_stock_and_stop_the_jobs(upgrade)

    host = upgrade.old
    host.follow_manual("endpoints stop support --address $OLD")
    upgrade.old_ray.close()
    with host.start_ray(upgrade.root / "new-head.log"):
        host.follow_manual("jobs resume support --stopped --address $NEW")
        await_answers(log, upgrade.versions[1])
        check_the_endpoint(upgrade, host)
        resume_the_jobs(upgrade, host)
        upgrade.old_app.close()

    requests = read_requests(log)[num_before:]
    assert requests[-1]["status"] == 200
    print(f"the endpoint was down for {measure_longest_gap_s(requests):.0f} s")

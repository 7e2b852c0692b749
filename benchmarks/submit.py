"""From `ray job submit` to the first training step of a tiny model: time, processes with torch, memory in the queue.

    lmray bench submit [--baseline CHECKOUT] [--rounds 3]

The cluster is a head without cores and one worker node, both on this machine. A first job, which is not counted, makes
the node known and fills the cache. The checkouts then take turns, with this interpreter. Needs Linux.
"""

from __future__ import annotations

import argparse
import compileall
import json
import os
import secrets
import shlex
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import httpx
import psutil

from lmray.store.metrics.events import read_events
from lmray.store.storage.files import sha256_file
from lmray.testing.jobs import tiny_rows, write_jsonl
from lmray.testing.listening import free_port
from lmray.testing.tiny import tiny_model_folder
from lmray.testing.waiting import wait_until

CLUSTER = """
import sys
from ray.cluster_utils import Cluster

cluster = Cluster()
port, agent_port = map(int, sys.argv[1:])
cluster.add_node(num_cpus=0, include_dashboard=True, dashboard_port=port, dashboard_agent_listen_port=agent_port)
cluster.add_node(num_cpus=1)
print("ready", flush=True)
sys.stdin.read()
cluster.shutdown()
"""
"""A program of its own, since Ray reads its variables on import. It ends when its input is closed."""
QUEUE_POLL_S = 0.03
POLL_S = 0.25
TIMEOUT_S = 400
STATUS_POLL_S = 2


@dataclass
class Submission:
    """What one job took until its first step."""

    began: float
    first_step_s: float = 0.0
    waiting_mib: float = 0.0
    """Resident in the supervisor, which is lmray's only process while a job waits."""
    peak_rss_mib: float = 0.0
    """The most that the supervisor and its children had resident together before the driver."""
    peak_pss_mib: float = 0.0
    """The same with each shared page divided among its processes."""
    ray_actor_mib: float = 0.0
    """Resident in the actor that Ray starts for any submission."""
    has_driver: bool = False
    names: dict[psutil.Process, str] = field(default_factory=dict)
    started_s: dict[psutil.Process, float] = field(default_factory=dict)
    with_torch: set[psutil.Process] = field(default_factory=set)
    adapter_digest: str = ""

    @property
    def torch_processes(self) -> int:
        return len(self.with_torch)


@contextmanager
def start_cluster(root: Path) -> Iterator[httpx.Client]:
    """Yields a client of the dashboard."""
    (root / "ray_bootstrap_config.yaml").write_text("{}", encoding="utf-8")  # or a head asks for its cloud
    token = secrets.token_hex(32)
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "LMRAY_"))}
    variables |= {"HOME": str(root), "LMRAY_CACHE": str(root / "cache"), "LMRAY_STORE": str(root / "store")}
    variables |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": token, "RAY_TMPDIR": str(root)}
    variables |= {"RAY_USAGE_STATS_ENABLED": "0", "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}  # on loopback
    variables["RAY_worker_niceness"] = "0"  # the priority of the process that watches them

    port = free_port()
    command = [sys.executable, "-c", CLUSTER, str(port), str(free_port())]
    with subprocess.Popen(command, env=variables, cwd=root, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as nodes:
        if b"ready\n" not in (nodes.stdout or ()):
            raise SystemExit("Ray did not start")
        headers = {"Authorization": f"Bearer {token}"}
        with httpx.Client(base_url=f"http://127.0.0.1:{port}", headers=headers, timeout=60, trust_env=False) as client:
            yield client


def install(checkout: Path, folder: Path) -> Path:
    """A copy of the checkout's package, with byte code."""
    if not (checkout / "lmray" / "__main__.py").is_file():
        raise SystemExit(f"{checkout} is not a checkout of lmray; hint: `git worktree add FOLDER COMMIT`")
    for name in ("lmray", "jobs"):
        shutil.copytree(checkout / name, folder / name)
    compileall.compile_dir(folder, quiet=2)
    return folder


def write_job(root: Path) -> None:
    job = {
        "kind": "train",
        "model": {"source": str(tiny_model_folder(root / "tiny")), "dtype": "float32"},
        "data": {"train": [{"source": str(write_jsonl(root / "rows.jsonl", tiny_rows()))}], "eval": None},
        "train": {"global_batch_size": 4, "learning_rate": 0.01, "max_steps": 4},
    }
    (root / "job.yaml").write_text(json.dumps(job), encoding="utf-8")


def measure(client: httpx.Client, root: Path, package: Path) -> Submission:
    """Submits the job with the request that `ray job submit` sends, and follows it to its end."""
    name = f"job-{secrets.token_hex(4)}"
    run = root / "store" / "runs" / name
    command = [sys.executable, str(package / "jobs" / "run.py"), str(root / "job.yaml"), f"name={name}"]
    runtime_env = {"env_vars": {"PYTHONPATH": str(package)}}
    earlier = set(psutil.Process().children(recursive=True))

    found = Submission(time.monotonic())
    body = {"entrypoint": shlex.join(command), "submission_id": name, "runtime_env": runtime_env}
    client.post("/api/jobs/", json=body).raise_for_status()
    status_due = found.began
    while not found.first_step_s:
        for process in set(psutil.Process().children(recursive=True)) - earlier:
            with suppress(psutil.Error, OSError):  # it has just ended
                inspect(process, command, found)
        if any(event["step"] for event in read_events(run / "events.jsonl")):
            found.first_step_s = time.monotonic() - found.began
        if time.monotonic() > status_due:
            if has_succeeded(client, name) and not read_events(run / "events.jsonl"):
                raise SystemExit(f"{run} has no steps")
            status_due = time.monotonic() + STATUS_POLL_S
        if time.monotonic() > found.began + TIMEOUT_S:
            raise SystemExit(f"no step within {TIMEOUT_S} s: {client.get(f'/api/jobs/{name}').json()['message']}")
        time.sleep(POLL_S if found.has_driver else QUEUE_POLL_S)

    wait_until(lambda: has_succeeded(client, name), "the job's end")
    adapter = json.loads((run / "result.json").read_bytes())["details"]["adapter"]
    found.adapter_digest = sha256_file(run / adapter / "adapter_model.safetensors")
    return found


def has_succeeded(client: httpx.Client, name: str) -> bool:
    """Exits if the job has failed."""
    job = client.get(f"/api/jobs/{name}").raise_for_status().json()
    if job["status"] == "FAILED":
        raise SystemExit(job["message"])
    return job["status"] == "SUCCEEDED"


def inspect(process: psutil.Process, entrypoint: list[str], found: Submission) -> None:
    words = process.cmdline()
    if words == entrypoint:
        name = "supervisor"
        if not found.has_driver:
            note_queue_memory(process, found)
    elif "lmray.launcher.supervised" in " ".join(words):
        name = "driver" if is_driver(process) else "supervisor's child"
    elif words and words[0].startswith("ray::"):
        name = words[0].partition(".")[0]
    else:
        return

    found.started_s.setdefault(process, time.monotonic() - found.began)
    if name != "ray::IDLE" or process not in found.names:
        found.names[process] = name
    if name == "ray::JobSupervisor":
        found.ray_actor_mib = process.memory_info().rss / 2**20

    # Between its fork and its exec, a child looks like its parent.
    is_candidate = process not in found.with_torch and psutil.Process(process.ppid()).cmdline() != words
    if is_candidate and b"libtorch" in Path(f"/proc/{process.pid}/maps").read_bytes():
        found.with_torch.add(process)


def is_driver(child: psutil.Process) -> bool:
    """By the argument `is_driver` of `lmray.launcher.supervised.main`."""
    return child.cmdline()[-2:-1] == ["True"]


def note_queue_memory(supervisor: psutil.Process, found: Submission) -> None:
    children = supervisor.children()
    if any(map(is_driver, children)):
        found.has_driver = True
        found.waiting_mib = supervisor.memory_info().rss / 2**20
        return

    usages = [process.memory_full_info() for process in (supervisor, *children)]
    found.peak_rss_mib = max(found.peak_rss_mib, sum(usage.rss for usage in usages) / 2**20)
    found.peak_pss_mib = max(found.peak_pss_mib, sum(usage.pss for usage in usages) / 2**20)


def print_timeline(label: str, found: Submission) -> None:
    print(f"{label}: first step after {found.first_step_s:.1f} s", file=sys.stderr)
    for process, started_s in found.started_s.items():
        suffix = " (torch)" if process in found.with_torch else ""
        print(f"  {started_s:5.1f} s  {found.names[process]}{suffix}", file=sys.stderr, flush=True)


def print_table(runs: dict[str, list[Submission]]) -> None:
    columns = [*runs, "ratio"] if len(runs) > 1 else [*runs]
    print(f"| median (range) | {' | '.join(columns)} |\n|---|{'---|' * len(columns)}")
    for figure in ("torch_processes", "first_step_s", "waiting_mib", "peak_rss_mib", "peak_pss_mib", "ray_actor_mib"):
        series = [[getattr(found, figure) for found in submissions] for submissions in runs.values()]
        cells = [f"{statistics.median(values):.3g} ({min(values):.3g}-{max(values):.3g})" for values in series]
        if len(series) > 1:
            cells.append(f"{statistics.median(series[0]) / statistics.median(series[1]):.2f}")
        print(f"| {figure} | {' | '.join(cells)} |")

    digests = {found.adapter_digest for submissions in runs.values() for found in submissions}
    print(f"\nThe adapters {'are bit for bit equal' if len(digests) == 1 else 'DIFFER'}.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", type=Path, help="another checkout, which takes turns with this one")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("--rounds must be 1 or more")

    with tempfile.TemporaryDirectory(prefix="lmray-", ignore_cleanup_errors=True) as folder:
        root = Path(folder)
        packages = {"this checkout": install(Path(__file__).resolve().parents[1], root / "this")}
        if args.baseline:
            packages["baseline"] = install(args.baseline, root / "baseline")
        write_job(root)

        runs = {name: list[Submission]() for name in packages}
        with start_cluster(root) as client:
            print_timeline("this checkout, on a new node", measure(client, root, packages["this checkout"]))
            for number in range(args.rounds):
                for name in list(packages)[:: 1 if number % 2 else -1]:
                    runs[name].append(measure(client, root, packages[name]))
                    print_timeline(f"round {number + 1}, {name}", runs[name][-1])
    print_table(runs)


if __name__ == "__main__":
    main()

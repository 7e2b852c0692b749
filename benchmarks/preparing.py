"""Preparing many short conversations: in one process, and with Ray Data on one and on two nodes of one core.

    lmray bench preparing [--rows 100000 1000000] [--nodes 0 1 2] [--model HuggingFaceTB/SmolLM2-135M-Instruct]

`--nodes 0` is one process on one core. A node is a local Ray node whose processes are pinned to one core; the driver
shares the head's. Every figure is from a new process with an empty cache, from the job to its plan. Needs Linux.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import resource
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from ray.cluster_utils import Cluster

from lmray.api.runner.select import open_data_pool
from lmray.config import Document, decode
from lmray.data.caching.parallel import use_pool
from lmray.job import TrainJob
from lmray.models.loading.source import find_model
from lmray.train.planning.plan import make_plan

WORDS = "the a river stone light moves slowly over under green market winter asks why how many small city".split()  # noqa: SIM905


def write_conversations(path: Path, rows: int) -> None:
    chance = random.Random(0)
    with open(path, "w", encoding="utf-8") as file:
        for _ in range(rows):
            texts = {role: " ".join(chance.choices(WORDS, k=chance.randint(4, 16))) for role in ("user", "assistant")}
            turns = [{"role": role, "content": text} for role, text in texts.items()]
            file.write(json.dumps({"messages": turns}) + "\n")


def prepare(data: str, model: str) -> None:
    """The driver: prints its figures as JSON."""
    tree = {"kind": "train", "name": "bench", "model": {"source": model}}
    tree |= {"method": "sft", "adapter": "lora", "sharding": "auto"}
    tree["data"] = {"train": [{"source": data}], "eval": {"split": 0.01, "by_content": False}}
    job = decode(TrainJob, Document("bench", tree))
    started = time.perf_counter()
    with use_pool(partial(open_data_pool, job) if "RAY_ADDRESS" in os.environ else None):
        plan = make_plan(job)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    print(json.dumps({"seconds": time.perf_counter() - started, "peak_bytes": peak, "run_key": plan.run_key}))


@contextmanager
def start_nodes(count: int) -> Iterator[None]:
    """Nodes on a core each, which they inherit from this process. It stays on the first."""
    cores = sorted(os.sched_getaffinity(0))
    cluster = Cluster()
    try:
        for core in cores[:count]:
            os.sched_setaffinity(0, {core})
            cluster.add_node(num_cpus=1, object_store_memory=2**29, include_dashboard=False)
            os.environ["RAY_ADDRESS"] = str(cluster.address)
        os.sched_setaffinity(0, cores[:1])
        yield
    finally:
        cluster.shutdown()


def measure(data: Path, model: str, nodes: int) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="lmray-") as folder:
        Path(folder, "ray_bootstrap_config.yaml").write_text("{}", encoding="utf-8")  # or a head asks for its cloud
        environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
        environment |= {"HOME": folder, "LMRAY_CACHE": f"{folder}/cache", "RAY_TMPDIR": folder}
        environment |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32)}
        environment |= {"RAY_USAGE_STATS_ENABLED": "0", "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}  # on loopback
        environment |= {"RAY_worker_niceness": "0"}  # the priority of the one process
        command = [sys.executable, __file__, "--model", model, "--nodes", str(nodes), "--driver", str(data)]
        output = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout
    return json.loads(output.splitlines()[-1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, nargs="+", default=[100_000, 1_000_000])
    parser.add_argument("--nodes", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--driver", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.driver:
        with start_nodes(args.nodes[0]):
            prepare(args.driver, args.model)
        return
    model = str(find_model(args.model).folder)
    print(
        "| rows | nodes | seconds | rows/s | driver's peak, MB | bytes per added row | run key |"
        + "\n"
        + "|---" * 7
        + "|"
    )
    first: dict[int, tuple[int, int]] = {}
    with tempfile.TemporaryDirectory() as folder:
        for rows in args.rows:
            write_conversations(data := Path(folder, "conversations.jsonl"), rows)
            for nodes in args.nodes:
                seconds, peak, key = measure(data, model, nodes).values()
                first_rows, first_peak = first.setdefault(nodes, (rows, peak))
                added = f"{(peak - first_peak) / (rows - first_rows):.0f}" if rows != first_rows else ""
                cells = [
                    rows,
                    nodes or "one process",
                    f"{seconds:.1f}",
                    round(rows / seconds),
                    round(peak / 1e6),
                    added,
                ]
                print("|", " | ".join(map(str, [*cells, key[:12]])), "|", flush=True)


if __name__ == "__main__":
    main()

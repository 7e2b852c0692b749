"""The overhead of object storage: the same training job with its store in a folder and in a bucket, interleaved.

    lmray bench bucket [--steps 40] [--save-steps 10] [--pairs 3] [--adapter lora] [--rows FILE] [--out FILE]

The bucket is a local `moto` server, whose CPU time counts too; a real one takes none. A small generated Llama trains on
one thread. Measured from the end of step 3 until the command exits, when the last checkpoint, the adapter and the
report are in the store. The cost is the mean of the pairs' ratios minus one, with a 95 % confidence interval.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lmray.metrics.events import read_events
from lmray.storage.files import write_atomic
from lmray.testing.jobs import tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE), str(HERE.parent)]
from machine import describe  # noqa: E402
from overhead import interval  # noqa: E402

from tests.buckets import NO_CLOUD, BucketServer  # noqa: E402

WARM_UP = 3
PLACES = ("folder", "bucket")
SIZE = {"hidden_size": 384, "intermediate_size": 1536, "num_hidden_layers": 6}


def job_of(root: Path, storage: str, arguments: argparse.Namespace) -> dict:
    return {
        "kind": "train",
        "name": "bucket",
        "storage": storage,
        "model": {"source": str(root / "model"), "dtype": "float32"},
        "data": {"train": [{"source": str(root / "data.jsonl")}], "max_length": 512},
        "method": "sft",
        "adapter": {"name": arguments.adapter},
        "sharding": "single",
        "train": {
            "per_device_train_batch_size": 8,
            "max_steps": arguments.steps,
            "save_steps": arguments.save_steps,
        },
        "evaluate": {"tasks": []},
        "resources": {"cpus_per_worker": 1, "async_checkpoints": True},
    }


@contextmanager
def server() -> Iterator[str]:
    """Address of a bucket server in a process of its own."""
    command = [sys.executable, __file__, "--serve"]
    child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert child.stdin and child.stdout
    try:
        yield child.stdout.readline().strip()
    finally:
        child.stdin.close()
        child.wait()


def serve() -> None:
    """Serves until stdin is closed."""
    one = BucketServer()
    one.new_bucket()
    print(one.url, flush=True)
    sys.stdin.read()
    one.stop()


def measure(root: Path, place: str, url: str, arguments: argparse.Namespace) -> float:
    """Seconds of one run."""
    with tempfile.TemporaryDirectory() as folder:
        environment = {**os.environ, **NO_CLOUD, "AWS_ENDPOINT_URL": url, "LMRAY_CACHE": folder}
        environment |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "PYTHONPATH": str(HERE.parent)}
        environment.pop("RAY_ADDRESS", None)
        storage = folder if place == "folder" else f"s3://bucket-1/{time.time_ns()}"
        config = Path(folder) / "job.yaml"  # JSON is YAML
        config.write_text(json.dumps(job_of(root, storage, arguments)), encoding="utf-8")
        command = [sys.executable, "-m", "lmray", "run", str(config)]
        done = subprocess.run(command, env=environment, capture_output=True, text=True)
        ended = time.time()
        if done.returncode:
            raise SystemExit(f"{place} failed:\n{done.stderr[-3000:]}")
        (path,) = Path(folder).rglob("runs/bucket/events.jsonl")
        return ended - next(event["time"] for event in read_events(path) if event["step"] == WARM_UP)


def table(made: dict[tuple[int, str], float], pairs: int) -> str:
    one, other = ([made[pair, place] for pair in range(pairs)] for place in PLACES)
    ratios = [b / a for a, b in zip(one, other, strict=True)]
    mean, low, high = interval(ratios)
    cells = " | ".join(f"{statistics.median(values):.1f}" for values in (one, other))
    over = f"{mean:+.1%} ({low:+.1%} to {high:+.1%}) | {statistics.median(ratios) - 1:+.1%}"
    return f"| folder, s | bucket, s | cost (95 % interval) | median |\n|---|---|---|---|\n| {cells} | {over} |\n"


def main() -> None:
    arguments = _arguments()
    if arguments.serve:
        return serve()
    made: dict[tuple[int, str], float] = {}
    if arguments.rows and arguments.rows.is_file():
        lines = map(json.loads, arguments.rows.read_text(encoding="utf-8").splitlines())
        made = {(one["pair"], one["place"]): one["seconds"] for one in lines}
    with tempfile.TemporaryDirectory() as folder, server() as url:
        root = Path(folder)
        tiny_model_folder(root / "model", **SIZE)
        write_jsonl(root / "data.jsonl", tiny_rows(2000))
        for pair in range(arguments.pairs):
            places = PLACES if pair % 2 == 0 else PLACES[::-1]  # so that none always runs first
            for place in places:
                if (pair, place) in made:
                    continue
                made[pair, place] = seconds = measure(root, place, url, arguments)
                print(f"pair {pair + 1}  {place}: {seconds:.2f} s", file=sys.stderr, flush=True)
                if arguments.rows:
                    with open(arguments.rows, "a", encoding="utf-8") as file:
                        file.write(json.dumps({"pair": pair, "place": place, "seconds": seconds}) + "\n")
    command = shlex.join(["lmray", "bench", "bucket", *sys.argv[1:]])
    text = f"\n## Object storage, {time.strftime('%Y-%m-%d')}\n\n`{command}`\n\n"
    text += f"{arguments.steps} steps, {arguments.pairs} pairs; {describe(1)}\n\n{table(made, arguments.pairs)}"
    print(text)
    if arguments.out:
        before = arguments.out.read_text(encoding="utf-8") if arguments.out.is_file() else "# Results\n"
        write_atomic(arguments.out, before + text)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="lmray bench bucket", description=__doc__)
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--save-steps", type=int, default=10)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--adapter", default="lora", help="`full`: checkpoints of full models")
    parser.add_argument("--rows", type=Path, help="JSON lines to append each measurement to, and to resume from")
    parser.add_argument("--out", type=Path, help="Markdown file to append the table to")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


if __name__ == "__main__":
    main()

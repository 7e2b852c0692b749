"""Epochs over images against TRL's SFTTrainer: SmolVLM-256M on handwritten digits, LoRA r=8, float32, on the CPU.

    lmray bench vision [--rows 16] [--epochs 3] [--rounds 2] [--pixels 512]

Both train the linear layers of the language model on the same rows, with the same processor settings: one tile of
`--pixels`. TRL runs without gradient checkpointing, its faster setting here. Only the steps are timed, image processing
included. Every round of lmray starts with an empty cache.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from itertools import islice
from pathlib import Path
from typing import Any

from lmray.data.readers.digits import read_digits
from lmray.models.chat import ChatSettings
from lmray.models.loading.hub_models import fetch_weights
from lmray.models.loading.source import find_model
from lmray.store.metrics.events import read_events
from lmray.testing.jobs import write_jsonl

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))
from environments import peer_packages  # noqa: E402
from machine import describe  # noqa: E402

MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
PIXELS_PER_TOKEN = 64
"""Side of the square that one image token covers."""


def write_rows(folder: Path, count: int) -> Path:
    rows = []
    for index, row in enumerate(islice(read_digits(), count)):
        (folder / f"{index}.png").write_bytes(row.value["image"]["bytes"])
        prompt, completion = (
            [{"role": role, "content": row.value[column]}]
            for role, column in (("user", "prompt"), ("assistant", "completion"))
        )
        rows.append({"prompt": prompt, "completion": completion, "images": [str(folder / f"{index}.png")]})
    return write_jsonl(folder / "rows.jsonl", rows)


def run(command: list[str], **env: str) -> str:
    env = {**os.environ, "CUDA_VISIBLE_DEVICES": "", **env}
    done = subprocess.run([sys.executable, *command], env=env, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{' '.join(command)} failed:\n{done.stderr[-3000:]}")
    return done.stdout


def measure_lmray(settings: dict[str, Any], folder: Path) -> dict[str, Any]:
    train = {"per_device_train_batch_size": settings["batch_size"], "num_train_epochs": settings["epochs"]}
    train |= {"learning_rate": settings["learning_rate"], "lr_scheduler_type": "constant", "warmup_ratio": 0.0}
    job = {"kind": "train", "name": "bench", "storage": str(folder), "method": "sft", "train": train}
    job["sharding"] = "single"
    job |= {"model": {"source": settings["model"], "dtype": "float32"}, "adapter": {"name": "lora", "r": 8}}
    job["train"]["global_batch_size"] = settings["batch_size"]
    job["data"] = {"train": [{"source": settings["data"]}], "eval": None}
    (folder / "job.yaml").write_text(json.dumps(job), encoding="utf-8")  # JSON is YAML
    run(["-m", "lmray", "run", str(folder / "job.yaml"), "adapter.lora_alpha=16"], LMRAY_CACHE=str(folder / "cache"))
    events = [event for event in read_events(folder / "runs" / "bench" / "events.jsonl") if "train.loss" in event]
    seconds = [event["train.tokens"] / event["train.tokens_per_s"] for event in events]
    return {"seconds": seconds, "peak_bytes": events[-1]["train.peak_memory_bytes"]}


def measure_trl(settings: dict[str, Any], folder: Path) -> dict[str, Any]:
    (folder / "settings.json").write_text(json.dumps(settings), encoding="utf-8")
    command = [str(HERE / "contenders" / "trl_vision.py"), str(folder / "settings.json")]
    output = run(command, PYTHONPATH=str(peer_packages("trl-vision")), OMP_NUM_THREADS=str(os.cpu_count()))
    return json.loads(output.splitlines()[-1])


def render_table(measured: dict[str, list[dict[str, Any]]], epochs: int) -> str:
    totals = {name: [sum(one["seconds"]) for one in rounds] for name, rounds in measured.items()}
    lines = ["| | seconds (range) | speed | first epoch | each later epoch | peak memory |", "|---" * 6 + "|"]
    for name, rounds in measured.items():
        total = statistics.median(totals[name])
        steps = len(rounds[0]["seconds"]) // epochs
        first = statistics.median(sum(one["seconds"][:steps]) for one in rounds)
        cells = [f"{total:.1f} ({min(totals[name]):.1f}-{max(totals[name]):.1f})"]
        cells += [f"{statistics.median(totals['TRL']) / total:.2f}", f"{first:.1f} s"]
        cells += [f"{(total - first) / max(1, epochs - 1):.1f} s", f"{rounds[0]['peak_bytes'] / 2**30:.2f} GiB"]
        lines.append(f"| {name} | {' | '.join(cells)} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in {"rows": 16, "epochs": 3, "rounds": 2, "batch-size": 4}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--pixels", type=int, default=512, choices=(128, 256, 512))
    arguments = parser.parse_args()
    size = {"longest_edge": arguments.pixels}
    kwargs = {"do_image_splitting": False, "size": size, "max_image_size": size}
    kwargs["image_seq_len"] = (arguments.pixels // PIXELS_PER_TOKEN) ** 2
    model = fetch_weights(find_model(MODEL, None).with_chat(ChatSettings(processor_kwargs=kwargs)).folder)
    settings = {"model": str(model), "epochs": arguments.epochs, "batch_size": arguments.batch_size}
    measured: dict[str, list[dict[str, Any]]] = {"lmray": [], "TRL": []}
    with tempfile.TemporaryDirectory() as root:
        settings |= {"data": str(write_rows(Path(root), arguments.rows)), "learning_rate": 1e-3}
        for number in range(1, arguments.rounds + 1):
            for name, measure in (("lmray", measure_lmray), ("TRL", measure_trl)):
                measured[name].append(measure(settings, Path(tempfile.mkdtemp(dir=root))))
                print(f"round {number}, {name}: {sum(measured[name][-1]['seconds']):.1f} s", file=sys.stderr)
    print(describe(os.cpu_count() or 1))
    print(f"{arguments.rows} rows, {arguments.epochs} epochs, {arguments.pixels} pixels\n")
    print(render_table(measured, arguments.epochs))


if __name__ == "__main__":
    main()

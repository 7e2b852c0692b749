"""The steps of `lora.py` in TRL with Liger's kernels, as a baseline for throughput and peak memory."""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from checks.lora import LENGTH, ROWS
from place import NotHereError, Place, gib, speed_rows
from transformers import AutoTokenizer

BENCH = Path(__file__).resolve().parents[3] / "benchmarks"
sys.path.insert(0, str(BENCH))
from environments import peer_packages  # type: ignore  # noqa: E402

WARM_UP = 3


def check(place: Place) -> tuple[str, dict[str, Any]]:
    packages = "" if find_spec("trl") else str(installed())
    steps, rows, length = (20, ROWS, LENGTH) if place.on_gpu else (6, 2, 100)
    model, data = place.large(), place.data("speed", speed_rows(steps * rows, length))
    options = {"dtype": "bfloat16", "bf16": True, "gradient_checkpointing": False, "max_length": 2048}
    options["use_liger_kernel"] = place.on_gpu  # its kernels need Triton
    settings = {"model": str(model), "data": str(data), "device": place.device, "learning_rate": 1e-3, "steps": steps}
    settings |= {"batch_size": rows, "threads": len(os.sched_getaffinity(0)), "options": options}
    found = steps_of(place, settings, packages)
    step_s = statistics.median(found["seconds"][WARM_UP:])
    speed = rows * tokens_of(model, data) / step_s
    memory = found["peak_gpu_bytes" if place.on_gpu else "peak_bytes"]
    figure = f"TRL{' with Liger' * place.on_gpu}: {step_s * 1e3:,.0f} ms a step, {speed:,.0f} tokens/s, {gib(memory)}"
    return figure + beside(place, speed, memory), {
        "tokens_per_s": speed,
        "peak_bytes": memory,
        "losses": found["losses"],
    }


def installed() -> Path:
    os.environ.setdefault("PIP_RETRIES", "1")  # do not wait for a missing network
    try:
        return peer_packages("trl-liger")
    except subprocess.CalledProcessError:
        raise NotHereError("TRL is not installed, and `pip` cannot install it") from None


def steps_of(place: Place, settings: dict[str, Any], packages: str) -> dict[str, Any]:
    path = place.folder / "trl.json"
    path.write_text(json.dumps(settings), encoding="utf-8")
    environment = {**os.environ, "WANDB_MODE": "disabled"}
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, (packages, os.environ.get("PYTHONPATH", ""))))
    if place.on_gpu:  # TRL refuses to run if one process sees several GPUs
        environment["CUDA_VISIBLE_DEVICES"] = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    command = [sys.executable, str(BENCH / "contenders" / "trl_steps.py"), str(path)]
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    assert done.returncode == 0, f"TRL ended with exit code {done.returncode}"
    return json.loads(done.stdout.strip().splitlines()[-1])


def tokens_of(model: Path, data: Path) -> int:
    """Tokens per example; all have the same length."""
    tokenizer = AutoTokenizer.from_pretrained(model)
    messages = json.loads(data.read_text(encoding="utf-8").splitlines()[0])["messages"]
    return len(tokenizer(tokenizer.apply_chat_template(messages, tokenize=False)).input_ids)


def beside(place: Place, speed: float, memory: float) -> str:
    """lmray's figures relative to TRL's, if `lora` has passed."""
    path = place.folder / "lora" / "outcome.json"
    ours = json.loads(path.read_text(encoding="utf-8")).get("numbers") if path.is_file() else None
    if not ours:
        return ""
    return (
        f"; lmray {ours['tokens_per_s'] / speed:.2f} times as fast, {ours['peak_bytes'] / memory:.2f} times the memory"
    )

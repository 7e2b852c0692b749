"""The environment of the checks: GPUs, driver and package versions."""

from __future__ import annotations

import platform
import re
import shutil
import subprocess
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

import torch
from place import NotHereError, Place, gib

import lmray

PACKAGES = (
    "torch",
    "transformers",
    "peft",
    "ray",
    "triton",
    "bitsandbytes",
    "flash-attn",
    "liger-kernel",
    "trl",
    "vllm",
)
DRIVER = Path("/proc/driver/nvidia/version")


def check(place: Place) -> tuple[str, dict[str, Any]]:
    numbers = {"gpus": gpus() if place.on_gpu else [], "driver": driver(), "cuda": torch.version.cuda}
    numbers |= {"python": platform.python_version(), "lmray": lmray.__version__, **versions()}
    if place.on_gpu and not numbers["gpus"]:
        raise NotHereError(why_none(numbers))
    on = ", ".join(numbers["gpus"]) or f"CPU, {platform.machine()}"
    told = ", ".join(
        f"{name} {numbers[name]}" for name in ("driver", "cuda", "python", "lmray", *PACKAGES) if numbers.get(name)
    )
    return f"{on}; {told}", numbers


def gpus() -> list[str]:
    found = [torch.cuda.get_device_properties(index) for index in range(torch.cuda.device_count())]
    return [f"{one.name} ({gib(one.total_memory)}, sm_{one.major}{one.minor})" for one in found]


def driver() -> str | None:
    """The driver version, from the kernel or else `nvidia-smi`."""
    told = DRIVER.read_text(encoding="utf-8") if DRIVER.is_file() else ""
    if not told and (command := shutil.which("nvidia-smi")):
        query = [command, "--query-gpu=driver_version", "--format=csv,noheader"]
        told = subprocess.run(query, capture_output=True, text=True, check=False).stdout
    found = re.search(r"\b\d{3}\.\d+(\.\d+)?\b", told)
    return found.group() if found else None


def versions() -> dict[str, str | None]:
    found: dict[str, str | None] = {}
    for name in PACKAGES:
        try:
            found[name] = version(name)
        except PackageNotFoundError:
            found[name] = None
    return found


def why_none(numbers: dict[str, Any]) -> str:
    if numbers["driver"] is None:
        return "this machine has no GPU"
    built = f"is built for CUDA {numbers['cuda']}" if numbers["cuda"] else "is built without CUDA"
    return (
        f"this machine has a GPU (driver {numbers['driver']}), but torch {numbers['torch']}, which {built}, sees none"
    )

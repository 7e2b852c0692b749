"""What runs on a node to describe its hardware. That imports torch, so the result is kept in the cluster's GCS.

Every job still asks the node itself: only there can it be seen that the node responds, and that nobody has installed a
package since.
"""

from __future__ import annotations

import json
import os
import sys
from dataclasses import asdict, replace
from importlib.util import find_spec
from pathlib import Path

import ray

import lmray
from lmray.common.libraries import list_installed
from lmray.on_ray import private
from lmray.on_ray.runtime_env import PACKAGE_KEYS
from lmray.scheduling.resources import hardware
from lmray.scheduling.resources.hardware import Machine, get_local_machine, read_total_memory
from lmray.store.storage.files import sha256_file, sha256_json

NAMESPACE = b"lmray-nodes"
DEVICE_VARIABLES = ("CUDA_", "NVIDIA_", "HIP_", "ROCR_", "ATEN_", "ONEDNN_", "LD_LIBRARY_PATH")
"""Prefixes of the variables that change which devices and instructions PyTorch finds."""


def probe_node(speed_in: str | None, on_gpu: bool, num_gpus: float) -> Machine:
    """This node, which offers `num_gpus` to Ray. A CPU's speed depends on its load, so it is measured each time."""
    key = _compute_key(on_gpu)
    kept = private.read_value(NAMESPACE, key)
    if kept is not None:
        fields = json.loads(kept)
        machine = replace(Machine(**fields), libraries=tuple(fields["libraries"]))
        if speed_in is None or (on_gpu and machine.gpus):
            return machine

    machine = inspect_machine(speed_in, on_gpu)
    misses_gpus = on_gpu and machine.gpus < num_gpus  # their driver may be mended before the next job
    if not misses_gpus:
        lasting = machine if on_gpu and machine.gpus else replace(machine, flops_per_s={})
        private.write_value(NAMESPACE, key, json.dumps(asdict(lasting)).encode())
    return machine


def inspect_machine(speed_in: str | None, on_gpu: bool) -> Machine:
    """This machine, with its throughput in the dtype `speed_in` if there is one."""
    machine = get_local_machine()
    if not speed_in:
        return machine

    from lmray.models.precision import with_estimated_flops

    return with_estimated_flops(machine, speed_in, on_gpu=on_gpu)


def _compute_key(on_gpu: bool) -> str:
    """The node's id, and a digest of all that may change its description while it lives."""
    context = ray.get_runtime_context()
    facts = {
        "on_gpu": on_gpu,
        "python": sys.executable,
        "packages": {key: context.runtime_env.get(key) for key in PACKAGE_KEYS},
        "variables": sorted(item for item in os.environ.items() if item[0].startswith(DEVICE_VARIABLES)),
        "lmray": [lmray.__version__, sha256_file(Path(hardware.__file__))],  # two checkouts may have one version
        "torch": _identify_torch(),
        "libraries": list_installed(),
        "memory_bytes": read_total_memory(),
    }
    return f"{context.get_node_id()}/{sha256_json(facts)}"


def _identify_torch() -> tuple[str, int] | None:
    """Where and when PyTorch was installed. Its builds with and without CUDA may have the same version."""
    spec = find_spec("torch")
    if spec is None or spec.origin is None:
        return None
    return spec.origin, os.stat(spec.origin).st_ctime_ns

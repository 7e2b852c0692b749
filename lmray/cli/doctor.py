"""`lmray doctor`: checks the installation and the machine."""

from __future__ import annotations

import os
import platform
import shutil
import sys
from collections.abc import Callable, Iterator
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

import typer

from lmray.cli.output import AsJson, clean_stdout, emit
from lmray.common.redaction import redact_urls
from lmray.errors import LmrayError

CheckOutcome = tuple[str, bool, str]
"""Name of the check, whether it passed, and details."""
PACKAGES = ("torch", "ray", "transformers", "peft", "optuna")


def doctor(as_json: AsJson = False) -> None:
    """Check the installation, hardware, cluster and store. Exits with 1 if a check fails."""
    with clean_stdout(as_json):
        checks = list(run_checks())
    rows = [{"name": name, "ok": ok, "found": details} for name, ok, details in checks]
    width = max(len(name) for name, _, _ in checks)
    text = "\n".join(f"{'ok ' if ok else 'BAD'}  {name:<{width}}  {details}" for name, ok, details in checks)
    emit({"ok": all(ok for _, ok, _ in checks), "checks": rows}, text, as_json=as_json)
    raise typer.Exit(0 if all(ok for _, ok, _ in checks) else 1)


def run_checks() -> Iterator[CheckOutcome]:
    from lmray.config.installation import is_client_only
    from lmray.config.places import cache_root, store_place, store_root
    from lmray.scheduling.resources.hardware import count_usable_cores

    yield "python", sys.version_info >= (3, 14), platform.python_version()
    if is_client_only():
        yield "install", True, "the client without PyTorch: jobs run on a cluster"
        yield "ray", *_check_package("ray")
        yield "cluster", *_run_probe(_probe_dashboard)
        yield "cache", *_check_writable(cache_root())
        return

    for package in PACKAGES:
        yield package, *_check_package(package)
    yield "cores", True, f"{count_usable_cores()} of {os.cpu_count()} usable"
    yield "memory", *_check_memory()
    for name, probe in (("gpus", _probe_gpus), ("precision", _probe_precision), ("cluster", _probe_cluster)):
        yield name, *_run_probe(probe)
    yield "llama.cpp", True, shutil.which("llama-server") or "not on PATH: only `engine: llama_cpp` needs it"
    yield "store", *(_run_probe(_probe_bucket) if "://" in store_place() else _check_writable(store_root()))
    yield "cache", *_check_writable(cache_root())


def _run_probe(probe: Callable[[], str]) -> tuple[bool, str]:
    try:
        return True, probe()
    except LmrayError as error:
        return False, str(error).replace("\n", ";")
    except Exception as error:  # a broken installation can raise anything, and this command reports it
        return False, f"{type(error).__name__}: {error}"


def _check_package(package: str) -> tuple[bool, str]:
    from lmray.config.installation import is_client_only
    from lmray.on_ray.connection.compatibility import check_installed_ray

    try:
        if package == "ray":
            check_installed_ray(is_command=is_client_only())  # the client runs no job itself
        return True, version(package)
    except LmrayError as error:
        return False, str(error).replace("\n", ";")
    except PackageNotFoundError:
        return False, "not installed"


def _check_memory() -> tuple[bool, str]:
    import psutil

    from lmray.common.units import human_bytes

    memory = psutil.virtual_memory()
    return True, f"{human_bytes(memory.available)} free of {human_bytes(memory.total)}"


def _probe_gpus() -> str:
    import torch

    from lmray.scheduling.resources.cuda import check_cuda

    check_cuda()
    names = [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())]
    return ", ".join(names) or "none: models run on the CPU"


def _probe_precision() -> str:
    import torch

    from lmray.models.precision import resolve_dtype

    dtype, reason = resolve_dtype("auto", "cuda" if torch.cuda.is_available() else "cpu")
    return f"`auto` is {dtype}: {reason}"


def _probe_cluster() -> str:
    address = os.environ.get("RAY_ADDRESS")
    if address in (None, "", "local"):
        return "RAY_ADDRESS names no cluster: runs stay on this machine"
    from lmray.on_ray.cluster import connect_ray

    with connect_ray() as resources:
        return f"{address}: {len(resources.nodes)} node(s), {resources.cpus:g} CPUs, {resources.gpus:g} GPUs"


def _probe_dashboard() -> str:
    from lmray.store.storage.target import find_target, get_named_cluster

    address = find_target("cluster").address or get_named_cluster(os.environ)
    if address is None:
        return "none yet: `lmray connect http://HOST:8265` saves one"
    from lmray.on_ray.jobs.client import connect

    return f"{redact_urls(connect(address).get_address())} responds"


def _probe_bucket() -> str:
    from lmray.store.storage.store import open_store

    store = open_store(retry=None)
    store.check_writable()
    return store.location


def _check_writable(folder: Path) -> tuple[bool, str]:
    """Checks that `folder`, or its closest existing parent, is writable."""
    existing = next(parent for parent in (folder, *folder.parents) if parent.exists())
    ok = existing.is_dir() and os.access(existing, os.W_OK | os.X_OK)
    return ok, f"{folder}{'' if ok else f': not writable ({existing})'}"

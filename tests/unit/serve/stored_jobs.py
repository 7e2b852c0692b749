"""Serve jobs over the tiny model and real adapters in a store."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from lmray.job import ServeJob
from lmray.models.loading.source import find_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.listening import free_port
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder

ADMIN_KEY = "an operator's key"


def make_job(root: Path, names: Sequence[str], **changes: Any) -> ServeJob:
    """An endpoint over the tiny model and a store with an adapter in production under each of `names`."""
    model = tiny_model_folder(root / "tiny")
    for seed, name in enumerate(names):
        keep_version(root, name, seed=seed + 1)
    (root / "admin-keys").write_text(f"{ADMIN_KEY}\n")
    job = ServeJob.model_validate(
        {
            "name": root.name.replace("_", "-"),
            "model": {"source": str(model), "dtype": "float32"},
            "adapters": [{"artifact": "adapter-*", "stage": "production"}],
            "engine": {"name": "native", "max_batch_size": 4, "max_length": 256, "max_adapters": 32},
            "http": {"port": free_port(), "admin_keys_file": str(root / "admin-keys")},
            "autoscaling": {"min_replicas": 1, "max_replicas": 2, "preset": "fast"},
            "resources": {"cpus_per_worker": 1},
            "storage": str(root / "store"),
        }
    )
    return job.changed(changes)


def keep_version(root: Path, name: str, *, seed: int) -> str:
    """Promotes a new version of adapter `name` to production; equal seeds give equal outputs."""
    model = root / "tiny"
    artifacts = Artifacts(open_store(str(root / "store")))
    folder = tiny_adapter_folder(model, root / f"seed-{seed}", seed=seed)
    base = {"source": str(model), "revision": None, "digest": find_model(str(model)).digest}
    return artifacts.promote(artifacts.register(name, folder, base=base).ref, "production").ref


def evaluated_job(root: Path, rows: Path, *names: str, **changes: Any) -> ServeJob:
    """A serve job with a daily evaluation of `adapter-0@production` under each of `names`."""
    job = make_job(root, ("adapter-0",))
    asked = {
        "model": {"source": job.model.source, "dtype": "float32"},
        "data": {"train": [{"source": str(rows)}], "eval": {"split": 0.25}, "max_length": 256},
        "targets": [{"label": "production", "adapter": "adapter-0@production"}],
        "evaluate": {"tasks": ["loss"], "base": False},
        "tolerances": {"eval.loss": 0.1},
    }
    every = [{"job": {"name": name} | asked | changes, "every_hours": 24} for name in names]
    return job.changed({"monitor.evaluations": every})

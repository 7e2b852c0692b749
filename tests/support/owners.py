"""Runs and versions that somebody has made."""

from __future__ import annotations

import json
from pathlib import Path

from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.storage.store import Store


def add_version(store: Store, scratch: Path, owner: str, **options) -> Artifact:
    """A new version of the adapter `faq`."""
    registry = Artifacts(store, actor=owner)
    folder = scratch / "adapter"
    folder.mkdir(exist_ok=True)
    (folder / "adapter_config.json").write_text(json.dumps({"r": len(registry.versions("faq")) + 1}))
    return registry.register("faq", folder, base={"source": "tiny", "digest": "d"}, **options)


def add_run(store: Store, name: str, owner: str | None) -> None:
    """A finished run. Without `owner`, it is one of an earlier release."""
    store.put(f"runs/{name}/job.yaml", b"kind: train")
    store.put(f"runs/{name}/result.json", b'{"status": "succeeded"}')
    if owner is not None:
        store.put(f"runs/{name}/owner.json", json.dumps({"owner": owner}).encode())

"""An export reports the progress of each phase that the libraries run for it."""

from __future__ import annotations

import pytest

from lmray.models.exporting.export import export
from lmray.models.loading.source import find_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.tiny import tiny_adapter_folder

MERGING = ["running the unmerged model", "checking the merged model", "writing weights"]


@pytest.fixture
def artifacts(tiny_model, tmp_path):
    artifacts = Artifacts(open_store(str(tmp_path / "store")))
    model = find_model(str(tiny_model))
    base = {"source": model.source, "digest": model.digest}
    return artifacts, artifacts.register(
        "calls", tiny_adapter_folder(tiny_model, tmp_path / "calls", seed=1), base=base
    )


@pytest.mark.parametrize(
    ("format", "told"),
    [
        ("hf", MERGING),
        ("gguf", [*MERGING, "writing tensors"]),
        ("peft", ["writing MiB"]),
    ],
)
def test_each_export_phase_reports_to_completion(artifacts, tmp_path, format, told):
    seen: list[tuple[str, int, int]] = []
    export(*artifacts, tmp_path / "out", format, progress=lambda *one: seen.append(one))
    ended = list(dict.fromkeys(what for what, done, total in seen if done == total))
    assert ended == told
    assert all(0 <= done <= total and total > 0 for _, done, total in seen)

"""A repeated export archives the earlier one only if nothing depends on its place."""

from __future__ import annotations

from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.files import write_json
from lmray.store.storage.store import open_store
from tests.unit.launcher.removal.test_references import register
from tests.unit.pipeline.conftest import TRAIN


def test_export_waits_until_its_folder_is_no_staged_adapters_base(fake, make, tmp_path):
    folder = tmp_path / "shipped"

    def run(rate: float) -> str:
        steps = {
            "train": {"job": TRAIN | {"train": {"learning_rate": rate}}},
            "ship": {"export": {"artifact": "${steps.train.artifact}", "format": "hf", "folder": str(folder)}},
        }
        return fake(make(steps), call=lambda *arguments: write_json(folder / "config.json", rate)).status

    assert run(0.1) == "succeeded"
    registry = Artifacts(open_store(str(tmp_path / "store")))
    registry.promote(register(registry, "faq", folder).ref, "production")
    assert run(0.2) == "failed" and float((folder / "config.json").read_text()) == 0.1

    registry.withdraw("faq", "production")
    assert run(0.2) == "succeeded" and (tmp_path / "shipped.1/config.json").is_file()

"""Federations of models with a vision tower or routed experts."""

from __future__ import annotations

from pathlib import Path

import pytest

from lmray.errors import ConfigError
from lmray.models.kinds import find_parts
from lmray.testing.families import tiny_family_folder, write_image_rows
from tests.unit.components.adapters.parts import load_with_peft

pytestmark = pytest.mark.slow


def test_shared_rows_with_images_train_the_language_model_and_the_projector(make, run, tmp_path):
    model = tiny_family_folder(tmp_path / "model", "idefics3")
    rows = write_image_rows(tmp_path / "images.jsonl", [[seed] for seed in range(12)])
    changes = {"model__source": str(model), "model__vision": {"freeze_projector": False}}
    changes |= {"data__train": [{"source": str(rows)}], "data__eval__by": "completion"}
    result, _ = run(make(job=changes, sites=[{"name": "a"}, {"name": "b"}], rounds=1))
    loaded = load_with_peft(model, Path(result.details["adapter"]))
    changed = [name for name, weight in loaded.named_parameters() if "lora_B" in name and weight.any()]
    assert set(map(find_parts(loaded).find_part, changed)) == {"language", "projector"}


def test_experts_stay_frozen_and_cannot_be_targeted(make, run, tmp_path):
    model = tiny_family_folder(tmp_path / "model", "qwen3_moe")
    with pytest.raises(ConfigError, match=r"(?s)experts.*job\.adapter\.target_parameters=\[\]"):
        run(make(2, job={"model__source": str(model), "adapter__target_parameters": ["experts.down_proj"]}))
    result, _ = run(make(2, job={"model__source": str(model)}, rounds=1))
    loaded = load_with_peft(model, Path(result.details["adapter"]))
    assert not any("experts" in name and "lora_" in name for name, _ in loaded.named_parameters())

"""A real transformers 4 saves base models, and loads the exports of jobs on them with the same tokens and logits."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from lmray.models.exporting.export import export
from lmray.models.loading.source import open_saved_model
from lmray.models.loading.tokenizer import load_tokenizer
from lmray.models.saved import SavedModel
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.files import write_json
from lmray.store.storage.store import open_store
from lmray.testing.jobs import run_here, tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_tokenizer
from tests.unit.models.exporting import in_transformers_4

PACKAGES = Path(__file__).parents[4] / ".venv" / "transformers-4"
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not (PACKAGES / ".ready").is_file(), reason="`make test-unit` installs transformers 4"),
]
PRUNE = {"name": "prune", "remaining": 0.6, "multiple_of": 8, "calibration_rows": 4}
TOKENS = {"model__chat_template": "llama3", "model__add_tokens": [f"<|call_{index}|>" for index in range(10)]}
YARN = {"model__rope_scaling": {"rope_type": "yarn", "factor": 4}}
JOBS = {
    "lora": ("llama", {}),
    "tokens": ("llama", TOKENS),
    "full": ("qwen2", {"adapter": "full", **YARN, **TOKENS}),
    "narrow": ("llama", {"method": PRUNE}),
    "narrow-qwen": ("qwen3", {"method": PRUNE}),
    "shallow": ("qwen2", {"method": PRUNE | {"criterion": "depth"}}),
    "chained": ("artifact:narrow", {}),
    "experts": ("qwen3_moe", {"adapter": "full"}),
    "sliding": ("gemma3_text", {}),
    "nested": ("llava", YARN | TOKENS),
    "reward": ("llama", {"method": "reward"}),
    "embedder": ("embedder", {"method": "embed"}),
    "orphan": ("gone", {"adapter": "full", **YARN}),
}
"""The base model and the settings of each job."""
ADAPTERS = ("lora", "tokens", "chained")
"""The jobs that are also exported unmerged."""
ROWS = {
    "reward": [{"prompt": f"say {index}", "chosen": "red", "rejected": "no"} for index in range(12)],
    "embedder": [{"query": f"say {index}", "positive": f"red {index}"} for index in range(12)],
}


def run_in_transformers_4(command: str, folder: Path) -> None:
    environment = os.environ | {"PYTHONPATH": str(PACKAGES), "HF_HUB_OFFLINE": "1"}
    subprocess.run([sys.executable, in_transformers_4.__file__, command, folder], env=environment, check=True)


def save_bases(bases: Path) -> None:
    tiny_tokenizer().save_pretrained(bases)
    run_in_transformers_4("save", bases)
    shutil.copytree(bases / "llama", bases / "gone")

    embedder = shutil.copytree(bases / "qwen3", bases / "embedder")
    paths = {"Transformer": "", "Pooling": "1_Pooling"}
    modules = [{"path": path, "type": f"sentence_transformers.models.{name}"} for name, path in paths.items()]
    write_json(embedder / "modules.json", modules)
    write_json(embedder / "1_Pooling/config.json", {"word_embedding_dimension": 32, "pooling_mode_mean_tokens": True})


def test_exports_have_the_same_tokens_and_logits(tmp_path, caplog):
    bases = tmp_path / "bases"
    save_bases(bases)
    for name, (base, changes) in JOBS.items():
        rows = write_jsonl(tmp_path / f"{name}.jsonl", ROWS.get(name) or tiny_rows())
        source = Path(base) if base.startswith("artifact:") else bases / base
        common = {"name": name, "output__artifact": name, "train__max_steps": 2, "data__eval__by": None}
        run_here(tiny_job(source, rows, tmp_path / "store", **common, **changes), tmp_path / "scratch" / name)
    shutil.rmtree(bases / "gone")

    artifacts = Artifacts(open_store(str(tmp_path / "store")))
    expected = {}
    for name in JOBS:
        artifact = artifacts.find(name)
        model = open_saved_model(SavedModel.from_artifact(artifacts, artifact)).load("float32")
        outputs = in_transformers_4.compute_outputs(model, load_tokenizer(artifacts.checkout(artifact)))
        for format in ("hf", "peft") if name in ADAPTERS else ("hf",):
            caplog.clear()
            export(artifacts, artifact, tmp_path / f"{name}-{format}" / "export", format)
            assert ("without its base model's own" in caplog.text) == (name == "orphan"), (name, caplog.text)
            expected[f"{name}-{format}"] = outputs

    run_in_transformers_4("read", tmp_path)

    found = {name: load_file(tmp_path / name / "outputs.safetensors") for name in expected}
    # A merge reorders sums in float32, so this is the tolerance of the drawn jobs.
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-4)

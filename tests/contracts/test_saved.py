"""Every task and form of weights is described without torch, opens as the model that was saved, and is exported with a
card whose code loads that model."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, get_args

import pytest
import torch
import yaml
from peft import AutoPeftModelForCausalLM, PeftModel
from transformers import AutoConfig, AutoModel, AutoModelForCausalLM, AutoModelForSequenceClassification

from lmray.components.rewards.model import Model
from lmray.data.question import PosedQuestion
from lmray.errors import ArtifactError
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.inference.protocol.sampling_defaults import read_sampling_defaults
from lmray.models.exporting.card import ModelCard
from lmray.models.exporting.compressed_tensors import copy_metadata
from lmray.models.exporting.export import export
from lmray.models.exporting.gguf_writer import write_gguf
from lmray.models.exporting.publish import DEFAULT_FORMATS
from lmray.models.importing.add import import_artifact
from lmray.models.importing.folder import ImportRequest
from lmray.models.loading.adapters import find_adapter
from lmray.models.loading.load import read_stop_token_ids
from lmray.models.loading.opened import OpenedModel
from lmray.models.loading.source import find_model, open_saved_model
from lmray.models.saved import ModelTask, SavedModel, WeightForm
from lmray.store.artifacts.artifact import GGUF_FILE, Artifact, Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.jobs import run_here, tiny_job
from lmray.testing.tiny import tiny_adapter_folder, tiny_config, tiny_model_folder, tiny_tokenizer
from lmray.train.planning.teacher import hash_teacher
from tests.pooling_models import copy_with, save_model
from tests.support.in_process import run_in_process

pytestmark = pytest.mark.integration
CASES = [
    *((task, weights) for task in ("generate", "decide") for weights in ("adapter", "full", "gguf")),
    *((task, "full") for task in ("reward", "embed", "rerank")),
]
IDS = torch.tensor([[5, 9, 7, 11, 6]])
SIZES = {"vocab_size": 259, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "head_dim": 8}


@torch.no_grad()
def compute_outputs(model: Any) -> torch.Tensor:
    return model.eval()(input_ids=IDS)[0]


def load_by_card(card: str, exported: Path, base: Path) -> Any:
    (code,) = re.findall(r"```python\n(.*?)```", card, re.DOTALL)
    names: dict[str, Any] = {}
    exec(code.replace("owner/name", str(exported)).replace("FOLDER OF THE BASE MODEL", str(base)), names)
    return names["model"]


def save(model: Any, folder: Path) -> Path:
    model.save_pretrained(folder)
    tiny_tokenizer().save_pretrained(folder)
    return folder


def save_gguf(source: Path, folder: Path, type: str = "f32") -> Path:
    copy_metadata(source, folder)
    write_gguf(source, folder / GGUF_FILE, type=type, name="tiny")
    return folder


def register(task: str, weights: str, base: Path, root: Path) -> tuple[Artifact, Any]:
    """The artifact, and the model that the libraries load from its files."""
    folder = root / task / weights
    if task in ("embed", "rerank"):
        save_model(folder, "encoder" if task == "embed" else "reranker")
        model = (AutoModel if task == "embed" else AutoModelForSequenceClassification).from_pretrained(folder)
    elif task == "reward":
        model = AutoModelForSequenceClassification.from_config(tiny_config(num_labels=1))
        save(model, folder)
    elif weights == "adapter":
        tiny_adapter_folder(base, folder, seed=1)
        model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), str(folder))
    else:
        (save_gguf if weights == "gguf" else shutil.copytree)(base, folder)
        model = AutoModelForCausalLM.from_pretrained(base)
    if task == "decide":
        PosedQuestion("Which?", ("a", "b"), ("a", "b"), "Which?\n\n").save(folder)
    (folder / "README.md").unlink(missing_ok=True)

    record = {"source": str(base), "digest": find_model(str(base)).digest}
    kind = "adapter" if weights == "adapter" else "model"
    return Artifacts(open_store()).register(f"{task}-{weights}", folder, base=record, kind=kind), model


@pytest.mark.parametrize(("task", "weights"), CASES)
def test_model_is_the_same_on_every_way(task, weights, tiny_model, tmp_path):
    artifacts = Artifacts(open_store())
    artifact, original = register(task, weights, tiny_model, tmp_path)
    expected = compute_outputs(original)
    format = DEFAULT_FORMATS[weights]
    exported = tmp_path / "exported"
    if (task, weights) == ("decide", "gguf"):  # no other tool could ask its question
        with pytest.raises(ArtifactError, match="--generate"):
            export(artifacts, artifact, exported, format)
        shutil.copytree(artifacts.checkout(artifact), exported)
    else:
        export(artifacts, artifact, exported, format)

    for saved in (SavedModel.from_artifact(artifacts, artifact), SavedModel.from_folder(exported)):
        assert (saved.task, saved.weights) == (task, weights)
        torch.testing.assert_close(compute_outputs(open_saved_model(saved).load("float32")), expected)

    source = f"artifact:{artifact.name}"
    opened = find_model(source).open()
    assert opened.saved.task == task
    torch.testing.assert_close(compute_outputs(opened.load("float32")), expected)

    if task == "reward":
        Model(source=source).check(storage=None)
    else:
        with pytest.raises(ArtifactError, match="reward model"):
            Model(source=source).check(storage=None)

    card = ModelCard(artifacts, artifact, "owner/name", format, exported).render()
    is_generator = yaml.safe_load(card.split("---\n")[1]).get("pipeline_tag") == "text-generation"
    assert is_generator == (task == "generate")
    assert ("/v1/decisions" in card) == (task == "decide")
    if weights != "gguf":
        model = load_by_card(card, exported, tiny_model)
        loaded = model.transformers_model if opened.saved.pooling else model
        torch.testing.assert_close(compute_outputs(loaded.cpu()), expected)


def test_every_task_and_form_is_described_without_torch_or_weights(tiny_model, tmp_path):
    artifacts = Artifacts(open_store())
    for task, weights in CASES:
        register(task, weights, tiny_model, tmp_path)
    settings = {"quantization_config": {"quant_method": "compressed-tensors"}}
    compressed = copy_with(tiny_model, tmp_path / "compressed", {"config.json": settings})
    artifacts.register("generate-compressed", compressed, base={}, kind="model")
    for name in artifacts.names():
        for path, entry in artifacts.find(name).files.items():
            if path.endswith((".safetensors", ".gguf")):
                artifacts.store.put(f"objects/{entry['sha256']}", b"")

    program = """
import sys
from lmray.store.artifacts.artifact import Artifacts
from lmray.models.saved import SavedModel
from lmray.store.storage.store import open_store
artifacts = Artifacts(open_store())
for name in artifacts.names():
    saved = SavedModel.from_artifact(artifacts, artifacts.find(name))
    print(f"{saved.task}-{saved.weights}")
assert not {"torch", "transformers"} & sys.modules.keys()
"""
    described = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert described == artifacts.names()
    assert set("-".join(described).split("-")) == {*get_args(ModelTask), *get_args(WeightForm)}


@pytest.mark.parametrize("content", ["{", "[]", '{"architectures": 3}'])
def test_corrupt_config_is_not_taken_for_a_language_model(content, tmp_path):
    (tmp_path / "config.json").write_text(content)
    with pytest.raises(ArtifactError, match="corrupt"):
        SavedModel.from_folder(tmp_path)


@pytest.mark.parametrize("model_type", ["mistral", "qwen2", "qwen3"])
def test_gguf_keeps_pruned_heads_and_generation_settings(model_type, tmp_path):
    config = AutoConfig.for_model(model_type, num_attention_heads=3, num_key_value_heads=3, **SIZES)
    model = AutoModelForCausalLM.from_config(config)
    folder = save_gguf(save(model, tmp_path / "model"), tmp_path / "gguf")
    for temperature in (0.6, 0.3):  # the second must not get the first one's cached conversion
        settings = {"eos_token_id": [2, 0], "do_sample": True, "temperature": temperature}
        (folder / "generation_config.json").write_text(json.dumps(settings))
        opened = open_saved_model(SavedModel.from_folder(folder))
        assert read_stop_token_ids(opened.folder) == (2, 0)
        assert read_sampling_defaults(opened.folder)["temperature"] == temperature
    torch.testing.assert_close(compute_outputs(opened.load("float32")), compute_outputs(model))


@pytest.mark.parametrize(("type", "dtype", "is_tied"), [("f32", "float32", False), ("q8_0", "bfloat16", True)])
def test_gguf_has_the_digest_of_the_file_alone(type, dtype, is_tied, tmp_path):
    """Adapters and run keys hold the digest that the file gets without its config."""
    model = AutoModelForCausalLM.from_config(tiny_config(tie_word_embeddings=is_tied), dtype=dtype)
    folder = save_gguf(save(model, tmp_path / "model"), tmp_path / "gguf", type)
    described = find_model(str(folder / GGUF_FILE))
    assert find_model(str(described.folder)).digest == described.digest

    foreign = copy_with(folder, tmp_path / "foreign", {"config.json": {"num_hidden_layers": 1}})
    assert find_model(str(foreign / GGUF_FILE)).digest == described.digest
    (folder / "config.json").unlink()
    alone = find_model(str(folder / GGUF_FILE))
    assert alone.folder != described.folder
    assert alone.digest == described.digest


@pytest.mark.parametrize(("dtype", "is_tied"), [("float32", False), ("bfloat16", True)])
def test_run_scores_the_gguf_model_that_its_users_open(dtype, is_tied, tmp_path):
    model = AutoModelForCausalLM.from_config(tiny_config(tie_word_embeddings=is_tied), dtype=dtype)
    model.generation_config.eos_token_id = [2, 0]
    folder = save_gguf(save(model, tmp_path / "model"), tmp_path / "gguf", "q8_0")
    scored = OpenedModel.from_folder(folder).load("float32")
    converted = open_saved_model(SavedModel.from_folder(folder)).load("float32")
    torch.testing.assert_close(compute_outputs(scored), compute_outputs(converted))
    assert scored.generation_config.eos_token_id == [2, 0]


LINEAR_ROPE = {"rope_type": "linear", "factor": 2.0, "rope_theta": 10000.0}


@pytest.mark.parametrize(
    ("model_type", "type", "settings"),
    [
        ("llama", "f32", {"rope_parameters": LINEAR_ROPE}),
        ("mistral", "f16", {}),
        ("qwen2", "q8_0", {"tie_word_embeddings": True, "dtype": "bfloat16"}),
        ("qwen3", "q8_0", {"head_dim": 128}),
    ],
)
def test_gguf_teacher_keeps_its_part_of_the_run_key(model_type, type, settings, tmp_path, monkeypatch):
    """Stored runs began with a teacher that was converted from its metadata, and perhaps had an adapter merged in."""
    config = AutoConfig.for_model(model_type, num_attention_heads=4, num_key_value_heads=2, **SIZES | settings)
    source = save(AutoModelForCausalLM.from_config(config), tmp_path / "model")
    artifacts = Artifacts(open_store())
    artifacts.register("small", save_gguf(source, tmp_path / "gguf", type), base={}, kind="model")
    tiny_adapter_folder(source, tmp_path / "adapter", seed=1)
    record = {"source": "artifact:small", "digest": find_model("artifact:small").digest}
    artifacts.register("tuned", tmp_path / "adapter", base=record)
    teachers = [find_model(f"artifact:{name}") for name in ("small", "tuned")]

    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "earlier"))
    monkeypatch.setattr("lmray.models.loading.gguf._find_described_model", lambda _: None)
    for teacher in teachers:
        earlier = find_model(teacher.source)
        assert earlier.folder != teacher.folder
        assert hash_teacher(teacher) == hash_teacher(earlier)


def train(model: Path, data: Path, root: Path, **changes: Any) -> Artifact:
    store = open_store()
    held_out = {"sources": [{"source": str(data)}], "split": None, "by": None}
    changes |= {"train__max_steps": 2, "data__eval": held_out, "output": {"artifact": "tuned"}}
    changes["data__score_seen_rows"] = True
    run_here(tiny_job(model, data, store.location, **changes), root / "scratch")
    return Artifacts(store).find("tuned")


def evaluate_loss(target: str, data: Path) -> float:
    job = make_job(EvaluateCommand([target, "data.score_seen_rows=true"], "loss", [str(data)]))
    return run_in_process(job.changed({"model.dtype": "float32"})).metrics["eval.loss"]


@pytest.mark.parametrize(
    "changes",
    [
        {"model__chat_template": "alpaca"},
        pytest.param({"model__chat_template": "llama3", "model__add_tokens": ["<|call|>"]}, marks=pytest.mark.slow),
    ],
)
def test_exported_adapter_needs_nothing_from_the_cache(changes, tiny_model, tiny_data, tmp_path):
    artifacts = Artifacts(open_store())
    artifact = train(tiny_model, tiny_data, tmp_path, **changes)
    opened = open_saved_model(SavedModel.from_artifact(artifacts, artifact))
    expected = compute_outputs(opened.load("float32"))
    export(artifacts, artifact, tmp_path / "out", "peft")
    shutil.rmtree(opened.folder)

    outputs = compute_outputs(AutoPeftModelForCausalLM.from_pretrained(str(tmp_path / "out")))
    torch.testing.assert_close(outputs, expected)
    for copy in tmp_path.glob("base-*"):  # a colleague may get the adapter alone
        shutil.rmtree(copy)
    card = ModelCard(artifacts, artifact, "owner/name", "peft", tmp_path / "out").render()
    torch.testing.assert_close(compute_outputs(load_by_card(card, tmp_path / "out", tiny_model)), outputs)
    assert evaluate_loss(str(tmp_path / "out"), tiny_data) == pytest.approx(artifact.metrics["eval.loss"], abs=1e-5)
    with pytest.raises(ArtifactError, match="was trained with"):
        find_adapter(str(tmp_path / "out"), find_model(str(tiny_model)))

    import_artifact(artifacts, ImportRequest(str(tmp_path / "out"), "again"), check_served=lambda *_: None)
    assert evaluate_loss("again", tiny_data) == pytest.approx(artifact.metrics["eval.loss"], abs=1e-5)


@pytest.mark.slow
def test_evaluation_repeats_a_qlora_run_on_a_short_context(tiny_data, tmp_path):
    model = tiny_model_folder(tmp_path / "model", hidden_size=64, max_position_embeddings=256)
    artifact = train(model, tiny_data, tmp_path, model__quantization="nf4")
    assert "nf4" not in json.dumps(artifact.base), "the id of a version must not change"
    assert evaluate_loss("tuned", tiny_data) == pytest.approx(artifact.metrics["eval.loss"], abs=1e-5)

    beside_full_model = make_job(EvaluateCommand(["tuned", str(model)], "loss", [str(tiny_data)]))
    assert beside_full_model.model.quantization is None


OWN_CODE = """
import os
from transformers import LlamaConfig, LlamaForCausalLM
open(os.environ["OWN_CODE_RAN"], "w").close()
class OwnConfig(LlamaConfig):
    model_type = "own_saved"
class OwnModel(LlamaForCausalLM):
    config_class = OwnConfig
"""


@pytest.mark.slow
def test_remote_code_runs_only_if_this_user_trusts_it(tiny_model, tiny_data, tmp_path, monkeypatch):
    marker = tmp_path / "ran"
    monkeypatch.setenv("OWN_CODE_RAN", str(marker))
    classes = {"AutoConfig": "own.OwnConfig", "AutoModelForCausalLM": "own.OwnModel"}
    model = copy_with(tiny_model, tmp_path / "own", {"config.json": {"model_type": "own_saved", "auto_map": classes}})
    (model / "own.py").write_text(OWN_CODE)
    train(model, tiny_data, tmp_path, model__trust_remote_code=True)
    marker.unlink()

    def run(*arguments: object) -> subprocess.CompletedProcess[str]:
        """A new process, since this one has registered the model's classes."""
        command = [sys.executable, "-m", "lmray", *map(str, arguments)]
        return subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL, check=False)

    # A quantized export reads the stored job, which has `trust_remote_code: true`.
    assert run("artifacts", "export", "tuned", tmp_path / "out", "--quantize", "q8_0").returncode == 2
    assert "--trust-remote-code" in run("artifacts", "export", "tuned", tmp_path / "out").stderr
    assert not marker.exists()

    for arguments in (
        ("artifacts", "export", "tuned", tmp_path / "out"),
        ("chat", "artifact:tuned", "hello", "--max-tokens", 2),
        ("evaluate", "tuned", "data.score_seen_rows=true", "--tasks", "loss", "--data", tiny_data),
    ):
        done = run(*arguments, "--trust-remote-code")
        assert done.returncode == 0, done.stderr
    assert (tmp_path / "out" / "own.py").is_file()

    for is_trusted in (False, True):
        step = {"artifact": "tuned", "folder": str(tmp_path / "shipped"), "trust_remote_code": is_trusted}
        pipeline = {"kind": "pipeline", "name": "release", "steps": {"ship": {"export": step}}}
        (tmp_path / "release.yaml").write_text(yaml.safe_dump(pipeline))
        done = run("run", tmp_path / "release.yaml")
        assert (tmp_path / "shipped" / "own.py").is_file() == is_trusted, done.stderr

"""A saved model is registered only if it is the one that was trained, and with its own scores."""

from __future__ import annotations

import json
import shlex
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file, save_file
from typer.testing import CliRunner

from lmray.cli.artifacts import app
from lmray.errors import ArtifactError, CapacityError
from lmray.evaluate.loss import held_out_loss
from lmray.models.loading.source import open_saved_model
from lmray.models.probe import Probe
from lmray.models.registration import Candidate, verify_model
from lmray.models.saved import SavedModel
from lmray.serve.promotion import promote_version
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.families import tiny_family_folder, write_image_rows
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from lmray.train import program
from lmray.train.ending import final_evaluation
from lmray.train.planning.prepare import prepare_training
from tests import pooling_models

REGISTERED = {"artifact": "tuned"}
LOFTQ = {"model__quantization": "nf4", "adapter__init_lora_weights": "loftq"}


def change_weights(folder: Path, part: str, change=lambda weight: weight * 0) -> None:
    (path,) = folder.glob("*.safetensors")
    weights = {name: change(one) if part in name else one.clone() for name, one in load_file(path).items()}
    path.unlink()
    save_file(weights, path, {"format": "pt"})


def open_registered(job):
    registry = Artifacts(open_store(job.storage))
    artifact = registry.find("tuned")
    return artifact, open_saved_model(SavedModel.from_artifact(registry, artifact)).load("float32")


@pytest.fixture
def make(wide_model, tiny_data, tmp_path):
    def make_job(model=wide_model, data=tiny_data, **changes):
        if "model__quantization" in changes:
            pytest.importorskip("bitsandbytes")
        return tiny_job(model, data, tmp_path / "store", train__max_steps=2, **changes)

    return make_job


def test_a_mismatch_registers_nothing_and_loses_nothing(make, tmp_path, monkeypatch):
    def lose_adapter(trained, ctx):
        final_evaluation.save_final_model(trained, ctx)
        change_weights(ctx.folder / "adapter", "lora_B")

    job = make(output=REGISTERED)
    registry = Artifacts(open_store(job.storage))
    with monkeypatch.context() as patch, pytest.raises(ArtifactError, match="outputs differ") as caught:
        patch.setattr(program, "save_final_model", lose_adapter)
        run_here(job, tmp_path / "scratch")
    assert registry.names() == []
    command = shlex.split(str(caught.value.hint).split("`")[1])
    assert CliRunner().invoke(app, command[2:]).exit_code == 0
    with pytest.raises(ArtifactError, match=r"failed its check.*outputs differ"):
        promote_version(registry, "unverified", "production")

    speeds = curve(job, "train.tokens_per_s")
    result = run_here(job, tmp_path / "scratch")
    assert curve(job, "train.tokens_per_s") == speeds, "no step is taken again"
    assert registry.find("tuned").origin["probe_difference"] < 1e-5
    assert result.metrics["run.verify_seconds"] > 0


@pytest.mark.slow
def test_lost_lineage_and_damaged_files_are_found(make, tmp_path):
    job = make(model__rope_scaling={"rope_type": "dynamic", "factor": 2})  # it changes no output of a short row
    candidate = Candidate.from_details(run_here(job, tmp_path / "scratch").details)
    assert isinstance(candidate.folder, Path) and candidate.probe is not None
    assert verify_model(candidate, storage=None).difference == pytest.approx(0, abs=1e-5)
    with pytest.raises(ArtifactError, match="RoPE"):
        verify_model(replace(candidate, base={**candidate.base, "rope_scaling": None}), storage=None)

    unprobed = replace(candidate, probe=None)
    assert verify_model(unprobed, storage=None).difference is None
    config = candidate.folder / "adapter_config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"r": 8}))
    for one in (candidate, unprobed):
        with pytest.raises(ArtifactError, match="does not match"):
            verify_model(one, storage=None)

    replace(Probe.read(candidate.probe), is_advisory=True).save(candidate.probe)
    assert verify_model(candidate, storage=None).difference is None
    candidate.probe.write_text("{}")
    with pytest.raises(ArtifactError, match=r"probe\.json"):
        verify_model(candidate, storage=None)


@pytest.mark.slow
@pytest.mark.parametrize(("family", "part"), [("gemma3", "projector"), ("qwen3_5", "merger")])
def test_images_reach_the_comparison(make, tmp_path, family, part):
    data = write_image_rows(tmp_path / "images.jsonl", [[], [1], [2, 3], []])
    job = make(tiny_family_folder(tmp_path / "base", family), data, adapter="full", data__eval=None)
    details = run_here(job, tmp_path / "scratch").details
    assert verify_model(Candidate.from_details(details), storage=None).difference == pytest.approx(0, abs=1e-5)
    change_weights(Path(details["model"]), part)
    with pytest.raises(ArtifactError, match="outputs differ"):
        verify_model(Candidate.from_details(details), storage=None)


@pytest.mark.slow
@pytest.mark.parametrize("quantization", ["nf4", "int8"])
def test_a_reward_model_has_its_own_scores_and_head(make, tmp_path, quantization):
    pairs = [{"chosen": row.pop("completion"), "rejected": "no", **row} for row in tiny_rows()]
    data = write_jsonl(tmp_path / "pairs.jsonl", pairs)
    job = make(data=data, method="reward", model__quantization=quantization, output=REGISTERED)
    details = run_here(job, tmp_path / "scratch").details
    artifact, model = open_registered(job)

    def score(example) -> float:
        return model(torch.tensor([example.input_ids.tolist()])).logits.item()

    margins = [score(chosen) - score(rejected) for chosen, rejected in prepare_training(job).eval_sequences]
    expected = pytest.approx(sum(margins) / len(margins), abs=1e-5)
    assert artifact.metrics["eval.preference_margin"] == expected
    assert artifact.metrics["train.quantized_preference_margin"] != expected

    change_weights(Path(details["model"]), "score", torch.neg)
    with pytest.raises(ArtifactError, match="outputs differ"):
        verify_model(Candidate.from_details(details), storage=None)


@pytest.mark.slow
def test_an_embedder_on_int8_is_scored_as_saved(tmp_path):
    pytest.importorskip("bitsandbytes")
    base = pooling_models.save_model(tmp_path / "base", "encoder")
    job = pooling_models.make_job(base, tmp_path, model__quantization="int8", output=REGISTERED)
    metrics = run_here(job, tmp_path / "scratch").metrics
    assert metrics["eval.loss"] != metrics["train.quantized_loss"] == curve(job, "eval.loss")[-1]


@pytest.mark.slow
@pytest.mark.parametrize("tasks", [[], ["loss"]])
def test_loftq_is_scored_as_saved(make, tmp_path, tasks):
    job = make(**LOFTQ, evaluate={"tasks": tasks}, output=REGISTERED)
    run_here(job, tmp_path / "scratch")
    artifact, model = open_registered(job)
    loss = held_out_loss(model, prepare_training(job).eval_sequences, batch_size=4, pad_token_id=0, device="cpu")
    assert artifact.metrics["eval.loss"] == pytest.approx(loss, abs=1e-5)
    assert artifact.metrics["train.quantized_loss"] != pytest.approx(loss, abs=1e-5)


@pytest.mark.slow
def test_a_result_too_large_to_score_gets_no_other_models_scores(make, tmp_path, monkeypatch):
    monkeypatch.setattr(final_evaluation, "read_total_memory", lambda: 1)
    job = make(**LOFTQ, output=REGISTERED)
    result = run_here(job, tmp_path / "scratch")
    artifact, _ = open_registered(job)
    assert "eval.loss" not in artifact.metrics
    assert artifact.metrics["train.quantized_loss"] == result.metrics["eval.loss"]


@pytest.mark.slow
@pytest.mark.parametrize("family", ["gemma3", "qwen3_5"])
def test_a_reward_model_is_compared_with_its_images(make, tmp_path, family):
    data = write_image_rows(tmp_path / "pairs.jsonl", [[1], [2, 3], [4], [5]], as_pairs=True)
    job = make(tiny_family_folder(tmp_path / "base", family), data, method="reward", data__eval=None, output=REGISTERED)
    run_here(job, tmp_path / "scratch")
    assert Artifacts(open_store(job.storage)).find("tuned").origin["probe_difference"] < 1e-4


def test_what_this_machine_lacks_is_no_mismatch(tiny_model):
    def verify(error: Exception, **options):
        with mock.patch("lmray.models.probe_comparison.open_saved_model", side_effect=error):
            return verify_model(Candidate(tiny_model, "model", {}), storage=None, **options)

    assert verify(CapacityError("disk", "needs 140 GB")).difference is None
    assert verify(AssertionError("x.is_cuda"), trust_remote_code=True).difference is None
    with pytest.raises(ArtifactError, match="is_cuda"):
        verify(AssertionError("x.is_cuda"))

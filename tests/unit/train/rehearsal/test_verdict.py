"""A rehearsal finds faults of the ending, and blames the job for nothing else."""

from __future__ import annotations

import errno
import os

import pytest
import torch

from lmray.job import TrainJob
from lmray.models.loading.classifier import to_classifier
from lmray.models.loading.weight_files import save_model
from lmray.models.merge_in_memory import merge_and_round
from lmray.models.rope import RopeScaling
from lmray.testing.families import tiny_family_folder
from lmray.testing.jobs import tiny_job
from lmray.testing.tiny import tiny_model_folder
from lmray.train.rehearsal.small_job import make_plain_job, shrink_job
from lmray.train.rehearsal.verdict import WIDTH, Rehearsal, reach_verdict
from lmray.train.saving.trained import TrainedModel
from lmray.train.trainer import Trainer
from tests import pooling_models

pytestmark = pytest.mark.slow


@pytest.fixture
def model(tmp_path):
    return tiny_model_folder(tmp_path / "model", hidden_size=256, intermediate_size=256, head_dim=32)


def rehearse(model, **changes):
    job = tiny_job(model, model / "unread.jsonl", model.parent / "store", output__artifact="tuned", **changes)
    return reach_verdict(Rehearsal(model, shrink_job(job), make_plain_job(job)))


@pytest.mark.parametrize("quantization", ["nf4", "int8"])
def test_a_merge_into_quantized_weights_fails(model, quantization, monkeypatch):
    pytest.importorskip("bitsandbytes")
    changes = {"method": "reward", "model__quantization": quantization}
    assert rehearse(model, **changes).status == "passed"
    save = TrainedModel.save

    def merge_in_memory(trained, folder, *args):
        if not trained.job.merges_adapter:
            return save(trained, folder, *args)
        save_model(to_classifier(merge_and_round(trained.weights, torch.float32)), folder)

    monkeypatch.setattr(TrainedModel, "save", merge_in_memory)
    verdict = rehearse(model, **changes)
    assert verdict.status == "failed", verdict


def test_a_config_that_cannot_be_saved_fails(tmp_path, monkeypatch):
    phi3 = tiny_family_folder(tmp_path / "phi3", "phi3")
    changes = {"adapter": "full", "model__rope_scaling": {"rope_type": "linear", "factor": 2}}
    assert rehearse(phi3, **changes).status == "passed"

    monkeypatch.setattr("lmray.models.rope._restate_as_longrope", lambda *_: None)
    monkeypatch.setattr(RopeScaling, "check_savable", lambda *_: None)
    verdict = rehearse(phi3, **changes)
    assert verdict.status == "failed", verdict
    assert "longrope" in verdict.reason


@pytest.mark.parametrize(("method", "kind"), [("embed", "encoder"), ("rerank", "reranker")])
def test_pooling_models_pass(method, kind, tmp_path):
    pooling_models.save_model(tmp_path / kind, kind)
    verdict = rehearse(tmp_path / kind, method=method)
    assert verdict.status == "passed", verdict


def test_an_embedder_that_decides_passes(tmp_path):
    model = pooling_models.save_model(tmp_path / "encoder", "encoder")
    job = pooling_models.make_decision_job(model, tmp_path, output__artifact="tuned")
    assert TrainJob.model_validate(shrink_job(job)).fits_head
    verdict = reach_verdict(Rehearsal(model, shrink_job(job), make_plain_job(job)))
    assert verdict.status == "passed", verdict


def is_full(part):
    return part.job.adapter.name == "full"


def is_narrow(part):
    return is_full(part) and part.prepared.load_config(part.job).hidden_size == WIDTH


OTHER_FAULTS = {
    "steps": (Trainer, "train", is_full, RuntimeError("this kernel needs a GPU")),
    "every_job": (TrainedModel, "save", lambda _: True, ValueError("inconsistent config")),
    "one_width": (TrainedModel, "save", is_narrow, ValueError("too narrow")),
    "disk": (TrainedModel, "save", is_full, OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))),
    "library": (TrainedModel, "save", is_full, ImportError("only the workers have it")),
}


@pytest.mark.parametrize("fault", OTHER_FAULTS)
def test_a_fault_of_the_small_model_or_the_machine_is_inconclusive(model, fault, monkeypatch):
    owner, name, applies, error = OTHER_FAULTS[fault]
    original = getattr(owner, name)

    def fail(part, *args):
        if applies(part):
            raise error
        return original(part, *args)

    monkeypatch.setattr(owner, name, fail)
    verdict = rehearse(model, adapter="full")
    assert verdict.status == "inconclusive"
    assert error.args[-1] in verdict.reason


def test_a_model_that_stays_large_is_inconclusive(model, monkeypatch):
    monkeypatch.setattr("lmray.train.rehearsal.small_model.MAX_PARAMETERS", 1000)
    verdict = rehearse(model)
    assert verdict.status == "inconclusive"
    assert "parameters" in verdict.reason

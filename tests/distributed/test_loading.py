"""Sharded loading and gradient checkpointing do not change the loss curve, and saving loads no model."""

from __future__ import annotations

import json
import shutil

import pytest
import torch
from safetensors.torch import load_file, save_file

from lmray.job.ending import narrow_to_ending
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from tests.support.ranks import train_ranks

ADAPTERS = {
    "lora": {},
    "full": {"adapter": "full", "train__learning_rate": 1e-3},
    "partial": {"adapter": {"name": "partial", "last_n": 1}},
}


@pytest.fixture
def job(tiny_data, tmp_path):
    def make(model, name: str, sharding="fsdp2", **changes):
        rows = {"train__per_device_train_batch_size": 4, "train__max_steps": 3, "train__eval_steps": 2}
        rows |= {"evaluate": {"tasks": ["loss"]}, "resources": {"workers": 2}, **changes}
        return tiny_job(model, tiny_data, tmp_path / name, sharding=sharding, **rows)

    return make


@pytest.fixture(scope="module")
def written_twice(tiny_model, tmp_path_factory):
    """The same model in a file that also stores its tied head, which rules out sharded loading."""
    folder = tmp_path_factory.mktemp("twice") / "model"
    shutil.copytree(tiny_model, folder)
    found = load_file(folder / "model.safetensors")
    found["lm_head.weight"] = found["model.embed_tokens.weight"].clone()
    save_file(found, folder / "model.safetensors", metadata={"format": "pt"})
    return folder


def loading(one) -> tuple[str, str]:
    plan = json.loads((run_folder(one) / "plan.json").read_text(encoding="utf-8"))
    return plan["loading"], plan["reasons"]["loading"]


def kept(one) -> dict[str, torch.Tensor]:
    (path,) = (run_folder(one) / one.adapter.artifact_kind).glob("*model.safetensors")
    return load_file(path)


@pytest.mark.parametrize("adapter", ADAPTERS)
def test_sharded_loading_matches_full_loading_bit_for_bit(job, tiny_model, written_twice, adapter):
    part, whole = job(tiny_model, "part", **ADAPTERS[adapter]), job(written_twice, "whole", **ADAPTERS[adapter])
    found, expected = train_ranks(part), train_ranks(whole)
    assert loading(part)[0] == "by part"
    assert loading(whole)[0] == "whole" and "tied to `model.embed_tokens.weight`" in loading(whole)[1]
    assert curve(part)[-1] < curve(part)[0] - 0.01, "the curve must move, else equality says nothing"
    for name in ("train.loss", "eval.loss", "train.grad_norm"):
        assert curve(part, name) == curve(whole, name)
    assert all(found.metrics[name] == expected.metrics[name] for name in ("eval.loss", "base.loss"))
    assert kept(part).keys() == kept(whole).keys()
    assert all(torch.equal(kept(part)[name], tensor) for name, tensor in kept(whole).items())


@pytest.mark.slow
def test_decisions_on_shards_equal_those_on_one_device(job, tiny_model, tiny_data, written_twice):
    topics = [f"t{index}" for index in range(6)]
    source = {
        "source": str(tiny_data),
        "mapping": {"name": "decision", "input": "prompt", "label": "topic", "choices": topics},
    }
    changes = {"data__train": [source], "data__eval": {"split": None, "by": None, "sources": [source]}}
    changes["data__score_seen_rows"] = True
    changes["evaluate"] = {"tasks": ["decision"], "max_examples": 11}  # an odd number, so that a rank pads
    part, whole = job(tiny_model, "part", **changes), job(written_twice, "whole", **changes)
    found, expected = train_ranks(part).metrics, train_ranks(whole).metrics
    assert (loading(part)[0], loading(whole)[0]) == ("by part", "whole")
    for name in ("eval.log_loss", "eval.calibration_error", "base.log_loss"):
        assert found[name] == pytest.approx(expected[name], abs=1e-4)  # a temperature has four decimals


def test_adapter_initialized_from_the_weights_needs_full_loading(job, tiny_model, tmp_path):
    one = job(tiny_model, "pissa", adapter={"name": "lora", "r": 4, "init_lora_weights": "pissa"})
    train_ranks(one)
    assert loading(one) == (
        "whole",
        "on every worker, before they are sharded: `lora` with these settings is initialized from the model's weights",
    )
    alone = job(tiny_model, "alone", "single", resources={"workers": 1}, adapter=one.adapter.model_dump(mode="json"))
    alone = alone.changed({"train.per_device_train_batch_size": 8})
    run_here(alone, tmp_path / "scratch")
    # The loss falls by 2 in three steps, and rounding errors grow with it: to 2e-6 of it without AVX512.
    assert curve(one) == pytest.approx(curve(alone), rel=5e-6)


@pytest.mark.parametrize("sharding", ["ddp", "fsdp2", pytest.param("deepspeed", marks=pytest.mark.slow)])
def test_gradient_checkpointing_gives_the_same_losses(job, tiny_model, sharding):
    plain = job(tiny_model, "plain", sharding, model__kernels="plain")
    again = plain.changed({"train.gradient_checkpointing": True, "name": "again"})
    train_ranks(plain), train_ranks(again)
    assert curve(plain)[-1] < curve(plain)[0] - 0.01
    for name in ("train.loss", "eval.loss"):
        assert curve(again, name) == pytest.approx(curve(plain, name), abs=1e-6)


def test_result_is_saved_without_loading_it_if_nothing_is_evaluated(job, tiny_model):
    changes = ADAPTERS["full"]
    measured, unmeasured = job(tiny_model, "one", **changes), job(tiny_model, "two", evaluate={"tasks": []}, **changes)
    train_ranks(measured), train_ranks(unmeasured)
    one, two = (sorted((run_folder(run) / "model").iterdir()) for run in (measured, unmeasured))
    assert [path.name for path in one] == [path.name for path in two]
    assert [path.read_bytes() for path in one] == [path.read_bytes() for path in two]


@pytest.mark.parametrize("adapter", ["lora", "full"])
def test_repeated_ending_loads_the_saved_weights_into_shards_or_needs_one_worker(job, tiny_model, tmp_path, adapter):
    def get_scores(result):
        return {name: value for name, value in result.metrics.items() if name.startswith(("eval.", "base."))}

    def make(store, *tasks):
        evaluate = {"tasks": tasks, "max_new_tokens": 2}
        return job(tiny_model, store, evaluate=evaluate, output={"artifact": "tuned"}, **ADAPTERS[adapter])

    retention = {"name": "retention", "max_length": 32, "max_sequences": 2}
    undisturbed = train_ranks(make("undisturbed", "loss", retention, "f1"))
    train_ranks(make("repeated"))
    for checkpoint in run_folder(make("repeated")).glob("checkpoint-*"):
        shutil.rmtree(checkpoint)

    sharded = make("repeated", "loss", retention, "f1")
    assert narrow_to_ending(sharded, loading(sharded)[0]).resources.workers.max == 2
    repeated = train_ranks(sharded)
    assert repeated.artifact == undisturbed.artifact
    assert get_scores(repeated) == pytest.approx(get_scores(undisturbed), abs=1e-5)

    generating = make("repeated", "f1")
    assert narrow_to_ending(generating, loading(generating)[0]).resources.workers.max == 1
    alone = run_here(generating, tmp_path / "scratch")
    assert (alone.artifact, alone.metrics["eval.f1"]) == (undisturbed.artifact, undisturbed.metrics["eval.f1"])
    assert curve(generating) == curve(make("undisturbed"))

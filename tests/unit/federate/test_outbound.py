"""What leaves a site."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load, save

from lmray import errors
from lmray.component_types import TASKS
from lmray.errors import ArtifactError, ConfigError, LmrayError, RemoteError
from lmray.federate.flower.error_codes import CODES, MEANINGS, PolicyError, decode_error, encode_error
from lmray.federate.flower.outbound import check_factors, select_eval_metrics, select_train_metrics
from lmray.federate.flower.policy import read_policy
from lmray.federate.flower.site import SiteHandler
from lmray.federate.jobs import make_eval_job
from lmray.federate.messages import TRAIN_METRICS, EvalRequest
from tests.unit.federate.marked import MARKER, make_tree, write_site

ERRORS = [kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, LmrayError)]


@pytest.mark.parametrize("kind", [*ERRORS, KeyError, OSError], ids=lambda kind: kind.__name__)
def test_error_loses_its_text_and_stays_final_or_retryable(kind):
    reply = encode_error(kind(MARKER, MARKER))
    assert MARKER not in json.dumps(reply)
    received = decode_error("site `north`", reply)
    assert received.final == getattr(kind, "final", False)
    assert reply["error"] in MEANINGS and reply["error"] in received.found and received.hint


def test_coordinator_names_the_refused_field_and_the_setting_that_allows_it():
    reply = encode_error(PolicyError(MARKER, MARKER, field="job.model.revision", setting="revisions"))
    received = decode_error("site `north`", reply)
    assert "`job.model.revision`" in received.found and "`agrees.revisions`" in received.hint
    assert set(CODES.values()) <= MEANINGS.keys()


def test_coordinator_shows_the_text_of_an_earlier_release():
    for final, kind in ((True, ConfigError), (False, RemoteError)):
        received = decode_error("site `north`", {"error": "the disk is full", "final": final})
        assert type(received) is kind and received.found == "the disk is full"


def test_only_numbers_under_known_names_leave():
    assert select_train_metrics({"steps": 2, "rows": MARKER, MARKER: 1.0}) == {"steps": 2}

    known = {"rows": 3, "eval.loss": 1.0, "eval.accuracy": 0.5, "base.accuracy": 0.25}
    others = {f"eval.accuracy.{MARKER}": 1.0, f"eval.lm_eval.{MARKER}.acc": 1.0, f"eval.recall_at_{MARKER}": 1.0}
    tasks = [TASKS.load("accuracy")(), TASKS.load("retrieval")()]
    assert select_eval_metrics(known | others | {"eval.perplexity": MARKER}, tasks) == known

    benchmark = {"eval.lm_eval.arc_easy.acc": 0.5}
    assert select_eval_metrics(benchmark, [TASKS.load("lm_eval")(tasks=["arc_easy"])]) == benchmark


def make_factors(layer="q", rank=2, num_inputs=3, dtype=torch.float32):
    return {
        f"base_model.model.{layer}.lora_A.weight": torch.zeros(rank, num_inputs, dtype=dtype),
        f"base_model.model.{layer}.lora_B.weight": torch.zeros(4, rank, dtype=dtype),
    }


@pytest.mark.parametrize(
    "tensors",
    [
        make_factors(layer=MARKER),
        make_factors(rank=3),
        make_factors(num_inputs=5),
        make_factors(dtype=torch.uint8),
        make_factors() | {"rows": torch.zeros(2, 2)},
    ],
    ids=["layer", "rank", "shape", "dtype", "other tensor"],
)
def test_only_factors_of_the_agreed_shapes_leave(tensors):
    check_factors(make_factors(), {"q": (4, 3)}, {2})
    with pytest.raises(ArtifactError):
        check_factors(tensors, {"q": (4, 3)}, {2})


def test_filters_remove_metadata_and_change_no_number(tiny_model, tmp_path, monkeypatch):
    policy = read_policy(write_site(tmp_path, tiny_model))
    handler = SiteHandler(policy, policy.decode_job(make_tree(tiny_model)))
    train = handler.worker.train
    results = []

    def train_with_metadata(job, request):
        results.append(train(job, request))
        return replace(results[0], adapter=save(load(results[0].adapter), metadata={"data": MARKER}))

    monkeypatch.setattr(handler.worker, "train", train_with_metadata)
    layers = ["model.layers.0.self_attn.q_proj", "model.layers.1.mlp.up_proj"]
    changes = {"adapter.r": 2, "adapter.target_modules": layers, "adapter.rank_pattern": {layers[0]: 6}}
    request = {"round": 1, "since": 1, "begins": 0, "ends": 1, "changes": changes}
    head, body = handler.train(request, b"")

    assert head["numbers"] == results[0].numbers, f"list new metrics beside {sorted(TRAIN_METRICS)}"
    assert len(load(body)) == 4 and MARKER.encode() not in body

    # What the site leaves out of a PEFT config does not change the loss.
    config = handler.job.job.changed(changes | {"adapter.use_rslora": True}).adapter.config_json()
    unfiltered = handler.worker.evaluate(make_eval_job(handler.job, handler.site), EvalRequest(body, config))
    assert handler.evaluate({"config": config}, body)[0]["eval.loss"] == unfiltered["eval.loss"]

    # A coordinator of an earlier release sends no weight for secure aggregation.
    assert handler.get_update(request, None)[1] == head["numbers"]["samples"]

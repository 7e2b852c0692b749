"""Rounds with real training of tiny models."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from lmray.evaluate.confidence import wilson_interval
from lmray.federate import outcome, site_worker
from lmray.federate.jobs import make_site_job
from lmray.federate.record import read_rounds
from lmray.models.call import ModelCall
from lmray.models.tensors import load_tree
from lmray.pipeline.rescoring import make_evaluation, read_scores, score_version
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.jobs import curve, run_here, tiny_rows, write_jsonl
from tests.support.in_process import run_in_process


def test_single_site_equals_plain_training_bitwise(make, run, tmp_path):
    for aggregator in ("stack", "fedavg"):
        job = make(count=1, name=aggregator, aggregator=aggregator)
        result, _ = run(job)
        alone = make_site_job(job, job.sites[0]).changed({"name": f"alone-{aggregator}"})
        run_here(alone, tmp_path / aggregator)
        found, plain = (
            load_file(Path(one) / "adapter_model.safetensors")
            for one in (
                result.details["adapter"],
                tmp_path / "store" / "runs" / alone.name / "adapter",
            )
        )
        assert found.keys() == plain.keys() and all(torch.equal(found[name], plain[name]) for name in plain)
        assert curve(alone)


@pytest.mark.integration
def test_a_rate_gets_an_interval_from_the_numbers_that_sites_send(make, run):
    job = make(count=2, rounds=1, job={"evaluate__tasks": ["exact_match", "f1"], "evaluate__max_examples": 2})
    result, _ = run(job)
    low, high = wilson_interval(result.metrics["eval.exact_match"], 4)
    assert result.details["intervals"]["tuned"]["eval.exact_match"] == {"low": low, "high": high, "num_examples": 4}
    assert set(result.details["intervals"]["base"]) == {"eval.exact_match", "eval.exact_match_strict"}

    # Nearly all of the weight is on the two rows that the large site has scored.
    by_site = [{"rows": 1000, "eval.exact_match": 0.5}, {"rows": 2, "eval.exact_match": 0.5}]
    interval = outcome.estimate_intervals(job, by_site)["tuned"]["eval.exact_match"]
    assert (interval["low"], interval["high"]) == pytest.approx(wilson_interval(0.5, 2))
    assert outcome.estimate_intervals(job, [{"rows": 2, "eval.exact_match": 7.0}]) == {}


@pytest.mark.integration
def test_sites_with_different_seeds_start_from_one_adapter(make, run):
    result, requests = run(make(count=2, rounds=1, local_steps=1, aggregator="fedavg"))
    assert len({request.changes.get("train.seed") for _, request in requests}) == 2

    # B starts at zero, so the first step leaves A as it was drawn.
    first, second = map(load_file, Path(result.run).glob("sites/*/from-*/left/*/adapter_model.safetensors"))
    assert all(torch.equal(first[name], second[name]) for name in first if "lora_A" in name)


def test_loss_falls_over_rounds(make, run):
    log = []
    result, requests = run(make(), log)
    rounds = read_rounds(Path(result.run))
    print("\n".join(log))
    assert [one.counts for one in rounds] == [True] * 3 and len(requests) == 9
    assert rounds[-1].best_loss < rounds[0].best_loss
    assert list(Path(result.run).glob("sites/*/from-*/result.json")), "a site's last round finishes its run"
    assert not list(Path(result.run).rglob("probe.json")), "it would hold the site's rows"
    adapter = Path(result.details["adapter"])
    assert list(Path(result.run).rglob("call.json")) == [adapter / "call.json"]
    call = ModelCall.from_folder(adapter)
    assert call.decoding == "greedy" and 0 < call.max_answer_tokens < call.max_row_tokens


@pytest.mark.slow
def test_a_gate_can_measure_the_score_on_shared_rows_again(make, run, tmp_path):
    unseen = write_jsonl(tmp_path / "unseen.jsonl", [row | {"prompt": f"now {row['prompt']}"} for row in tiny_rows()])
    changes = {"output": {"artifact": "shared"}, "data__eval": {"split": None, "sources": [{"source": str(unseen)}]}}
    job = make(count=2, rounds=1, job=changes)
    result, _ = run(job)
    version = Artifacts(open_store(job.storage)).find(result.artifact)
    again = score_version(make_evaluation(job, version.ref), version, run_in_process, role="production")
    comparable = again.select_comparable(read_scores(job, result).digests)
    assert comparable["eval.loss"] == pytest.approx(result.metrics["eval.loss"], rel=1e-5)


@pytest.mark.slow
def test_a_qlora_artifact_records_its_quantization(make, run):
    pytest.importorskip("bitsandbytes")
    job = make(count=2, rounds=1, job={"output": {"artifact": "shared"}, "model__quantization": "int8"})
    result, _ = run(job)
    assert Artifacts(open_store(job.storage)).find(result.artifact).origin["quantization"] == "int8"


def test_replanned_site_retains_optimizer_state(make, run):
    def slow(site, request, reply):
        times = {"seconds": 1.0, "step_seconds": 1.0, "cpu_seconds": 3.0 if site == "site1" else 1.0}
        return replace(reply, numbers=reply.numbers | times)

    for aggregator in ("stack", "fedavg"):
        job = make(count=2, name=aggregator, aggregator=aggregator, local_steps=4, plan={})
        result, requests = run(job, tamper=slow)
        own = [request for site, request in requests if site == "site1"]
        assert own[-1].since > 1 and own[-1].ends - own[-1].begins < 4
        left = Path(result.run) / "sites" / "site1" / f"from-{own[-1].since:04d}" / "left" / f"{own[-1].ends:08d}"
        state = load_tree(left / "state" / "optimizer")["state"]
        assert {int(one["step"]) for one in state.values()} == {sum(request.ends - request.begins for request in own)}


def test_ffa_trains_with_and_without_privacy(make, run):
    private = {"privacy": {"clip": 100.0, "noise": 1e-6}, "max_norm_ratio": None, "tolerance": None}
    for name, protect in (("plain", {"patience": None}), ("private", {**private, "patience": None})):
        job = make(count=2, name=name, rounds=2, aggregator="ffa", protect=protect, job={"adapter__freeze_a": True})
        result, _ = run(job)
        assert read_rounds(Path(result.run))[-1].loss < read_rounds(Path(result.run))[0].loss
    report = (Path(result.run) / "report.html").read_text(encoding="utf-8")
    assert "epsilon" in report and "after 2 round(s)" in report


def test_shared_data_is_partitioned_by_prompt_without_held_out_rows(make, run, tmp_path):
    job = make(count=3, rounds=1)
    job = job.model_copy(update={"sites": tuple(site.model_copy(update={"data": ()}) for site in job.sites)})
    run(job)
    files = [
        path.read_text(encoding="utf-8").splitlines() for path in sorted((tmp_path / "store").glob("runs/*/data/*"))
    ]
    rows = [json.loads(line)["messages"][0]["content"] for lines in files for line in lines]
    prompts = [{json.loads(line)["messages"][0]["content"] for line in lines} for lines in files]
    assert all(prompts) and not prompts[0] & prompts[1] and not prompts[1] & prompts[2]
    assert 0 < len(rows) < 24


@pytest.mark.parametrize("quantization", ["nf4", "int8"])
def test_sites_train_on_quantized_base_model(make, run, wide_model, quantization, monkeypatch):
    def refuse(*args):
        pytest.fail("a site may have no memory for the unquantized model")

    monkeypatch.setattr("lmray.train.ending.final_evaluation.reopen_unquantized", refuse)
    pytest.importorskip("bitsandbytes", reason="needs bitsandbytes, of the extra `dev`")
    job = make(count=2, job={"model__source": str(wide_model), "model__quantization": quantization})
    rounds = read_rounds(Path(run(job)[0].run))
    assert all(one.counts for one in rounds) and rounds[-1].best_loss < rounds[0].best_loss


@pytest.mark.slow
def test_engine_runs_only_the_final_evaluation(make, run, monkeypatch):
    engines = []
    prepare = site_worker.prepare_evaluation
    monkeypatch.setattr(site_worker, "prepare_evaluation", lambda job: engines.append(job.engine) or prepare(job))
    evaluate = {"tasks": ["exact_match"], "engine": "native", "max_new_tokens": 2}
    result, _ = run(make(count=1, rounds=1, job={"evaluate": evaluate}))
    assert "eval.exact_match" in result.metrics
    assert [engine and engine.name for engine in engines] == [None, None, "native"]

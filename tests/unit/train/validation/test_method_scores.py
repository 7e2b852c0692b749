"""The digests of scores that only training measures."""

import json

import pytest

from lmray.pipeline.gates import evaluate_gates
from lmray.store.artifacts.artifact import Artifacts, record_key
from lmray.store.storage.store import open_store
from lmray.testing.jobs import run_here, tiny_job, write_jsonl
from lmray.train.validation.method_scores import hash_method_score


@pytest.mark.parametrize(("method", "is_relative"), [("dpo", True), ("orpo", False)])
def test_only_a_score_with_a_reference_model_depends_on_the_base(tmp_path, method, is_relative):
    job = tiny_job(tmp_path, tmp_path / "rows.jsonl", tmp_path, method=method)
    one, other = (
        hash_method_score(job, "eval.preference_loss", model=model, data="d", validation="v") for model in "ab"
    )
    assert (one != other) == is_relative


@pytest.mark.slow
def test_production_without_digests_is_compared_if_its_run_had_the_same_rows(tiny_model, tmp_path):
    store = open_store(str(tmp_path / "store"))
    artifacts = Artifacts(store)

    def train(name, chosen, steps):
        rows = [{"prompt": f"q {row}", "chosen": chosen, "rejected": "no", "topic": str(row)} for row in range(8)]
        data = write_jsonl(tmp_path / "rows.jsonl", rows)
        changes = {"name": name, "method": "dpo", "train__max_steps": steps, "output": {"artifact": "faq"}}
        job = tiny_job(tiny_model, data, store.location, **changes)
        return job, artifacts.find(run_here(job, tmp_path / "scratch").artifact or "")

    _, old = train("old", "yes", 1)
    store.put(record_key("faq", old.id), json.dumps(old.to_record() | {"origin": {}}).encode())
    artifacts.promote(old.ref, "production")

    for chosen, bound in (("yes", old.metrics["eval.preference_loss"]), ("maybe", None)):
        job, new = train(chosen, chosen, 2)
        (verdict,) = evaluate_gates(
            ["eval.preference_loss <= production.eval.preference_loss"], new.metrics, job, "faq", version=new.ref
        )
        assert verdict.bound == bound

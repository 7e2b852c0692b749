"""What a sweep, a federation and a quantizing run register is compared with its base model and with production."""

from functools import partial

import pytest

from lmray.config import Document, decode, dump
from lmray.federate.partition import partition_dataset
from lmray.federate.prepare import prepare_federation
from lmray.federate.program import run_federation
from lmray.job import FederateJob, SweepJob
from lmray.launcher.summary import StoreAccess, summarize
from lmray.serve.promotion import propose_promotion
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.evaluations import Evaluations
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import tiny_job, write_jsonl
from tests.support.in_process import run_in_process
from tests.support.sweeps import SerialEngine
from tests.unit.federate.conftest import MACHINE, LocalSites

pytestmark = pytest.mark.integration


@pytest.fixture
def artifacts(tmp_path):
    return Artifacts(open_store(str(tmp_path / "store")))


@pytest.fixture
def make_job(tiny_model, tmp_path):
    def write(numbers, answer):
        rows = [{"prompt": f"Ticket {number}", "completion": answer} for number in numbers]
        return str(write_jsonl(tmp_path / f"{numbers.start}-{numbers.stop}-{answer}.jsonl", rows))

    def make(trained, validated, *, answer="a" * 20, **changes):
        changes |= {"data__eval": write(validated, "a" * 20), "evaluate": {"tasks": ["loss"], "base": True}}
        changes.setdefault("output", {"artifact": "faq"})
        return tiny_job(tiny_model, write(trained, answer), tmp_path / "store", train__max_steps=4, **changes)

    return make


@pytest.fixture
def production(make_job, artifacts):
    result = run_in_process(make_job(range(10), range(20, 28), train__learning_rate=0.02))
    return artifacts.promote(result.artifact, "production")


@pytest.fixture
def make_harmful_job(make_job):
    """A job that teaches a good base model the wrong answer."""
    run_in_process(make_job(range(10), range(20, 28), name="good", adapter="full", output={"artifact": "good"}))
    return partial(make_job, range(30, 40), range(50, 58), answer="z" * 60, model__source="artifact:good")


def sweep(job, rate, **fields):
    space = {"train.learning_rate": {"choice": [rate, 1.1 * rate]}}
    tree = {"kind": "sweep", "name": "search", "storage": job.storage, "job": dump(job), "space": space}
    tree |= {"objectives": {"eval.loss": "min"}, "search": {"num_trials": 2}, **fields}
    engine = SerialEngine(decode(SweepJob, Document("sweep", tree)))
    return engine.run(), engine.evaluated


def list_objections(artifacts, result):
    return " ".join(propose_promotion(artifacts, result.artifact, "production").objections)


def test_a_winner_that_is_worse_than_its_base_model_is_refused(make_harmful_job, artifacts):
    result, evaluated = sweep(make_harmful_job(), 0.05)
    assert evaluated == [["base", "tuned"]]
    assert "worse than its base model" in list_objections(artifacts, result), result.metrics


def test_a_pruned_winner_may_lose_what_its_constraint_allows(make_harmful_job, artifacts):
    job = make_harmful_job(method={"name": "prune", "remaining": 0.9})
    result, _ = sweep(job, 0.05, constraints={"eval.loss": "<= 100"})
    assert not list_objections(artifacts, result)
    (evaluation,) = Evaluations(artifacts.store).of_version(result.artifact)
    assert evaluation.differences["base model"]["eval.loss"]["low"] > 0.2


def test_quantizing_does_not_excuse_a_broken_training(make_harmful_job, artifacts):
    changes = {"output": {"artifact": "faq", "quantize": "q8_0"}, "train__learning_rate": 0.05}
    result = run_in_process(make_harmful_job(**changes))
    assert "worse than its base model" in list_objections(artifacts, result)
    assert "quantization_limit" not in artifacts.find("faq-unquantized").origin


@pytest.mark.parametrize(("validated", "num_jobs", "num_left_out"), [(range(7, 17), 2, 3), (range(20, 28), 1, 0)])
def test_a_winner_is_compared_with_production_on_unseen_rows(
    make_job, artifacts, production, validated, num_jobs, num_left_out
):
    result, evaluated = sweep(make_job(range(30, 40), validated), 1e-5)
    assert len(evaluated) == num_jobs and result.details["production"]["score"]["num_left_out"] == num_left_out
    assert f"worse than {production.ref}" in list_objections(artifacts, result)
    assert production.ref in summarize(result, StoreAccess()).lines[0].text


def test_the_base_model_is_scored_although_production_has_seen_the_rows(make_job, production):
    result, evaluated = sweep(make_job(range(30, 40), range(2, 12)), 1e-5)
    assert "8 of the 10" in result.details["production"]["problem"] and evaluated[-1] == ["base", "tuned"]


@pytest.mark.parametrize("has_rows", [True, False])
def test_a_federation_is_compared_with_production_if_the_coordinator_has_rows(
    make_job, artifacts, production, has_rows
):
    training = make_job(range(30, 46), range(50, 58), train__learning_rate=1e-4)
    tree = {"kind": "federate", "name": "together", "storage": training.storage, "job": dump(training)}
    tree |= {"sites": [{"name": "north"}], "rounds": 1, "local_steps": 2, "plan": None}
    job = decode(FederateJob, Document("federation", tree))
    setup = prepare_federation(job, [MACHINE])
    setup.run_evaluation = run_in_process if has_rows else None
    run_folder(job).mkdir(parents=True, exist_ok=True)
    partition_dataset(job)
    result = run_federation(job, LocalSites(job), setup)

    first, second, *_ = summarize(result, StoreAccess()).lines
    assert production.ref in first.text
    assert (f"worse than {production.ref}" in list_objections(artifacts, result)) == has_rows
    assert second.code.startswith(f"lmray evaluate {production.ref} {result.artifact} --data FILE") != has_rows

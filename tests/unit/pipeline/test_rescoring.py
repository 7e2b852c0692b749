"""A gate on a real training step, whose validation rows change."""

import json
from pathlib import Path

import pytest

from lmray.context import LocalContext, Result
from lmray.evaluate import score_digests
from lmray.job import TrainJob
from lmray.job.stored import write_stored_job
from lmray.pipeline.gates import evaluate_gates
from lmray.pipeline.program import StepExecutor, pipeline
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.evaluations import Evaluations
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import write_jsonl
from lmray.train.record import read_record
from lmray.train.reporting.compare import RunComparison
from tests.pooling_models import WORDS, save_model
from tests.support.in_process import run_in_process
from tests.unit.pipeline.conftest import FORCE, TRAIN


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [("lora", "full"), ("full", "lora")])
def test_production_of_another_kind_is_scored_on_the_new_rows(tiny_model, tmp_path, make, first, second):
    ran = []

    def write(name, completion):
        rows = [json.dumps({"prompt": f"{name} {number}", "completion": completion}) for number in range(8)]
        (tmp_path / name).write_text("\n".join(rows))
        return [{"source": str(tmp_path / name)}]

    def run(job, **options):
        ran.append(job.name)
        return run_in_process(job, **options)

    def release(name, adapter, steps, expected):
        job = {
            "kind": "train",
            "model": {"source": str(tiny_model), "dtype": "float32"},
            "data": {"train": write("train.jsonl", "red"), "eval": {"sources": write("test.jsonl", expected)}},
            "adapter": adapter,
            "train": {"max_steps": steps, "learning_rate": 0.01},
            "evaluate": {"tasks": ["f1"], "max_new_tokens": 2, "base": False},
            "output": {"artifact": "colours"},
        }
        gate = ["eval.loss <= production.eval.loss", "eval.f1 >= production.eval.f1 - 1"]
        gate.append("eval.cut_off <= production.eval.cut_off + 1")
        whole = make({"train": {"job": job, "gate": gate}, "promote": FORCE}, name=name)
        context = LocalContext(run_folder(whole), scratch=tmp_path / "scratch")
        return pipeline(whole, context, StepExecutor(run)).details["steps"]["train"]

    good = release("good", first, 20, "QZJXVWK#")
    bad = release("bad", second, 1, "red")
    loss, f1, cut_off = bad["gate"]
    assert loss["bound"] < loss["value"] < good["metrics"]["eval.loss"]
    assert not loss["passed"] and f1["passed"] and cut_off["passed"]

    same_rows = release("same", second, 1, "QZJXVWK#")
    assert same_rows["gate"][0]["bound"] == good["metrics"]["eval.loss"]
    assert ran == ["good.train", "bad.train", "bad.train.production", "same.train"]

    records = [read_record(Path(step["run"])) for step in (bad, good, same_rows)]
    assert not RunComparison(records[:2]).best("eval.loss") and RunComparison(records[1:]).best("eval.loss")


@pytest.mark.slow
def test_production_is_scored_again_once_under_new_rules(tiny_model, tiny_data, tmp_path, make, monkeypatch):
    ran = []

    def run(job, **options):
        ran.append(job.name)
        return run_in_process(job, **options)

    def release(name, steps, then):
        job = {
            "kind": "train",
            "model": {"source": str(tiny_model), "dtype": "float32"},
            "data": {"train": [{"source": str(tiny_data)}], "eval": {"split": 0.25}},
            "train": {"max_steps": steps},
            "evaluate": {"tasks": ["json_match"], "max_new_tokens": 2, "base": False},
            "output": {"artifact": "calls"},
        }
        gate = ["eval.json_match >= production.eval.json_match"]
        whole = make({"train": {"job": job, "gate": gate}, **then}, name=name)
        context = LocalContext(run_folder(whole), scratch=tmp_path / "scratch")
        assert pipeline(whole, context, StepExecutor(run)).status == "succeeded"

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(score_digests, "_list_rules", lambda task, rules: [])
        release("old", 1, {"promote": FORCE})
    release("new", 2, {})
    release("newer", 3, {})
    assert ran == ["old.train", "new.train", "newer.train"], "the gate takes the score from the training's ending"
    store = open_store(str(tmp_path / "store"))
    assert len(list(Evaluations(store).of_version(Artifacts(store).find("calls@production").ref))) == 1


ORIGINS = {
    "lora": {},
    "qlora": {"quantization": "nf4", "scored_on": "unquantized"},
    "too large": {"quantization": "nf4", "scored_on": "nf4"},
    "of 0.4.0": {"quantization": "nf4"},
}
UNQUANTIZED_LOSS = 1.0
NF4_LOSS = 2.0


@pytest.fixture
def check_gate(tmp_path):
    """Returns the value and the bound of a gate between two kinds of `ORIGINS`, and the quantizations of its jobs."""
    artifacts = Artifacts(open_store(str(tmp_path / "store")))

    def check(candidate, production, *, metric="loss", fits=True):
        name = f"eval.{metric}"
        digests = {name: "rows"}
        ran = []

        def register(role, kind):
            metrics = {"train.steps": 1, name: UNQUANTIZED_LOSS if kind in ("lora", "qlora") else NF4_LOSS}
            if kind == "qlora":
                metrics[f"train.quantized_{metric}"] = NF4_LOSS
            folder = tmp_path / role
            folder.mkdir()
            (folder / "adapter_config.json").write_text(json.dumps({"role": role}))
            origin = ORIGINS[kind] | {"score_digests": digests}
            return artifacts.register("colours", folder, base={"source": "x"}, metrics=metrics, origin=origin)

        def run(job):
            ran.append(job.model.quantization)
            if not fits:
                raise MemoryError
            metrics = {name: NF4_LOSS if job.model.quantization else UNQUANTIZED_LOSS}
            return Result("succeeded", job.name, metrics=metrics, details={"score_digests": {"tuned": digests}})

        artifacts.promote(register("production", production).ref, "production")
        made = register("candidate", candidate)
        model = {"source": "x", "quantization": ORIGINS[candidate].get("quantization")}
        job = TrainJob.model_validate(TRAIN | {"name": "step", "model": model, "storage": artifacts.store.location})
        run_folder(job).mkdir(parents=True)
        write_stored_job(run_folder(job), job)
        gates = [f"{name} <= production.{name}"]
        (verdict,) = evaluate_gates(gates, made.metrics, job, "colours", digests=digests, version=made.ref, run=run)
        return verdict.value, verdict.bound, ran

    return check


@pytest.mark.parametrize(
    ("candidate", "production", "loss", "jobs"),
    [
        ("qlora", "lora", UNQUANTIZED_LOSS, []),
        ("lora", "qlora", UNQUANTIZED_LOSS, []),
        ("qlora", "of 0.4.0", UNQUANTIZED_LOSS, [None]),
        ("lora", "too large", UNQUANTIZED_LOSS, [None]),
        ("too large", "of 0.4.0", NF4_LOSS, []),
        ("too large", "qlora", NF4_LOSS, ["nf4"]),
    ],
)
def test_both_versions_are_compared_on_one_base(check_gate, candidate, production, loss, jobs):
    assert check_gate(candidate, production) == (loss, loss, jobs)


@pytest.mark.parametrize(("candidate", "production"), [("qlora", "of 0.4.0"), ("too large", "qlora")])
def test_a_score_of_training_is_compared_on_the_base_that_both_have(check_gate, candidate, production):
    assert check_gate(candidate, production, metric="preference_loss") == (NF4_LOSS, NF4_LOSS, [])


@pytest.mark.parametrize(
    ("candidate", "production", "expected"),
    [
        ("too large", "lora", (NF4_LOSS, UNQUANTIZED_LOSS, [])),
        ("lora", "of 0.4.0", (UNQUANTIZED_LOSS, NF4_LOSS, [None])),
    ],
)
def test_without_room_each_version_keeps_its_base_with_a_warning(check_gate, caplog, candidate, production, expected):
    assert check_gate(candidate, production, fits=False) == expected
    assert "on nf4" in caplog.text and "on unquantized" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [("sft", "embed"), ("embed", "sft")])
def test_an_embedder_and_a_language_model_compare_by_decisions_and_never_by_loss(
    tiny_model, tmp_path, make, first, second
):
    sections = {
        "sft": {"model": {"source": str(tiny_model)}, "evaluate": {"tasks": ["loss", "decision"]}},
        "embed": {
            "model": {"source": str(save_model(tmp_path / "encoder", "encoder")), "prompts": {"query": "app "}},
            "evaluate": {"tasks": ["decision"]},
        },
    }
    ran = []

    def write(name, numbers):
        rows = [{"text": f"{WORDS[number % 3]} {number}", "label": "abc"[number % 3]} for number in numbers]
        mapping = {"name": "decision", "instructions": "Team?", "choices": ["a", "b", "c"]}
        return [{"source": str(write_jsonl(tmp_path / name, rows)), "mapping": mapping}]

    def run(job, **options):
        ran.append(job.name)
        return run_in_process(job, **options)

    def release(name, method, test_rows):
        data = {"train": write("train.jsonl", range(24)), "eval": {"sources": write("test.jsonl", test_rows)}}
        job = {"kind": "train", "method": method, "train": {"max_steps": 2}, "output": {"artifact": "colours"}}
        job |= sections[method] | {"data": data | {"over_long": "truncate"}}
        gate = ["eval.log_loss <= production.eval.log_loss + 99", "eval.loss <= production.eval.loss + 99"]
        if name == "old":
            gate = []
        whole = make({"train": {"job": job, "gate": gate}, "promote": FORCE}, name=name)
        context = LocalContext(run_folder(whole), scratch=tmp_path / "scratch")
        return pipeline(whole, context, StepExecutor(run)).details["steps"]["train"]

    old = release("old", first, range(100, 112))
    log_loss, loss = release("same", second, range(100, 112))["gate"]
    assert log_loss["passed"] and log_loss["bound"] == pytest.approx(old["metrics"]["eval.log_loss"] + 99)
    assert not loss["passed"] and loss["bound"] is None

    log_loss, loss = release("new", second, range(200, 212))["gate"]
    assert log_loss["passed"] and "new.train.production" in ran
    assert not loss["passed"] and loss["bound"] is None

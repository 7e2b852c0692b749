"""Two-stage pruning as a method, ATP's warm start, and the teacher of both, on tiny models."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM, OlmoConfig

from lmray.components.methods.prune import Prune
from lmray.components.pruning.gates import kept_units
from lmray.components.pruning.masks import project
from lmray.components.pruning.record import PruningRecord
from lmray.components.pruning.shrink import build_pruned_model
from lmray.components.pruning.structure import find_structure
from lmray.context import LocalContext
from lmray.errors import ConfigError, DivergenceError
from lmray.job.space import with_values
from lmray.models.loading.load import load_model
from lmray.models.ops.distillation import DistillationLoss
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here
from lmray.testing.tiny import tiny_model_folder
from lmray.train.model import make_policy
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.step.micro_batches import MicroBatchCollator
from lmray.train.step.policy import MicroBatches, Policy
from lmray.train.step.teacher import Teacher
from tests.support.pruned import TINY_ATP
from tests.support.two_stage import CRITERIA, prune_model, wanda_sp
from tests.unit.components.methods.test_atp import logged, weights
from tests.unit.components.methods.test_atp_validation import adapted_to, sized
from tests.unit.models.ops.naive_distillation import naive_loss

PRUNE = {"name": "prune", "remaining": 0.6, "multiple_of": 8, "recovery": "masked"}
WARM = {**TINY_ATP, "schedule": "warm_start"}
SHORT = {"train__max_steps": 4, "train__eval_steps": 4}


@pytest.fixture(scope="module")
def teacher(tmp_path_factory) -> Path:
    return tiny_model_folder(tmp_path_factory.mktemp("teacher") / "model", seed=1)


@pytest.mark.parametrize("criterion", CRITERIA)
def test_run_equals_pruning_first_and_then_fine_tuning(job, tmp_path, criterion):
    """With a learning rate near zero, the result is the model that `prune_model` makes from all training rows."""
    method = {**PRUNE, "criterion": criterion, "recovery": "sliced", "reconstruct": False}
    one = job(method=method, train__learning_rate=1e-12, train__max_steps=1)
    result = run_here(one, tmp_path / "scratch")
    found = AutoModelForCausalLM.from_pretrained(run_folder(one) / "model")
    examples = prepare_training(one).train.examples
    rows = [(torch.tensor(row.input_ids).long()[None], torch.tensor(row.labels).long()[None]) for row in examples]
    dense = load_model(Path(one.model.source), "float32")
    wanted = prune_model(dense, criterion, rows, remaining=0.6, multiple_of=8)
    torch.testing.assert_close(found.state_dict(), wanted.state_dict())
    assert result.metrics["model.parameters"] == wanted.num_parameters() < dense.num_parameters()
    assert found.config.num_hidden_layers == (1 if criterion == "depth" else 2)


def test_recovery_trains_on_all_rows_and_resumes_with_its_curve(job, tmp_path, monkeypatch):
    settings = {"method": {**PRUNE, "calibration_rows": 5}, "evaluate__tasks": ["loss"], **SHORT}
    whole, parts = job("whole", **settings), job("parts", **settings)
    passes, forward = [], Policy.loss_no_grad
    monkeypatch.setattr(Policy, "loss_no_grad", lambda self, batch: passes.append(batch) or forward(self, batch))
    result = run_here(whole, tmp_path / "scratch")
    assert run_here(parts, tmp_path / "scratch", stop_at=3).status == "stopped"
    assert run_here(parts, tmp_path / "scratch").status == "succeeded"
    assert [len(batch.row_indices) for batch in passes] == [4, 1] * 2, "each run calibrates once"
    assert curve(parts) == curve(whole) and logged(parts) == logged(whole)
    torch.testing.assert_close(weights(parts), weights(whole), rtol=0, atol=0)
    assert {line["phase"] for line in logged(whole)} == {"frozen"} and max(curve(whole, "prune.remaining")) <= 0.6
    assert result.metrics["eval.loss"] == pytest.approx(curve(whole, "eval.loss")[-1], abs=1e-4), "masked = pruned"
    assert "search" not in json.loads((run_folder(whole) / "data.json").read_text())


def test_layers_are_dropped_before_the_width_meets_the_budget(job, tmp_path):
    one = job(method={**PRUNE, "criterion": "magnitude", "layers": 1, "remaining": 0.4}, train__max_steps=1)
    run_here(one, tmp_path / "scratch")
    record = PruningRecord.load(run_folder(one) / "model")
    assert record is not None and 0.3 < record.remaining <= 0.4 and sorted(map(bool, record.kept["groups"])) == [0, 1]


def test_warm_start_begins_with_the_masks_of_wanda_sp_and_resumes(job, tmp_path):
    still = {**WARM, "gate": "deterministic", "generator_learning_rate": 1e-9, "remaining": 0.8}
    one = job("still", method=still, **SHORT)
    run_here(one, tmp_path / "scratch")
    rows = [(torch.tensor(row.input_ids).long()[None], None) for row in prepare_training(one).train.examples]
    dense = load_model(Path(one.model.source), "float32")
    structure, record = find_structure(dense, block=1), PruningRecord.load(run_folder(one) / "model")
    scores = wanda_sp(dense, structure, rows)  # type: ignore[arg-type]
    assert record is not None and len({line["masks"] for line in logged(one)}) == 1 and logged(one)[0]["step"] == 1
    for kind, layers in record.kept.items():
        assert layers == [sorted(row.topk(len(layers[0])).indices.tolist()) for row in scores[kind]]
    whole, parts = job("whole", method=WARM, **SHORT), job("parts", method=WARM, **SHORT)
    run_here(whole, tmp_path / "scratch")
    assert run_here(parts, tmp_path / "scratch", stop_at=1).status == "stopped"
    run_here(parts, tmp_path / "scratch")
    assert curve(parts) == curve(whole) and logged(parts) == logged(whole)
    assert logged(whole)[0]["masks"] != logged(whole)[-1]["masks"], "the search goes on from there"


@pytest.mark.parametrize(("method", "k"), [(PRUNE, None), (TINY_ATP, 5)], ids=["prune", "atp"])
def test_a_step_with_a_teacher_equals_the_naive_loss_of_the_pruned_model(job, teacher, tmp_path, method, k):
    settings = {"source": str(teacher), "alpha": 0.7, "temperature": 2.0, "divergence": "reverse_kl", "top_k": k}
    one = job(method={**method, "teacher": settings})
    prepared, ctx = prepare_training(one), LocalContext(tmp_path / "run", scratch=tmp_path / "scratch")
    policy: Any = make_policy(one, make_plan(one, prepared), prepared, ctx)
    gates = policy.method_callback.gates
    scores = {kind: torch.randn_like(mask) for kind, mask in gates.masks.items()}
    gates.masks = project(scores, gates.structure.sizes, 0.6, shape="uniform", multiple_of=8)
    gates.is_frozen = method is PRUNE
    batch = MicroBatchCollator(policy, ctx, pad_token_id=0, micro_batch=2).collate(prepared.sequences, [0, 1])
    dense, other = (load_model(folder, "float32").double() for folder in (prepared.model.folder, teacher))
    pruned, total = build_pruned_model(dense, gates.structure, kept_units(gates.masks), "uniform"), 0.0
    for (example,) in (prepared.sequences[0], prepared.sequences[1]):
        ids_1T, labels_T = torch.tensor(example.input_ids).long()[None], torch.tensor(example.labels[1:]).long()
        student_NV, teacher_NV = (model(ids_1T).logits[0, :-1][labels_T >= 0].detach() for model in (pruned, other))
        loss = DistillationLoss(0.3, 0.7, "reverse_kl", 2.0)
        total += float(naive_loss(student_NV, teacher_NV[:, :259], labels_T[labels_T >= 0], loss, k))
    found = float(policy.forward_backward(MicroBatches([batch])))
    assert found == pytest.approx(total / batch.num_supervised, rel=1e-5)


def test_the_tuned_dense_artifact_teaches_from_its_cache_and_not_in_calibration(job, tmp_path, monkeypatch):
    run_here(job(method="sft", name="dense", output={"artifact": "dense"}, train__max_steps=2), tmp_path / "scratch")
    taught, forward = [], Teacher._forward
    monkeypatch.setattr(Teacher, "_forward", lambda self, given: taught.extend(given) or forward(self, given))
    method = {**PRUNE, "recovery": "sliced", "teacher": {"source": "artifact:dense", "top_k": 8}}
    first, second = (job(method=method, name=name, train__max_steps=2) for name in ("first", "second"))
    run_here(first, tmp_path / "scratch")
    assert 0 < (count := len(taught)) <= 8, "two steps of four rows"
    run_here(second, tmp_path / "scratch")
    assert len(taught) == count and curve(second) == curve(first)


@pytest.mark.parametrize("method", [PRUNE, TINY_ATP], ids=["prune", "atp"])
def test_the_teacher_is_in_the_plan_with_its_digest(job, teacher, method):
    plain, taught = (make_plan(job(method={**method, "teacher": one})) for one in (None, {"source": str(teacher)}))
    assert plain.fields["method.teacher"] is None and "teacher" not in plain.memory_bytes
    assert taught.fields["method.teacher.digest"] and taught.memory_bytes["teacher"] > 0
    assert taught.flops.total > plain.flops.total and "teacher" in taught.reasons["loss"]


def test_the_plan_describes_the_pruning_and_names_ignored_settings(job):
    plan = make_plan(job(method=PRUNE))
    assert "pruned by `wanda_sp` on up to" in plan.reasons["pruning"]
    assert any("prune in two runs" in line for line in plan.warnings) and "search" not in plan.memory_bytes
    assert Prune(criterion="depth", multiple_of=8).warnings() == ("method.multiple_of: `criterion: depth` ignores it",)
    assert "calibration_rows" in Prune(criterion="magnitude", calibration_rows=4, reconstruct=False).warnings()[0]
    assert not Prune(criterion="magnitude", calibration_rows=4, layers=1).warnings()


def test_a_sweep_varies_the_budget_and_the_criterion(job):
    trial = with_values(job(method=PRUNE), {"method.remaining": 0.7, "method.criterion": "taylor"})
    assert "70.0%" in (text := make_plan(trial).reasons["pruning"]) and "taylor" in text


REJECTED = [
    ({"criterion": "wanda"}, "method.criterion", "wanda_sp"),
    ({"criterion": "depth", "layers": 1}, "method", "`layers: null`"),
    ({"criterion": "depth", "remaining": 0.4}, "method.remaining", "0.500 to 1"),
    ({"calibration_rows": 0}, "method.calibration_rows", "1"),
    ({"distill": 1.0, "teacher": {}}, "method", "`distill: 0`"),
    ({"teacher": {"top_k": 300}}, "method.teacher.top_k", "`method.teacher.top_k=null`"),
    ({"teacher": {"beta": 0.1}}, "method.teacher", "`divergence: jsd`"),
]


@pytest.mark.parametrize(("changes", "where", "said"), REJECTED)
def test_invalid_job_is_rejected_before_training(job, teacher, changes, where, said):
    with_source = {"teacher": {"source": str(teacher), **changes["teacher"]}} if "teacher" in changes else {}
    with pytest.raises(ConfigError) as caught:
        make_plan(job(method={**PRUNE, **changes, **with_source}))
    assert where in str(caught.value) and said in str(caught.value)


def test_depth_needs_a_described_architecture():
    with pytest.raises(ConfigError, match="layer of `olmo`") as caught:
        Prune(criterion="depth", remaining=0.5, multiple_of=8).check(adapted_to(OlmoConfig(**sized(4, 64))), steps=1)
    assert caught.value.where == "method.criterion" and "wanda_sp" in str(caught.value.hint)


def test_non_finite_calibration_ends_the_run_and_names_its_rows(job, tmp_path, monkeypatch):
    monkeypatch.setattr(Policy, "loss_no_grad", lambda self, batch: torch.tensor(math.nan))
    one = job(method={**PRUNE, "calibration_rows": 3})
    with pytest.raises(DivergenceError, match="step 1: the calibration loss is nan"):
        run_here(one, tmp_path / "scratch")
    assert len(json.loads((run_folder(one) / "diverged.json").read_text())["rows"]) == 3

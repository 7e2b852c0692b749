"""Gates that compare every group."""

import re

import pytest

from lmray.api.runner.checks import check_pipeline
from lmray.config import dump
from lmray.context import LocalContext, Result
from lmray.errors import ConfigError
from lmray.evaluate.group_scores import Grouping, GroupScores, RowScores
from lmray.job.gate import Gate
from lmray.pipeline.gates import check_gates
from lmray.pipeline.program import StepExecutor, pipeline
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import write_jsonl
from tests.support.in_process import run_in_process
from tests.unit.pipeline.conftest import EVALUATE, FORCE, PROMOTE, TRAIN, Fake

GATE = "eval.exact_match >= production.eval.exact_match in every group"
BASE_GATE = "eval.exact_match >= base.exact_match in every group"
TEAMS = Grouping("column team", ["large", "secret", "tiny"], [0] * 40 + [1] * 10 + [2] * 2)
OLD = [0] * 30 + [1] * 22
BETTER = [1] * 51 + [0]
DAMAGED = [1] * 40 + [0] * 10 + [1] * 2


class Scorer(Fake):
    """Its evaluations write `groups.json`. Production and the base model score OLD."""

    values = OLD
    grouping = TEAMS
    production_rows = "rows"
    keeps_groups = True

    def run(self, job, *, restart=False):
        if job.kind != "evaluate":
            return super().run(job, restart=restart)
        role = job.name.rpartition(".")[2]
        self.ran.append(role)
        values = {"base": OLD, "tuned": OLD if role == "production" else self.values}
        folder = run_folder(job)
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "groups.json").unlink(missing_ok=True)
        if self.keeps_groups or role != "test":
            scores = {
                label: {"eval.exact_match": RowScores([*range(52)], own, [1] * 52)} for label, own in values.items()
            }
            GroupScores([self.grouping], scores).save(folder)

        targets = {label: {"eval.exact_match": sum(own) / 52, **self.shares} for label, own in values.items()}
        digests = {"tuned": {"eval.exact_match": self.production_rows if role == "production" else "rows"}}
        details = {"targets": targets, "score_digests": digests}
        return Result("succeeded", str(folder), metrics=targets["tuned"], details=details)


@pytest.fixture
def scorer(tmp_path):
    return Scorer(tmp_path)


@pytest.fixture
def release(scorer, make):
    """Returns the verdict on a version that scores `values`."""

    def run(rate, values, gate=GATE):
        scorer.values = values
        job = EVALUATE | {"targets": [{"label": "base"}, *EVALUATE["targets"]]}
        job["evaluate"] = {"tasks": ["exact_match"], "group_by": ["team"]}
        steps = {"train": {"job": TRAIN | {"train": {"learning_rate": rate}}}, "test": {"job": job, "gate": [gate]}}
        return scorer(make(steps | {"promote": PROMOTE})).details["steps"]["test"]["gate"][0]

    return run


@pytest.mark.integration
def test_a_worse_group_fails_a_better_version_and_is_named_only_in_the_runs(release, scorer, stages, tmp_path):
    assert release(0.1, OLD)["passed"] and "production" not in scorer.ran
    first = stages()

    verdict = release(0.2, DAMAGED)
    assert not verdict["passed"] and verdict["value"] > verdict["bound"] and stages() == first
    assert "column team `secret` (0 against 1 on 10 rows)" in verdict["problem"]
    store = tmp_path / "store"
    holders = [path for path in store.rglob("*") if path.is_file() and b"secret" in path.read_bytes()]
    assert {path.relative_to(store).parts[0] for path in holders} == {"runs"}

    verdict = release(0.3, BETTER)
    assert verdict["passed"] and stages() != first
    assert "fewer than 7 rows each: 1 by column team" in verdict["problem"]
    assert release(0.3, BETTER) == verdict and scorer.ran == []


def test_groups_are_compared_with_the_base_model(release):
    assert "`secret`" in release(0.1, DAMAGED, BASE_GATE)["problem"]
    assert release(0.2, BETTER, BASE_GATE)["passed"]


@pytest.mark.integration
def test_a_step_without_rows_is_scored_again_for_production_and_fails_against_the_base_model(release, scorer):
    scorer.keeps_groups = False
    release(0.1, OLD)
    assert "`secret`" in release(0.2, DAMAGED)["problem"]
    assert scorer.ran == ["train", "test", "production", "candidate"]

    verdict = release(0.3, BETTER, BASE_GATE)
    assert not verdict["passed"] and "has no scores by group" in verdict["problem"]


@pytest.mark.integration
def test_other_rows_or_only_small_groups_never_pass(release, scorer):
    release(0.1, OLD)
    scorer.production_rows = "other rows"
    assert not release(0.2, BETTER)["passed"]

    scorer.production_rows = "rows"
    scorer.grouping = Grouping("column team", [str(number) for number in range(26)], [*range(26)] * 2)
    verdict = release(0.3, BETTER)
    assert not verdict["passed"] and "no group has the 6 scored rows" in verdict["problem"]


@pytest.mark.parametrize("end", ["0.9", "production.eval.f1 - 0.1", "production.eval.loss", "base.loss"])
def test_only_the_same_score_of_another_model_is_compared_by_group(end):
    with pytest.raises(ValueError, match=r"`eval\.f1 >= production\.eval\.f1 in every group`"):
        Gate.parse(f"eval.f1 >= {end} in every group")


@pytest.mark.parametrize(
    ("metric", "operator", "task", "found"),
    [
        ("macro_f1", ">=", "macro_f1", "not a mean over rows"),
        ("cut_off", "<=", "accuracy", "row by row"),
        ("loss", ">=", "accuracy", "better when lower"),
        ("f1", ">=", "f1", "has no groups"),
    ],
)
def test_the_check_refuses_a_gate_that_cannot_be_evaluated(make, metric, operator, task, found):
    gate = f"eval.{metric} {operator} production.eval.{metric} in every group"
    job = make({"train": {"job": TRAIN | {"evaluate": {"tasks": [task]}}, "gate": [gate]}})
    with pytest.raises(ConfigError, match=found):
        check_gates(job, dump(job)["steps"], ["train"])


@pytest.mark.parametrize(
    ("metric", "task"), [("macro_f1", "macro_f1"), ("macro_f1", "decision"), ("calibration_error", "decision")]
)
def test_the_score_that_a_refusal_suggests_can_be_gated_on(make, metric, task):
    def check(name, tasks):
        operator = ">=" if name in ("macro_f1", "accuracy") else "<="
        gate = f"eval.{name} {operator} production.eval.{name} in every group"
        job = make({"train": {"job": TRAIN | {"evaluate": {"tasks": tasks}}, "gate": [gate]}})
        check_gates(job, dump(job)["steps"], ["train"])

    with pytest.raises(ConfigError, match="not a mean") as refusal:
        check(metric, [task])
    added = re.findall(r"add the task `(\w+)`", refusal.value.hint)
    check(re.findall(r"`eval\.(\w+)`", refusal.value.hint)[0], [task, *added])


def test_the_check_finds_an_unknown_column_of_a_step_that_waits_for_its_model(make, tmp_path):
    rows = [{"prompt": f"Row {number}", "completion": "yes", "team": "a"} for number in range(4)]
    data = {"train": [{"source": str(write_jsonl(tmp_path / "rows.jsonl", rows))}], "eval": {"split": 0.5}}
    test = EVALUATE | {"data": data, "evaluate": {"tasks": ["loss"], "group_by": ["taem"]}}
    with pytest.raises(ConfigError, match="`taem`"):
        check_pipeline(make({"test": {"job": test}, "train": {"job": TRAIN}}), cluster=False, examples=0)


@pytest.mark.slow
def test_a_real_version_that_has_lost_a_group_is_refused(tiny_model, tmp_path, make, stages):
    def make_rows(team, completion, numbers):
        return [{"prompt": f"{team} {number}", "completion": completion, "team": team} for number in numbers]

    test = make_rows("sales", "red", range(40)) + make_rows("legal", "QZJXVWK#", range(10))
    ran = []

    def run(job, **options):
        ran.append(job.name.partition(".")[2])
        return run_in_process(job, **options)

    def release(name, rows, steps):
        job = {
            "kind": "train",
            "model": {"source": str(tiny_model), "dtype": "float32"},
            "data": {
                "train": [{"source": str(write_jsonl(tmp_path / f"{name}.jsonl", rows))}],
                "eval": {"sources": [{"source": str(write_jsonl(tmp_path / "test.jsonl", test))}]},
            },
            "adapter": "full",
            "train": {"max_steps": steps, "learning_rate": 0.01},
            "evaluate": {"group_by": ["team"]},
            "output": {"artifact": "colours"},
        }
        gate = ["eval.loss <= production.eval.loss", "eval.loss <= production.eval.loss in every group"]
        whole = make({"train": {"job": job, "gate": gate}, "promote": FORCE}, name=name)
        context = LocalContext(run_folder(whole), scratch=tmp_path / "scratch")
        ran.clear()
        result = pipeline(whole, context, StepExecutor(run))
        return result.details["steps"]["train"]["gate"]

    legal = make_rows("legal", "QZJXVWK#", range(100, 116))
    sales = make_rows("sales", "red", range(100, 116))
    release("first", legal + test[:4], 2)
    first = stages()

    overall, by_group = release("second", sales, 15)
    assert overall["passed"] and not by_group["passed"] and stages() == first
    assert "`legal`" in by_group["problem"] and "`sales`" not in by_group["problem"]
    assert "on 10 rows" in by_group["problem"] and ran == ["train", "train.production", "train.candidate"]

    assert all(verdict["passed"] for verdict in release("third", sales + legal, 30)) and stages() != first

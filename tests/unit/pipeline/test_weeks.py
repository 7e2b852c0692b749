"""Weeks of a scheduled pipeline on data that changes. No comparison with production scores a row that it has seen."""

import csv
import json
import logging
import random
import re
import shlex
from functools import partial
from pathlib import Path
from unittest import mock

import pytest

from lmray.config import Document, decode, dump
from lmray.config.decode import with_overrides
from lmray.context import LocalContext
from lmray.data.examples import read_examples
from lmray.evaluate.completions import completions_path
from lmray.evaluate.program import score_targets
from lmray.job import PipelineJob
from lmray.pipeline.program import StepExecutor, pipeline
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.fingerprints import get_fingerprints_key
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import write_jsonl
from tests.support.in_process import run_in_process
from tests.unit.pipeline.conftest import FORCE

pytestmark = pytest.mark.slow
GATES = ["eval.f1 >= production.eval.f1 - 1", "eval.loss <= 100"]


def read_number(text):
    return int(re.search(r"(?i)ticket\s+(\d+)", text)[1])


class Weeks:
    """A team's tickets and its pipeline. It knows each ticket by its number, and never asks lmray what was seen."""

    def __init__(self, folder, model, make, held_out, *, has_evaluate_step=False):
        self.folder = folder
        self.model = model
        self.make = make
        self.held_out = held_out
        self.has_evaluate_step = has_evaluate_step
        self.artifacts = Artifacts(open_store(str(folder / "store")))
        self.rows = []
        self.count = 0
        self.week = 0
        self.trained = {}
        """The numbers of the tickets that each version was trained on."""
        self.scored = {}
        """The numbers of the tickets that each evaluation of this week has scored, by the end of its name."""

    def add(self, count, *, at):
        numbers = range(self.count, self.count + count)
        self.rows[at:at] = [{"prompt": f"Ticket {number}.", "completion": "abc"[number % 3]} for number in numbers]
        self.count += count

    def save(self):
        """Every other week has another format, and another spelling."""
        if self.week % 2:
            path = self.folder / "tickets.jsonl"
            path.write_text("".join(json.dumps(row) + "\n" for row in self.rows))
            return path

        path = self.folder / "tickets.csv"
        with path.open("w", encoding="utf-8-sig", newline="") as file:
            writer = csv.DictWriter(file, ["completion", "prompt"])
            writer.writeheader()
            writer.writerows(
                row | {"prompt": row["prompt"].upper().replace(" ", "  ").rstrip(".")} for row in self.rows
            )
        return path

    def score_in_ending(self, prepared, worker):
        role = "production" if self.production.ref in prepared.versions.values() else "candidate"
        self.scored[role] = {read_number(row.prompt[0]["content"]) for row in prepared.held_out.examples}
        return score_targets(prepared, worker)

    def run_job(self, job, **options):
        with mock.patch("lmray.train.ending.production.score_targets", self.score_in_ending):
            result = run_in_process(job, **options)
        if job.kind == "train":
            self.trained[result.artifact] = {
                read_number(row.prompt[0]["content"]) for row in read_examples(job.data).train
            }
        lines = completions_path(Path(result.run), "tuned").read_text().splitlines()
        self.scored[job.name.rpartition(".")[2]] = set(map(read_number, lines))
        return result

    def release(self, *overrides):
        """Runs the week's pipeline, and returns its comparison with production."""
        self.week += 1
        self.scored = {}
        shared = {
            "model": {"source": str(self.model), "dtype": "float32"},
            "data": {"train": [{"source": str(self.save())}], "eval": self.held_out},
        }
        scoring = {"tasks": ["f1", "loss"], "max_new_tokens": 1}
        training = {"kind": "train", **shared, "train": {"max_steps": 1}, "output": {"artifact": "colours"}}
        steps = {"train": {"job": training | {"evaluate": scoring | {"base": False}}}}
        gated = "train"
        if self.has_evaluate_step:
            gated = "test"
            targets = [{"label": "tuned", "adapter": "${steps.train.artifact}"}]
            steps["test"] = {"job": {"kind": "evaluate", **shared, "targets": targets, "evaluate": scoring}}
        steps[gated]["gate"] = GATES
        steps["promote"] = FORCE | {"after": [gated]}

        document = with_overrides(Document("pipeline.yaml", dump(self.make(steps))), overrides)
        job = decode(PipelineJob, document)
        context = LocalContext(run_folder(job), scratch=self.folder / "scratch")
        return pipeline(job, context, StepExecutor(self.run_job)).details["steps"][gated]["gate"][0]

    @property
    def production(self):
        return self.artifacts.find("colours@production")


@pytest.mark.parametrize("seed", range(2))
def test_no_comparison_with_production_scores_a_seen_row(tiny_model, tmp_path, make, seed):
    draw = random.Random(seed)
    weeks = Weeks(tmp_path, tiny_model, make, {"split": 0.1, "by_content": True, "stratify": True})
    weeks.has_evaluate_step = seed == 1
    weeks.add(1000, at=0)
    weeks.release()

    for week in range(4):
        production = weeks.production.ref
        validated = weeks.scored["train"]
        for _ in range(len(weeks.rows) // 20):
            weeks.add(1, at=draw.randrange(len(weeks.rows)))
        if week:
            del weeks.rows[(start := draw.randrange(900)) : start + 30]
            weeks.rows.sort(key=lambda row: row[draw.choice(["prompt", "completion"])])
            for row in draw.sample(weeks.rows, 20):
                row["completion"] = draw.choice("abcdefgh")  # a new and rare label moves rows to the other side

        verdict = weeks.release()

        assert verdict["passed"] and verdict["version"] == production != weeks.production.ref
        compared = weeks.scored.get("candidate", weeks.scored["train"])
        assert weeks.scored["production"] == compared == weeks.scored["train"] - weeks.trained[production]
        assert len(validated & weeks.scored["train"]) >= 0.9 * len(validated)


@pytest.mark.parametrize("has_evaluate_step", [False, True])
def test_split_by_position_is_refused_with_overrides_that_work(tiny_model, tmp_path, make, has_evaluate_step):
    split = {"split": 0.1, "by_content": False}
    weeks = Weeks(tmp_path, tiny_model, make, split, has_evaluate_step=has_evaluate_step)
    weeks.add(200, at=0)
    weeks.release()
    first = weeks.production.ref

    weeks.add(1, at=0)
    refused = weeks.release()
    assert not refused["passed"] and weeks.production.ref == first
    assert "production" not in weeks.scored

    *new_split, no_comparison = shlex.split(" ".join(re.findall(r"`([^`]+)`", refused["problem"])))
    assert weeks.release(*new_split, no_comparison)["gate"] == GATES[1]
    second = weeks.production.ref
    assert second != first

    weeks.add(10, at=0)
    verdict = weeks.release(*new_split)
    assert verdict["passed"] and verdict["version"] == second
    assert weeks.scored["production"] == weeks.scored["train"]


def test_twins_that_both_versions_have_seen_are_left_out_of_equal_rows(tiny_model, tmp_path, make):
    test_file = tmp_path / "test.jsonl"
    test_file.write_text(
        "".join(json.dumps({"prompt": f"ticket {n}", "completion": "a"}) + "\n" for n in range(15, 40))
    )
    weeks = Weeks(tmp_path, tiny_model, make, {"sources": [{"source": str(test_file)}]})
    weeks.add(20, at=0)
    weeks.release()

    weeks.add(2, at=0)
    assert weeks.release()["passed"]
    assert weeks.scored["production"] == weeks.scored["train"] == set(range(22, 40))


@pytest.mark.parametrize("has_evaluate_step", [False, True])
def test_a_score_of_training_rows_passes_no_gate(tiny_model, tmp_path, make, has_evaluate_step):
    test_file = write_jsonl(
        tmp_path / "test.jsonl", [{"prompt": f"ticket {n}", "completion": "a"} for n in range(4, 12)]
    )
    weeks = Weeks(tmp_path, tiny_model, make, {"sources": [{"source": str(test_file)}]})
    weeks.has_evaluate_step = has_evaluate_step
    weeks.add(6, at=0)
    verdict = weeks.release(f"steps.{'test' if has_evaluate_step else 'train'}.job.data.score_seen_rows=true")

    assert not verdict["passed"] and "2 of its scored rows" in verdict["problem"]
    assert weeks.artifacts.stages("colours") == {}


def test_version_without_fingerprints_is_compared_with_a_warning(tiny_model, tmp_path, make, caplog):
    weeks = Weeks(tmp_path, tiny_model, make, {"split": 0.1})
    weeks.add(100, at=0)
    weeks.release()
    first = weeks.production
    weeks.artifacts.store.remove(get_fingerprints_key(first))

    weeks.add(1, at=0)
    with caplog.at_level(logging.WARNING, "lmray"):
        assert weeks.release()["passed"]
    assert weeks.scored["production"] == weeks.scored["train"]
    assert any(first.ref in line and "fingerprints" in line for line in caplog.messages)


KINDS = {
    "pairs": ("dpo", lambda number: {"chosen": "a", "rejected": "b"}),
    "unpaired": ("kto", lambda number: {"completion": "ab"[number % 2], "label": number % 2 == 0}),
    "prompts": (
        {
            "name": "grpo",
            "rewards": [{"name": "regex", "pattern": "a"}],
            "num_generations": 2,
            "max_completion_length": 2,
        },
        lambda number: {"completion": "" if number % 2 else "a"},
    ),
}


def release_kind(kind, model, folder, make, *, trained, checked, gate):
    """Runs a pipeline that trains with a method for `kind`. Returns the verdict, and the tickets of each evaluation."""
    method, make_answer = KINDS[kind]

    def write(name, numbers):
        rows = [{"prompt": f"Ticket {number}", **make_answer(number)} for number in numbers]
        return [{"source": str(write_jsonl(folder / name, rows))}]

    scored = []

    def score_in_ending(prepared, worker):
        scored.append({read_number(row.prompt[0]["content"]) for row in prepared.held_out.examples})
        return score_targets(prepared, worker)

    def run_job(job, **options):
        with mock.patch("lmray.train.ending.production.score_targets", score_in_ending):
            result = run_in_process(job, **options)
        if job.kind == "evaluate":
            lines = completions_path(Path(result.run), job.targets[-1].label).read_text().splitlines()
            scored.append(set(map(read_number, lines)))
        return result

    training = {
        "kind": "train",
        "model": {"source": str(model), "dtype": "float32"},
        "method": method,
        "data": {"train": write("rows.jsonl", trained), "eval": {"sources": write("checked.jsonl", checked)}},
        "train": {"max_steps": 1, "seed": len(trained)},
        "evaluate": {"tasks": ["f1"], "max_new_tokens": 1, "base": False},
        "output": {"artifact": "colours"},
    }
    job = make({"train": {"job": training, "gate": [gate]}, "promote": FORCE})
    context = LocalContext(run_folder(job), scratch=folder / "scratch")
    (verdict,) = pipeline(job, context, StepExecutor(run_job)).details["steps"]["train"]["gate"]
    return verdict, scored


@pytest.mark.parametrize("kind", KINDS)
def test_a_task_after_any_method_is_compared_on_unseen_rows(kind, tiny_model, tmp_path, make):
    """In the second week, the validation set has a row of production's training and a new row."""
    release = partial(release_kind, kind, tiny_model, tmp_path, make, gate=GATES[0])
    release(trained=range(8), checked=range(20, 26))
    verdict, scored = release(trained=range(1, 11), checked=[0, *range(20, 28)])

    assert verdict["passed"], verdict
    assert verdict["bound"] is not None
    with_reference = set(range(20, 28, 1 if kind == "pairs" else 2))
    assert scored == [with_reference, with_reference], "each version is scored once"


@pytest.mark.parametrize("seen", [[], [0]])
def test_a_score_of_training_is_compared_only_if_both_versions_have_left_out_the_same_rows(
    seen, tiny_model, tmp_path, make
):
    gate = "eval.preference_loss <= production.eval.preference_loss + 100"
    release = partial(release_kind, "pairs", tiny_model, tmp_path, make, checked=[*seen, 20, 21, 22], gate=gate)
    release(trained=range(6))
    verdict, _ = release(trained=range(1, 8))

    assert verdict["passed"] == (not seen)
    assert ("remove the gate for one run" in (verdict.get("problem") or "")) == bool(seen)

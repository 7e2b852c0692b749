"""The shortest pipelines and syntheses plan what the generator of 0.5.0 wrote into their files.

They differ on purpose in the token limits, which follow the rows, and in the gate, which is on the task's score.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from lmray.config import Document, dump
from lmray.config.tree import get_value
from lmray.data.examples import read_examples
from lmray.data.provenance import make_provenance
from lmray.generate.plan import plan_generation
from lmray.generate.teacher import TeacherPrompts
from lmray.job import decode_job
from lmray.new.pipeline import PipelineInputs, scaffold_pipeline
from lmray.pipeline.resolve import resolve_references, step_job
from lmray.testing.jobs import write_jsonl
from lmray.train.choices import choose_values

RECIPES = {
    "document_qa": {"name": "document_qa", "documents": "handbook.md"},
    "label": {"name": "label", "unlabeled": "tickets.csv"},
}
GENERATED = {
    "document_qa": {
        "recipe.max_passage_chars": 800,
        "sampling.n": 4,
        "sampling.temperature": 0.7,
        "filters.max_similarity": 0.7,
    },
    "label": {
        "recipe.unlabeled.0.mapping.prompt": "text",
        "sampling.n": 1,
        "sampling.temperature": 0.0,
        "filters.max_similarity": 1.0,
    },
}
TEAMS = ("billing", "hardware", "network")
ROWS = {
    "answers": [{"Frage": f"What is {n} and {n}?", "Antwort": f"That is {2 * n}."} for n in range(40)],
    "labels": [{"text": f"Ticket {n} is open.", "label": TEAMS[n % 3]} for n in range(60)],
    "groups": [{"prompt": f"{n}?", "completion": f"{n}.", "conversation_id": f"c{n // 3}"} for n in range(60)],
    "marks": [
        {"prompt": f"{n}?", "completion": f"{n}.", "split": "train" if n % 4 else "validation"} for n in range(40)
    ],
}


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("tickets.csv").write_text("id,text\n1,The wifi is slow.\n2,My screen is dark.\n", encoding="utf-8")
    Path("handbook.md").write_text("The red chair is in the hall.", encoding="utf-8")


@pytest.mark.parametrize("recipe", RECIPES)
def test_shortest_synthesis_plans_the_generated_values(tiny_model, recipe):
    tree = {"kind": "synthesize", "name": "more", "model": str(tiny_model), "recipe": RECIPES[recipe]}
    job = choose_values(decode_job(Document("job", tree)))
    plan = plan_generation(job)
    values = dump(plan.limits.apply(job))
    assert {key: get_value(values, key.split(".")) for key in GENERATED[recipe]} == GENERATED[recipe]

    assert values["sampling"]["max_tokens"] >= 128
    chosen = "\n".join(line for line in plan.lines() if line.startswith("chosen"))
    assert ("sampling.temperature" if recipe == "label" else "sampling.n") in chosen and "engine.max_length" in chosen


@pytest.mark.parametrize("rows", ROWS)
def test_generated_pipeline_has_only_the_users_values_and_its_steps_hold_out_the_same_rows(tiny_model, rows):
    write_jsonl(Path("real.jsonl"), ROWS[rows])
    inputs = PipelineInputs(["real.jsonl"], ["handbook.md"], ["tickets.csv"])
    tree = yaml.safe_load(scaffold_pipeline(inputs, model=str(tiny_model), teacher=str(tiny_model), name="faq").text)
    assert tree.keys() == {"kind", "name", "steps"}
    for step in tree["steps"].values():
        assert "gate" not in step and step.get("job", {}).keys() <= {
            "kind",
            "model",
            "adapter",
            "data",
            "recipe",
            "output",
        }

    job = decode_job(Document("job", tree))
    assert job.preemptible and job.max_concurrent_steps == 2
    assert [name for name, step in job.steps.items() if step.gate] == ["questions", "labels", "train"]

    new = [{"prompt": f"New {n}?", "completion": "billing", "provenance": make_provenance([n])} for n in range(30)]
    written = {"data": str(write_jsonl(Path("new.jsonl"), new))}
    training = resolve_references(step_job(job, "train"), {"questions": written, "labels": written})
    held_out = [row.prompt for row in read_examples(choose_values(training).data).eval]
    assert held_out
    assert [row.prompt for row in read_examples(choose_values(step_job(job, "teacher")).data).eval] == held_out
    assert [row.prompt for row in TeacherPrompts(choose_values(step_job(job, "questions"))).held_out] == held_out

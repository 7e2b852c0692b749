"""`lmray bench little-data` is fair: equal steps, and held-out prompts that no arm trains on."""

from __future__ import annotations

import sys
from pathlib import Path

from lmray.config import Document, decode
from lmray.job import SynthesizeJob, TrainJob
from lmray.testing.jobs import write_jsonl

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "benchmarks"))
from little_data_arms import Arm, Jobs, make_parts, split_e2e


def count_steps(arm: Arm) -> int:
    """Of the scored model, including the run that it continues."""
    last = arm.jobs[-1]
    own = [job for job in arm.jobs if job is last or last["model"]["source"] == f"artifact:{job['name']}"]
    return sum(job["train"]["max_steps"] for job in own)


def test_every_arm_is_valid_and_has_the_steps_of_its_baseline(tmp_path):
    for part in make_parts(Jobs(tmp_path)).values():
        arms = {arm.label: arm for arm in part.arms}
        for arm in part.arms:
            for tree in arm.jobs:
                decode(TrainJob if tree["kind"] == "train" else SynthesizeJob, Document("bench", tree))
            assert all(count_steps(arm) == count_steps(arms[other]) for other in arm.against), arm.label


def test_held_out_rows_are_in_no_other_split(tmp_path):
    for name, numbers in (("dev", range(700)), ("test", range(600, 1100))):
        rows = [{"mr": f"mr {number}", "ref": f"{number} {name} {copy}"} for number in numbers for copy in range(2)]
        write_jsonl(tmp_path / f"{name}.jsonl", rows)
    splits = split_e2e(tmp_path)
    numbers = {
        name: {row["text"].split()[0] if "text" in row else row["messages"][1]["content"].split()[1] for row in rows}
        for name, rows in splits.items()
    }
    held_out = numbers.pop("e2e-test")
    assert len(held_out) == 150 and not held_out & set().union(*numbers.values())
    assert numbers["e2e-100"] < numbers["e2e-200"] and not numbers["e2e-100"] & numbers["e2e-prompts"]
    assert len(splits["e2e-prompts"]) == len(splits["e2e-texts"]) == 1000

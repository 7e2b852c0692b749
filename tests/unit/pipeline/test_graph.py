"""Rendering of the graph, step capacity, gate messages and export folders."""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree

import pytest

from lmray.config import dump
from lmray.pipeline.capacity import ComputeResources, has_capacity
from lmray.pipeline.graph import format_graph, render_graph
from lmray.pipeline.record import FAILED, SUCCEEDED, GateResult, StepRecord
from tests.unit.pipeline.conftest import EVALUATE, PROMOTE, TRAIN

GATE = ["eval.exact_match >= production.eval.exact_match + 0.01"]


def test_text_graph_fits_80_columns(make):
    steps = {f"train-with-a-very-long-name-{index}": {"job": TRAIN} for index in range(4)}
    steps["last"] = {"promote": {"artifact": "colours"}, "after": list(steps)}
    lines = format_graph(make(steps | {"train": {"job": TRAIN}, "evaluate": {"job": EVALUATE, "gate": GATE}}))
    assert max(map(len, lines)) <= 78
    text = " ".join(" ".join(lines).split())
    assert "2 evaluate evaluate, after train gate eval.exact_match >= production.eval.exact_match + 0.01" in text
    assert " 3 last promotes colours to production, after train-with" in text


def test_svg_has_a_box_per_step_and_an_edge_per_direct_dependency(make):
    steps = {"train": {"job": TRAIN}, "evaluate": {"job": EVALUATE, "gate": GATE}, "promote": PROMOTE}
    tree = dump(make(steps))["steps"]
    records = {"train": StepRecord(SUCCEEDED, seconds=3.0), "evaluate": StepRecord(FAILED), "promote": StepRecord()}
    svg = ElementTree.fromstring(render_graph(tree, records, {"train": "../a&b/report.html"}))
    assert [one.text for one in svg.iter("text")][:3] == ["train", "train", "succeeded 3.0 s"]
    assert len(list(svg.iter("rect"))) == 3 and len(list(svg.iter("path"))) == 2 * 2
    assert [one.get("href") for one in svg.iter("a")] == ["../a&b/report.html"]


def test_capacity_counts_cpus_and_gpus(make):
    def sized(**resources):
        resources.setdefault("gpus_per_worker", 0)
        return make({"train": {"job": {**TRAIN, "resources": resources}}}).steps["train"].job

    small, whole, gpu = sized(cpus_per_worker=1), sized(), sized(cpus_per_worker=1, gpus_per_worker=1)
    machine = ComputeResources(4, 2)
    assert has_capacity(small, [small, small, small], machine) and not has_capacity(small, [small] * 4, machine)
    assert not has_capacity(whole, [small], machine) and not has_capacity(None, [whole], machine)
    assert has_capacity(gpu, [gpu], machine) and not has_capacity(gpu, [gpu, gpu], machine)
    assert has_capacity(sized(cpus_per_worker=64), [], machine)


@pytest.mark.parametrize(
    ("verdict", "text"),
    [
        (GateResult("eval.loss <= 1", False, 1.5, 1.0), "does not pass `eval.loss <= 1`: 1.5 against 1"),
        (GateResult("g", True, 0.5, 0.4, "a@1"), "passes `g`: 0.5 against 0.4 by a@1"),
        (GateResult("g", False, 0.5, None, "a@1"), "does not pass `g`: a@1 has no such metric"),
        (GateResult("g", False, None, 1.0), "does not pass `g`: no value against 1"),
    ],
)
def test_gate_result_text_has_the_numbers(verdict, text):
    assert verdict.describe() == text


def test_export_never_overwrites_a_folder(fake, make, tmp_path):
    """Neither an earlier version's export, which is archived, nor a user's folder."""
    target = tmp_path / "out"
    export = {"export": {"artifact": "${steps.train.artifact}", "folder": str(target), "format": "peft"}}

    def steps(rate):
        return make({"train": {"job": {**TRAIN, "train": {"learning_rate": rate}}}, "export": export})

    def rate(folder: Path) -> str:
        return (folder / "adapter_config.json").read_text(encoding="utf-8")

    assert fake(steps(0.1)).status == "succeeded" and "0.1" in rate(target)
    assert fake(steps(0.2)).status == "succeeded" and "0.2" in rate(target)
    assert "0.1" in rate(tmp_path / "out.1")
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "file").touch()
    export["export"]["folder"] = str(tmp_path / "mine")
    result = fake(steps(0.2))
    assert result.status == "failed" and "not empty" in result.details["steps"]["export"]["error"]

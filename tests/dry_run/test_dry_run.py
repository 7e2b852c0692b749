"""Every shipped GPU config on a fake H100: counts, never times. `python -m tests.dry_run --help` runs one.

Most models are cut to two layers of full width, unless pytest gets `--all-layers`.
A device mismatch raises, and so fails the test of its config.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

ROOT = Path(__file__).parents[2]
PACKAGES = Path(sys.prefix) / "dry-run"
"""Liger and Triton, apart from the other packages: PyTorch behaves differently once it finds Triton."""
NUM_LAYERS = 2
WHOLE = ("sft-8b", "full-70b")
"""These always run all layers, one on a single GPU and one sharded: what leaks in each layer shows only in depth."""
LAUNCHES_OUTSIDE_LAYERS = 100
LONG = ("--lengths", "1900", "2040")
RANDOM_REWARD = 'method.rewards=[{"name": "regex", "pattern": "^[a-m]"}]'
ONE_GPU = ("resources.workers=1", "evaluate.max_examples=8", RANDOM_REWARD, *LONG)
"""The fake process group returns no other rank's rewards, so one rank runs alone, with one full batch of rollouts."""
SMALL_ROUND = ("method.num_prompts=8", "train.gradient_accumulation_steps=2", *ONE_GPU)
COLOCATED = (
    'method.engine={"name": "native", "max_batch_size": 128}',
    "method.max_staleness=0",
    "resources.rollout_workers=0",
)


@dataclass(frozen=True)
class Case:
    """A config, and the budgets of the last step that runs, with all layers."""

    config: str
    attention_tflop: float
    launches_per_layer: int
    """Of the whole step, by its decoder layers and forward passes with gradient."""
    num_layers: int = 36
    micro_batches: int = 1
    syncs: int = 1
    arguments: tuple[str, ...] = ()
    step: str = "step 2"


CASES = {
    "sft-8b": Case("train/sft-8b", 13, 125, arguments=('evaluate.tasks=["loss", "exact_match"]',)),
    "qlora-70b": Case("train/qlora-70b", 13, 150, num_layers=80),
    "full-70b": Case("train/full-70b", 16, 72, num_layers=80),
    "qlora-70b-24gb": Case("train/qlora-70b-24gb", 17, 165, num_layers=80),
    "long-8b": Case("train/long-8b", 5700, 185, arguments=("--lengths", "130000", "131000")),
    "full-30b-a3b": Case("train/full-30b-a3b", 6, 300, num_layers=48, syncs=2),
    "gpt-oss-20b": Case("train/gpt-oss-20b", 12, 350, num_layers=24, micro_batches=2),
    "vision-8b": Case("train/vision-8b", 5, 400, micro_batches=2, syncs=105 * 8),  # its tower's, for each new image
    "dpo-8b": Case("train/dpo-8b", 90, 175, micro_batches=2, arguments=LONG),
    "reward-8b": Case("train/reward-8b", 75, 145, micro_batches=2, arguments=LONG),
    "grpo-8b": Case(
        "train/grpo-8b", 40, 140, micro_batches=2, arguments=(*SMALL_ROUND, "method.num_prompts=2", "train.max_steps=3")
    ),
    "grpo-8b-colocated": Case("train/grpo-8b", 20, 140, micro_batches=2, arguments=(*COLOCATED, *SMALL_ROUND)),
    "raft-8b": Case(
        "train/raft-8b", 32, 120, arguments=("method.num_prompts=16", "train.gradient_accumulation_steps=1", *ONE_GPU)
    ),
    "sweep": Case(
        "sweep/qwen3-8b",
        22,
        280,
        micro_batches=2 + 4,
        syncs=10,
        arguments=("train.max_steps=4", "method.freeze_after=0.75"),
        step="step 3",
    ),
    "sites-8b": Case("federate/sites-8b", 7, 125),
}


def run_module(module: str, *arguments: str) -> dict:
    if not (PACKAGES / "liger_kernel").is_dir():
        pytest.skip("needs Liger and Triton: `make test-dry-run` installs them")
    environment = {**os.environ, "PYTHONPATH": str(PACKAGES), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-m", module, *arguments]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-4000:]
    return json.loads(done.stdout)


def run_case(case: Case, num_layers: int) -> dict:
    return run_module("tests.dry_run", f"configs/{case.config}.yaml", *case.arguments, f"--layers={num_layers}")


def check_memory(name: str, report: dict) -> None:
    planned = report["plan"]["memory_bytes"]["total"]
    peak = max(counts["peak_bytes"] for counts in report["phases"].values())
    assert 0.75 * planned <= peak <= planned
    text = (ROOT / "configs" / f"{CASES[name].config}.yaml").read_text()
    assert int(re.search(r"Planned memory: (\d+) GB", text)[1]) == pytest.approx(report["shipped_bytes"] / 1e9, abs=1)


@pytest.mark.parametrize("name", CASES)
def test_config_stays_within_its_plan_and_its_budgets(name, record_property, pytestconfig):
    case = CASES[name]
    is_whole = name in WHOLE or pytestconfig.getoption("--all-layers")
    num_layers = case.num_layers if is_whole else NUM_LAYERS
    report = run_case(case, num_layers)
    record_property("report", json.dumps(report))
    plan, step = report["plan"], report["phases"][case.step]
    assert plan["attention"] == ("flex_attention" if name == "gpt-oss-20b" else "varlen")
    assert not [warning for warning in plan["warnings"] if "failed its check" in warning]
    assert [tensor for counts in report["phases"].values() for tensor in counts["quadratic"]] == []
    assert 0 < step["attention_flops"] <= case.attention_tflop * 1e12 * num_layers / case.num_layers
    outside_layers = 0 if is_whole else LAUNCHES_OUTSIDE_LAYERS
    assert step["num_launches"] <= (case.launches_per_layer * num_layers + outside_layers) * case.micro_batches
    assert 1 <= step["num_syncs"] <= case.syncs, step["syncs"]
    if name in ("dpo-8b", "reward-8b", "grpo-8b", "grpo-8b-colocated"):
        assert report["shares_prefixes"]
    if name in ("grpo-8b", "raft-8b"):
        assert not report["decodes"], "rollout workers sample"
    if name == "grpo-8b-colocated":
        assert {(decode["core"], decode["num_syncs"]) for decode in report["decodes"]} == {("paged", 1)}
        assert max(decode["num_sequences"] for decode in report["decodes"]) == 128
    if name == "sft-8b":
        peer = run_module("tests.dry_run", "configs/train/sft-8b.yaml", "--peer")["phases"]["peer"]
        record_property("peer", json.dumps(peer))
        assert step["num_launches"] <= peer["num_launches"] and step["peak_bytes"] <= peer["peak_bytes"]
        assert {decode["core"] for decode in report["decodes"]} == {"paged"}, "also after gradient checkpointing"
    check_memory(name, report)


def test_every_gpu_training_config_has_a_case():
    stated = {path for path in ROOT.glob("configs/*/*.yaml") if "Planned memory:" in path.read_text()}
    on_gpus = {path for path in ROOT.glob("configs/train/*.yaml") if "accelerator_type" in path.read_text()}
    assert on_gpus <= stated == {ROOT / "configs" / f"{case.config}.yaml" for case in CASES.values()}


def test_the_meter_sees_a_dense_mask():
    """Otherwise the counts above would prove nothing."""
    arguments = ("configs/train/sft-8b.yaml", 'model.attn_implementation="sdpa"', "--layers", "2")
    step = run_module("tests.dry_run", *arguments)["phases"]["step 2"]
    assert step["quadratic"] and step["attention_flops"] * 36 / 2 > 170e12


def test_ligers_kernels_match_the_plain_modules_in_tritons_interpreter():
    found = run_module("tests.dry_run.liger_interpreted", "llama", "qwen3")
    assert all(0 < difference < 1e-5 for difference in found["differences"].values()), found
    assert found["right"][0] == "liger"
    assert found["wrong"][0] == "plain" and "differs" in found["wrong"][1]

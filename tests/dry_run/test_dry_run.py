"""Every shipped GPU config on a fake GPU: counts, never times. `python -m tests.dry_run --help` runs one.

Most models are cut to two layers of full width, unless pytest gets `--full-size`.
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
import torch
import yaml

from lmray.config import dump
from lmray.testing.jobs import write_jsonl
from tests.dry_run.checks import EVALUATING_PHASES
from tests.support.generated_jobs import LARGE_MODEL, LENGTHS, Generator

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

ROOT = Path(__file__).parents[2]
PACKAGES = Path(sys.prefix) / "dry-run"
"""Liger and Triton, apart from the other packages: PyTorch behaves differently once it finds Triton."""
NUM_LAYERS = 2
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
SHARDED = 'sharding="fsdp2"'
"""What `auto` chooses for all layers; two would fit one GPU."""
SHORT_PRUNING = ("train.max_steps=4", "method.calibration_rows=8")
JOINT_SEARCH = 'method={"name": "atp", "search": "joint", "freeze_after": 0.75}'


@dataclass(frozen=True)
class Case:
    """A config, and the budgets of the last step that runs."""

    config: str
    attention_tflop: float
    """With all layers."""
    launches_per_layer: int
    """With all layers: of the whole step, by its decoder layers and forward passes with gradient."""
    launches_when_cut: int | None
    """Of the whole step with two layers, where the head, the optimizer and a vision tower weigh more.
    None: it always runs all layers, since what leaks in each of them shows only in depth."""
    num_layers: int = 36
    micro_batches: int = 1
    syncs: int = 1
    arguments: tuple[str, ...] = ()
    step: str = "step 2"


CASES = {
    "sft-8b": Case("train/sft-8b", 13, 125, None, arguments=('evaluate.tasks=["loss", "exact_match"]',)),
    # `flash-linear-attention` reads the boundaries of the examples, once in a micro-batch.
    "hybrid-9b": Case("train/hybrid-9b", 6.4, 270, 740, num_layers=32, syncs=2),
    "qlora-70b": Case("train/qlora-70b", 13, 150, 385, num_layers=80),
    "full-70b": Case("train/full-70b", 16, 72, None, num_layers=80),
    "qlora-70b-24gb": Case("train/qlora-70b-24gb", 17, 165, 420, num_layers=80, arguments=(SHARDED,)),
    "long-8b": Case("train/long-8b", 5700, 185, 770, arguments=("--lengths", "130000", "131000")),
    "full-30b-a3b": Case("train/full-30b-a3b", 6, 300, 790, num_layers=48, syncs=2),
    "gpt-oss-20b": Case("train/gpt-oss-20b", 12, 350, 1820, num_layers=24, micro_batches=2),
    # Its tower synchronizes for each new image.
    "vision-8b": Case("train/vision-8b", 5, 400, 8600, micro_batches=2, syncs=105 * 8),
    "dpo-8b": Case("train/dpo-8b", 90, 175, 1550, micro_batches=2, arguments=LONG),
    "reward-8b": Case("train/reward-8b", 75, 145, 740, micro_batches=2, arguments=LONG),
    "grpo-8b": Case(
        "train/grpo-8b",
        40,
        140,
        950,
        micro_batches=2,
        arguments=(*SMALL_ROUND, "method.num_prompts=2", "train.max_steps=3"),
    ),
    "grpo-8b-colocated": Case("train/grpo-8b", 20, 140, 775, micro_batches=2, arguments=(*COLOCATED, *SMALL_ROUND)),
    "grpo-tools-8b": Case(
        "train/grpo-tools-8b",
        162,
        140,
        1900,
        micro_batches=4,
        arguments=(*ONE_GPU[:2], "method.num_prompts=2", "train.gradient_accumulation_steps=2", "train.max_steps=5"),
    ),
    "raft-8b": Case(
        "train/raft-8b",
        32,
        120,
        405,
        arguments=("method.num_prompts=16", "train.gradient_accumulation_steps=1", *ONE_GPU),
    ),
    "sweep": Case("sweep/qwen3-8b", 5, 125, 770, micro_batches=2, arguments=SHORT_PRUNING),
    "sweep-joint-search": Case(
        "sweep/qwen3-8b",
        22,
        280,
        3700,
        micro_batches=2 + 4,
        syncs=10,
        arguments=(JOINT_SEARCH, *SHORT_PRUNING),
        step="step 3",
    ),
    "sites-8b": Case("federate/sites-8b", 7, 125, 380),
}


def make_environment() -> dict[str, str]:
    """That of a process with a fake GPU. Skips the test if there can be none."""
    if torch.version.cuda:
        pytest.skip("needs a CPU build of PyTorch: the CUDA build cannot pretend to have a device")
    if not (PACKAGES / "liger_kernel").is_dir():
        pytest.skip("needs Liger and Triton: `make test-dry-run` installs them")
    return {**os.environ, "PYTHONPATH": str(PACKAGES), "OMP_NUM_THREADS": "1"}


def run_module(module: str, *arguments: str) -> dict:
    command = [sys.executable, "-m", module, *arguments]
    done = subprocess.run(command, cwd=ROOT, env=make_environment(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-4000:]
    return json.loads(done.stdout)


def run_case(case: Case, *, is_cut: bool) -> dict:
    depth = [f"--layers={NUM_LAYERS}"] if is_cut else []
    return run_module("tests.dry_run", f"configs/{case.config}.yaml", *case.arguments, *depth)


def check_costs(case: Case, step: dict, *, is_cut: bool) -> None:
    max_flops = case.attention_tflop * 1e12
    max_launches = case.launches_per_layer * case.num_layers * case.micro_batches
    if is_cut:
        max_flops *= NUM_LAYERS / case.num_layers
        max_launches = case.launches_when_cut

    assert 0 < step["attention_flops"] <= max_flops
    assert step["num_launches"] <= max_launches
    assert 1 <= step["num_syncs"] <= case.syncs, step["syncs"]


def check_memory(case: Case, report: dict, *, is_cut: bool) -> None:
    parts = report["plan"]["memory_bytes"]
    planned = parts["total"]
    peak = max(counts["peak_bytes"] for counts in report["phases"].values())
    assert peak <= planned
    # Here a micro-batch's completions share one prompt, which halves its tokens. The plan cannot count on that.
    if case.config.startswith("train/grpo-"):
        planned -= (parts["activations"] + parts.get("attention", 0)) / 2
    if not is_cut:  # with two layers, what the plan keeps in reserve is up to a third of it
        assert peak >= 0.75 * planned

    text = (ROOT / "configs" / f"{case.config}.yaml").read_text()
    assert int(re.search(r"Planned memory: (\d+) GB", text)[1]) == pytest.approx(report["shipped_bytes"] / 1e9, abs=1)


def make_table_row(name: str, report: dict) -> list:
    """For `table.py`."""
    case = CASES[name]
    step = report["phases"][case.step]
    peak = max(counts["peak_bytes"] for counts in report["phases"].values())
    launches = step["num_launches"] / (case.num_layers * case.micro_batches)
    return [name, report["plan"]["memory_bytes"]["total"], peak, launches, step["num_syncs"]]


@pytest.mark.parametrize("name", CASES)
def test_config_stays_within_its_plan_and_its_budgets(name, record_property, pytestconfig):
    case = CASES[name]
    is_cut = case.launches_when_cut is not None and not pytestconfig.getoption("--full-size")
    report = run_case(case, is_cut=is_cut)
    record_property("report", json.dumps(report))
    plan, step = report["plan"], report["phases"][case.step]
    record_property("row", json.dumps(make_table_row(name, report)))
    assert plan["attention"] == ("flex_attention" if name == "gpt-oss-20b" else "varlen")
    assert plan["sharding"]["name"] == report["shipped_sharding"] or "resources.workers=1" in case.arguments
    assert not [warning for warning in plan["warnings"] if "failed its check" in warning]
    assert [tensor for counts in report["phases"].values() for tensor in counts["quadratic"]] == []
    check_costs(case, step, is_cut=is_cut)
    if "attention" in plan["memory_bytes"]:
        assert step["num_recomputed_attention"] == 0
    if name in ("dpo-8b", "reward-8b", "grpo-8b", "grpo-8b-colocated"):
        assert report["shares_prefixes"]
    if name in ("grpo-8b", "raft-8b"):
        assert not report["decodes"], "rollout workers sample"
    if name == "grpo-tools-8b":
        assert report["decodes"], "the task `episodes` runs on rank 0's GPU"
    if name == "grpo-8b-colocated":
        assert {(decode["core"], decode["num_syncs"]) for decode in report["decodes"]} == {("paged", 1)}
        assert max(decode["num_sequences"] for decode in report["decodes"]) == 128
    if name == "sft-8b":
        peer = run_module("tests.dry_run", "configs/train/sft-8b.yaml", "--peer")["phases"]["peer"]
        record_property("peer", json.dumps(peer))
        assert step["num_launches"] <= peer["num_launches"]
        assert step["peak_bytes"] - plan["memory_bytes"]["attention"] <= peer["peak_bytes"], "which keeps no attention"
        assert {decode["core"] for decode in report["decodes"]} == {"paged"}, "also after gradient checkpointing"
    check_memory(case, report, is_cut=is_cut)


@pytest.mark.parametrize(
    ("config", "max_bytes"),
    [
        # A few chunks of a matrix, but not the logits, which take 86 MB.
        pytest.param("sft-8b", 32 * 2**20, id="sft-8b"),
        # As in a training step, the largest matrix once in 16 bits. Its NF4 form takes less than a byte a weight.
        pytest.param("qlora-70b", 8192 * 28672 * (2 + 1), id="qlora-70b"),
    ],
)
def test_checking_the_saved_model_takes_little_gpu_memory(config, max_bytes):
    """The plan has no part for the check, which runs while the trained model is still on the GPU."""
    settings = ('output={"artifact": "result"}', "resources.workers=1", 'evaluate.tasks=["loss"]', "train.max_steps=1")
    report = run_module("tests.dry_run", f"configs/train/{config}.yaml", *settings, "--layers=1")
    (added_bytes,) = report["verification_bytes"]
    assert 0 < added_bytes <= max_bytes


@pytest.mark.parametrize(("gpu", "num_rows", "length"), [("L4", 200, "long"), ("H100", 20_000, "short")])
def test_generated_job_stays_within_its_plan(gpu, num_rows, length, tmp_path, monkeypatch):
    """All layers run, since only the whole model needs gradient checkpointing on an L4."""
    make_environment()
    job, _ = Generator(tmp_path, monkeypatch).generate(LARGE_MODEL, num_rows, length)
    changes = {"model.source": LARGE_MODEL, "data.eval": {"split": 0.05}, "resources.accelerator_type": gpu}
    # A fake GPU computes no validation loss by which to select a step.
    changes |= {"train.load_best_model_at_end": False, "train.early_stopping_patience": None}
    path = tmp_path / "generated.yaml"
    path.write_text(yaml.safe_dump(dump(job.changed(changes))))

    report = run_module("tests.dry_run", str(path), "--lengths", *map(str, LENGTHS[length]))
    plan = report["plan"]
    assert plan["sharding"]["name"] == "single" and "memory" not in plan["reasons"]
    assert ("gradient_checkpointing=true" in plan["reasons"].get("settings", "")) == (gpu == "L4")
    assert "result and evaluation" in report["phases"]
    assert max(counts["peak_bytes"] for counts in report["phases"].values()) <= plan["memory_bytes"]["total"]


def test_decisions_are_validated_and_scored_in_one_pass_with_shared_prefixes(tmp_path, record_property, pytestconfig):
    """Each row has the same question and a short text, as a router's rows have."""
    rows = [{"text": f"{number:03d} " + "ticket" * 4, "label": "ab"[number % 2]} for number in range(160)]
    mapping = {"name": "decision", "instructions": "Which team handles this? " * 2, "choices": ["a", "b"]}
    source = {"source": str(write_jsonl(tmp_path / "rows.jsonl", rows)), "mapping": mapping | {"list_choices": False}}
    settings = [
        f"data.train={json.dumps([source])}",
        "data.eval.split=0.4",
        "data.packing=false",
        "data.max_length=256",
    ]
    settings += ["train.per_device_train_batch_size=8", 'evaluate.tasks=["loss", "decision"]']
    settings += [] if pytestconfig.getoption("--full-size") else [f"--layers={NUM_LAYERS}"]

    shared = run_module("tests.dry_run", "configs/train/sft-8b.yaml", *settings)
    unshared = run_module("tests.dry_run", "configs/train/sft-8b.yaml", *settings, 'train.prefix_sharing="off"')
    record_property("reports", json.dumps([shared, unshared]))
    for phase in EVALUATING_PHASES:
        counts = shared["phases"][phase]
        assert counts["matmul_flops"] < 0.7 * unshared["phases"][phase]["matmul_flops"]
        assert counts["num_syncs"] <= unshared["phases"][phase]["num_syncs"] and not counts["quadratic"]


def test_every_gpu_training_config_has_a_case():
    stated = {path for path in ROOT.glob("configs/*/*.yaml") if "Planned memory:" in path.read_text()}
    on_gpus = {path for path in ROOT.glob("configs/train/*.yaml") if "accelerator_type" in path.read_text()}
    assert on_gpus <= stated == {ROOT / "configs" / f"{case.config}.yaml" for case in CASES.values()}


def test_the_meter_sees_a_dense_mask():
    """Otherwise the counts above would prove nothing."""
    arguments = ("configs/train/sft-8b.yaml", 'model.attn_implementation="sdpa"', "--layers", "2")
    step = run_module("tests.dry_run", *arguments)["phases"]["step 2"]
    assert step["quadratic"] and step["attention_flops"] * 36 / 2 > 10 * CASES["sft-8b"].attention_tflop * 1e12


def test_ligers_kernels_match_the_plain_modules_in_tritons_interpreter():
    found = run_module("tests.dry_run.liger_interpreted", "llama", "qwen3", "qwen3_5")
    assert all(0 < difference < 1e-5 for difference in found["differences"].values()), found
    assert found["right"][0] == "liger"
    assert found["wrong"][0] == "plain" and "differs" in found["wrong"][1]

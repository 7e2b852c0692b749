"""What a case of the matrix must show, as a function of its report."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from tests.dry_run import matrix
from tests.dry_run.formulas import (
    COMPLETION_TOKENS,
    PROMPT_TOKENS,
    Range,
    Step,
    count_collective_bytes,
    count_matmul_flops,
)
from tests.dry_run.matrix import Case

Report = dict[str, Any]
TOLERANCE = 0.03
"""For what the formulas leave out: norms, DoRA's column norms, AdaLoRA's penalty and an embedder's similarities."""
SMALL_COLLECTIVE_BYTES = 2**14
"""For a step's scalars, and an embedder's vectors."""
PADDING_MULTIPLE = 128
EVALUATING_PHASES = ("validation", "result and evaluation")


def list_faults(case: Case, report: Report) -> list[str]:
    problem = report.get("error") or report.get("refused")
    if problem:
        return [problem]

    step = Step.from_report(case, report)
    counts = report["phases"]["step 2"]
    return [
        *_check_attention(report),
        *_check_recomputation(case, report),
        *_check_memory(report),
        *_check_batches(step),
        *_compare("matmul FLOPs", counts["matmul_flops"] - counts["engine_flops"], count_matmul_flops(step)),
        *_compare("collective bytes", counts["collective_bytes"], count_collective_bytes(step), SMALL_COLLECTIVE_BYTES),
        *_check_result(case, report),
    ]


def get_peak_bytes(report: Report) -> int:
    return max(counts["peak_bytes"] for counts in report["phases"].values())


def _check_attention(report: Report) -> Iterator[str]:
    for phase, counts in report["phases"].items():
        if "math" in counts["attention_kernels"]:
            yield f"{phase}: attention runs in the math kernel, which stores all scores"


def _check_recomputation(case: Case, report: Report) -> Iterator[str]:
    """The model is small, so there is always room for attention's outputs."""
    if ("attention" in report["plan"]["memory_bytes"]) != case.keeps_attention:
        yield f"the plan recomputes {report['plan']['reasons'].get('recomputation')}"

    num_recomputed = report["phases"]["step 2"]["num_recomputed_attention"]
    if bool(num_recomputed) != (case.is_checkpointed and not case.keeps_attention):
        yield f"step 2: {num_recomputed} attention kernels are recomputed"


def _check_memory(report: Report) -> Iterator[str]:
    for phase, counts in report["phases"].items():
        planned = report["planned_tensor_bytes"]
        if phase not in EVALUATING_PHASES:
            planned -= report["plan"]["memory_bytes"].get("evaluation", 0)
        if counts["peak_bytes"] > planned:
            yield f"{phase}: {counts['peak_bytes']:,} bytes at {counts['peak_at']}, {planned:,} planned for tensors"


def _check_batches(step: Step) -> Iterator[str]:
    """The formulas take the batches from the run, so these must be no more than the job asks for."""
    case = step.case
    num_micro_batches = case.settings.get("train.gradient_accumulation_steps", 1)
    if step.num_micro_batches != num_micro_batches:
        yield f"{step.num_micro_batches} forward passes with gradient for {num_micro_batches} micro-batches"

    num_examples = case.settings["train.per_device_train_batch_size"]
    if "packing" in case.options:
        num_examples *= 2
    if case.method in ("dpo", "orpo", "simpo", "kto", "reward", *matrix.POOLING):
        num_examples *= 2
    length = num_examples * (PROMPT_TOKENS + COMPLETION_TOKENS + matrix.NUM_VIRTUAL_TOKENS)
    max_tokens = num_micro_batches * math.ceil(length / PADDING_MULTIPLE) * PADDING_MULTIPLE
    if not 0 < step.num_tokens <= max_tokens:
        yield f"{step.num_tokens} tokens in a step, whose rows have at most {max_tokens}"


def _compare(what: str, counted: float, expected: Range, margin: int = 0) -> Iterator[str]:
    if not (1 - TOLERANCE) * expected.least <= counted <= (1 + TOLERANCE) * expected.most + margin:
        yield f"step 2: {counted:,.0f} {what}; the formula gives {expected.least:,.0f} to {expected.most:,.0f}"


def _check_result(case: Case, report: Report) -> Iterator[str]:
    if report["checkpoints"] != ["checkpoint-00000002"]:
        yield f"the checkpoints are {report['checkpoints']}"
    if not (report["artifact"] and report["saved"]):
        yield "no weights were saved and registered"

    wanted = {"eval.loss", "base.loss"}
    if case.method == "reward":
        wanted = {"eval.preference_loss"}
    if case.method in matrix.POOLING:
        wanted = {"eval.mrr", "base.mrr"}
    if "completions" in case.options:
        wanted |= {"eval.exact_match", "base.exact_match"}
    missing = wanted - set(report["metrics"])
    if missing:
        yield f"the evaluation lacks {sorted(missing)}"

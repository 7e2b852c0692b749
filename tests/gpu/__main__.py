"""Checks that lmray works on this machine's GPU: one command, at most twenty minutes, one line per check.

    make test-gpu                        from a clone with its `.venv`
    python tests/gpu                     with any Python that has lmray's dependencies
    python tests/gpu --device cpu        the same checks on a CPU, to test the checks themselves

Needs no network: models and data are generated. Each check runs in its own process, the most useful first; one that
crashes or hangs fails, and the others still run. Exit code: 0 if none failed, 1 if one did, 77 without a GPU.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))
from needs import missing  # noqa: E402
from turns import Check, Outcome, in_turn  # noqa: E402

TOTAL_S = 1200.0
NO_GPU = 77
"""The exit code of a skipped test in automake and meson."""
MACHINE = Check("machine", "the GPU, its driver, package versions", 90)
CHECKS = (
    Check("lora", "LoRA on a model of 316M parameters: throughput, peak memory", 150),
    Check("decisions", "`lmray new train` on labels: scores in training, the ending, `lmray endpoints check`", 300),
    Check("generate", "the same with `--generate`, whose validations write the labels as text", 300),
    Check("kernels", "`varlen`, FlexAttention and Liger pass their first-use checks; folded LoRA equals PEFT", 240),
    Check("packing", "packed and unpacked examples give the same loss, for each installed attention", 150),
    Check("step", "one host synchronization per step, MFU, and a profiler trace with GPU kernels", 120),
    Check("sampling", "one host synchronization per decode step of 128 sequences, and its throughput", 90),
    Check("precision", "float16 with loss scaling, and TF32, against float32: losses and throughput", 120),
    Check("endpoint", "the native engine behind the endpoint: memorized responses, throughput", 150),
    Check("qlora", "QLoRA: LoRA on 4-bit weights (nf4)", 120),
    Check("sharded", "two GPUs in 16 bits match one: with NF4, offloading, context parallelism and a resume", 240),
    Check("full", "full fine-tuning", 120),
    Check("experts", "a gpt-oss with MXFP4 weights trains on FlexAttention", 150),
    Check("pruning", "ATP: host synchronizations of the mask search, and the pruned model", 120),
    Check("resume", "a run resumes from a CPU checkpoint", 120),
    Check("workers", "two workers match the loss of one", 150),
    Check("vllm", "vLLM behind the endpoint", 240),
    Check("marked", "the test suite's own tests for GPUs", 120),
    Check("trl", "the step time of `lora` against TRL with Liger's kernels", 150),
)
"""The most useful first; the comparison with TRL last, as the figure to send us."""


def main() -> int:
    arguments = _arguments()
    folder = arguments.folder or Path(tempfile.mkdtemp(prefix="lmray-gpu-"))
    outcomes: list[Outcome] = []
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # also for `timeout`: child processes end with this one
    try:
        for outcome in _outcomes(arguments, folder.resolve()):
            outcomes.append(outcome)
            _print_outcome(outcome)
            if arguments.json:  # immediately: whoever kills this process may not wait
                told = json.dumps([one.to_json() for one in outcomes], indent=2)
                arguments.json.write_text(told + "\n", encoding="utf-8")
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return 130
    finally:
        if not arguments.folder and all(one.outcome != "fail" for one in outcomes):
            shutil.rmtree(folder, ignore_errors=True)
    return _conclude(outcomes, arguments.only, folder)


def _conclude(outcomes: Sequence[Outcome], names: Sequence[str], folder: Path) -> int:
    """Prints the summary and returns the exit code."""
    machine, *others = outcomes
    if machine.outcome == "skip":
        print(f"\nnothing was tested: {machine.figure}. On a machine with one, these would run:\n")
        print("\n".join(f"  {one.name:<9} {one.does}" for one in CHECKS if one.name in names))
        print("\n`--device cpu` runs what a CPU can: it shows that the checks work, not that a GPU does")
        return NO_GPU
    if machine.outcome == "fail":
        absent = missing()
        print(f"\nmissing dependencies of lmray: {' '.join(absent)}" if absent else "\nnothing was tested")
        return 1
    print(f"\n{_table(machine, others)}")
    if failed := [one.check for one in others if one.outcome == "fail"]:
        print(f"\nfailed: {', '.join(failed)}; logs and runs are in {folder}")
    return 1 if failed else 0


def _outcomes(arguments: argparse.Namespace, folder: Path) -> Iterator[Outcome]:
    """The machine check's outcome and, if the requested device exists, those of all other checks."""
    chosen = [one for one in CHECKS if one.name in arguments.only]
    checks = [replace(one, limit_s=arguments.limit or one.limit_s) for one in (MACHINE, *chosen)]
    settings = folder / "settings.json"
    folder.mkdir(parents=True, exist_ok=True)
    limits = {one.name: one.limit_s for one in checks}
    told = {"folder": str(folder), "device": arguments.device, "vllm": arguments.vllm, "limits": limits}
    settings.write_text(json.dumps(told), encoding="utf-8")

    def command(check: Check) -> list[str]:
        return [sys.executable, str(HERE / "one.py"), check.name, str(settings)]

    how = {"total_s": arguments.total, "environment": _environment(arguments.device, folder)}
    for outcome in in_turn(checks, command, folder, **how):
        yield outcome
        if outcome.check == MACHINE.name and outcome.outcome != "pass":
            return


def _environment(device: str, folder: Path) -> dict[str, str]:
    """This process's environment, with this tree's lmray, private folders, and no remote cluster."""
    kept = {name: value for name, value in os.environ.items() if name not in ("RAY_ADDRESS", "RAY_API_SERVER_ADDRESS")}
    path = os.pathsep.join(filter(None, (str(HERE.parents[1]), os.environ.get("PYTHONPATH"))))
    kept |= {"PYTHONPATH": path, "HF_HUB_OFFLINE": "1", "TOKENIZERS_PARALLELISM": "false"}
    kept |= {"LMRAY_STORE": str(folder / "store"), "LMRAY_CACHE": str(folder / "cache")}
    kept["LMRAY_CLUSTER_FILE"] = str(folder / "cluster.json")  # not the cluster that `lmray connect` has saved
    return kept | ({"CUDA_VISIBLE_DEVICES": ""} if device == "cpu" else {})


def _print_outcome(one: Outcome) -> None:
    print(f"{one.outcome}  {one.check:<10}{one.seconds:>6.1f} s  {one.figure}", flush=True)
    for line in one.last_lines:
        print(f"      | {line}", flush=True)


def _table(machine: Outcome, others: Sequence[Outcome]) -> str:
    """A Markdown table, to paste into an issue."""
    rows = [f"| {one.check} | {one.outcome} | {one.seconds:.0f} | {one.figure.replace('|', '/')} |" for one in others]
    return "\n".join([machine.figure, "", "| check | | seconds | figure |", "|---|---|---|---|", *rows])


def _arguments() -> argparse.Namespace:
    names = [one.name for one in CHECKS]
    parser = argparse.ArgumentParser(
        prog="python tests/gpu", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda")
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="CHECK", help=", ".join(names))
    parser.add_argument(
        "--vllm", metavar="PYTHON", help="interpreter of an environment with vLLM; else `vllm` is called"
    )
    parser.add_argument("--total", type=float, default=TOTAL_S, metavar="SECONDS", help="for all checks together")
    parser.add_argument("--limit", type=float, metavar="SECONDS", help="for each check, in place of its own limit")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the outcomes to FILE")
    parser.add_argument("--folder", type=Path, help="keep models, runs and logs there")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())

"""Searches the learning rate, LoRA rank and alpha: `ray job submit --working-dir . -- python jobs/sweep.py DATA`."""

import argparse
import sys

import lmray

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("data", help="a file, a folder, a URL or hf:OWNER/NAME")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
parser.add_argument("--name", help="name of the winner's artifact; default: that of the data")
parser.add_argument("--trials", type=int, default=8)
args = parser.parse_args()

job = lmray.new_job(args.data, model=args.model, name=args.name)
sweep = {
    "kind": "sweep",
    "name": f"{job.name}-sweep",
    "job": job,
    "search": {"num_trials": args.trials},
}
result = lmray.run(sweep)
if result.status == "stopped" or result.artifact is None:
    sys.exit(f"{result.status}; the same command resumes")

print("best", result.artifact, result.details["values"], dict(result.metrics))

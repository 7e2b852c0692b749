"""Fine-tunes a model on a table: `ray job submit --working-dir . -- python jobs/finetune.py DATA`."""

import argparse
import sys

import lmray

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("data", help="a file, a folder, a URL or hf:OWNER/NAME")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
parser.add_argument("--name", help="name of the run and its artifact; default: that of the data")
args = parser.parse_args()

job = lmray.new_job(args.data, model=args.model, name=args.name)
result = lmray.run(job, download=False)
if result.artifact is None:
    sys.exit(f"{result.status}; the same command resumes")

print("trained", result.artifact, dict(result.metrics))

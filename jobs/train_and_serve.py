"""Trains a model and serves it: `ray job submit --working-dir . -- python jobs/train_and_serve.py DATA --name NAME`."""

import argparse

import lmray

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("data", help="a file, a folder, a URL or hf:OWNER/NAME")
parser.add_argument("--name", required=True, help="name of the artifact, whose stage `production` is replaced")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
parser.add_argument("--port", type=int, default=8000, help="all endpoints of a cluster have one port")
parser.add_argument("--force", action="store_true", help="promote the model even if it is refused for production")
args = parser.parse_args()

job = lmray.new_job(args.data, model=args.model, name=args.name)
model = lmray.open_model(lmray.run(job, download=False))
model.promote("production", force=args.force)

# The endpoint is a job of its own, which outlives this program. If it runs already, it follows the promotion.
endpoint = {
    "kind": "serve",
    "name": f"{args.name}-endpoint",
    "model": f"artifact:{args.name}",
    "http": {"port": args.port, "route_prefix": f"/{args.name}"},
}
submitted = lmray.submit(endpoint)
print(f"job {submitted.id} will serve {model.artifact} at http://127.0.0.1:{args.port}/{args.name}/v1 on the cluster")

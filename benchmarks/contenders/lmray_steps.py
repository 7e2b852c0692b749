"""Training steps of lmray's policy on rows in file order; run as `python lmray_steps.py SETTINGS.json`."""

from __future__ import annotations

import json
import resource
import sys
import tempfile
import time
from pathlib import Path

import torch

from lmray.config import Document, decode
from lmray.context import LocalContext
from lmray.job import TrainJob
from lmray.models.loading.load import get_pad_token_id
from lmray.scheduling.resources.hardware import limit_onednn_cache
from lmray.train.model import make_policy
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.step.micro_batches import MicroBatchCollator


def main() -> None:
    settings = json.loads(Path(sys.argv[1]).read_text(encoding="utf-8"))
    torch.set_num_threads(settings["threads"])
    limit_onednn_cache()
    size = settings["batch_size"]
    options = dict(settings["options"])
    prefix_sharing = options.pop("prefix_sharing", "auto")
    tree = {
        "kind": "train",
        "name": "bench",
        "model": {"source": settings["model"], **options},
        "data": {"train": [{"source": settings["data"]}], "max_length": 1024},
        "method": "sft",
        "adapter": {"name": "lora", "r": 8, "lora_alpha": 16},
        "sharding": "single",
        "train": {
            "per_device_train_batch_size": size,
            "max_steps": settings["steps"],
            "prefix_sharing": prefix_sharing,
        },
    }
    job = decode(TrainJob, Document("bench", tree))
    prepared = prepare_training(job)
    with tempfile.TemporaryDirectory() as folder:
        context = LocalContext(Path(folder), scratch=Path(folder) / "scratch", threads=settings["threads"])
        policy = make_policy(job, make_plan(job, prepared), prepared, context)
        collator = MicroBatchCollator(
            policy, context, pad_token_id=get_pad_token_id(prepared.tokenizer), micro_batch=size
        )
        seconds = []
        losses = []
        for step in range(settings["steps"]):
            start = time.perf_counter()
            batch = collator.collate(prepared.sequences, range(step * size, (step + 1) * size))
            losses.append(policy.step([batch], learning_rate=settings["learning_rate"]).loss)
            seconds.append(time.perf_counter() - start)
            first = time.time() if step == 0 else first  # noqa: F821
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    print(json.dumps({"seconds": seconds, "losses": losses, "peak_bytes": peak, "first_step_at": first}))


if __name__ == "__main__":
    main()

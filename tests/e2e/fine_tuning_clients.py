"""Scripts as they are written for OpenAI's service: `fine_tuning_clients.py CLIENT MODEL FILE`. Nothing in them knows
lmray; the address and the key are in OPENAI_BASE_URL and OPENAI_API_KEY. The last line of the output is JSON."""

from __future__ import annotations

import json
import os
import sys
import threading
from importlib import import_module

from openai import OpenAI

MESSAGES = [{"role": "user", "content": "say red 0"}]
POLL_S = 1.0


def with_openai(model: str, path: str) -> dict:
    client = OpenAI()
    with open(path, "rb") as content:
        file = client.files.create(file=content, purpose="fine-tune")
    client.files.wait_for_processing(file.id)
    method = {"type": "supervised", "supervised": {"hyperparameters": {"n_epochs": "auto"}}}
    job = client.fine_tuning.jobs.create(model=model, training_file=file.id, suffix="colors", method=method)
    statuses = [job.status]
    while job.status not in ("succeeded", "failed", "cancelled"):
        threading.Event().wait(POLL_S)
        job = client.fine_tuning.jobs.retrieve(job.id)
        statuses.append(job.status)
    assert job.status == "succeeded", job.error
    reply = client.chat.completions.create(model=job.fine_tuned_model, messages=MESSAGES, max_tokens=16, temperature=0)
    events = [event.message for event in client.fine_tuning.jobs.list_events(job.id, limit=5)]
    result = {"job": job.to_dict(), "statuses": [*dict.fromkeys(statuses)], "events": events}
    return result | {"model": reply.model, "answer": reply.choices[0].message.content}


def with_dspy(model: str, path: str) -> dict:
    dspy = import_module("dspy")
    with open(path, encoding="utf-8") as lines:
        rows = [json.loads(line) for line in lines]
    lm = dspy.LM(f"openai/{model}", api_base=os.environ["OPENAI_BASE_URL"], max_tokens=16, cache=False)
    tuned = lm.finetune(train_data=rows, train_data_format="chat", train_kwargs={"n_epochs": 2}).result()
    if isinstance(tuned, Exception):
        raise tuned
    return {"model": tuned.model, "answer": tuned.copy(model=f"openai/{tuned.model}")(MESSAGES[0]["content"])[0]}


if __name__ == "__main__":
    print(json.dumps({"openai": with_openai, "dspy": with_dspy}[sys.argv[1]](*sys.argv[2:])))

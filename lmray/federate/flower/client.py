"""What a site answers: Flower starts a process for each message, with `app`.

Everything that leaves the site is made here and in `lmray.federate.flower.site`: numbers, digests, and adapters in
safetensors. Errors go as their text, which may name files of the site, but no content of them.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Mapping
from importlib import import_module
from typing import Any

from lmray.config import Document, decode
from lmray.errors import LmrayError
from lmray.federate.flower.library import flower
from lmray.federate.flower.masks import asked_to_add, masked, to_add
from lmray.federate.flower.policy import POLICY, read_policy
from lmray.federate.flower.wire import from_record, to_record
from lmray.job import FederateJob

app = import_module("flwr.clientapp").ClientApp()


def _answered(message: Any, what: str) -> Any:
    """The reply to `message`: what the site gives when it is asked for `what`, or why there is none."""
    head, body = from_record(message.content)
    try:
        found, content = getattr(_here(head), what)(head.get("asked", {}), body)
    except LmrayError as error:
        found, content = {"error": str(error), "final": error.final}, b""
    return flower("app").Message(to_record(found, content), reply_to=message)


def _here(head: Mapping[str, Any]) -> Any:
    """This site, for the federation of a message. Raises ConfigError for what it does not agree to."""
    policy = read_policy(os.environ[POLICY])
    gc.disable()  # torch comes in here, for each message anew: no cycles are looked for among it, now or at the end
    try:
        job = decode(FederateJob, Document("the federation", head["job"]))
        policy.check(job, head.get("asked"))
        return import_module("lmray.federate.flower.site").Here(policy, job)
    finally:
        gc.freeze()
        gc.enable()


@app.query()
def name(message: Any, context: Any) -> Any:
    """Which site it is."""
    return flower("app").Message(to_record({"name": read_policy(os.environ[POLICY]).site.name}), reply_to=message)


@app.query("means")
def means(message: Any, context: Any) -> Any:
    return _answered(message, "known")


@app.train(mods=[masked])
def train(message: Any, context: Any) -> Any:
    head = asked_to_add(message)
    if head is None:
        return _answered(message, "train")
    return to_add(message, *_here(head).learned(head["asked"]))


@app.evaluate()
def evaluate(message: Any, context: Any) -> Any:
    return _answered(message, "measure")

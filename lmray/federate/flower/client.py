"""The Flower ClientApp of a site. Flower starts a process with `app` for each message.

Everything that leaves the site is produced here and in `lmray.federate.flower.site`: metrics, digests and adapters in
safetensors format. Errors are sent as text, which may name the site's files but never their content.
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


def _answered(message: Any, handler: str) -> Any:
    """Replies to `message` with the result of the site's method `handler`, or with its error."""
    head, body = from_record(message.content)
    try:
        reply, content = getattr(_here(head), handler)(head.get("asked", {}), body)
    except LmrayError as error:
        reply, content = {"error": str(error), "final": error.final}, b""
    return flower("app").Message(to_record(reply, content), reply_to=message)


def _here(head: Mapping[str, Any]) -> Any:
    """This site's handler for the federation in `head`. Raises ConfigError if the site's policy rejects the request."""
    policy = read_policy(os.environ[POLICY])
    gc.disable()  # every message imports torch again: keep the collector off its objects, now and at exit
    try:
        job = decode(FederateJob, Document("the federation", head["job"]))
        policy.check(job, head.get("asked"))
        from lmray.federate.flower.site import Here  # noqa: PLC0415

        return Here(policy, job)
    finally:
        gc.freeze()
        gc.enable()


@app.query()
def name(message: Any, context: Any) -> Any:
    """Replies with the site's name."""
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

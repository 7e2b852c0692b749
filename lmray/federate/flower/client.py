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

from lmray.errors import LmrayError
from lmray.federate.flower.library import import_flower
from lmray.federate.flower.masks import make_secure_reply, read_secure_request, secure_aggregation_mod
from lmray.federate.flower.policy import POLICY_VARIABLE, read_policy
from lmray.federate.flower.wire import from_record, to_record

app = import_module("flwr.clientapp").ClientApp()


def _answered(message: Any, handler: str) -> Any:
    """Replies to `message` with the result of the site's method `handler`, or with its error."""
    head, body = from_record(message.content)
    try:
        reply, content = getattr(_here(head), handler)(head.get("asked", {}), body)
    except LmrayError as error:
        reply = {"error": str(error), "final": error.final}
        content = b""
    return import_flower("app").Message(to_record(reply, content), reply_to=message)


def _here(head: Mapping[str, Any]) -> Any:
    """This site's handler for the federation in `head`. Raises ConfigError if the site's policy rejects the request."""
    policy = read_policy(os.environ[POLICY_VARIABLE])
    gc.disable()  # every message imports torch again: keep the collector off its objects, now and at exit
    try:
        job = policy.decode_job(head["job"])
        policy.check(job, head.get("asked"))
        from lmray.federate.flower.site import SiteHandler  # noqa: PLC0415

        return SiteHandler(policy, job)
    finally:
        gc.freeze()
        gc.enable()


@app.query()
def name(message: Any, context: Any) -> Any:
    policy = read_policy(os.environ[POLICY_VARIABLE])
    return import_flower("app").Message(to_record({"name": policy.site.name}), reply_to=message)


@app.query("means")
def means(message: Any, context: Any) -> Any:
    return _answered(message, "describe")


@app.train(mods=[secure_aggregation_mod])
def train(message: Any, context: Any) -> Any:
    head = read_secure_request(message)
    if head is None:
        return _answered(message, "train")
    return make_secure_reply(message, *_here(head).get_update(head["asked"]))


@app.evaluate()
def evaluate(message: Any, context: Any) -> Any:
    return _answered(message, "evaluate")

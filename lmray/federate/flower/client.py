"""The Flower ClientApp of a site. Flower starts a process with `app` for each message.

Every reply passes `SiteApp`, which logs it and turns any error into a code. `lmray.federate.flower.inbound` decides
what may come in, and `lmray.federate.flower.outbound` what may go out.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Mapping
from importlib import import_module
from typing import TYPE_CHECKING, Any

from lmray.common.logs import get_logger
from lmray.federate.flower.error_codes import encode_error
from lmray.federate.flower.library import import_flower
from lmray.federate.flower.masks import (
    is_secure_message,
    make_secure_reply,
    read_secure_request,
    secure_aggregation_mod,
)
from lmray.federate.flower.policy import POLICY_VARIABLE, SitePolicy, read_policy
from lmray.federate.flower.site_log import SiteLog
from lmray.federate.flower.types import Context, Message
from lmray.federate.flower.wire import from_record, to_record

if TYPE_CHECKING:
    from lmray.federate.flower.site import SiteHandler

logger = get_logger(__name__)
# Not `import_flower`: whoever imports this module without `flwr` expects an ImportError.
ClientApp: Any = import_module("flwr.clientapp").ClientApp


class SiteApp(ClientApp):
    """A ClientApp that never raises, because Flower would send the exception's text to the server."""

    def __call__(self, message: Message, context: Context) -> Message:
        try:
            log = SiteLog(_read_own_policy())
        except Exception:
            logger.exception("cannot read the site's policy")
            return _make_error_reply(message, {"error": "invalid_policy", "final": False})

        try:
            reply = self._reply(message, context, log)
            log.write_reply(message, reply)
        except Exception:
            logger.exception("cannot write the site's log, so only an error code is sent")
            return _make_error_reply(message, {"error": "storage_failed", "final": False})
        return reply

    def _reply(self, message: Message, context: Context, log: SiteLog) -> Message:
        try:
            return super().__call__(message, context)
        except Exception as error:
            head = encode_error(error)
            logger.error(f"{error}\n  the server is told only the code `{head['error']}`")
            log.write_error(error)
            return _make_error_reply(message, head)


app = SiteApp()


def _make_error_reply(message: Message, head: Mapping[str, Any]) -> Message:
    flower = import_flower("app")
    if is_secure_message(message):  # Flower's protocol takes only its own kind of error for a dropout
        code = import_flower("common.constant").ErrorCode.CLIENT_APP_RAISED_EXCEPTION
        return flower.Message(flower.Error(code, head["error"]), reply_to=message)
    return flower.Message(to_record(head), reply_to=message)


def _read_own_policy() -> SitePolicy:
    return read_policy(os.environ[POLICY_VARIABLE])


def _handle(message: Message, handler: str) -> Message:
    """Replies to `message` with the result of the site's method `handler`."""
    head, body = from_record(message.content)
    reply, content = getattr(_make_handler(head), handler)(head.get("asked", {}), body)
    return import_flower("app").Message(to_record(reply, content), reply_to=message)


def _make_handler(head: Mapping[str, Any]) -> SiteHandler:
    """This site's handler for the federation in `head`. Raises ConfigError if the site's policy rejects the request."""
    policy = _read_own_policy()
    gc.disable()  # every message imports torch again: keep the collector off its objects, now and at exit
    try:
        job = policy.decode_job(head["job"])
        policy.check(job, head.get("asked"))
        from lmray.federate.flower.site import SiteHandler

        return SiteHandler(policy, job)
    finally:
        gc.freeze()
        gc.enable()


@app.query()
def name(message: Message, context: Context) -> Message:
    return import_flower("app").Message(to_record({"name": _read_own_policy().site.name}), reply_to=message)


@app.query("means")
def means(message: Message, context: Context) -> Message:
    return _handle(message, "describe")


@app.train(mods=[secure_aggregation_mod])
def train(message: Message, context: Context) -> Message:
    head = read_secure_request(message)
    if head is None:
        return _handle(message, "train")
    return make_secure_reply(message, *_make_handler(head).get_update(head["asked"], head.get("weight")))


@app.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    return _handle(message, "evaluate")

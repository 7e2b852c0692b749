"""The Flower ClientApp of a site. Flower starts a process with `app` for each message.

Every reply passes `SiteApp`, which logs it and turns any error into a code. `lmray.federate.flower.inbound` decides
what may come in, and `lmray.federate.flower.outbound` what may go out.
"""

from __future__ import annotations

import gc
import json
import os
import secrets
import traceback
from collections.abc import Mapping
from datetime import UTC, datetime
from hashlib import sha256
from importlib import import_module
from typing import TYPE_CHECKING, Any

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.federate.flower.error_codes import encode_error
from lmray.federate.flower.library import import_flower
from lmray.federate.flower.masks import (
    is_secure_message,
    make_secure_reply,
    read_secure_request,
    secure_aggregation_mod,
)
from lmray.federate.flower.policy import POLICY_VARIABLE, SitePolicy, read_policy
from lmray.federate.flower.types import Context, Message
from lmray.federate.flower.wire import HEAD, from_record, to_record
from lmray.store.storage.store import open_store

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

        handler = SiteHandler(policy, job)
        if head.get("is_new_site"):
            handler.check_name_is_unused()
        return handler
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


# A site's record of the messages that it sent, and of the errors that it kept to itself, in its own store.


class SiteLog:
    """The entries for one message. Each is a file, because a bucket cannot append; their names sort by time."""

    def __init__(self, policy: SitePolicy):
        self._store = open_store(policy.storage)
        self._prefix = f"sites/{policy.site.name}"
        self._time = datetime.now(UTC)
        self._stem = f"{self._time:%Y%m%dT%H%M%S.%fZ}-{secrets.token_hex(2)}"

    def write_error(self, error: Exception) -> None:
        text = redact_urls("".join(traceback.format_exception(error)))
        self._store.put(f"{self._prefix}/errors/{self._stem}.txt", text.encode(errors="backslashreplace"))

    def write_reply(self, request: Message, reply: Message) -> None:
        """Records the Flower message `reply` in full, but binary values by their size and digest."""
        entry = {
            "received": self._time.isoformat(),
            "run": request.metadata.run_id,
            "request": request.metadata.message_type,
            "round": request.metadata.group_id,
            "sent": {"error": reply.error.reason} if reply.has_error() else _describe_content(reply.content),
        }
        self._store.put(f"{self._prefix}/sent/{self._stem}.json", (json.dumps(entry) + "\n").encode())


def _describe_content(content: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    described = {}
    for name, record in content.items():
        if name == HEAD:
            described[name] = json.loads(record[HEAD])
        else:
            described[name] = {key: _describe_value(value) for key, value in record.items()}
    return described


def _describe_value(value: object) -> object:
    value = getattr(value, "data", value)  # of a Flower array
    if isinstance(value, list) and value and isinstance(value[0], bytes):
        value = b"".join(value)
    if isinstance(value, bytes):
        return {"bytes": len(value), "sha256": sha256(value).hexdigest()}
    return value

"""A site's record of the messages that it sent, and of the errors that it kept to itself, in its own store."""

from __future__ import annotations

import json
import secrets
import traceback
from collections.abc import Mapping
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any

from lmray.common.redaction import redact_urls
from lmray.federate.flower.policy import SitePolicy
from lmray.federate.flower.types import Message
from lmray.federate.flower.wire import HEAD
from lmray.store.storage.store import open_store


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

"""Wire format in Flower messages: a JSON header in one record, an adapter's bytes in another."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from lmray.federate.flower.library import import_flower

HEAD = "head"
BODY = "adapter"
FORMAT = "safetensors"


def to_record(head: Mapping[str, Any], body: bytes = b"") -> Any:
    """Encodes the content of a message. Flower sends large bodies in chunks."""
    app = import_flower("app")
    content = {HEAD: app.ConfigRecord({HEAD: json.dumps(head, ensure_ascii=False)})}
    if body:
        content[BODY] = app.ArrayRecord({BODY: app.Array("uint8", (len(body),), FORMAT, body)})
    return app.RecordDict(content)


def from_record(content: Mapping[str, Mapping[str, Any]]) -> tuple[dict[str, Any], bytes]:
    """The inverse of `to_record`."""
    head = json.loads(content[HEAD][HEAD])
    return head, content[BODY][BODY].data if BODY in content else b""

"""Requests to a chat server. They hold only what OpenAI's API defines, since hosted APIs reject other fields."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from lmray.components.tasks._judge.config import ChatServer
from lmray.data.base import Prompt
from lmray.data.chat.contents import to_content_parts
from lmray.inference.engines._remote.images import make_data_url
from lmray.models.vision.image import Image


@dataclass(frozen=True)
class ChatRequest:
    """One completion that is wanted."""

    prompt: Prompt
    fields: Mapping[str, object]
    """`model` and the sampling parameters."""
    sample: tuple[int, ...] = ()
    """Tells the random samples of one prompt apart in the cache. It is not sent."""

    def make_body(self, server: ChatServer) -> dict[str, object]:
        messages = _convert_messages(self.prompt)
        return server.make_body({**self.fields, "messages": messages, "tools": self.prompt.tools or None})


def _convert_messages(prompt: Prompt) -> list[dict[str, object]]:
    messages = []
    open_ids = list[str]()
    for number, turn in enumerate(prompt.messages):
        message = {"role": turn["role"], "content": turn["content"]}
        if turn.get("images"):
            message["content"] = _embed_images(to_content_parts(turn)["content"], turn["images"])

        # The API pairs a call with its result by an id, which rows often lack.
        if calls := turn.get("tool_calls"):
            open_ids = [call.get("id") or f"c{number:04d}{index:04d}" for index, call in enumerate(calls)]
            message["tool_calls"] = list(map(_convert_call, open_ids, (call["function"] for call in calls)))
        if turn["role"] == "tool" and open_ids:
            named = turn.get("tool_call_id", "")
            message["tool_call_id"] = open_ids.pop(open_ids.index(named) if named in open_ids else 0)
        messages.append(message)
    return messages


def _convert_call(call_id: str, function: Mapping[str, object]) -> dict[str, object]:
    arguments = json.dumps(function["arguments"], ensure_ascii=False)
    return {"id": call_id, "type": "function", "function": {"name": function["name"], "arguments": arguments}}


def _embed_images(parts: Sequence[Mapping[str, object]], images: Sequence[Image]) -> list[Mapping[str, object]]:
    embedded = ({"type": "image_url", "image_url": {"url": make_data_url(image)}} for image in images)
    return [next(embedded) if part["type"] == "image" else part for part in parts]

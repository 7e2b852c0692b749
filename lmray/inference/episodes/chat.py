"""An episode's conversation, rendered and parsed by the endpoint's own `ChatFormat`."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from lmray.data.base import Example
from lmray.data.chat.contents import IMAGE_MARK, list_images
from lmray.data.chat.template import PARALLEL_CALLS, TOOL_CALLS, TOOL_RESULT, TOOLS
from lmray.inference.engines.base import TokenEvent
from lmray.inference.protocol.formats import ChatFormat
from lmray.inference.protocol.messages import remove_marks
from lmray.inference.protocol.openai import ChatRequest, parse_request

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

Message = dict[str, Any]
FEATURES = frozenset({TOOLS, TOOL_CALLS, PARALLEL_CALLS, TOOL_RESULT})
"""What a chat template must render for episodes; the input of `add_template_shims`."""
_WIRE_KEYS = ("role", "content", "name", "tool_calls", "tool_call_id", "reasoning_content")


class ChatTurn:
    """The model's next turn after `messages`. Raises RequestError where the endpoint would refuse them."""

    def __init__(
        self, tokenizer: PreTrainedTokenizerBase, messages: Sequence[Message], tools: Sequence[dict[str, Any]]
    ):
        body = {"model": "policy", "messages": [_to_wire(message) for message in messages], "tools": tools}
        self._format = ChatFormat(parse_request(ChatRequest, body), tokenizer, separate_reasoning=True)
        if images := list_images(messages):
            self._format.set_images(images)
        (self.prompt,) = self._format.tokenize_prompts()

    def parse(self, events: Sequence[TokenEvent]) -> Message:
        """The reply that the endpoint would send for `events`, in the format of chat templates."""
        builder = self._format.make_builder(self.prompt, ())
        deltas = []
        for event in events:
            deltas.append(builder.push(replace(event, logprob=None)))
            if deltas[-1].finish_reason is not None:
                break

        reply = self._format.make_choice(0, deltas)["message"]
        message = {"role": "assistant", "content": reply["content"] or ""}
        if "reasoning_content" in reply:
            message["reasoning_content"] = reply["reasoning_content"]
        if "tool_calls" in reply:
            message["tool_calls"] = [_parse_arguments(call) for call in reply["tool_calls"]]
        return message


def make_result(call: dict[str, Any], text: str) -> Message:
    return {"role": "tool", "tool_call_id": call["id"], "name": call["function"]["name"], "content": text}


def add_observation(example: Example, observation: str) -> Example:
    """`example` with `observation` appended to the last message of its prompt, as in TRL."""
    if not observation:
        return example
    *earlier, last = example.prompt
    last = last | {"content": last["content"] + remove_marks(observation)}
    return replace(example, messages=(*earlier, last, example.messages[-1]))


def _parse_arguments(call: dict[str, Any]) -> dict[str, Any]:
    function = call["function"]
    return call | {"function": function | {"arguments": json.loads(function["arguments"])}}


def _to_wire(message: Message) -> Message:
    """`message` as OpenAI's client sends it, which has no `name` in a tool's result."""
    wire = {key: message[key] for key in _WIRE_KEYS if key in message}
    if message["role"] == "tool" and "tool_call_id" in message:
        wire.pop("name", None)

    if message.get("images"):
        first, *others = message["content"].split(IMAGE_MARK)
        wire["content"] = [{"type": "text", "text": first}]
        for text in others:  # the images themselves are attached afterwards
            wire["content"] += [{"type": "image_url", "image_url": "attached"}, {"type": "text", "text": text}]
    return wire

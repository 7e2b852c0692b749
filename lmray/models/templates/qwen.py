"""Qwen 2.5 and 3, without reasoning content: ChatML with tool definitions in the system turn and tagged tool calls."""

from __future__ import annotations

from typing import ClassVar

from lmray.models.templates.base import ChatTemplate

_TOOLS = (
    "# Tools\n\nYou may call one or more functions to assist with the user query.\n\n"
    "You are provided with function signatures within <tools></tools> XML tags:\n<tools>"
)
_CALLS = (
    "\n</tools>\n\nFor each function call, return a json object with function name and arguments within "
    '<tool_call></tool_call> XML tags:\n<tool_call>\n{"name": <function-name>, "arguments": <args-json-object>}\n'
    "</tool_call>"
)


class Qwen(ChatTemplate):
    """ChatML with tool calling: calls are enclosed in `<tool_call>` and `</tool_call>`."""

    text: ClassVar[str] = (
        "{% set system = messages[0]['content'] if messages[0]['role'] == 'system' else '' %}"
        "{% if tools %}"
        "{{ '<|im_start|>system\n' + (system + '\n\n' if system else '') }}"
        f"{{{{ {_TOOLS!r} }}}}"
        "{% for tool in tools %}{{ '\n' + (tool | tojson) }}{% endfor %}"
        f"{{{{ {_CALLS!r} + '<|im_end|>\n' }}}}"
        "{% elif system %}{{ '<|im_start|>system\n' + system + '<|im_end|>\n' }}{% endif %}"
        "{% for message in messages %}"
        "{% if message['role'] == 'tool' %}"
        "{% if loop.first or messages[loop.index0 - 1]['role'] != 'tool' %}{{ '<|im_start|>user' }}{% endif %}"
        "{{ '\n<tool_response>\n' + message['content'] + '\n</tool_response>' }}"
        "{% if loop.last or messages[loop.index0 + 1]['role'] != 'tool' %}{{ '<|im_end|>\n' }}{% endif %}"
        "{% elif not (loop.first and message['role'] == 'system') %}"
        "{{ '<|im_start|>' + message['role'] + '\n' + message['content'] }}"
        "{% for call in message['tool_calls'] or [] %}"
        "{{ '\n' if message['content'] or not loop.first else '' }}"
        "{{ '<tool_call>\n{\"name\": ' + (call['function']['name'] | tojson) }}"
        "{{ ', \"arguments\": ' + (call['function']['arguments'] | tojson) + '}\n</tool_call>' }}"
        "{% endfor %}"
        "{{ '<|im_end|>\n' }}"
        "{% endif %}"
        "{% endfor %}"
        "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
    )
    tokens: ClassVar[tuple[str, ...]] = ("<|im_start|>", "<|im_end|>")
    stop: ClassVar[str | None] = "<|im_end|>"

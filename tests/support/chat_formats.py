"""Two chat formats that need more than reasoning markers and an end-of-turn token."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from lmray.testing.tiny import tiny_model_folder, tiny_tokenizer

HEADER_TOKENS = ["<|head|>", "<|body|>", "<|more|>"]
HEADERS = (
    "{{ tools | length if tools }}{% for m in messages %}"
    "{% if m.reasoning_content %}<|head|>assistant for me<|body|>{{ m.reasoning_content }}<|more|>{% endif %}"
    "{% for call in m.tool_calls or [] %}<|head|>assistant for tool<|body|>run {{ call.function.name }}:"
    "{% for key, value in call.function.arguments.items() %}"
    "({{ key }}={{ value if value is string else value | tojson }})"
    "{% endfor %};{{ '<|im_end|>' if loop.last else '<|more|>' }}"
    "{% else %}<|head|>{{ m.role }}{{ ' for you' if m.role == 'assistant' }}<|body|>{{ m.content }}<|im_end|>"
    "{% endfor %}{% endfor %}{% if add_generation_prompt %}<|head|>assistant{% endif %}"
)
"""Each message of an assistant's turn has a header that names its recipient."""
CALL_FIELD = {
    "open_pattern": r"for tool<\|body\|>run \b(?P<name>\w+):",
    "close": ";",
    "repeats": True,
    "content": "xml-inline",
    "content_args": {
        "tag_pattern": r"\((?P<key>\w+)=(?P<value>.*?)\)",
        "value_parser": {"name": "json", "args": {"allow_non_json": True}},
    },
    "transform": {"type": "function", "function": {"name": "{name}", "arguments": "{content}"}},
}
RESPONSE_TEMPLATE = {
    "start_anchor": "<|head|>assistant",
    "fields": {
        "reasoning_content": {"open": "for me<|body|>", "close": "<|more|>"},
        "content": {"open_pattern": r"for you<\|body\|>", "close": ["<|im_end|>", "<|more|>"], "optional": False},
        "tool_calls": CALL_FIELD,
    },
}
THOUGHT = " for me<|body|>Norway.<|more|><|head|>assistant"
ANSWER = " for you<|body|>Oslo"

ROLE_TOKENS = ["<|user|>", "<|tool|>", "<|assistant|>", "<|system|>"]
ROLES = (
    "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}"
    "{% for call in m.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}"
    "{% endfor %}{% if add_generation_prompt %}<|assistant|>{% endif %}"
)
"""Nothing ends a turn but the next role's token."""


def make_tokenizer(template: str, tokens: list[str], response_template: Any = None) -> Any:
    tokenizer: Any = tiny_tokenizer()
    tokenizer.add_tokens(tokens, special_tokens=True)
    tokenizer.chat_template = template
    tokenizer.response_template = response_template
    return tokenizer


def make_header_tokenizer(response_template: Any = RESPONSE_TEMPLATE) -> Any:
    return make_tokenizer(HEADERS, HEADER_TOKENS, response_template)


def write_model(folder: Path, tokenizer: Any, stops: tuple[str, ...] = ()) -> Path:
    """A tiny model with `tokenizer`, which also stops at `stops`."""
    tiny_model_folder(folder, vocab_size=len(tokenizer))
    tokenizer.save_pretrained(folder)
    stop_ids = [tokenizer.eos_token_id, *tokenizer.convert_tokens_to_ids(list(stops))]
    (folder / "generation_config.json").write_text(json.dumps({"eos_token_id": stop_ids}), encoding="utf-8")
    return folder

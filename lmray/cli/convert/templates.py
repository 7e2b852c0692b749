"""Chat formats that other tools define in Python, as Jinja chat templates."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

EMPTY_REASONING = "<think>\n\n</think>\n\n"
_VARIABLES = {
    "{bos}": "(bos_token or '')",
    "{eos}": "eos_token",
    "{last_eos}": "(eos_token if loop.last else '')",
    "{}": "text",
}


@dataclass(frozen=True)
class ChatFormat:
    """The text around each turn. `{}` is the message, `{bos}` and `{eos}` are the tokenizer's tokens, and
    `{last_eos}` is EOS after the last turn only."""

    user: str
    generation_prompt: str = ""
    assistant: str = "{}{eos}"
    system: str = "{}"
    prefix: str = ""
    default_system: str = ""
    has_system_turn: bool = True
    """False: the system message opens the first user message."""
    reasoning: bool | None = None
    """True: a response without reasoning gets an empty block, which is supervised. False: reasoning is removed, and
    the generation prompt has the empty block. None: responses are left as they are."""
    last_reasoning_only: bool = False
    """Earlier responses have no block."""

    def with_system(self, default_system: str) -> ChatFormat:
        return replace(self, default_system=default_system)

    def to_jinja(self) -> str:
        system = _to_expression(self.system)
        prompt = _to_expression(self.generation_prompt)
        first = f"{{{{- {system} if text else '' }}}}"
        opening = "message['content']"
        if not self.has_system_turn:
            first = f"{{%- set system = {system} if text else '' %}}"
            opening = f"(system if loop.first else '') + {opening}"
        generation_prompt = _to_expression(
            self.generation_prompt + (EMPTY_REASONING if self.reasoning is False else "")
        )
        has_system = "messages[0]['role'] == 'system'"
        lines = (
            f"{{{{- {_to_expression(self.prefix)} }}}}" if self.prefix else "",
            f"{{%- set text = messages[0]['content'] if {has_system} else {self.default_system!r} %}}",
            first,
            "{%- for message in messages if message['role'] != 'system' %}",
            "  {%- if message['role'] == 'user' %}",
            f"    {{%- set text = {opening} %}}",
            f"    {{{{- {_to_expression(self.user)} }}}}",
            "  {%- elif message['role'] == 'assistant' %}",
            f"    {{%- set text = {self._make_response()} %}}",
            f"    {{{{- {prompt} + {_to_expression(self.assistant)} }}}}",
            "  {%- endif %}",
            "{%- endfor %}",
            f"{{{{- {generation_prompt} if add_generation_prompt else '' }}}}",
        )
        return "\n".join(filter(None, lines))

    def _make_response(self) -> str:
        content = "message['content']"
        if self.reasoning is None:
            return content
        answer = f"{content}.split('</think>')[-1].lstrip('\\n')"
        response = f"{EMPTY_REASONING!r} + {answer}"
        if self.reasoning:
            response = f"('' if 'think>' in {content} else {EMPTY_REASONING!r}) + {content}"
        return f"{response} if loop.last else {answer}" if self.last_reasoning_only else response


def _to_expression(text: str) -> str:
    parts = filter(None, re.split(r"(\{\w*\})", text))
    return " + ".join(_VARIABLES.get(part) or repr(part) for part in parts) or "''"


CHATML = ChatFormat(
    "<|im_start|>user\n{}<|im_end|>\n",
    "<|im_start|>assistant\n",
    "{}<|im_end|>\n",
    "<|im_start|>system\n{}<|im_end|>\n",
)
GEMMA = ChatFormat(
    "<start_of_turn>user\n{}<end_of_turn>\n",
    "<start_of_turn>model\n",
    "{}<end_of_turn>\n",
    "{}\n\n",
    "{bos}",
    has_system_turn=False,
)
LLAMA2 = ChatFormat("{bos}[INST] {} [/INST]", system="<<SYS>>\n{}\n<</SYS>>\n\n", has_system_turn=False)
LLAMA3 = ChatFormat(
    "<|start_header_id|>user<|end_header_id|>\n\n{}<|eot_id|>",
    "<|start_header_id|>assistant<|end_header_id|>\n\n",
    "{}<|eot_id|>",
    "<|start_header_id|>system<|end_header_id|>\n\n{}<|eot_id|>",
    "{bos}",
)
PHI3 = ChatFormat("<|user|>\n{}<|end|>\n", "<|assistant|>\n", "{}<|end|>\n", "<|system|>\n{}<|end|>\n")

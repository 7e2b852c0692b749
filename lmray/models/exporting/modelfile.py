"""An Ollama Modelfile for a GGUF export (https://docs.ollama.com/modelfile).

Ollama's chat templates are Go templates. This one is a table of the separators that the model's own template writes
between messages of each two roles. So it covers the text of all messages, and no tool definitions or calls.
"""

from __future__ import annotations

import json
import re
from itertools import pairwise, product
from pathlib import Path
from typing import TYPE_CHECKING, Any

from jinja2 import TemplateError

from lmray.common.logs import get_logger
from lmray.models.call import ModelCall
from lmray.models.loading.load import load_tokenizer, read_stop_token_ids

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

MODELFILE = "Modelfile"
START = "start"
"""Stands for a role before the first message."""
END = "end"
"""Stands for a role after the last message; the separator before it is the generation prompt."""
SYSTEM_PROMPT = "prompt"
"""Stands for the role of a system message that comes first, which some templates put into the first user turn."""
_ROLES = ("system", "user", "assistant", "tool")
_TURNS = ("user", "assistant", "user", "assistant", "user")
_ORDINARY = (("user",), _TURNS, ("system", *_TURNS))
"""Conversations that a template must allow."""
_MESSAGES = (
    "{{ range $index, $_ := .Messages }}{{ $role := .Role }}"
    '{{ if and (eq .Role "system") (eq $index 0) }}{{ $role = "prompt" }}{{ end }}'
    '{{ if and (eq .Role "assistant") (eq (len (slice $.Messages $index)) 1) }}{{ $role = "end" }}{{ end }}'
    '{{ template "separator" (print $previous " " $role) }}{{ .Content }}{{ $previous = $role }}{{ end }}'
    '{{ if ne $previous "end" }}{{ template "separator" (print $previous " end") }}{{ end }}'
)
"""A final assistant message follows the generation prompt: by Ollama's convention, the model continues it."""
_REFUSAL = '{{ template "the model\'s chat template does not allow this order of roles" . }}'
"""Go templates cannot raise; this fails with an error that has the name of the missing template."""
_UNTRANSLATED = '{{ template "the model\'s chat template has no translation for Ollama; use llama-server" . }}'
"""Without a template, Ollama would guess one, or send the bare text."""
logger = get_logger(__name__)


def render_modelfile(folder: Path, gguf_name: str) -> str:
    """The Modelfile for the export `gguf_name`, in the same folder, of the model in `folder`."""
    tokenizer: Any = load_tokenizer(folder, chat=False)
    call = ModelCall.from_folder(folder) or ModelCall()
    message = call.system_message
    is_quoted = bool(message) and _can_quote(str(message))

    lines = [f"FROM ./{gguf_name}"]
    if tokenizer.chat_template:
        template = make_go_template(tokenizer, None if is_quoted else message)
        if template is None:
            logger.warning("the chat template has no translation for Ollama, which refuses requests; use llama-server")
        lines.append(f'TEMPLATE """{template or _UNTRANSLATED}"""')
    stop_ids = sorted({*read_stop_token_ids(folder), tokenizer.eos_token_id} - {None})
    stops = [tokenizer.decode([token_id]) for token_id in stop_ids]
    lines += [f'PARAMETER stop "{stop}"' for stop in stops if re.fullmatch(r'[^"\n]+', stop)]
    lines.append("PARAMETER repeat_penalty 1")  # Ollama's default of 1.1 changes even greedy completions

    if call.decoding == "greedy":
        lines.append("PARAMETER temperature 0")
    elif call.temperature is not None:  # by default, Ollama samples from only the likeliest tokens
        lines += [f"PARAMETER temperature {call.temperature:g}", "PARAMETER top_k 0", "PARAMETER top_p 1"]
    if is_quoted:
        lines.append(f'SYSTEM """{message}"""')
    return "\n".join(lines) + "\n"


def _can_quote(text: str) -> bool:
    """Whether Ollama reads `text` unchanged between triple quotes. It has no escapes, and drops what is unprintable."""
    return '"""' not in text and all(character.isprintable() or character in "\t\r\n" for character in text)


def make_go_template(tokenizer: PreTrainedTokenizerBase, system_message: str | None = None) -> str | None:
    """None unless the chat template writes the same text between messages wherever they are in a conversation. A
    conversation that begins without a system message gets `system_message`."""
    if (separators := find_separators(tokenizer)) is None:
        return None
    cases = "{{ else ".join(
        f'if eq . "{before} {after}" }}}}{{{{ {_quote_for_go(text)} }}}}'
        for (before, after), text in separators.items()
    )
    start = '{{ $previous := "start" }}'
    if system_message:
        start += '{{ if ne (index .Messages 0).Role "system" }}{{ template "separator" "start prompt" }}'
        start += "{{ " + _quote_for_go(system_message) + ' }}{{ $previous = "prompt" }}{{ end }}'
    return '{{ define "separator" }}{{ ' + cases + "{{ else }}" + _REFUSAL + "{{ end }}{{ end }}" + start + _MESSAGES


def _quote_for_go(text: str) -> str:
    """A Go string that `_can_quote` accepts."""
    literal = json.dumps(text, ensure_ascii=False)
    return "".join(character if character.isprintable() else f"\\U{ord(character):08x}" for character in literal)


def find_separators(tokenizer: PreTrainedTokenizerBase) -> dict[tuple[str, str], str] | None:
    """The text between each two roles that the chat template allows in a row; None if it differs between ordinary
    conversations."""
    orders = (roles for length in range(1, 5) for roles in product(_ROLES, repeat=length) if roles[-1] != "assistant")
    separators: dict[tuple[str, str], str] = {}
    for roles in (*_ORDINARY, *orders):
        found = _split(tokenizer, roles)
        merged = dict(found) | separators
        if found and all(merged[pair] == text for pair, text in found):
            separators = merged
        elif roles in _ORDINARY:
            return None
    if (START, "assistant") in separators:  # a lone assistant message
        separators[START, END] = separators[START, "assistant"]
    return separators


def _split(tokenizer: PreTrainedTokenizerBase, roles: tuple[str, ...]) -> list[tuple[tuple[str, str], str]]:
    """What the chat template writes before, between and after messages of `roles`, each with the roles around it; empty
    if it refuses, drops, moves or repeats one."""
    messages = [{"role": role, "content": f"LMRAY{index}CONTENT"} for index, role in enumerate(roles)]
    try:
        text = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
    except (TemplateError, TypeError):
        return []
    if tokenizer.bos_token and tokenizer("a")["input_ids"][0] == tokenizer.bos_token_id:  # Ollama adds it too
        text = text.removeprefix(tokenizer.bos_token)
    parts = re.split(r"(LMRAY\d+CONTENT)", text)
    if parts[1::2] != [message["content"] for message in messages]:
        return []
    first = SYSTEM_PROMPT if roles[0] == "system" else roles[0]
    return list(zip(pairwise((START, first, *roles[1:], END)), parts[::2], strict=True))

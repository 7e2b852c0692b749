"""An Ollama Modelfile for a GGUF export (https://docs.ollama.com/modelfile).

Ollama's chat templates are Go templates. This one is made of the text that the model's own template writes around the
messages of a sample conversation, so it covers system, user and assistant messages, and no tools.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

from jinja2 import TemplateError

from lmray.logs import get_logger
from lmray.models.loading.load import load_tokenizer, read_stop_token_ids

MODELFILE = "Modelfile"
_CONTENT = "LMRAY0CONTENT"
_IS_LAST = "eq (len (slice $.Messages $index)) 1"
logger = get_logger(__name__)


def render_modelfile(folder: Path, gguf_name: str) -> str:
    """The Modelfile for the export `gguf_name`, in the same folder, of the model in `folder`."""
    tokenizer: Any = load_tokenizer(folder, chat=False)
    lines = [f"FROM ./{gguf_name}"]
    if (template := make_go_template(tokenizer) if tokenizer.chat_template else None) is not None:
        lines.append(f'TEMPLATE """{template}"""')
    elif tokenizer.chat_template:
        logger.warning(f"the chat template cannot be translated for Ollama; add a TEMPLATE to the {MODELFILE}")
    stop_ids = sorted({*read_stop_token_ids(folder), tokenizer.eos_token_id} - {None})
    stops = [tokenizer.decode([token_id]) for token_id in stop_ids]
    lines += [f'PARAMETER stop "{stop}"' for stop in stops if re.fullmatch(r'[^"\n]+', stop)]
    return "\n".join(lines) + "\n"


def make_go_template(tokenizer: Any) -> str | None:
    """None unless the chat template writes the same text between messages wherever they are in a conversation."""
    turn = ("user", "assistant")
    single, long = _split(tokenizer, ("user",)), _split(tokenizer, (*turn, *turn, "user"))
    with_system = _split(tokenizer, ("system", *turn, *turn, "user"))
    if single is None or long is None or with_system is None:
        return None
    start, to_assistant, to_user, *_, to_answer = long
    if single != [start, to_answer] or long[1:3] != long[3:5] or with_system[2:] != long[1:]:
        return None
    return (
        f"{{{{ if .System }}}}{with_system[0]}{{{{ .System }}}}{with_system[1]}{{{{ else }}}}{start}{{{{ end }}}}"
        "{{ range $index, $_ := .Messages }}"
        '{{ if eq .Role "user" }}{{ .Content }}'
        f"{{{{ if {_IS_LAST} }}}}{to_answer}{{{{ else }}}}{to_assistant}{{{{ end }}}}"
        '{{ else if eq .Role "assistant" }}{{ .Content }}'
        f"{{{{ if not ({_IS_LAST}) }}}}{to_user}{{{{ end }}}}"
        "{{ end }}{{ end }}"
    )


def _split(tokenizer: Any, roles: tuple[str, ...]) -> list[str] | None:
    """What the chat template writes before, between and after messages of `roles`, as Go string literals; None if it
    refuses, drops or repeats one."""
    messages = [{"role": role, "content": _CONTENT} for role in roles]
    try:
        text = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
    except TemplateError:
        return None
    if tokenizer.bos_token and tokenizer("a")["input_ids"][0] == tokenizer.bos_token_id:  # Ollama adds it too
        text = text.removeprefix(tokenizer.bos_token)
    parts = [f"{{{{ {json.dumps(part, ensure_ascii=False)} }}}}" for part in text.split(_CONTENT)]
    return parts if len(parts) == len(roles) + 1 else None

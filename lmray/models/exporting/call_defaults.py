"""Makes a version's call the default of the tools that load its export, as far as their files can say it.

The generation config gets the decoding, the chat template gets the system message, and a GGUF file gets both. A
decision model's labels fit none of these, so its template refuses a chat that lacks the question.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

from jinja2 import TemplateError

from lmray.errors import ArtifactError
from lmray.models.call import PENALTIES, TRUNCATIONS, ModelCall
from lmray.models.chat import DECISION_FILE
from lmray.models.exporting.base_config import read_object
from lmray.models.exporting.gguf_writer import replace_metadata
from lmray.models.importing.folder import TEMPLATES_FOLDER
from lmray.models.loading.tokenizer import CALL_MARK, load_tokenizer
from lmray.models.saved import CONFIG
from lmray.models.transformers_internals import CHAT_TEMPLATE_FILE, LEGACY_PROCESSOR_CHAT_TEMPLATE_FILE
from lmray.store.storage.files import write_atomic, write_json

GENERATION_CONFIG = "generation_config.json"
GREEDY_TEMPERATURE = 1e-6
"""Stands for greedy decoding in a generation config, though it breaks ties at random. vLLM ignores `do_sample`, and
transformers refuses to save a temperature without sampling, so its `Trainer` would fail at the first checkpoint."""
SEARCH_SETTINGS = ("num_beams", "length_penalty", "early_stopping", "no_repeat_ngram_size")
"""Settings of a base model that only transformers reads, and with which it would neither be greedy nor sample."""
DEFAULT_TEMPLATE = "default"
DECISION_REFUSAL = (
    "This is a decision model. Its prompt needs its question, and its answer is a code and not a label. "
    "Call `decide` from its README.md, or serve it with lmray."
)
_PROBE = "wordasked"


def write_decoding(folder: Path, *, trust_remote_code: bool = False) -> None:
    """Makes the decoding with which the model in `folder` was scored the default of transformers and vLLM."""
    call = ModelCall.from_folder(folder)
    if call is None or (call.decoding == "sampling" and call.temperature is None):
        return

    path = folder / GENERATION_CONFIG
    config = {key: value for key, value in read_object(path).items() if key not in (*PENALTIES, *SEARCH_SETTINGS)}
    if call.temperature is None:
        config |= {"do_sample": True, "temperature": GREEDY_TEMPERATURE}
    else:
        config = {key: value for key, value in config.items() if key not in TRUNCATIONS}
        config |= {"do_sample": True, "temperature": call.temperature, "top_k": 0}  # transformers' default is 50

    # An endpoint also stops at the tokenizer's EOS, which transformers does not.
    stop_ids = list_stop_ids(folder)
    with suppress(ArtifactError):  # the export has warned of a tokenizer that needs untrusted code
        eos_id = load_tokenizer(folder, chat=False, trust_remote_code=trust_remote_code).eos_token_id
        if isinstance(eos_id, int) and eos_id not in stop_ids:
            stop_ids.append(eos_id)
    if stop_ids:
        config["eos_token_id"] = stop_ids if len(stop_ids) > 1 else stop_ids[0]
    write_json(path, config)


def list_stop_ids(folder: Path) -> list[int]:
    """The ids at which transformers stops the model in `folder`."""
    path = folder / GENERATION_CONFIG
    ids = read_object(path if path.is_file() else folder / CONFIG).get("eos_token_id")
    if ids is None:
        return []
    return ids if isinstance(ids, list) else [ids]


def write_call_into_templates(folder: Path, tokenizer: Any) -> dict[str, str]:
    """Begins each chat template of `tokenizer` with a line for the call in `folder`, and writes it there.

    Returns:
        The templates by their names.
    """
    templates = tokenizer.chat_template or {}
    if isinstance(templates, str):
        templates = {DEFAULT_TEMPLATE: templates}

    line = _make_call_line(folder, tokenizer)
    templates = {name: line + text for name, text in templates.items()}
    for name, text in templates.items():
        file = CHAT_TEMPLATE_FILE if name == DEFAULT_TEMPLATE else f"{TEMPLATES_FOLDER}/{name}.jinja"
        write_atomic(folder / file, text.encode())
    (folder / LEGACY_PROCESSOR_CHAT_TEMPLATE_FILE).unlink(missing_ok=True)  # a processor would prefer it
    return templates


def needs_call_line(folder: Path) -> bool:
    """Whether an endpoint prompts the model in `folder` with more than a request's messages."""
    call = ModelCall.from_folder(folder) or ModelCall()
    return bool(call.system_message) or (folder / DECISION_FILE).is_file()


def _make_call_line(folder: Path, tokenizer: Any) -> str:
    """The line of Jinja that `load_tokenizer` removes again; empty if the call needs none."""
    if not needs_call_line(folder):
        return ""

    if question := read_object(folder / DECISION_FILE):
        # As JSON, a message has the question in the same form whether its content is a text or a list of parts.
        lacks_question = f"({_quote(question['preamble'])} | tojson)[1:-1] not in (messages | tojson)"
        condition = f"add_generation_prompt and {lacks_question}"
        action = f"{{{{ raise_exception({_quote(DECISION_REFUSAL)}) }}}}"
    else:
        call = ModelCall.from_folder(folder)
        assert call is not None and call.system_message is not None
        content = _quote(call.system_message)
        if not _takes_strings(tokenizer):
            content = f"[{{'type': 'text', 'text': {content}}}]"
        roles = "(messages | map(attribute='role') | list)"
        condition = f"'system' not in {roles} and 'developer' not in {roles}"
        action = f"{{% set messages = [{{'role': 'system', 'content': {content}}}] + messages %}}"
    return f"{CALL_MARK}{{% if {condition} %}}{action}{{% endif %}}\n"


def _quote(text: str) -> str:
    """A Jinja string on one line."""
    return json.dumps(text, ensure_ascii=False)


def _takes_strings(tokenizer: Any) -> bool:
    """False for the template of a vision model that renders only lists of parts."""
    try:
        return _PROBE in tokenizer.apply_chat_template([{"role": "user", "content": _PROBE}], tokenize=False)
    except (TemplateError, TypeError, ValueError):
        return False


def write_call_into_gguf(file: Path, call: ModelCall, templates: dict[str, str]) -> None:
    """Makes `templates` and the decoding of `call` the defaults of llama.cpp, which reads no file beside `file`."""
    values: dict[str, str | int | float] = {}
    for name, text in templates.items():
        values["tokenizer.chat_template" if name == DEFAULT_TEMPLATE else f"tokenizer.chat_template.{name}"] = text
    for name, value in list_llama_cpp_sampling(call).items():
        values[f"general.sampling.{name}"] = value
    replace_metadata(file, values)


def list_llama_cpp_sampling(call: ModelCall) -> dict[str, int | float]:
    """The decoding of `call`, under llama.cpp's names. By default, it samples from only the likeliest tokens."""
    if call.temperature is not None:
        return {"temp": call.temperature, "top_k": 0, "top_p": 1.0, "min_p": 0.0}
    return {"temp": 0.0} if call.decoding == "greedy" else {}

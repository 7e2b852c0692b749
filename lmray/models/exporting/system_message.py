"""The recorded system message in an export. It may be confidential, so it is either pointed out or left out."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, LmrayError
from lmray.models.call import ModelCall
from lmray.models.chat import CALL_FILE, DECISION_FILE
from lmray.models.exporting.modelfile import MODELFILE
from lmray.models.loading.source import ARTIFACT_PREFIX, find_model
from lmray.models.saved import CHAT_SETTINGS_FILE, SavedModel

PROMPT_FILES = (
    "**/*.jinja", "chat_template.json", "tokenizer_config.json", CHAT_SETTINGS_FILE, DECISION_FILE, MODELFILE,
)  # fmt: skip
"""The other files that hold parts of prompts. The chat template in a GGUF file also lies beside it."""
FLAG = "--with-system-message"
logger = get_logger(__name__)


def report_system_message(folder: Path) -> None:
    """Names the files of the export in `folder` that hold its system message, if it has one."""
    call = ModelCall.from_folder(folder)
    if call is not None and call.system_message:
        names = [CALL_FILE, *_list_files_with(call.system_message, folder)]
        logger.info("note: the export holds the model's system message, in %s", ", ".join(names))


def remove_system_message(folder: Path, saved: SavedModel) -> None:
    """Takes the system message out of the call in `folder`, which then says that requests bring their own.

    Raises:
        ArtifactError: The message was also put into a file that the model needs, such as its chat template.
    """
    call = ModelCall.from_folder(folder)
    if call is None or not call.system_message:
        return
    names = _list_files_with(call.system_message, folder)
    if names and _is_in_base_model(call.system_message, saved):
        logger.warning("the system message stays in %s, as the base model's own template has it", ", ".join(names))
    elif names:
        found = f"its system message cannot be left out, because it is also in {', '.join(names)}"
        raise ArtifactError(str(saved), found, hint=f"add `{FLAG}` if it may be published")

    replace(call, system_message=None, row_parts=("system", *call.row_parts)).save(folder)
    logger.info("note: the model's system message is left out, so its users must send it; `%s` includes it", FLAG)


def _is_in_base_model(message: str, saved: SavedModel) -> bool:
    """Whether the base model came with `message`, as many do with "You are a helpful assistant." An artifact does not
    count, since an earlier job may have put the message there."""
    source = saved.base.source
    if source is None or source.startswith(ARTIFACT_PREFIX):
        return False
    try:
        base = find_model(source, saved.base.revision, storage=saved.storage, weights=False)
    except LmrayError:  # the push is then refused, which is the safe side
        return False
    return bool(_list_files_with(message, base.folder))


def _list_files_with(message: str, folder: Path) -> list[str]:
    # A template may have the message as a string literal, and a JSON file escapes that template once more.
    spellings = {message, repr(message)[1:-1], message.replace("'", "\\'")}
    for _ in range(2):
        for text in list(spellings):
            spellings.add(json.dumps(text)[1:-1])
            spellings.add(json.dumps(text, ensure_ascii=False)[1:-1])

    names = []
    for pattern in PROMPT_FILES:
        for path in sorted(folder.glob(pattern)):
            content = path.read_bytes()
            if any(text.encode() in content for text in spellings):
                names.append(str(path.relative_to(folder)))
    return names
